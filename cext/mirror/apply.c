// SPDX-License-Identifier: Apache-2.0
// The secondary applies one frame to its replica. A frame names an inode by its *fid*, a number that the primary chose
// (wire.h). wire_check_payload() has checked that the frame's file names have no slash, and are neither "." nor "..".
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include <linux/fs.h>
#include "../bulk.h"
#include "../exclude.h"
#include "../keep.h"
#include "receiver.h"

// The undo log keeps whole blocks of this size around a write, so that a run of small writes waits for few syncs.
#define KEPT_BYTES (256u << 10)

struct job {
	struct receiver *receiver;
	const struct frame *frame;
	const char *data;
	char name[4096], second[4096]; // `second` may be a symlink's target, which is a path
	// `on` is the inode of frame->fid. `other` is that of frame->other if the step needs OTHER, else NULL.
	struct bound_inode *on, *other;
	int fd; // descriptor of the inode `on`
};

typedef int step(struct job *job);

// Returns the part (parts.h) to which the job's name belongs.
static int part_of(const struct job *job)
{
	return part_below(&job->receiver->parts, handle_part(&job->on->handle), job->name);
}

// Writes the path of `name` in `dir`. If it does not fit, cuts off the end of the directory's path, and keeps `name`.
static void path_of(const struct bound_inode *dir, const char *name, char path[EXCLUDE_PATH_BYTES])
{
	const char *above = dir->path ? dir->path : "";
	int room = EXCLUDE_PATH_BYTES - (int)strlen(name) - 2;

	snprintf(path, EXCLUDE_PATH_BYTES, "%.*s%s%s", room, above, *above ? "/" : "", name);
}

// Returns whether `name` in `dir` is excluded on this node. With `moves`, also whether a pattern names a path below it.
// No frame of an honest primary touches such a name. `dir->path` is the path under which the directory got its fid
// (wire.h), so it is out of date after a move. The answer is still right: a directory may be moved only if no pattern
// names anything below it by path.
static bool excluded_here(const struct job *job, const struct bound_inode *dir, const char *name, bool moves)
{
	const char *patterns = job->receiver->config->excluded;
	char path[EXCLUDE_PATH_BYTES];

	if (!patterns || !*name)
		return false;
	path_of(dir, name, path);
	return exclude_entry(patterns, path) || (moves && exclude_moves(patterns, path));
}

// Remembers the inode of `fd` under the fid frame->other. Takes `fd` over.
static int add_inode(struct job *job, int fd, bool writable)
{
	char path[EXCLUDE_PATH_BYTES];
	int error = fid_add(job->receiver, job->frame->other, part_of(job), fd, writable);
	struct bound_inode *inode;

	if (error || !job->receiver->config->excluded)
		return error;
	inode = fid_find(job->receiver, job->frame->other);
	if (inode->type != S_IFDIR)
		return 0;
	path_of(job->on, job->name, path);
	inode->path = strdup(path);
	return inode->path ? 0 : -ENOMEM;
}

// Looks up the frame's name, and remembers its inode under the new fid.
static int do_bind(struct job *job)
{
	int fd = inode_enter(&job->receiver->parts, handle_part(&job->on->handle), job->fd, job->name);

	return fd < 0 ? fd : add_inode(job, fd, false);
}

// Makes the inode with the call, user and umask of the primary's program, so that mode, group and ACLs come out equal.
static int do_make(struct job *job)
{
	const struct frame *frame = job->frame;
	int fd = -1, error;
	bool writable;

	if (job->on->type != S_IFDIR)
		return -ENOTDIR;
	inode_act_as(frame->uid, frame->gid, frame->umask & 0777);
	error = inode_make(job->fd, frame->op, job->name, job->second, frame->mode, frame->rdev, &fd);
	writable = fd >= 0;
	if (!error && !writable)
		error = fd = inode_lookup(job->fd, job->name, O_PATH);
	if (error >= 0) // If this fails, so does the next change.
		keep_name(job->receiver->config->keeper, KEEP_MADE, fd, "");
	return error < 0 ? error : add_inode(job, fd, writable);
}

