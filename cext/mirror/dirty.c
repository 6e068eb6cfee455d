// SPDX-License-Identifier: Apache-2.0
// Reports to the activity log, before each change, what the change may touch.
//
// *Coarse* events name 16 MiB of a file, its attributes, all of it, a directory, or the name of a subdirectory with all
// below it. A change waits until its coarse event is durable. Only the first change in an extent gets a coarse event:
// see forget_old_reports(). A directory's event covers its names and the small files in it, so making a thousand files
// costs one event. After a crash everything that coarse events named is compared.
//
// *Fine* events name 64 KiB of a file, its attributes, one name, or all of a file, for example at a truncate, rename or
// link. While the peer is away, a change gets fine events in addition to its coarse event. No change waits for them.
//
// A resync sends what the fine events name. It also sends the attributes, whole files and names that coarse events
// named while the peer was away. It compares the extents that coarse events named between the last checkpoint and the
// loss of the peer.
//
// Because a directory covers small files only, a file is reported as a whole when it outgrows 1 MiB, gets a further
// name, or is renamed, truncated or removed while it is large. So is a file of which one change touches more than
// 16 GiB. A directory that is made, moved or removed is reported by name (dirty_name). While the peer is away, a file
// that loses one of several names is reported as a whole, too (dirty_remove).
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
#include "datapath.h"

#define SMALL_BYTES  (1u << 20)
#define COARSE_SHIFT 24
#define FINE_SHIFT   16
#define MANY_BYTES   (16ull << 30) // a larger change is reported as a change of the whole file

// Forgets what was reported of the inode in earlier rounds, so that its extents are reported again. A new *round* of
// reports (not a resync's round) begins with each checkpoint, at mirror_report_again(), and at each change of
// fs->state, as when the peer comes or goes.
static void forget_old_reports(struct mirror *fs, struct inode *inode)
{
	if (inode->reported_round == fs->report_round)
		return;
	inode->reported_round = fs->report_round;
	inode->names_reported = false;
	for (int coarse = 0; coarse < 2; coarse++) {
		inode->reported[coarse].attributes = inode->reported[coarse].whole_file = false;
		extents_clear(&inode->reported[coarse].extents);
	}
}

// Finds out whether the file needs events of its own, because its directory's event does not cover it.
static void measure_file(struct mirror *fs, struct inode *inode)
{
	struct stat st;
	int fd = inode_get(fs, inode);

	// A file with several names counts as large, too. Else: 1. A change of the file is reported
	// only by the event of one name's directory. 2. That name is removed, so a resync does not find the file in
	// that directory.
	inode->large = fd < 0 || inode_stat(fd, &st) || st.st_size > SMALL_BYTES || st.st_nlink > 1;
	inode->measured = true;
	inode_put(inode, fd);
}

// Returns whether the event of its directory covers this file. `*grew`: this change makes the file too large for that.
static bool is_small(struct mirror *fs, struct inode *inode, uint64_t end, bool *grew)
{
	if (S_ISDIR(inode->mode) || !inode->parent || !inode->name)
		return false;
	if (!inode->measured)
		measure_file(fs, inode);
	*grew = !inode->large && end > SMALL_BYTES;
	inode->large |= *grew;
	return !inode->large;
}

// Reports an event about `inode`, with its directory and name if they are known. Returns the event's number.
static uint64_t put_event(struct mirror *fs, int kind, struct inode *inode, bool waits, uint64_t offset,
			  uint64_t length)
{
	struct mirror_event event = {.kind = kind, .waits = waits, .offset = offset, .length = length};

	event.handle = inode->handle;
	if (inode->parent && inode->name && kind != MIRROR_EVENT_NAMES) {
		event.parent = inode->parent->handle;
		snprintf(event.text, sizeof(event.text), "%s", inode->name);
	}
	return event_put(fs, &event);
}

