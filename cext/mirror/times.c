// SPDX-License-Identifier: Apache-2.0
// Sends modification times. When the peer applies a write, its file gets a time from the peer's clock. The primary
// sends its own time later: at an fsync of the file (not at fdatasync), when the kernel forgets the inode, at a
// checkpoint, in mirror_await_acks(), and once a second. Until then the inode is *listed* in fs->times. Sending the
// time with every write would cost each node one more system call per write.
#define _GNU_SOURCE
#include <stdlib.h>
#include "datapath.h"

void times_note(struct mirror *fs, struct inode *inode)
{
	if (inode->excluded || atomic_load(&inode->times_dirty))
		return;
	HOLD_LOCK(&fs->stream_lock);
	if (fs->state != MIRROR_PAIRED || atomic_exchange(&inode->times_dirty, true))
		return;
	inode->refs++;
	inode->times_next = NULL;
	inode->times_at = fs->times_end;
	*fs->times_end = inode;
	fs->times_end = &inode->times_next;
	fs->times_count++;
}

// Takes an inode out of the list of times; stream_lock held. Clears `times_dirty` before the caller reads the time. So
// no change is missed: if a change comes later, times_note() finds the flag cleared, and lists the file again.
static void unlist(struct mirror *fs, struct inode *inode)
{
	*inode->times_at = inode->times_next;
	if (inode->times_next)
		inode->times_next->times_at = inode->times_at;
	else
		fs->times_end = inode->times_at;
	fs->times_count--;
	atomic_store(&inode->times_dirty, false);
}

// Sends the time of an inode that was taken out of the list, and drops the list's reference to the inode.
static void send_unlisted(struct mirror *fs, struct inode *inode)
{
	int fd = inode_get(fs, inode);
	struct stat st;
	struct change change = {.frame = {.op = WIRE_TIMES, .flags = WIRE_SET_MTIME}, .inode = inode};

	// Reads the time under the lock. Else: 1. This thread reads a time. 2. A worker sets a new time and sends it.
	// 3. This thread sends the old time, and the peer keeps that.
	HOLD_LOCK(&fs->stream_lock);
	if (fd >= 0 && !inode_stat(fd, &st)) {
		change.frame.mtime_ns = wire_time(&st.st_mtim);
		stream_change_locked(fs, &change);
	}
	inode_put(inode, fd);
	inode->refs--;
	inode_retire(fs, inode);
}

// Takes `inode` out of the list, or the first inode if `inode` is NULL. Returns that inode, or NULL if not listed.
static struct inode *take_listed(struct mirror *fs, struct inode *inode)
{
	HOLD_LOCK(&fs->stream_lock);
	if (!inode)
		inode = fs->times;
	if (!inode || !atomic_load(&inode->times_dirty))
		return NULL;
	unlist(fs, inode);
	return inode;
}

void times_send(struct mirror *fs, struct inode *inode)
{
	if (take_listed(fs, inode))
		send_unlisted(fs, inode);
}

static size_t count_listed(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->times_count;
}

void times_send_all(struct mirror *fs)
{
	struct inode *inode;

	// The loop is bounded, because programs may change files as fast as their times are sent.
	for (size_t left = count_listed(fs); left && (inode = take_listed(fs, NULL)); left--)
		send_unlisted(fs, inode);
}

void inode_forget(struct mirror *fs, struct inode *inode, uint64_t count)
{
	if (inode == fs->root)
		return;
	// If these are the inode's last look-ups, send its time first: once they are subtracted, it may be freed.
	if (inode_subtract_lookups(fs, inode, 0) == count) // Subtracting 0 only reads the count.
		times_send(fs, inode);
	HOLD_LOCK(&fs->stream_lock);
	inode_subtract_lookups(fs, inode, count);
	inode_retire(fs, inode);
}