static int do_link(struct job *job)
{
	int fd = fid_get(job->receiver, job->other);
	int error = fd < 0 ? fd : inode_link(fd, job->fd, job->name);

	fid_put(job->other, fd);
	// The file has a name now, so it need not stay open. That makes room for the next O_TMPFILE (see fid_add).
	if (!error && job->receiver->open_files > job->receiver->open_limit)
		fid_close(job->receiver, job->other);
	return error;
}

static int do_unlink(struct job *job)
{
	return or_errno(unlinkat(job->fd, job->name, job->frame->op == WIRE_RMDIR ? AT_REMOVEDIR : 0));
}

// Renames `name` in the directory `on` to `second` in the directory `other`.
static int do_rename(struct job *job)
{
	int to = fid_get(job->receiver, job->other);
	int error = to < 0 ? to : or_errno(renameat2(job->fd, job->name, to, job->second, job->frame->mode));

	fid_put(job->other, to);
	return error;
}

static int do_write(struct job *job)
{
	uint32_t size = job->frame->size;

	return write_fully(job->fd, job->data, size, job->frame->offset) < size ? -errno : 0;
}

static int do_truncate(struct job *job)
{
	return or_errno(ftruncate(job->fd, (off_t)job->frame->length));
}

static int do_allocate(struct job *job)
{
	return or_errno(
	    fallocate(job->fd, (int)job->frame->mode, (off_t)job->frame->offset, (off_t)job->frame->length));
}

// Copies a range from the file `other` to the file `on`, as the primary's copy_file_range() did.
static int do_copy(struct job *job)
{
	off_t from = (off_t)job->frame->source, to = (off_t)job->frame->offset;
	uint64_t left = job->frame->length;
	int fd = fid_get_data(job->receiver, job->other), error = fd < 0 ? fd : 0;

	while (!error && left) {
		ssize_t n = copy_file_range(fd, &from, job->fd, &to, left, 0);

		if (n <= 0)
			error = n < 0 ? -errno : -EIO; // shorter than at the primary: the replicas differ
		else
			left -= (uint64_t)n;
	}
	fid_put(job->other, fd);
	return error;
}

static int do_mode(struct job *job)
{
	return inode_chmod(job->fd, job->frame->mode & 07777);
}

static int do_owner(struct job *job)
{
	return inode_chown(job->fd, job->frame->uid, job->frame->gid);
}

// Converts a frame's time to a timespec; UTIME_OMIT unless `set`.
static struct timespec time_of(uint64_t ns, int is_set)
{
	if (!is_set)
		return (struct timespec){0, UTIME_OMIT};
	return (struct timespec){(int64_t)(ns / 1000000000) + FIRST_S, (long)(ns % 1000000000)};
}

static int do_times(struct job *job)
{
	const struct frame *frame = job->frame;
	struct timespec times[2] = {time_of(frame->atime_ns, frame->flags & WIRE_SET_ATIME),
				    time_of(frame->mtime_ns, frame->flags & WIRE_SET_MTIME)};

	return inode_times(job->fd, times);
}

static int do_setxattr(struct job *job)
{
	const struct frame *frame = job->frame;

	return inode_setxattr(job->fd, job->name, job->data, frame->size - frame->name_len - frame->second_len,
			      (int)frame->mode);
}

static int do_delxattr(struct job *job)
{
	return inode_delxattr(job->fd, job->name);
}

// Queues an fsync of a file or a directory.
static int do_sync(struct job *job)
{
	int flags = job->on->type == S_IFDIR ? O_RDONLY | O_DIRECTORY : O_RDWR;

	// Other types have no contents on the disk.
	if (job->on->type != S_IFDIR && job->on->type != S_IFREG)
		return -EINVAL;
	if (job->on->writable)
		return sync_later(job->receiver, job->frame, or_errno(fcntl(job->on->fd, F_DUPFD_CLOEXEC, 3)));
	return sync_later(job->receiver, job->frame, handle_open(&job->receiver->parts, &job->on->handle, flags));
}

