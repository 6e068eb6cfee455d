// SPDX-License-Identifier: Apache-2.0
// Operations on ranges of files: fallocate, lseek to data and holes, copy_file_range.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>
#include "datapath.h"

// One copy_file_range copies at most this many bytes, because writes to both files wait for the copy.
#define MAX_COPY (16ull << 20)

// Carries out an fallocate request on the local file. An fallocate() that runs out of room has done a part of its work,
// which the peer would not get: ext4 has made the file longer, and ext4 and XFS have zeroed data. So this first
// reserves the room (KEEP_SIZE), which changes neither size nor data.
static int allocate(struct mirror *fs, const struct inode *inode, int fd, const struct fuse_fallocate_in *in)
{
	off_t offset = (off_t)in->offset, length = (off_t)in->length;
	int error;

	if (!(in->mode & FALLOC_FL_PUNCH_HOLE) && fallocate(fd, FALLOC_FL_KEEP_SIZE, offset, length))
		return -errno;
	if (in->mode == FALLOC_FL_KEEP_SIZE || !fallocate(fd, (int)in->mode, offset, length))
		return 0;
	error = -errno;
	if ((error == -ENOSPC || error == -EDQUOT) && !inode->excluded) { // only a resync can find the changes
		HOLD_LOCK(&fs->stream_lock);
		drop_peer(fs, EIO, "this node's disk became full in the middle of an fallocate");
	}
	return error;
}

// Carries out an fallocate request, and sends it to the peer. A change_maker.
static int allocate_range(struct worker *worker, struct inode *inode, struct op *op, void *context)
{
	struct mirror *fs = worker->fs;
	const struct fuse_fallocate_in *in = (const void *)worker->body;
	struct change change = {
	    .frame = {.op = WIRE_ALLOCATE, .mode = in->mode, .offset = in->offset, .length = in->length},
	    .inode = inode,
	    .op = op,
	    .wait = WAIT_WRITE};
	int fd = *(int *)context, error;

	// For a write the kernel says whether to clear the set-user-ID bits. For fallocate it does not, so clear them
	// unless the caller is root.
	if (worker->in->uid)
		clear_setid_bits(worker, inode);
	{
		HOLD_WRITE_LOCK(inode_stripe(fs, inode));
		error = allocate(fs, inode, fd, in);
		if (!error)
			stream_change(fs, &change);
	}
	inode_put(inode, fd);
	times_note(fs, inode);
	return error;
}

void do_fallocate(struct worker *worker)
{
	const struct fuse_fallocate_in *in = (const void *)worker->body;

	change_data(worker, inode_of(worker->fs, worker->in->nodeid), in->offset, in->length, allocate_range);
}

void do_lseek(struct worker *worker)
{
	const struct fuse_lseek_in *in = (const void *)worker->body;
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	int fd = inode_open(worker->fs, inode, false);
	off_t position = fd < 0 ? fd : lseek(fd, (off_t)in->offset, (int)in->whence);
	struct fuse_lseek_out out = {.offset = (uint64_t)position};

	if (fd >= 0 && position < 0)
		position = -errno;
	inode_put(inode, fd);
	reply(worker, position < 0 ? (int)position : 0, &out, sizeof(out));
}

// Returns whether the peer may lack a file. It may if the file has lost its name, even if it knows the fid.
static bool peer_may_lack(struct mirror *fs, const struct inode *inode)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->state == MIRROR_PAIRED && !inode->name;
}

// Copies in the local files, and sends the frame. Returns the number of bytes, or -errno.
static ssize_t copy_and_send(struct mirror *fs, struct change *change, int from_fd, int to_fd)
{
	off_t source = (off_t)change->frame.source, target = (off_t)change->frame.offset;
	ssize_t done;

	if (!change->inode->excluded && peer_may_lack(fs, change->other))
		return -EXDEV; // the kernel then reads and writes instead
	done = copy_file_range(from_fd, &source, to_fd, &target, change->frame.length, 0);
	if (done < 0)
		return -errno;
	change->frame.length = (uint64_t)done;
	if (done > 0)
		stream_change(fs, change);
	return done;
}

// Calls copy_and_send() with the stripes of both files held. The peer copies from its own file, so no write to either
// file may come between the copy here and its frame. Nor may the frame that removes the source's name (moves.c). Two
// files may have the same lock, which is taken once. The order of the locks is fixed. Else: 1. One copy locks the first
// file, another copy the second. 2. Each waits for the other.
static ssize_t copy_with_both_locked(struct mirror *fs, struct change *change, int from_fd, int to_fd)
{
	pthread_rwlock_t *from_lock = inode_stripe(fs, change->other), *to_lock = inode_stripe(fs, change->inode);

	HOLD_WRITE_LOCK(from_lock < to_lock ? from_lock : to_lock);
	if (from_lock == to_lock)
		return copy_and_send(fs, change, from_fd, to_fd);
	HOLD_WRITE_LOCK(from_lock < to_lock ? to_lock : from_lock);
	return copy_and_send(fs, change, from_fd, to_fd);
}

// Carries out a copy_file_range request on both nodes, and puts the count into the reply. 0 or -errno.
static int copy_range(struct worker *worker, struct inode *from, struct inode *to, int to_fd, struct op *op)
{
	struct mirror *fs = worker->fs;
	const struct fuse_copy_file_range_in *in = (const void *)worker->body;
	size_t length = in->len < MAX_COPY ? in->len : MAX_COPY;
	struct change change = {
	    .frame = {.op = WIRE_COPY, .source = in->off_in, .offset = in->off_out, .length = length},
	    .inode = to,
	    .other = from,
	    .op = op,
	    .wait = WAIT_WRITE};
	int from_fd = inode_open(fs, from, false);
	ssize_t done;

	if (worker->in->uid)
		clear_setid_bits(worker, to);
	done = from_fd < 0 ? from_fd : copy_with_both_locked(fs, &change, from_fd, to_fd);
	inode_put(from, from_fd);
	times_note(fs, to);
	*(struct fuse_write_out *)op->reply = (struct fuse_write_out){.size = (uint32_t)(done < 0 ? 0 : done)};
	op->size = sizeof(struct fuse_write_out);
	return done < 0 ? (int)done : 0;
}

// Calls copy_range(), and gives back the target's descriptor. A change_maker.
static int copy_and_put(struct worker *worker, struct inode *to, struct op *op, void *context)
{
	int fd = *(int *)context;
	int error = copy_range(worker, inode_of(worker->fs, worker->in->nodeid), to, fd, op);

	inode_put(to, fd);
	return error;
}

void do_copy(struct worker *worker)
{
	struct mirror *fs = worker->fs;
	const struct fuse_copy_file_range_in *in = (const void *)worker->body;
	struct inode *from = inode_of(fs, worker->in->nodeid), *to = inode_of(fs, in->nodeid_out);

	// The peer cannot copy from an excluded file, which it does not have. It may also be unable to copy from one
	// of the mirror's directories to another, because it may keep them on two file systems.
	if ((from->excluded && !to->excluded) || handle_part(&from->handle) != handle_part(&to->handle)) {
		reply(worker, -EXDEV, NULL, 0);
		return;
	}
	change_data(worker, to, in->off_out, in->len < MAX_COPY ? in->len : MAX_COPY, copy_and_put);
}