// Reports a range of a file, rounded to coarse or fine extents, unless all of them are reported in this round.
static void report_range_once(struct mirror *fs, struct inode *inode, bool coarse, uint64_t offset, uint64_t length)
{
	int shift = coarse ? COARSE_SHIFT : FINE_SHIFT;
	uint64_t first = offset >> shift, last = (offset + (length ? length - 1 : 0)) >> shift;

	if (extents_mark(&inode->reported[coarse].extents, first, last))
		put_event(fs, MIRROR_EVENT_DATA, inode, coarse, first << shift, (last - first + 1) << shift);
}

// Reports an inode's names, attributes or whole file, as `kind` says, unless that is reported in this round.
static void report_once(struct mirror *fs, int kind, struct inode *inode, bool coarse)
{
	struct reported *reported = &inode->reported[coarse];
	bool *is_reported = kind == MIRROR_EVENT_NAMES	 ? &inode->names_reported
			    : kind == MIRROR_EVENT_INODE ? &reported->attributes
							 : &reported->whole_file;

	if (!*is_reported)
		put_event(fs, kind, inode, coarse, 0, 0);
	*is_reported = true;
}

// Reports a change as a range, or, if it has none or exceeds MANY_BYTES, by an event for the whole inode.
static void report_by_kind(struct mirror *fs, int kind, struct inode *inode, bool coarse, uint64_t offset,
			   uint64_t length)
{
	if (kind != MIRROR_EVENT_DATA)
		report_once(fs, kind, inode, coarse);
	else if (length > MANY_BYTES)
		report_once(fs, MIRROR_EVENT_WHOLE, inode, coarse);
	else
		report_range_once(fs, inode, coarse, offset, length);
}

// Reports what a change will touch. Returns the number of the newest event that must be confirmed, whichever change
// caused it: an earlier change may have reported this extent, and may still be waiting. stream_lock held.
static uint64_t report_change(struct mirror *fs, int kind, struct inode *inode, uint64_t offset, uint64_t length)
{
	bool grew = false, small = kind != MIRROR_EVENT_NAMES && is_small(fs, inode, offset + length, &grew);

	forget_old_reports(fs, inode);
	if (small)
		forget_old_reports(fs, inode->parent);
	if (grew)
		report_once(fs, MIRROR_EVENT_WHOLE, inode, true);
	if (small)
		report_once(fs, MIRROR_EVENT_NAMES, inode->parent, true);
	else
		report_by_kind(fs, kind, inode, true, offset, length);
	if (fs->state != MIRROR_PAIRED && kind != MIRROR_EVENT_NAMES)
		report_by_kind(fs, kind, inode, false, offset, length);
	return fs->events.last_to_confirm;
}

// Reports a change that is about to begin. Returns the number that must be confirmed before it, or 0.
static uint64_t lock_and_report(struct mirror *fs, int kind, struct inode *inode, uint64_t offset, uint64_t length)
{
	if (inode->excluded)
		return 0;
	event_wait_room(&fs->events);
	HOLD_LOCK(&fs->stream_lock);
	return report_change(fs, kind, inode, offset, length);
}

// Returns -ESHUTDOWN if the mirror stops, else 0. event_wait() then returns although the event may not be durable, so
// no change may begin any more.
static int refuse_if_stopping(struct mirror *fs)
{
	return atomic_load(&fs->stopping) ? -ESHUTDOWN : 0;
}

int dirty_report(struct mirror *fs, int kind, struct inode *inode, uint64_t offset, uint64_t length)
{
	event_wait(&fs->events, lock_and_report(fs, kind, inode, offset, length));
	return refuse_if_stopping(fs);
}

// Reports a directory's attributes while the peer is away, so that a resync sends its time. For the change of an
// excluded name, which changes that time, too.
static void report_directory_times(struct mirror *fs, struct inode *dir)
{
	HOLD_LOCK(&fs->stream_lock);
	forget_old_reports(fs, dir);
	if (fs->state != MIRROR_PAIRED)
		report_once(fs, MIRROR_EVENT_INODE, dir, false);
}

