// SPDX-License-Identifier: Apache-2.0
// Operations on names that make no inode: link, unlink, rmdir, rename. The data path knows one name of each inode. If
// an inode loses that name and has others, the data path first tells the peer the inode's number (fid), and then sends
// the removal. So later writes through the inode's other names still reach the peer.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include <linux/fs.h>
#include "datapath.h"

static int link_locally(struct mirror *fs, struct inode *inode, int dir, const char *name)
{
	int fd = inode_get(fs, inode);
	int error = fd < 0 ? fd : inode_link(fd, dir, name);

	inode_put(inode, fd);
	return error;
}

// Makes a hard link locally, sends it, and puts the entry into the reply. 0 or -errno.
static int make_link(struct worker *worker, struct inode *parent, struct inode *inode, const char *name, struct op *op)
{
	struct mirror *fs = worker->fs;
	struct change change = {.frame = {.op = WIRE_LINK},
				.inode = parent,
				.other = inode,
				.name = name,
				.op = op,
				.wait = WAIT_IF_BEHIND};
	int dir = inode_get(fs, parent), error = dir < 0 ? dir : 0, fd;
	struct stat st;

	// The peer could not make the same link if only one of the two names is excluded. Nor could it if it cannot be
	// told which file is meant (stream_lacks), as with an O_TMPFILE file that was made before this stream began.
	if (!error &&
	    ((parent->excluded || excluded_name(fs, parent, name)) != inode->excluded || stream_lacks(fs, inode)))
		error = -EXDEV;
	if (!error)
		error = link_locally(fs, inode, dir, name);
	if (!error) {
		if (!inode->excluded)
			stream_change(fs, &change);
		fd = inode_lookup(dir, name, O_PATH);
		error = fd < 0 ? fd : inode_take_path_fd(fs, parent, name, fd, &st, &op->entry);
	}
	if (!error) {
		fill_entry(fs, (void *)op->reply, op->entry, &st);
		op->size = sizeof(struct fuse_entry_out);
		times_note(fs, parent);
	}
	inode_put(parent, dir);
	return error;
}

// Reports a new hard link to the activity log, and makes it. A change_maker; `context` is the linked inode.
static int add_name(struct worker *worker, struct inode *parent, struct op *op, void *context)
{
	const struct fuse_link_in *in = (const void *)worker->body;
	const char *name = (const char *)(in + 1);
	struct inode *inode = context;

	if (dirty_link(worker->fs, parent, name, inode))
		return -ESHUTDOWN;
	return make_link(worker, parent, inode, name, op);
}

void do_link(struct worker *worker)
{
	const struct fuse_link_in *in = (const void *)worker->body;

	change_names(worker, add_name, inode_of(worker->fs, in->oldnodeid));
}

// Keeps the file open that is about to lose `name`, because a program may be using it. Returns the file's
// inode_stripe(), or the parent's if the file is unknown. The caller holds that lock while it sends the removal, so
// that a copy_file_range that is reading this file sends its frame first.
static pthread_rwlock_t *keep_open(struct mirror *fs, struct inode *parent, const char *name)
{
	struct inode *inode;

	HOLD_LOCK(&fs->stream_lock);
	inode = tree_find(fs, parent, name);
	if (inode)
		inode_keep_open(fs, inode);
	return inode_stripe(fs, inode ? inode : parent);
}

// Tells the peer the inode's fid if the inode still has other names. Call this after a name was removed here, and
// before the removal is sent. An inode without any name exists only until programs close it, so the peer need not know
// it.
static void bind_survivor(struct mirror *fs, struct inode *inode)
{
	struct stat st;

	if (inode->kept_fd < 0 || inode_stat(inode->kept_fd, &st) || st.st_nlink)
		stream_bind(fs, inode);
}

// Sends an unlink or rmdir unless the name is excluded, and forgets the name.
static void send_removal(struct mirror *fs, struct inode *parent, const char *name, int wire, struct op *op)
{
	struct change change = {
	    .frame = {.op = (uint16_t)wire}, .inode = parent, .name = name, .op = op, .wait = WAIT_IF_BEHIND};
	struct inode *victim;
	bool excluded = excluded_name(fs, parent, name);

	{
		HOLD_LOCK(&fs->stream_lock);
		victim = tree_find(fs, parent, name);
		if (victim)
			bind_survivor(fs, victim);
		if (!excluded)
			stream_change_locked(fs, &change);
		if (victim)
			tree_unname(fs, victim);
	}
	times_note(fs, parent);
}

