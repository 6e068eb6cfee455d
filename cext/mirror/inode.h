// SPDX-License-Identifier: Apache-2.0
// Operations on inodes below one directory, found by file handle; both ends of the stream use them. A function that
// can fail returns 0 or more on success, and -errno on failure. A descriptor may be O_PATH, or an open file.
// In a mirror of several directories, each directory is a *part*, and all have one root: see ../parts.h.
#ifndef FARM_MIRROR_INODE_H
#define FARM_MIRROR_INODE_H

#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/stat.h>
#include <sys/types.h>
#include "../parts.h"
#include "api.h"

// Returns a system call's result, or -errno if it failed.
static inline int or_errno(long value)
{
	return value < 0 ? -errno : (int)value;
}

#define HANDLE_BYTES 64
#define PART_SHIFT   16

// Opens one name in one directory, never through a symlink, never out of the directory or onto another mount.
int inode_lookup(int dir, const char *name, int flags);
// Fills in the file handle of `fd`, marked with its `part`.
int handle_of(int fd, int part, struct mirror_handle *handle);
// Opens an inode by its handle, through the mount of its part.
int handle_open(const struct parts *parts, const struct mirror_handle *handle, int flags);
// Makes every later handle_open() use these `parts` instead of its own argument. The cage (confine.c) needs this:
// it allows open_by_handle_at() only with the directory descriptors of these `parts`.
void handles_open_through(const struct parts *parts);
// Returns the part in which the inode is. 0 if the mirror has only one directory. In a mirror of several, 0 is their
// root.
static inline int handle_part(const struct mirror_handle *handle)
{
	return (int)(handle->type >> PART_SHIFT);
}
// Opens a file to read or write it. `path` is an O_PATH descriptor of the file, or -1. If the handle is stale, the file
// is opened through `path`. Some file systems call a handle stale when the file has lost its last name.
int handle_open_data(const struct parts *parts, const struct mirror_handle *handle, int path, int flags);
// Looks up `name` as inode_lookup() does with O_PATH; `part` is the part in which `dir` is. But if `dir` is the root of
// several directories and `name` names a part, this opens that part, although it is another mount.
int inode_enter(const struct parts *parts, int part, int dir, const char *name);

int inode_stat(int fd, struct stat *st);
int inode_chmod(int fd, mode_t mode);
int inode_chown(int fd, uid_t uid, gid_t gid);
int inode_times(int fd, const struct timespec times[2]);
int inode_truncate(int fd, uint64_t size);
int inode_setxattr(int fd, const char *name, const void *value, size_t size, int flags);
ssize_t inode_getxattr(int fd, const char *name, void *value, size_t size);
ssize_t inode_listxattr(int fd, char *list, size_t size);
int inode_delxattr(int fd, const char *name);
// Gives the inode a name in `dir`, even if it has none yet.
int inode_link(int fd, int dir, const char *name);

// Sets the user, group and umask for this thread's next inode_make(). The thread keeps its capabilities (see
// inode_thread_start).
void inode_act_as(uid_t uid, gid_t gid, mode_t umask);
// Gives this thread its own umask, and lets it keep its capabilities when it acts as another user.
int inode_thread_start(void);
// Makes an inode with the system call of `op` (wire.h). `*fd` gets the open file of WIRE_CREATE and WIRE_TMPFILE.
int inode_make(int dir, int op, const char *name, const char *target, uint32_t mode, uint32_t rdev, int *fd);

// Returns 1 if the inode has a name, 0 if it has none or is gone, or -errno. `kept`: a descriptor of the inode, or -1.
int handle_has_names(const struct parts *parts, const struct mirror_handle *handle, int kept);
// Returns how many descriptors may be kept open: `wanted`, but at most half of the process's limit.
int inode_open_limit(int wanted);

#endif