int dirty_name(struct mirror *fs, struct inode *dir, const char *name, bool deep)
{
	struct mirror_event event = {.kind = MIRROR_EVENT_NAME, .waits = deep};
	uint64_t number = 0;

	if (dir->excluded)
		return refuse_if_stopping(fs);
	event_wait_room(&fs->events);
	if (excluded_name(fs, dir, name)) {
		report_directory_times(fs, dir);
		return refuse_if_stopping(fs);
	}
	event.handle = dir->handle;
	snprintf(event.text, sizeof(event.text), "%s", name);
	{
		HOLD_LOCK(&fs->stream_lock);
		// While paired, the event of the directory already covers the names of files in it.
		if (deep || fs->state != MIRROR_PAIRED)
			number = event_put(fs, &event);
	}
	if (deep)
		event_wait(&fs->events, number);
	return refuse_if_stopping(fs);
}

int dirty_link(struct mirror *fs, struct inode *dir, const char *name, struct inode *inode)
{
	{
		HOLD_LOCK(&fs->stream_lock);
		inode->measured = inode->large = true;
	}
	dirty_report(fs, MIRROR_EVENT_WHOLE, inode, 0, 0);
	return dirty_name(fs, dir, name, false);
}

// Reports the file whose `name` is about to be removed, or (`is_renamed`) to be the source or target of a rename. If it
// names a directory, this only sets `*deep`. Any other file is reported as a whole if it has further names. A regular
// file is also reported as a whole if it is above 1 MiB, or if `is_renamed`. For a small file that is only a fine
// event; its directory's event is the coarse one. 0 or -errno.
static int report_file_at(struct mirror *fs, struct inode *dir, const char *name, bool is_renamed, bool *deep)
{
	int at = inode_get(fs, dir), fd = at < 0 ? at : inode_lookup(at, name, O_PATH);
	struct inode *inode;
	struct stat st;
	int error = fd < 0 ? fd : inode_take_path_fd(fs, dir, name, fd, &st, &inode);

	inode_put(dir, at);
	if (error)
		return error == -ENOENT ? 0 : error;
	*deep |= S_ISDIR(st.st_mode);
	if (!S_ISDIR(st.st_mode) &&
	    (st.st_nlink > 1 || (S_ISREG(st.st_mode) && (is_renamed || st.st_size > SMALL_BYTES))))
		dirty_report(fs, MIRROR_EVENT_WHOLE, inode, 0, 0);
	inode_forget(fs, inode, 1);
	return 0;
}

static bool is_paired(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->state == MIRROR_PAIRED;
}

// Returns whether the file with this name has at most SMALL_BYTES. Only calls fstatat() on the file, so that removing
// small files stays cheap. False if that call fails.
static bool is_small_at(struct mirror *fs, struct inode *dir, const char *name)
{
	int at = inode_get(fs, dir);
	struct stat st;
	bool small = at >= 0 && !fstatat(at, name, &st, AT_SYMLINK_NOFOLLOW) && st.st_size <= SMALL_BYTES;

	inode_put(dir, at);
	return small;
}

// Reports that `name` is about to be removed. A file above 1 MiB is reported as a whole first. Else: 1. A program
// removes it and writes another of the same name and size, which the peer gets. 2. A power loss brings the old file
// back here. 3. The log names only the directory, so a resync compares only the sizes of the two files, and takes them
// for equal.
//
// A resync addresses a file by one name. If a program removes that name during the resync, the resync may skip the
// file, or write another file's contents into it. So while the peer is away, a file that loses one of several names is
// reported as a whole. The resync's next round then compares the file under a remaining name.
int dirty_remove(struct mirror *fs, struct inode *dir, const char *name, bool is_directory)
{
	bool name_is_enough = is_directory || (is_paired(fs) && is_small_at(fs, dir, name));
	int error = name_is_enough ? 0 : report_file_at(fs, dir, name, false, &is_directory);

	return error ? error : dirty_name(fs, dir, name, is_directory);
}

int dirty_move(struct mirror *fs, struct inode *from, const char *name, struct inode *to, const char *new_name)
{
	bool deep = false;
	int error = report_file_at(fs, from, name, true, &deep);

	if (!error)
		error = report_file_at(fs, to, new_name, true, &deep);
	if (error)
		return error;
	dirty_name(fs, from, name, deep);
	return dirty_name(fs, to, new_name, deep);
}
