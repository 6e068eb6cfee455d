// SPDX-License-Identifier: Apache-2.0
// Looks names up and makes inodes. A new inode is made here first and then sent. The kernel holds the directory's lock
// until the reply, so no other change of the same name comes between. For O_TMPFILE see make_nameless().
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "datapath.h"

void fill_attr(struct fuse_attr *attr, const struct stat *st)
{
	*attr = (struct fuse_attr){
	    .ino = st->st_ino,
	    .size = (uint64_t)st->st_size,
	    .blocks = (uint64_t)st->st_blocks,
	    .atime = (uint64_t)st->st_atim.tv_sec,
	    .mtime = (uint64_t)st->st_mtim.tv_sec,
	    .ctime = (uint64_t)st->st_ctim.tv_sec,
	    .atimensec = (uint32_t)st->st_atim.tv_nsec,
	    .mtimensec = (uint32_t)st->st_mtim.tv_nsec,
	    .ctimensec = (uint32_t)st->st_ctim.tv_nsec,
	    .mode = st->st_mode,
	    .nlink = (uint32_t)st->st_nlink,
	    .uid = st->st_uid,
	    .gid = st->st_gid,
	    .rdev = (uint32_t)st->st_rdev,
	    .blksize = (uint32_t)st->st_blksize,
	};
}

// Fills in the kernel's entry for `inode`; NULL stands for a missing name. The kernel may cache names and attributes
// forever, because every change to the backing directory comes through this mount.
void fill_entry(struct mirror *fs, struct fuse_entry_out *out, struct inode *inode, const struct stat *st)
{
	*out = (struct fuse_entry_out){.entry_valid = FOREVER_S, .attr_valid = FOREVER_S};
	out->nodeid = inode ? inode_id(fs, inode) : 0;
	if (inode)
		fill_attr(&out->attr, st);
}

// Looks up `name` in `parent`, whose descriptor is `dir`, and counts the look-up. 0 or -errno.
static int look(struct mirror *fs, struct inode *parent, int dir, const char *name, struct stat *st,
		struct inode **inode)
{
	int fd = inode_enter(&fs->parts, handle_part(&parent->handle), dir, name);

	return fd < 0 ? fd : inode_take_path_fd(fs, parent, name, fd, st, inode);
}

int names_look_up(struct mirror *fs, struct inode *parent, const char *name, struct stat *st, struct inode **inode)
{
	int dir = inode_get(fs, parent), error = dir < 0 ? dir : look(fs, parent, dir, name, st, inode);

	inode_put(parent, dir);
	return error;
}

void do_lookup(struct worker *worker)
{
	struct mirror *fs = worker->fs;
	struct inode *parent = inode_of(fs, worker->in->nodeid), *inode = NULL;
	struct fuse_entry_out out;
	struct stat st;
	int error = names_look_up(fs, parent, worker->body, &st, &inode);

	if (error && error != -ENOENT) {
		reply(worker, event_after_io(fs, error), NULL, 0);
		return;
	}
	fill_entry(fs, &out, inode, &st); // if inode is NULL, the kernel may remember that the name is missing
	reply(worker, 0, &out, sizeof(out));
}

struct making { // what is needed to make a new inode
	struct inode *parent, *inode;
	const char *name, *target;
	int dir, fd;
	uint32_t mode, umask, rdev;
	uint16_t wire;
	struct stat st;
};

// Drops the peer after a new inode was made here that cannot be sent; the next resync sends the inode. If the disk has
// failed, the peer is not dropped: it must stay in sync, so that it can take over. change_run() reports that failure.
static void drop_peer_unless_disk_failed(struct mirror *fs, int code)
{
	if (code == EIO)
		return;
	HOLD_LOCK(&fs->stream_lock);
	drop_peer(fs, code, "a new file could not be sent to the peer, so the peer needs a resync");
}

