// SPDX-License-Identifier: Apache-2.0
// Attributes: stat, chmod, chown, truncate, times, extended attributes (and with them ACLs), statfs.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statfs.h>
#include <unistd.h>
#include <linux/xattr.h>
#include "datapath.h"
#include "../metadata.h"

static void fill_attr_out(struct fuse_attr_out *out, const struct stat *st)
{
	*out = (struct fuse_attr_out){.attr_valid = FOREVER_S};
	fill_attr(&out->attr, st);
}

void do_getattr(struct worker *worker)
{
	struct mirror *fs = worker->fs;
	struct inode *inode = inode_of(fs, worker->in->nodeid);
	int fd = inode_get(fs, inode);
	struct fuse_attr_out out;
	struct stat st;
	int error = fd < 0 ? fd : inode_stat(fd, &st);

	inode_put(inode, fd);
	st.st_ino = inode->ino;
	if (!error)
		fill_attr_out(&out, &st);
	reply(worker, event_after_io(fs, error), &out, sizeof(out));
}

struct setting {
	struct worker *worker;
	struct inode *inode;
	const struct fuse_setattr_in *in;
	int fd;
	struct stat st;
	struct frame frames[4];
	int count;
};

// Appends a frame of type `op` to those that a setattr request will send, and returns it.
static struct frame *add(struct setting *setting, int op)
{
	struct frame *frame = &setting->frames[setting->count++];

	frame->op = (uint16_t)op;
	return frame;
}

static int set_owner(struct setting *setting)
{
	const struct fuse_setattr_in *in = setting->in;
	uid_t uid = in->valid & FATTR_UID ? in->uid : (uid_t)-1;
	gid_t gid = in->valid & FATTR_GID ? in->gid : (gid_t)-1;
	int error = inode_chown(setting->fd, uid, gid);

	if (!error) {
		struct frame *frame = add(setting, WIRE_OWNER);

		frame->uid = uid;
		frame->gid = gid;
	}
	return error;
}

static int set_mode(struct setting *setting)
{
	int error = inode_chmod(setting->fd, setting->in->mode & 07777);

	if (!error)
		add(setting, WIRE_MODE)->mode = setting->in->mode & 07777;
	return error;
}

static int set_size(struct setting *setting)
{
	const struct fuse_setattr_in *in = setting->in;
	int error;

	if (in->size > MAX_SIZE)
		return -EFBIG;
	error = inode_truncate(setting->fd, in->size);
	if (!error)
		add(setting, WIRE_TRUNCATE)->length = in->size;
	return error;
}

// Returns one of a setattr request's times for utimensat(). `set_flag` and `now_flag` are that time's FATTR bits.
static struct timespec wanted_time(const struct fuse_setattr_in *in, uint32_t set_flag, uint32_t now_flag,
				   uint64_t seconds, uint32_t ns)
{
	if (in->valid & now_flag)
		return (struct timespec){0, UTIME_NOW};
	if (!(in->valid & set_flag))
		return (struct timespec){0, UTIME_OMIT};
	// Btrfs would keep a time that no frame can carry. So take the nearest one that fits, as XFS does.
	if ((time_t)seconds < FIRST_S || (time_t)seconds > LAST_S)
		return (struct timespec){(time_t)seconds < FIRST_S ? FIRST_S : LAST_S, 0};
	return (struct timespec){(time_t)seconds, ns};
}

static int set_times(struct setting *setting)
{
	const struct fuse_setattr_in *in = setting->in;
	struct timespec times[2] = {
	    wanted_time(in, FATTR_ATIME, FATTR_ATIME_NOW, in->atime, in->atimensec),
	    wanted_time(in, FATTR_MTIME, FATTR_MTIME_NOW, in->mtime, in->mtimensec),
	};
	int error = inode_times(setting->fd, times);
	struct frame *frame;
	struct stat st;

	if (!error)
		error = inode_stat(setting->fd, &st);
	if (error)
		return error;
	frame = add(setting, WIRE_TIMES);
	frame->flags = (uint16_t)((times[0].tv_nsec == UTIME_OMIT ? 0 : WIRE_SET_ATIME) |
				  (times[1].tv_nsec == UTIME_OMIT ? 0 : WIRE_SET_MTIME));
	frame->atime_ns = wire_time(&st.st_atim);
	frame->mtime_ns = wire_time(&st.st_mtim);
	return 0;
}

// Returns whether a setattr request is a chown. chown(-1, -1) arrives as a request that sets no attribute. It must
// still clear set-user-ID and update ctime. The kernel lets every user send this request, so the data path carries it
// out only for root and the file's owner.
static bool is_chown(struct setting *setting)
{
	uint32_t valid = setting->in->valid, caller = setting->worker->in->uid;

	if (valid)
		return valid & (FATTR_UID | FATTR_GID);
	return !caller || (!inode_stat(setting->fd, &setting->st) && setting->st.st_uid == caller);
}