// Reports, makes and sends an unlink or rmdir. A change_maker; `context` says whether the name is a directory.
static int remove_name(struct worker *worker, struct inode *parent, struct op *op, void *context)
{
	struct mirror *fs = worker->fs;
	const char *name = worker->body;
	bool is_directory = *(bool *)context;
	int dir, error = dirty_remove(fs, parent, name, is_directory);
	pthread_rwlock_t *stripe;

	if (error)
		return error;
	stripe = keep_open(fs, parent, name);
	dir = inode_get(fs, parent);
	error = dir < 0 ? dir : unlinkat(dir, name, is_directory ? AT_REMOVEDIR : 0) ? -errno : 0;
	inode_put(parent, dir);
	if (error)
		return error;
	HOLD_READ_LOCK(stripe);
	send_removal(fs, parent, name, is_directory ? WIRE_RMDIR : WIRE_UNLINK, op);
	return 0;
}

void do_unlink(struct worker *worker)
{
	change_names(worker, remove_name, &(bool){false});
}

void do_rmdir(struct worker *worker)
{
	change_names(worker, remove_name, &(bool){true});
}

struct move {
	struct inode *from, *to;
	const char *name, *new_name;
	uint32_t flags;
};

static int move_locally(struct mirror *fs, const struct move *move)
{
	int from = inode_get(fs, move->from), to = inode_get(fs, move->to);
	int error = from < 0 ? from : to < 0 ? to : 0;

	if (!error && renameat2(from, move->name, to, move->new_name, move->flags))
		error = -errno;
	inode_put(move->from, from);
	inode_put(move->to, to);
	return error;
}

// Sends a rename unless the name is excluded, and updates the names that the data path knows.
static void send_move(struct mirror *fs, const struct move *move, struct op *op)
{
	struct change change = {.frame = {.op = WIRE_RENAME, .mode = move->flags},
				.inode = move->from,
				.other = move->to,
				.name = move->name,
				.second = move->new_name,
				.op = op,
				.wait = WAIT_RENAME};
	struct inode *moved, *target;
	bool excluded = excluded_name(fs, move->from, move->name);

	{
		HOLD_LOCK(&fs->stream_lock);
		moved = tree_find(fs, move->from, move->name);
		target = tree_find(fs, move->to, move->new_name);
		if (target)
			bind_survivor(fs, target);
		if (!excluded)
			stream_change_locked(fs, &change);
		if (target && target != moved)
			tree_unname(fs, target);
		if (moved)
			tree_name(fs, moved, move->to, move->new_name);
		if (target && move->flags & RENAME_EXCHANGE)
			tree_name(fs, target, move->from, move->name);
	}
	times_note(fs, move->from);
	times_note(fs, move->to);
	// XFS gives exchanged directories a new time. The kernel forgets neither inode before the rename is answered.
	if (move->flags & RENAME_EXCHANGE && moved)
		times_note(fs, moved);
	if (move->flags & RENAME_EXCHANGE && target)
		times_note(fs, target);
}

// Returns whether the move would change what is excluded.
static bool crosses_exclusion(struct mirror *fs, const struct move *move)
{
	bool before = move->from->excluded || excluded_name(fs, move->from, move->name);
	bool after = move->to->excluded || excluded_name(fs, move->to, move->new_name);

	return before != after || excluded_below(fs, move->from, move->name) ||
	       excluded_below(fs, move->to, move->new_name);
}

// Reports, makes and sends a rename; -EXDEV if it would change what is excluded. A change_maker.
static int make_move(struct worker *worker, struct inode *from, struct op *op, void *context)
{
	struct mirror *fs = worker->fs;
	const struct move *move = context;
	int error = dirty_report(fs, MIRROR_EVENT_NAMES, move->to, 0, 0);
	pthread_rwlock_t *stripe;

	if (!error)
		error = dirty_move(fs, from, move->name, move->to, move->new_name);
	if (error)
		return error;
	if (crosses_exclusion(fs, move))
		return -EXDEV;
	stripe = keep_open(fs, move->to, move->new_name);
	error = move_locally(fs, move);
	if (error)
		return error;
	HOLD_READ_LOCK(stripe);
	send_move(fs, move, op);
	return 0;
}

// Answers a rename request. `names` holds the old name and the new one, each ended by a zero byte.
static void rename_names(struct worker *worker, uint64_t new_dir, uint32_t flags, const char *names)
{
	struct mirror *fs = worker->fs;
	struct move move = {.from = inode_of(fs, worker->in->nodeid),
			    .to = inode_of(fs, new_dir),
			    .name = names,
			    .new_name = names + strlen(names) + 1,
			    .flags = flags};

	if (flags & ~(uint32_t)(RENAME_EXCHANGE | RENAME_NOREPLACE))
		reply(worker, -EINVAL, NULL, 0);
	else
		change_names(worker, make_move, &move);
}

void do_rename(struct worker *worker)
{
	const struct fuse_rename_in *in = (const void *)worker->body;

	rename_names(worker, in->newdir, 0, (const char *)(in + 1));
}

void do_rename2(struct worker *worker)
{
	const struct fuse_rename2_in *in = (const void *)worker->body;

	rename_names(worker, in->newdir, in->flags, (const char *)(in + 1));
}
