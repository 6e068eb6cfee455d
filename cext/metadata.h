// SPDX-License-Identifier: Apache-2.0
// Sets mode, owner, times and attributes of the inode behind a descriptor of any kind, O_PATH too. 0, or -1 and errno.
// For the data path and both kinds of resync. Needs _GNU_SOURCE.
#ifndef FARM_METADATA_H
#define FARM_METADATA_H

#include <errno.h>
#include <fcntl.h>
#include <linux/limits.h>
#include <stdint.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <unistd.h>
#include "newcalls.h"
#include "procpath.h"

// The most bytes of extended attributes that the checksum engine carries for one inode. An attribute takes its name,
// its value, and XATTR_LENGTHS_BYTES for their lengths.
#define XATTRS_MAX	    (256u << 10)
#define XATTR_LENGTHS_BYTES (sizeof(uint16_t) + sizeof(uint32_t))

// Sets the mode of `fd`, which must not be a symbolic link: a link has no mode of its own.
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

static inline int remove_attribute(int fd, const char *name)
{
	int result = removexattr(proc_path(fd).text, name);

	// SELinux lets nobody remove a label, so a file keeps its own if the other node has none.
	return result && errno == EACCES && strcmp(name, "security.selinux") == 0 ? 0 : result;
}

// Makes a directory for a resync, which sets its attributes later. A new directory inherits its parent's default ACL
// as its access ACL and as its default ACL. If ext4 lacks room for both, this function removes the parent's ACL, makes
// the directory, and puts the ACL back. If the resync ends in between, the next one sets the parent's attributes,
// because a name in it still differs or is in the log.
static inline int make_directory(int parent, const char *name)
{
	static const char inherited[] = "system.posix_acl_default";
	char acl[XATTR_SIZE_MAX];
	int done = mkdirat(parent, name, 0700), error = errno;
	ssize_t size = done && error == ENOSPC ? getxattr(proc_path(parent).text, inherited, acl, sizeof(acl)) : 0;

	if (size > 0 && !remove_attribute(parent, inherited)) {
		done = mkdirat(parent, name, 0700);
		error = errno;
		if (give_attribute(parent, inherited, acl, (size_t)size, 0))
			return -1;
	}
	errno = error;
	return done;
}

#endif
