// SPDX-License-Identifier: Apache-2.0
// Extended attributes. POSIX ACLs and file capabilities are among them, and are copied as they are stored.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <unistd.h>
#include "../metadata.h"
#include "tree.h"

#define LIST_MAX 65536
// XFS lists each ACL a second time, under a name with this prefix. xattrs_read() leaves that name out, or a copy on XFS
// would differ from a copy elsewhere. So xattrs_write() finds the name unwanted and removes it, which removes the ACL,
// too. That is why xattrs_write() then sets every wanted attribute, even those that the file already had.
#define XFS_ACL "trusted.SGI_ACL_"

// Lists the names of a path's attributes, and returns their length: 0 if the file system supports none.
static ssize_t list(const char *path, int follow, char *names)
{
	ssize_t length = follow ? listxattr(path, names, LIST_MAX) : llistxattr(path, names, LIST_MAX);

	return length < 0 && (errno == EOPNOTSUPP || errno == ENOSYS) ? 0 : length;
}

// Lists the attributes of a name in an open directory. This call is faster than the way through /proc.
static ssize_t list_named(int folder, const char *name, const char *path, char *names)
{
	long length = syscall(SYS_listxattrat, folder, name, AT_SYMLINK_NOFOLLOW, names, (size_t)LIST_MAX);

	if (length < 0 && (errno == ENOSYS || errno == EOPNOTSUPP || errno == EPERM))
		return list(path, 0, names);
	return length;
}

// Reads an attribute's value; with `follow`, through a symbolic link.
static ssize_t get(const char *path, int follow, const char *name, void *value, size_t room)
{
	return follow ? getxattr(path, name, value, room) : lgetxattr(path, name, value, room);
}

// Appends one attribute to `to`, unless it is gone. 0, or -1 and errno: E2BIG beyond XATTRS_MAX, EAGAIN if it changes.
static int read_one(const char *path, int follow, const char *name, struct buffer *to)
{
	size_t start = to->used;
	ssize_t length = get(path, follow, name, NULL, 0);

	if (length < 0)
		return errno == ENODATA ? 0 : -1;
	if (to->used + XATTR_LENGTHS_BYTES + strlen(name) + (size_t)length > XATTRS_MAX) {
		errno = E2BIG;
		return -1;
	}
	put_string(to, name, strlen(name));
	put_u32(to, (uint32_t)length);
	unsigned char *value = put_space(to, (size_t)length);

	if (to->failed) {
		errno = ENOMEM;
		return -1;
	}
	if (length && get(path, follow, name, value, (size_t)length) != length) {
		to->used = start; // the attribute has just changed, which the file's ctime will show
		errno = EAGAIN;
		return -1;
	}
	return 0;
}

int xattrs_read(int fd, const char *name, struct buffer *to)
{
	char names[LIST_MAX], path[sizeof(struct proc_path) + NAME_BYTES];
	// Without `name`, `fd` is usually an open regular file that has no attributes. Then this one call is enough.
	ssize_t length = name ? -1 : flistxattr(fd, names, LIST_MAX);

	to->used = 0;
	if (length == 0)
		return 0;
	snprintf(path, sizeof(path), "%s%s%s", proc_path(fd).text, name ? "/" : "", name ? name : "");
	if (name)
		length = list_named(fd, name, path, names);
	else if (length < 0 && (errno == EBADF || errno == EOPNOTSUPP))
		length = list(path, 1, names);
	if (length <= 0)
		return (int)length;
	for (char *at = names; at < names + length; at += strlen(at) + 1)
		if (strncmp(at, XFS_ACL, strlen(XFS_ACL)) && read_one(path, !name, at, to))
			return -1;
	return 0;
}

int xattrs_are_good(const unsigned char *data, size_t length)
{
	struct reader r = {data, data + length, 0};
	char name[NAME_BYTES];

	if (length > XATTRS_MAX)
		return 0;
	while (!r.bad && r.at < r.end) {
		size_t named = take_string(&r, name, sizeof(name));

		if (named == 0 || strlen(name) != named)
			return 0;
		take(&r, take_u32(&r));
	}
	return !r.bad;
}

struct digest xattrs_digest(const struct secret *secret, const struct buffer *xattrs)
{
	struct digest sum = {0, 0};
	struct reader r = read_buffer(xattrs);

	while (xattrs->used && r.at < r.end && !r.bad) {
		const unsigned char *from = r.at;

		take(&r, take_u16(&r));
		take(&r, take_u32(&r));
		if (!r.bad)
			digest_add(&sum, digest_of(secret, from, (size_t)(r.at - from)));
	}
	return sum;
}

// Returns whether `xattrs` has an attribute with the name `wanted`.
static int has_name(const struct buffer *xattrs, const char *wanted)
{
	struct reader r = read_buffer(xattrs);
	char name[NAME_BYTES];

	while (xattrs->used && r.at < r.end && !r.bad) {
		take_string(&r, name, sizeof(name));
		take(&r, take_u32(&r));
		if (strcmp(name, wanted) == 0)
			return 1;
	}
	return 0;
}

// Sets every attribute in `wanted` on `fd`. 0, or -1 and errno.
static int give_all(int fd, const struct buffer *wanted)
{
	struct reader r = read_buffer(wanted);
	char name[NAME_BYTES];

	while (wanted->used && r.at < r.end && !r.bad) {
		take_string(&r, name, sizeof(name));
		uint32_t size = take_u32(&r);
		const void *value = take(&r, size);

		if (!value || give_attribute(fd, name, value, size, 0))
			return -1;
	}
	return 0;
}

int xattrs_write(int fd, const struct buffer *wanted)
{
	char names[LIST_MAX];
	ssize_t length = list(proc_path(fd).text, 1, names);

	if (length < 0)
		return -1;
	for (char *at = names; at < names + length; at += strlen(at) + 1)
		if (!has_name(wanted, at) && remove_attribute(fd, at) && errno != ENODATA)
			return -1;
	if (!give_all(fd, wanted))
		return 0;
	if (errno != ENOSPC)
		return -1;
	// ext4 limits the total size of a file's attributes, so old and new values may not fit together. Remove the old
	// attributes and try again. An attribute that cannot be removed, such as an SELinux label, is overwritten.
	for (char *at = names; at < names + length; at += strlen(at) + 1)
		remove_attribute(fd, at);
	return give_all(fd, wanted);
}