// Queues a sync of the replica's file systems.
static int do_syncfs(struct job *job)
{
	return sync_later(job->receiver, job->frame, handle_open(&job->receiver->parts, &job->on->handle, O_RDONLY));
}

// What prepare() makes sure of before a step runs. DATA: `on` is a regular file, open for reading and writing.
// OTHER: frame->other is a known fid. DIRECTORY: `on` is a directory, and `name` is not excluded in it.
// OTHER_DIRECTORY: the same for `other` and `second`.
enum need {
	DATA = 1,
	OTHER = 2,
	DIRECTORY = 4,
	OTHER_DIRECTORY = 8
};

static const struct {
	step *run;
	int needs;
} steps[WIRE_OPS] = {
    [WIRE_BIND] = {do_bind, DIRECTORY},
    [WIRE_CREATE] = {do_make, DIRECTORY},
    [WIRE_MKDIR] = {do_make, DIRECTORY},
    [WIRE_MKNOD] = {do_make, DIRECTORY},
    [WIRE_SYMLINK] = {do_make, DIRECTORY},
    [WIRE_TMPFILE] = {do_make, DIRECTORY},
    [WIRE_LINK] = {do_link, DIRECTORY | OTHER},
    [WIRE_UNLINK] = {do_unlink, DIRECTORY},
    [WIRE_RMDIR] = {do_unlink, DIRECTORY},
    [WIRE_RENAME] = {do_rename, DIRECTORY | OTHER | OTHER_DIRECTORY},
    [WIRE_WRITE] = {do_write, DATA},
    [WIRE_TRUNCATE] = {do_truncate, DATA},
    [WIRE_ALLOCATE] = {do_allocate, DATA},
    [WIRE_COPY] = {do_copy, DATA | OTHER},
    [WIRE_MODE] = {do_mode, 0},
    [WIRE_OWNER] = {do_owner, 0},
    [WIRE_TIMES] = {do_times, 0},
    [WIRE_SETXATTR] = {do_setxattr, 0},
    [WIRE_DELXATTR] = {do_delxattr, 0},
    [WIRE_SYNC] = {do_sync, 0},
    [WIRE_SYNCFS] = {do_syncfs, 0},
};

// Fills in the job's names, inodes and descriptor, and checks what its step needs (enum need). 0 or -errno.
static int prepare(struct job *job, const char *payload)
{
	const struct frame *frame = job->frame;
	int needs = steps[frame->op].needs;

	if (frame->name_len >= sizeof(job->name) || frame->second_len >= sizeof(job->second))
		return -ENAMETOOLONG;
	memcpy(job->name, payload, frame->name_len);
	job->name[frame->name_len] = 0;
	memcpy(job->second, payload + frame->name_len, frame->second_len);
	job->second[frame->second_len] = 0;
	job->data = payload + frame->name_len + frame->second_len;
	job->on = fid_find(job->receiver, frame->fid);
	if (needs & OTHER)
		job->other = fid_find(job->receiver, frame->other);
	if (!job->on || (needs & OTHER && !job->other))
		return -EBADR;
	if ((needs & DIRECTORY && job->on->type != S_IFDIR) || (needs & OTHER_DIRECTORY && job->other->type != S_IFDIR))
		return -ENOTDIR;
	if ((needs & DIRECTORY && excluded_here(job, job->on, job->name, frame->op == WIRE_RENAME)) ||
	    (needs & OTHER_DIRECTORY && excluded_here(job, job->other, job->second, true)))
		return -EPERM;
	job->fd = needs & DATA ? fid_get_data(job->receiver, job->on) : fid_get(job->receiver, job->on);
	return job->fd < 0 ? job->fd : 0;
}

// Saves in the undo log the blocks of KEPT_BYTES that a write will touch.
static int keep_written(const struct keeper *keeper, int fd, uint64_t offset, uint64_t length)
{
	uint64_t before = offset % KEPT_BYTES, blocks = (before + length + KEPT_BYTES - 1) / KEPT_BYTES;

	return or_errno(keep_range(keeper, KEEP_OVERWRITTEN, fd, offset - before, blocks * KEPT_BYTES));
}