// Creates an inode as the requesting user, and sends it unless it is excluded. 0 or -errno.
static int make_inode(struct worker *worker, struct making *making, struct op *op)
{
	struct mirror *fs = worker->fs;
	struct change change = {.inode = making->parent, .makes = true, .op = op, .wait = WAIT_IF_BEHIND};
	int error;

	inode_act_as(worker->in->uid, worker->in->gid, making->umask);
	error = inode_make(making->dir, making->wire, making->name, making->target, making->mode, making->rdev,
			   &making->fd);
	if (error)
		return error;
	if (making->fd >= 0)
		error = inode_from_fd(fs, making->parent, making->wire == WIRE_TMPFILE ? NULL : making->name,
				      making->fd, &making->st, &making->inode);
	else
		error = look(fs, making->parent, making->dir, making->name, &making->st, &making->inode);
	if (error) {
		drop_peer_unless_disk_failed(fs, -error);
		return error;
	}
	op->entry = making->inode;
	atomic_store(&making->inode->has_no_capability, true);
	if (making->inode->excluded) {
		times_note(fs, making->parent); // the directory has a new time, even if the peer does not get the name
		return 0;
	}
	change.other = making->inode;
	change.name = making->wire == WIRE_TMPFILE ? NULL : making->name;
	change.second = making->target;
	change.frame = (struct frame){.op = making->wire, .mode = making->mode, .umask = making->umask};
	change.frame.uid = worker->in->uid;
	change.frame.gid = worker->in->gid;
	change.frame.rdev = making->rdev;
	stream_change(fs, &change);
	times_note(fs, making->inode);
	times_note(fs, making->parent);
	return 0;
}

// Reports a new name, creates its inode, and puts the entry into the reply. A change_maker.
static int make_entry(struct worker *worker, struct inode *parent, struct op *op, void *context)
{
	struct mirror *fs = worker->fs;
	struct making *making = context;
	int error;

	making->parent = parent;
	making->fd = -1;
	if (making->name && dirty_name(fs, making->parent, making->name, making->wire == WIRE_MKDIR))
		return -ESHUTDOWN;
	making->dir = inode_get(fs, making->parent);
	error = making->dir < 0 ? making->dir : make_inode(worker, making, op);
	inode_put(making->parent, making->dir);
	if (!error) {
		fill_entry(fs, (void *)op->reply, making->inode, &making->st);
		op->size = sizeof(struct fuse_entry_out);
	}
	if (!error && making->fd >= 0) {
		struct fuse_open_out *out = (void *)(op->reply + op->size);

		*out = (struct fuse_open_out){.open_flags = FOPEN_KEEP_CACHE | FOPEN_NOFLUSH};
		op->size += sizeof(*out);
	}
	if (!error && making->wire == WIRE_TMPFILE)
		inode_keep_open_by(fs, making->inode, making->fd);
	else if (making->fd >= 0)
		close(making->fd);
	return error;
}

// Creates an O_TMPFILE file under its directory's stripe. The kernel does not lock the directory for O_TMPFILE. Without
// a lock: 1. The file inherits the directory's group or default ACL here. 2. Another worker changes that group or ACL,
// and sends its frame first. 3. The peer's file inherits the new group or ACL.
static int make_nameless(struct worker *worker, struct inode *parent, struct op *op, void *context)
{
	HOLD_READ_LOCK(inode_stripe(worker->fs, parent));
	return make_entry(worker, parent, op, context);
}

// Answers a request to create a file, directory, special file or symbolic link.
static void make(struct worker *worker, struct making *making)
{
	change_names(worker, making->wire == WIRE_TMPFILE ? make_nameless : make_entry, making);
}

void do_create(struct worker *worker)
{
	const struct fuse_create_in *in = (const void *)worker->body;

	make(worker, &(struct making){
			 .name = (const char *)(in + 1), .mode = in->mode, .umask = in->umask, .wire = WIRE_CREATE});
}

void do_tmpfile(struct worker *worker)
{
	const struct fuse_create_in *in = (const void *)worker->body;

	make(worker, &(struct making){.mode = in->mode, .umask = in->umask, .wire = WIRE_TMPFILE});
}

void do_mknod(struct worker *worker)
{
	const struct fuse_mknod_in *in = (const void *)worker->body;

	make(worker, &(struct making){.name = (const char *)(in + 1),
				      .mode = in->mode,
				      .umask = in->umask,
				      .rdev = in->rdev,
				      .wire = WIRE_MKNOD});
}

void do_mkdir(struct worker *worker)
{
	const struct fuse_mkdir_in *in = (const void *)worker->body;

	make(worker, &(struct making){
			 .name = (const char *)(in + 1), .mode = in->mode, .umask = in->umask, .wire = WIRE_MKDIR});
}

void do_symlink(struct worker *worker)
{
	const char *name = worker->body;

	make(worker, &(struct making){.name = name, .target = name + strlen(name) + 1, .wire = WIRE_SYMLINK});
}

void do_readlink(struct worker *worker)
{
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	char target[4096];
	int fd = inode_get(worker->fs, inode);
	ssize_t size = fd < 0 ? fd : readlinkat(fd, "", target, sizeof(target));

	if (fd >= 0 && size < 0)
		size = -errno;
	inode_put(inode, fd);
	reply(worker, size < 0 ? event_after_io(worker->fs, (int)size) : 0, target, size < 0 ? 0 : (size_t)size);
}
