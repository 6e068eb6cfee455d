// SPDX-License-Identifier: Apache-2.0
// Sets mode, owner, times and attributes of the inode behind a descriptor of any kind, O_PATH too. 0, or -1 and errno.
// For the data path and both kinds of resync. Needs _GNU_SOURCE.
#ifndef FARM_METADATA_H
#define FARM_METADATA_H

#include <errno.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <unistd.h>
#include "newcalls.h"
#include "procpath.h"

// Not for a symbolic link, which has no mode of its own.
static inline int give_mode(int fd, mode_t mode)
{
	int done = (int)syscall(SYS_fchmodat2, fd, "", mode & 07777, AT_EMPTY_PATH);

	return done && errno == ENOSYS ? chmod(proc_path(fd).text, mode & 07777) : done;
}

static inline int give_owner(int fd, uid_t uid, gid_t gid)
{
	return fchownat(fd, "", uid, gid, AT_EMPTY_PATH);
}

static inline int give_times(int fd, const struct timespec times[2])
{
	return utimensat(fd, "", times, AT_EMPTY_PATH);
}

static inline int give_attribute(int fd, const char *name, const void *value, size_t size, int flags)
{
	return setxattr(proc_path(fd).text, name, value, size, flags);
}

static inline int take_attribute(int fd, const char *name)
{
	return removexattr(proc_path(fd).text, name);
}

#endif