// Saves in the undo log both names that a rename will change.
static int keep_renamed(const struct keeper *keeper, struct job *job)
{
	int kind = job->frame->mode & RENAME_EXCHANGE ? KEEP_NAME : KEEP_REMOVED;
	int to = fid_get(job->receiver, job->other);
	int error = to < 0 ? to : or_errno(keep_name(keeper, KEEP_NAME, job->fd, job->name));

	if (!error)
		error = or_errno(keep_name(keeper, kind, to, job->second));
	fid_put(job->other, to);
	return error;
}

// Saves in the undo log what the frame is about to change. The stream begins before the resync's changes are durable,
// and until they are, the log must cover the stream, too.
static int keep_old_state(const struct keeper *keeper, struct job *job)
{
	const struct frame *frame = job->frame;

	switch (frame->op) {
	case WIRE_BIND:
	case WIRE_TMPFILE:
	case WIRE_SYNC:
	case WIRE_SYNCFS:
		return 0;
	case WIRE_CREATE:
	case WIRE_MKDIR:
	case WIRE_MKNOD:
	case WIRE_SYMLINK:
	case WIRE_LINK:
		return or_errno(keep_name(keeper, KEEP_NAME, job->fd, job->name));
	case WIRE_UNLINK:
	case WIRE_RMDIR:
		return or_errno(keep_name(keeper, KEEP_REMOVED, job->fd, job->name));
	case WIRE_RENAME:
		return keep_renamed(keeper, job);
	case WIRE_WRITE:
		return keep_written(keeper, job->fd, frame->offset, frame->size);
	case WIRE_COPY:
		return keep_written(keeper, job->fd, frame->offset, frame->length);
	case WIRE_TRUNCATE:
		return or_errno(keep_range(keeper, KEEP_DISCARDED, job->fd, frame->length, TO_THE_END));
	case WIRE_ALLOCATE: // FUSE passes no mode on that shifts contents
		return or_errno(keep_range(keeper, KEEP_DISCARDED, job->fd, frame->offset,
					   frame->mode & ~(uint32_t)FALLOC_FL_KEEP_SIZE ? frame->length : 0));
	default:
		return or_errno(keep_attributes(keeper, job->fd));
	}
}

int apply_frame(struct receiver *receiver, const struct frame *frame, const char *payload)
{
	struct job job;
	int error;

	if (frame->op == WIRE_PING)
		return 0;
	if (frame->op == WIRE_UNBIND) {
		fid_drop(receiver, frame->fid);
		return 0;
	}
	if (frame->op != WIRE_BIND && frame->op != WIRE_SYNC && frame->op != WIRE_SYNCFS &&
	    (error = invalidate_old_record(receiver)))
		return error;
	job.receiver = receiver;
	job.frame = frame;
	job.on = job.other = NULL;
	error = prepare(&job, payload);
	// WIRE_HAS_NAME says that the inode must exist here. So this ESTALE counts as a disk error: the kernel also
	// gives ESTALE for a file handle whose inode the disk cannot read.
	if (error == -ESTALE && frame->flags & WIRE_HAS_NAME)
		return -EIO;
	// Any other ESTALE: the inode has lost its last name, and `open_limit` did not allow keeping it open. It is
	// gone for good, so there is nothing to change or sync. (An unknown fid gives EBADR.)
	if (error == -ESTALE && frame->op == WIRE_SYNC)
		return send_ack(receiver, ACK_DURABLE, frame->seq, frame->op, 0);
	if (error == -ESTALE && frame->op >= WIRE_WRITE)
		return 0;
	if (error)
		return error;
	if (is_keeping(receiver->config->keeper))
		error = keep_old_state(receiver->config->keeper, &job);
	if (!error)
		error = steps[frame->op].run(&job);
	if (frame->op == WIRE_WRITE)
		note_written(frame->offset, frame->size);
	else if (frame->op == WIRE_ALLOCATE || frame->op == WIRE_COPY)
		note_written(frame->offset, frame->length);
	fid_put(job.on, job.fd);
	return error;
}
