// SPDX-License-Identifier: Apache-2.0
// Copies of mounts that are mounted nowhere, and a mount namespace of one's own. Linux 5.12.
#ifndef FARM_DETACHED_H
#define FARM_DETACHED_H

#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdint.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <unistd.h>

#define NOSUID_NODEV_NOEXEC (MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV | MOUNT_ATTR_NOEXEC)

// Copies a mount so that the copy begins at `path`: there is no way up from it. "" is the directory `at` itself. With
// AT_RECURSIVE as `more` the copy has the mounts below, too. Returns a descriptor, which holds the copy, or -errno.
static inline int copy_mount(int at, const char *path, unsigned int more, uint64_t attributes)
{
	struct mount_attr attr = {.attr_set = attributes, .propagation = MS_PRIVATE};
	unsigned int flags = OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC | more | (*path ? 0 : AT_EMPTY_PATH);
	int fd = (int)syscall(SYS_open_tree, at, path, flags);
	int error = fd < 0 || syscall(SYS_mount_setattr, fd, "", AT_EMPTY_PATH, &attr, sizeof(attr)) ? -errno : 0;

	if (fd >= 0 && error)
		close(fd);
	return error ? error : fd;
}

// Puts the copy at `path`. 0 or -errno.
static inline int put_mount(int copy, const char *path)
{
	return syscall(SYS_move_mount, copy, "", AT_FDCWD, path, MOVE_MOUNT_F_EMPTY_PATH) ? -errno : 0;
}

// From now on this thread's mounts are seen by nobody else. 0 or -errno.
static inline int leave_mount_namespace(void)
{
	return unshare(CLONE_NEWNS) || mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) ? -errno : 0;
}

#endif
