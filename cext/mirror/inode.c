// SPDX-License-Identifier: Apache-2.0
// Operations on inodes. Where a system call refuses an O_PATH descriptor, they use the descriptor's path in /proc.
#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/fsuid.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <unistd.h>
#include <linux/securebits.h>
#include "../metadata.h"
#include "../scoped.h"
#include "inode.h"
#include "wire.h"

int inode_lookup(int dir, const char *name, int flags)
{
	return or_errno(open_beneath(dir, name, flags | O_NOFOLLOW, RESOLVE_NO_XDEV));
}

int inode_enter(const struct parts *parts, int part, int dir, const char *name)
{
	int entered = part ? 0 : part_below(parts, 0, name);

	return entered ? or_errno(openat(parts->of[entered].fd, ".", O_PATH | O_CLOEXEC))
		       : inode_lookup(dir, name, O_PATH);
}

union kernel_handle {
	struct file_handle head;
	char room[sizeof(struct file_handle) + HANDLE_BYTES];
};

int handle_of(int fd, int part, struct mirror_handle *handle)
{
	union kernel_handle raw;
	int mount;

	raw.head.handle_bytes = HANDLE_BYTES;
	if (name_to_handle_at(fd, "", &raw.head, &mount, AT_EMPTY_PATH))
		return -errno;
	handle->type = (uint32_t)raw.head.handle_type | (uint32_t)part << PART_SHIFT;
	handle->size = raw.head.handle_bytes;
	memset(handle->bytes, 0, sizeof(handle->bytes));
	memcpy(handle->bytes, raw.head.f_handle, handle->size);
	return 0;
}

// If set, handle_open() uses these parts: the cage allows open_by_handle_at() only with their descriptors.
static const struct parts *cage_parts;

void handles_open_through(const struct parts *parts)
{
	cage_parts = parts;
}

int handle_open(const struct parts *parts, const struct mirror_handle *handle, int flags)
{
	union kernel_handle wanted;
	int part = handle_part(handle);

	if (cage_parts)
		parts = cage_parts;
	if (part > parts->count)
		return -ESTALE;
	wanted.head.handle_type = (int)(handle->type & ((1u << PART_SHIFT) - 1));
	wanted.head.handle_bytes = handle->size;
	memcpy(wanted.head.f_handle, handle->bytes, handle->size);
	return or_errno(open_by_handle_at(parts->of[part].fd, &wanted.head, flags | O_CLOEXEC | O_NOFOLLOW));
}

int handle_open_data(const struct parts *parts, const struct mirror_handle *handle, int path, int flags)
{
	int fd = handle_open(parts, handle, flags | O_NONBLOCK);

	if (fd != -ESTALE || path < 0)
		return fd;
	return or_errno(open(proc_path(path).text, flags | O_NONBLOCK | O_CLOEXEC));
}

int inode_stat(int fd, struct stat *st)
{
	return or_errno(fstatat(fd, "", st, AT_EMPTY_PATH));
}

int inode_chmod(int fd, mode_t mode)
{
	return or_errno(give_mode(fd, mode));
}

int inode_chown(int fd, uid_t uid, gid_t gid)
{
	return or_errno(give_owner(fd, uid, gid));
}

int inode_times(int fd, const struct timespec times[2])
{
	return or_errno(give_times(fd, times));
}

int inode_truncate(int fd, uint64_t size)
{
	return or_errno(truncate(proc_path(fd).text, (off_t)size));
}

int inode_setxattr(int fd, const char *name, const void *value, size_t size, int flags)
{
	return or_errno(give_attribute(fd, name, value, size, flags));
}

ssize_t inode_getxattr(int fd, const char *name, void *value, size_t size)
{
	return or_errno(getxattr(proc_path(fd).text, name, value, size));
}

ssize_t inode_listxattr(int fd, char *list, size_t size)
{
	return or_errno(listxattr(proc_path(fd).text, list, size));
}

int inode_delxattr(int fd, const char *name)
{
	return or_errno(remove_attribute(fd, name));
}

int inode_link(int fd, int dir, const char *name)
{
	int done = or_errno(linkat(fd, "", dir, name, AT_EMPTY_PATH));

	// Without CAP_DAC_READ_SEARCH the kernel may answer AT_EMPTY_PATH with ENOENT. The way through /proc needs no
	// capability.
	if (done != -ENOENT)
		return done;
	return or_errno(linkat(AT_FDCWD, proc_path(fd).text, dir, name, AT_SYMLINK_FOLLOW));
}

static __thread uid_t acting_uid;
static __thread gid_t acting_gid;
static __thread mode_t acting_umask = 0xffff;

void inode_act_as(uid_t uid, gid_t gid, mode_t mask)
{
	if (uid != acting_uid)
		setfsuid(uid);
	if (gid != acting_gid)
		setfsgid(gid);
	if (mask != acting_umask)
		umask(mask);
	acting_uid = uid;
	acting_gid = gid;
	acting_umask = mask;
}

// Makes the system call that creates an inode for the wire operation `op`. 0 or -errno.
static int make(int dir, int op, const char *name, const char *target, uint32_t mode, uint32_t rdev, int *fd)
{
	switch (op) {
	case WIRE_MKDIR:
		return or_errno(mkdirat(dir, name, mode & 07777));
	case WIRE_MKNOD:
		return or_errno(mknodat(dir, name, mode, rdev));
	case WIRE_SYMLINK:
		return or_errno(symlinkat(target, dir, name));
	case WIRE_TMPFILE: // the file gets no name, so the path is that of its directory
		*fd = or_errno(open(proc_path(dir).text, O_TMPFILE | O_RDWR | O_CLOEXEC, mode & 07777));
		break;
	default:
		*fd = or_errno(openat(dir, name, O_CREAT | O_EXCL | O_RDWR | O_NOFOLLOW | O_CLOEXEC, mode & 07777));
	}
	return *fd < 0 ? *fd : 0;
}

int inode_make(int dir, int op, const char *name, const char *target, uint32_t mode, uint32_t rdev, int *fd)
{
	int done = make(dir, op, name, target, mode, rdev, fd);

	// Act as root again, so that later writes may use ext4's reserved blocks, whoever made the last inode.
	inode_act_as(0, 0, acting_umask);
	return done;
}

int inode_thread_start(void)
{
	// Touch a thread-local variable now. libc allocates such variables at the first access, and ends the process if
	// memory is short. That must not happen in the middle of an operation.
	acting_umask = 0xffff;
	// Gives the thread its own umask. The umask and the default ACLs decide the mode of a new inode.
	if (unshare(CLONE_FS))
		return -errno;
	// Without this bit setfsuid() would drop capabilities. The kernel has already checked the caller's rights.
	if (!(prctl(PR_GET_SECUREBITS) & SECBIT_NO_SETUID_FIXUP) && prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP))
		return -errno;
	return 0;
}

int handle_has_names(const struct parts *parts, const struct mirror_handle *handle, int kept)
{
	AUTO_CLOSE int opened = kept < 0 ? handle_open(parts, handle, O_PATH) : -1;
	struct stat st;
	int fd = kept < 0 ? opened : kept, error = fd < 0 ? fd : inode_stat(fd, &st);

	if (error)
		return error == -ESTALE ? 0 : error;
	return st.st_nlink > 0;
}

int inode_open_limit(int wanted)
{
	struct rlimit limit;

	if (getrlimit(RLIMIT_NOFILE, &limit) || limit.rlim_cur == RLIM_INFINITY || limit.rlim_cur / 2 > (rlim_t)wanted)
		return wanted;
	return (int)(limit.rlim_cur / 2);
}
