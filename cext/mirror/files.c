// SPDX-License-Identifier: Apache-2.0
// Operations on a file's data: read, write, sync. The kernel does not ask to open or close a file. A write goes to the
// peer first and then to the local file, so that both nodes work at the same time. If the local disk is nearly full,
// the write goes to the local file first. A large write travels in pieces: the peer applies one while the next is on
// its way.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statfs.h>
#include <unistd.h>
#include "../bulk.h"
#include "datapath.h"

#define ALWAYS_FITS_BYTES (1ull << 32)	// every file system holds files of this size
#define NEARLY_FULL_BYTES (64ull << 20) // a disk with fewer free bytes counts as nearly full

// Returns 0 if the file may grow to `end` bytes. -EFBIG if that is more than MAX_SIZE, or more than its file system
// allows.
static int check_size(int fd, uint64_t end)
{
	if (end <= ALWAYS_FITS_BYTES)
		return 0;
	return end > MAX_SIZE || lseek(fd, (off_t)end, SEEK_SET) < 0 ? -EFBIG : 0;
}

void change_data(struct worker *worker, struct inode *inode, uint64_t offset, uint64_t length, change_maker *make)
{
	int fd = inode_open(worker->fs, inode, true), error = fd < 0 ? fd : check_size(fd, offset + length);
	bool is_kept = fd == inode->kept_fd;

	// Refuse before anything is sent. A write goes to the peer before it goes to the local file, and the peer must
	// not get a write that this node then refuses.
	if (error)
		reply(worker, event_after_io(worker->fs, error), NULL, 0);
	else if (change_run(worker, &(struct change_plan){MIRROR_EVENT_DATA, inode, offset, length, make, &fd}))
		return;
	if (fd >= 0 && !is_kept) // not inode_put(): after the reply the inode may be gone
		close(fd);
}

void do_read(struct worker *worker)
{
	const struct fuse_read_in *in = (const void *)worker->body;
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	uint32_t size = in->size < MAX_WRITE ? in->size : MAX_WRITE;
	int fd = inode_open(worker->fs, inode, false);
	// The kernel takes a short answer for the end of the file, and shrinks the file to it.
	ssize_t got = fd < 0 ? fd : read_fully(fd, worker->reply_buffer, size, in->offset);

	if (fd >= 0 && got < 0)
		got = -errno;
	inode_put(inode, fd);
	reply(worker, got < 0 ? event_after_io(worker->fs, (int)got) : 0, worker->reply_buffer,
	      got < 0 ? 0 : (size_t)got);
}

// Returns whether the file's group is the caller's own. If so, clear_setid_bits() keeps the set-group-ID bit of a file
// without S_IXGRP. The caller's supplementary groups do not count, because the request does not name them.
static bool in_group(struct worker *worker, int fd)
{
	struct stat st;

	return !inode_stat(fd, &st) && st.st_gid == worker->in->gid;
}

void clear_setid_bits(struct worker *worker, struct inode *inode)
{
	uint32_t mode = atomic_load(&inode->mode), kept = mode & ~(uint32_t)S_ISUID;
	struct change change = {.inode = inode};
	int fd;

	if (S_ISDIR(mode) || !(mode & (S_ISUID | S_ISGID)))
		return;
	fd = inode_get(worker->fs, inode);
	if (fd >= 0 && (mode & S_IXGRP || !in_group(worker, fd)))
		kept &= ~(uint32_t)S_ISGID;
	if (fd >= 0 && kept != mode && !inode_chmod(fd, kept & 07777)) {
		atomic_store(&inode->mode, kept);
		change.frame = (struct frame){.op = WIRE_MODE, .mode = kept & 07777};
		stream_change(worker->fs, &change);
	}
	inode_put(inode, fd);
}

// Sends written data to the peer in frames of at most WIRE_CHUNK. `op` may wait for the last frame.
static void send_data(struct mirror *fs, struct inode *inode, uint64_t offset, const char *data, size_t size,
		      struct op *op)
{
	for (size_t done = 0; done < size;) {
		size_t part = size - done < WIRE_CHUNK ? size - done : WIRE_CHUNK;
		struct change change = {.frame = {.op = WIRE_WRITE, .offset = offset + done, .length = part},
					.inode = inode,
					.data = data + done,
					.data_len = part};

		done += part;
		if (done == size) {
			change.op = op;
			change.wait = WAIT_WRITE;
		}
		stream_change(fs, &change);
	}
}