// Applies owner, mode, size and times of a setattr request locally, and collects their frames. Stops at an error.
static int set_all(struct setting *setting)
{
	uint32_t valid = setting->in->valid;
	bool chowns = is_chown(setting);
	int error = 0;

	// chown() clears the set-user-ID and set-group-ID bits by itself. But the data path calls it as root, and for
	// root the kernel may keep a bit that it would clear for the real caller.
	if (valid & FATTR_KILL_SUIDGID || (chowns && setting->worker->in->uid))
		clear_setid_bits(setting->worker, setting->inode);
	if (chowns)
		error = set_owner(setting);
	if (!error && valid & FATTR_MODE)
		error = set_mode(setting);
	if (!error && valid & FATTR_SIZE)
		error = set_size(setting);
	if (!error && valid & (FATTR_ATIME | FATTR_MTIME))
		error = set_times(setting);
	return error;
}

// Carries out a setattr request, sends its frames, and puts the new attributes into the reply. A change_maker.
static int set_attributes(struct worker *worker, struct inode *inode, struct op *op, void *request)
{
	struct setting setting = {.worker = worker, .inode = inode, .in = request};
	int error;

	setting.fd = inode_get(worker->fs, inode);
	if (setting.fd < 0)
		return setting.fd;
	{
		HOLD_WRITE_LOCK(inode_stripe(worker->fs, inode));
		error = set_all(&setting);
		for (int i = 0; i < setting.count; i++) {
			struct change change = {.frame = setting.frames[i], .inode = inode, .wait = WAIT_IF_BEHIND};

			// The peer also gets what was changed before a later step failed.
			change.op = i == setting.count - 1 ? op : NULL;
			stream_change(worker->fs, &change);
		}
	}
	if (!error)
		error = inode_stat(setting.fd, &setting.st);
	if (!error) {
		atomic_store(&inode->mode, setting.st.st_mode);
		setting.st.st_ino = inode->ino;
		fill_attr_out((void *)op->reply, &setting.st);
		op->size = sizeof(struct fuse_attr_out);
	}
	inode_put(inode, setting.fd);
	times_note(worker->fs, inode);
	return error;
}

void do_setattr(struct worker *worker)
{
	struct mirror *fs = worker->fs;
	const struct fuse_setattr_in *in = (const void *)worker->body;
	struct inode *inode = inode_of(fs, worker->in->nodeid);
	int kind = in->valid & FATTR_SIZE ? MIRROR_EVENT_WHOLE : MIRROR_EVENT_INODE;
	// The coarse event for a change to a small file names only the file's directory. A truncate can make the
	// file large, and then the file needs a coarse event of its own. So dirty.c needs the new size.
	uint64_t end = in->valid & FATTR_SIZE ? in->size : 0;

	change_run(worker, &(struct change_plan){kind, inode, 0, end, set_attributes, (void *)in});
}

void do_statfs(struct worker *worker)
{
	struct fuse_statfs_out out = {0};
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	struct statfs usage;

	if (fstatfs(worker->fs->parts.of[handle_part(&inode->handle)].fd, &usage)) {
		reply(worker, -errno, NULL, 0);
		return;
	}
	out.st = (struct fuse_kstatfs){
	    .blocks = (uint64_t)usage.f_blocks,
	    .bfree = (uint64_t)usage.f_bfree,
	    .bavail = (uint64_t)usage.f_bavail,
	    .files = (uint64_t)usage.f_files,
	    .ffree = (uint64_t)usage.f_ffree,
	    .bsize = (uint32_t)usage.f_bsize,
	    .namelen = (uint32_t)usage.f_namelen,
	    .frsize = (uint32_t)usage.f_frsize,
	};
	reply(worker, 0, &out, sizeof(out));
}

// Replies to getxattr or listxattr: with the error in `size`, with the size alone if `room` is 0, else with `data`.
static void answer_xattr(struct worker *worker, ssize_t size, const char *data, uint32_t room)
{
	struct fuse_getxattr_out out = {.size = (uint32_t)size};

	if (size < 0)
		reply(worker, (int)size, NULL, 0);
	else if (!room)
		reply(worker, 0, &out, sizeof(out));
	else
		reply(worker, 0, data, (size_t)size);
}

void do_getxattr(struct worker *worker)
{
	const struct fuse_getxattr_in *in = (const void *)worker->body;
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	uint32_t room = in->size < 65536 ? in->size : 65536;
	const char *name = (const char *)(in + 1);
	char *value = worker->reply_buffer;
	ssize_t size;
	int fd;

	if (atomic_load(&inode->has_no_capability) && !strcmp(name, XATTR_NAME_CAPS)) {
		reply(worker, -ENODATA, NULL, 0);
		return;
	}
	fd = inode_get(worker->fs, inode);
	size = fd < 0 ? fd : inode_getxattr(fd, name, room ? value : NULL, room);
	inode_put(inode, fd);
	answer_xattr(worker, size, value, room);
}

// Hides trusted.* from users other than root, as the kernel's own file systems do.
static ssize_t hide_trusted(char *list, ssize_t size)
{
	ssize_t kept = 0;

	for (ssize_t at = 0; at < size;) {
		ssize_t len = (ssize_t)strlen(list + at) + 1;

		if (strncmp(list + at, "trusted.", 8)) {
			memmove(list + kept, list + at, (size_t)len);
			kept += len;
		}
		at += len;
	}
	return kept;
}

void do_listxattr(struct worker *worker)
{
	const struct fuse_getxattr_in *in = (const void *)worker->body;
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	uint32_t room = in->size;
	char *list = worker->reply_buffer;
	int fd = inode_get(worker->fs, inode);
	ssize_t size = fd < 0 ? fd : inode_listxattr(fd, list, 65536);

	inode_put(inode, fd);
	if (size > 0 && worker->in->uid)
		size = hide_trusted(list, size);
	if (room && size > (ssize_t)room)
		size = -ERANGE;
	answer_xattr(worker, size, list, room);
}

// Reads the inode's mode again, because a new ACL may have changed the mode. With `drop_sgid`, also clears the
// set-group-ID bit on both nodes: the program that set the ACL may not keep that bit.
static void after_xattr(struct mirror *fs, struct inode *inode, int fd, bool drop_sgid)
{
	struct change change = {.frame = {.op = WIRE_MODE}, .inode = inode};
	struct stat st;

	if (inode_stat(fd, &st))
		return;
	if (drop_sgid && st.st_mode & S_ISGID && !inode_chmod(fd, st.st_mode & 07777 & ~(mode_t)S_ISGID)) {
		st.st_mode &= ~(mode_t)S_ISGID;
		change.frame.mode = st.st_mode & 07777;
		stream_change(fs, &change);
	}
	atomic_store(&inode->mode, st.st_mode);
}

// Sets an extended attribute. Fails with ENOSPC if the file's attributes would then be more than a resync can list or
// carry. XFS and Btrfs would accept that many; ext4 itself gives ENOSPC when it has no room. The kernel locks the inode
// for a change of its attributes, so none is added between counting and setting. 0 or -errno.
static int set_within_limits(int fd, const struct change *change)
{
	char names[XATTR_LIST_MAX];
	ssize_t old = inode_getxattr(fd, change->name, NULL, 0);

	if (old < (ssize_t)change->data_len) {
		size_t added = old < 0 ? strlen(change->name) + 1 : 0;
		size_t bytes = XATTR_LENGTHS_BYTES + strlen(change->name) + change->data_len;
		// Leaves room for one more name, because XFS lists an ACL under two names.
		ssize_t length = inode_listxattr(fd, names, XATTR_LIST_MAX - XATTR_NAME_MAX - added);

		for (ssize_t at = 0; at < length; at += (ssize_t)strlen(names + at) + 1) {
			ssize_t size = strcmp(names + at, change->name) ? inode_getxattr(fd, names + at, NULL, 0) : -1;

			if (size >= 0)
				bytes += XATTR_LENGTHS_BYTES + strlen(names + at) + (size_t)size;
		}
		if (length == -ERANGE || length == -E2BIG || bytes > XATTRS_MAX)
			return -ENOSPC;
	}
	return inode_setxattr(fd, change->name, change->data, change->data_len, (int)change->frame.mode);
}

struct xattr_change {
	struct change *change;
	bool drop_sgid;
};

// Sets or removes an extended attribute locally, and sends the change. A change_maker.
static int make_xattr_change(struct worker *worker, struct inode *inode, struct op *op, void *context)
{
	struct mirror *fs = worker->fs;
	const struct xattr_change *wanted = context;
	struct change *change = wanted->change;
	int fd, error;

	HOLD_WRITE_LOCK(inode_stripe(fs, inode));
	change->inode = inode;
	change->wait = WAIT_IF_BEHIND;
	change->op = op;
	atomic_store(&inode->has_no_capability, false);
	fd = inode_get(fs, inode);
	if (fd < 0)
		error = fd;
	else if (change->frame.op == WIRE_SETXATTR)
		error = set_within_limits(fd, change);
	else
		error = inode_delxattr(fd, change->name);
	if (!error) {
		stream_change(fs, change);
		after_xattr(fs, inode, fd, wanted->drop_sgid);
	}
	inode_put(inode, fd);
	return error;
}

// Runs a change of an extended attribute of the request's inode.
static void change_xattr(struct worker *worker, struct change *change, bool drop_sgid)
{
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	struct xattr_change wanted = {change, drop_sgid};

	change_run(worker, &(struct change_plan){MIRROR_EVENT_INODE, inode, 0, 0, make_xattr_change, &wanted});
}

void do_setxattr(struct worker *worker)
{
	const struct fuse_setxattr_in *in = (const void *)worker->body;
	struct change change = {.frame = {.op = WIRE_SETXATTR, .mode = in->flags}, .name = (const char *)(in + 1)};

	change.data = change.name + strlen(change.name) + 1;
	change.data_len = in->size;
	change_xattr(worker, &change, in->setxattr_flags & FUSE_SETXATTR_ACL_KILL_SGID);
}

void do_removexattr(struct worker *worker)
{
	change_xattr(worker, &(struct change){.frame = {.op = WIRE_DELXATTR}, .name = worker->body}, false);
}