// Returns whether `range` overlaps a write to the same file in `list`.
static bool overlaps(const struct writing *range, const struct writing *list)
{
	while (list && (list->inode != range->inode || list->end <= range->offset || range->end <= list->offset))
		list = list->next;
	return list;
}

// Waits until no other worker writes any of these bytes. The kernel does not keep asynchronous O_DIRECT writes apart.
// Without this: 1. Two writes are sent as A, B. 2. They are made here as B, A, and the replicas differ.
static void begin_writing(struct mirror *fs, struct writing *writing)
{
	HOLD_LOCK(&fs->writings_lock);
	while (overlaps(writing, fs->writings))
		pthread_cond_wait(&fs->writings_wake, &fs->writings_lock);
	writing->next = fs->writings;
	fs->writings = writing;
}

// Takes a write off the list of running writes, and wakes the workers that wait for its bytes.
static void end_writing(struct mirror *fs, const struct writing *writing)
{
	struct writing **at = &fs->writings;

	HOLD_LOCK(&fs->writings_lock);
	while (*at != writing)
		at = &(*at)->next;
	*at = writing->next;
	pthread_cond_broadcast(&fs->writings_wake);
}

// Sends the peer what the local file really holds, after a local write has failed whose data the peer has already.
static void mend_peer(struct mirror *fs, struct inode *inode, int fd, uint64_t offset, size_t size)
{
	AUTO_FREE char *data = bulk_alloc(size ? size : 1);
	ssize_t got = data ? read_fully(fd, data, size, offset) : -1;
	// If the disk cannot read the range either, only the peer has these contents. Do not drop the peer then: it
	// must stay in sync, so that it can take over. That holds even if fstat() fails, too, as it does on an XFS that
	// has shut down.
	bool has_failed = got < 0 && data && event_after_io(fs, -errno) == -EIO;
	struct stat st;
	struct change change = {.frame = {.op = WIRE_TRUNCATE}, .inode = inode};

	if (got > 0)
		send_data(fs, inode, offset, data, (size_t)got, NULL);
	if ((got >= 0 || has_failed) && !fstat(fd, &st)) {
		change.frame.length = (uint64_t)st.st_size;
		stream_change(fs, &change);
	} else if (!has_failed) {
		HOLD_LOCK(&fs->stream_lock);
		drop_peer(
		    fs, EIO,
		    "a write failed on this node and could not be undone on the peer, so the peer needs a resync");
	}
}

// Returns whether the file system of `fd` has less than NEARLY_FULL_BYTES free.
static bool has_little_room(int fd)
{
	struct statfs usage;

	return !fstatfs(fd, &usage) && (uint64_t)usage.f_bfree * (uint64_t)usage.f_bsize < NEARLY_FULL_BYTES;
}

// Writes here and at the peer. Returns how many bytes were written; if not all, `*error` says why.
static size_t write_both(struct mirror *fs, struct inode *inode, int fd, const struct fuse_write_in *in, struct op *op,
			 int *error)
{
	struct writing writing = {.inode = inode, .offset = in->offset, .end = in->offset + in->size};
	const char *data = (const char *)(in + 1);
	// On a nearly full disk write locally first, because the peer's disk is often full, too. Otherwise: 1. The peer
	// gets a write that fails here. 2. The peer waits for room for that write, and never reaches the frames that
	// undo it.
	bool here_first = has_little_room(fd);
	size_t done;

	HOLD_READ_LOCK(inode_stripe(fs, inode));
	begin_writing(fs, &writing);
	if (!here_first)
		send_data(fs, inode, in->offset, data, in->size, op);
	done = write_fully(fd, data, in->size, in->offset);
	*error = event_after_io(fs, done < in->size ? -errno : 0);
	if (here_first)
		send_data(fs, inode, in->offset, data, done, op);
	end_writing(fs, &writing);
	if (*error && !here_first) {
		// Waits for all writes to the file. Else: 1. Another worker sends a write that makes the file longer.
		// 2. This worker sends the old size, and the peer cuts that write off.
		writing = (struct writing){.inode = inode, .end = UINT64_MAX};
		begin_writing(fs, &writing);
		mend_peer(fs, inode, fd, in->offset, in->size);
		end_writing(fs, &writing);
	}
	return done;
}

// Syncs a file to this node's disk. The first sync after the mount syncs the whole file system: after a takeover a
// database relies on files that this node received as secondary, and does not sync them itself. The sync of an excluded
// file, such as PostgreSQL's postmaster.pid, syncs only that file: the next sync of a replicated file is then the
// first. 0 or -errno.
static int sync_here(struct mirror *fs, const struct inode *inode, int fd, bool data_only)
{
	if (!inode->excluded && !atomic_load(&fs->synced)) {
		int error = parts_sync(&fs->parts);

		if (error)
			return error;
		atomic_store(&fs->synced, true);
	}
	return (data_only ? fdatasync(fd) : fsync(fd)) ? -errno : 0;
}

// Syncs a file on both nodes. The peer starts its sync first, so that both disks work at the same time. Calls
// inode_put() for `fd`, which may be -errno. Returns 0 or -errno.
static int sync_both(struct mirror *fs, struct inode *inode, int fd, bool data_only, struct op *op)
{
	struct change change = {.frame = {.op = WIRE_SYNC, .flags = data_only ? WIRE_DATA_ONLY : 0},
				.inode = inode,
				.op = op,
				.wait = WAIT_SYNC};
	int error;

	if (fd < 0)
		return event_after_io(fs, fd);
	op->sync = true;
	if (!data_only)
		times_send(fs, inode);
	stream_change(fs, &change);
	error = event_after_sync(fs, sync_here(fs, inode, fd, data_only));
	atomic_store(&op->synced_here_ns, steady_ns());
	inode_put(inode, fd);
	return error;
}

// Syncs the file of a direct write with O_DSYNC or O_SYNC on both nodes. The last step of that write.
static int sync_written(struct worker *worker, struct op *op)
{
	const struct fuse_write_in *in = (const void *)worker->body;
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);

	return sync_both(worker->fs, inode, inode_open(worker->fs, inode, false), (in->flags & O_SYNC) != O_SYNC, op);
}

// Carries out a write request on both nodes, and puts the count into the reply. A change_maker.
static int write_data(struct worker *worker, struct inode *inode, struct op *op, void *context)
{
	struct mirror *fs = worker->fs;
	const struct fuse_write_in *in = (const void *)worker->body;
	int fd = *(int *)context, error;
	size_t done;

	// After a write with O_DSYNC or O_SYNC the kernel sends an fsync, unless the write is direct and asynchronous.
	// The request does not tell whether it is asynchronous. So every direct write with such a flag is synced here.
	// Its reply waits for the sync's frame, not the data's.
	if (in->flags & O_DIRECT && in->flags & O_DSYNC)
		op->last_step = sync_written;
	if (in->write_flags & FUSE_WRITE_KILL_SUIDGID)
		clear_setid_bits(worker, inode);
	done = write_both(fs, inode, fd, in, op->last_step ? NULL : op, &error);
	inode_put(inode, fd);
	times_note(fs, inode);
	*(struct fuse_write_out *)op->reply = (struct fuse_write_out){.size = (uint32_t)done};
	op->size = sizeof(struct fuse_write_out);
	return done ? 0 : error;
}

void do_write(struct worker *worker)
{
	const struct fuse_write_in *in = (const void *)worker->body;

	change_data(worker, inode_of(worker->fs, worker->in->nodeid), in->offset, in->size, write_data);
}

// Answers an fsync request for a file or a directory. Calls inode_put() before it replies. Otherwise: 1. The program
// gets the reply and deletes the file, and the inode is freed. 2. inode_put() uses the freed inode.
static void sync_inode(struct worker *worker, struct inode *inode, int fd)
{
	bool data_only = ((const struct fuse_fsync_in *)worker->body)->fsync_flags & FUSE_FSYNC_FDATASYNC;
	struct op *op = op_new(worker);

	if (op) {
		op_done(worker->fs, op, sync_both(worker->fs, inode, fd, data_only, op));
	} else {
		inode_put(inode, fd);
		reply(worker, -ENOMEM, NULL, 0);
	}
}

void do_fsync(struct worker *worker)
{
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);

	sync_inode(worker, inode, inode_open(worker->fs, inode, false));
}

void do_fsyncdir(struct worker *worker)
{
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);

	sync_inode(worker, inode, handle_open(&worker->fs->parts, &inode->handle, O_RDONLY | O_DIRECTORY));
}
