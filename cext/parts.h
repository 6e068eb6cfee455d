// SPDX-License-Identifier: Apache-2.0
// The tree of a mirror of several directories. Its root holds nothing but a mount point for each directory, which is
// called a part. mirror/compose.c makes this root, a read-only tmpfs that is mounted nowhere. has_parts() recognises
// it by that: a single replicated directory is always writable. Below a part no other mount is entered.
#ifndef FARM_PARTS_H
#define FARM_PARTS_H

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <linux/magic.h>
#include "beneath.h"

#define PARTS_MAX	32
#define PART_NAME_BYTES 65

struct parts {
	int root, count; // count 0: a single directory, which is `of[0]`
	struct part {
		int fd;
		dev_t dev;
		char name[PART_NAME_BYTES];
	} of[1 + PARTS_MAX]; // of[0]: the root; then the parts, sorted by name
};

// Returns whether `root` is the root of a mirror of several directories: a read-only tmpfs.
static inline bool has_parts(int root)
{
	struct statfs fs;

	return !fstatfs(root, &fs) && (uint64_t)fs.f_type == TMPFS_MAGIC && (uint64_t)fs.f_flags & ST_RDONLY;
}

// Opens the part `name` of such a root for reading: the only step that may enter another mount. -1 and errno.
static inline int part_open(int root, const char *name)
{
	return open_beneath(root, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW, 0);
}

// Opens `path` below `root` without entering another mount; "" is `root` itself. -1 and errno.
static inline int open_in_mount(int root, const char *path, int flags)
{
	return open_beneath(root, *path ? path : ".", flags, RESOLVE_NO_XDEV);
}

// Opens `path` below the root of several directories. Only its first name, the part, may enter a mount.
static inline int open_in_part(int root, const char *path, int flags)
{
	const char *rest = strchr(path, '/');
	size_t length = rest ? (size_t)(rest - path) : strlen(path);
	char name[PART_NAME_BYTES];

	if (length >= sizeof(name)) {
		errno = ENOENT;
		return -1;
	}
	memcpy(name, path, length);
	name[length] = 0;
	AUTO_CLOSE int part = part_open(root, name);

	return part < 0 ? -1 : open_in_mount(part, rest ? rest + 1 : "", flags);
}

// Opens `path` below `root`, which is a single directory or a root over several; "" is `root` itself. The checksum
// engine and Python (mirror/beneath.c) open every path by this function. -1 and errno.
static inline int open_below(int root, const char *path, int flags)
{
	int fd = open_in_mount(root, path, flags);

	if (fd >= 0 || errno != EXDEV)
		return fd;
	if (has_parts(root))
		return open_in_part(root, path, flags);
	errno = EXDEV;
	return -1;
}

static inline void parts_close(struct parts *parts)
{
	for (int i = 1; i <= parts->count; i++)
		close(parts->of[i].fd);
	parts->count = 0;
}

static inline int parts_by_name(const void *a, const void *b)
{
	return strcmp(((const struct part *)a)->name, ((const struct part *)b)->name);
}

// Opens the part `name` and appends it to `parts`. Returns 0 or -errno.
static inline int part_add(struct parts *parts, const char *name)
{
	struct part *part = &parts->of[parts->count + 1];
	struct stat st;

	if (parts->count == PARTS_MAX || strlen(name) >= PART_NAME_BYTES)
		return -E2BIG;
	part->fd = part_open(parts->root, name);
	if (part->fd < 0)
		return -errno;
	parts->count++;
	if (fstat(part->fd, &st))
		return -errno;
	part->dev = st.st_dev;
	memcpy(part->name, name, strlen(name) + 1);
	return 0;
}

// Opens `root` and its parts. `root` stays the caller's. 0 or -errno.
static inline int parts_open(struct parts *parts, int root)
{
	struct stat st = {0};
	int error = fstat(root, &st) ? -errno : 0, fd;
	DIR *list;

	memset(parts, 0, sizeof(*parts));
	parts->root = parts->of[0].fd = root;
	parts->of[0].dev = st.st_dev;
	if (error || !has_parts(root))
		return error;
	fd = openat(root, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	list = fd < 0 ? NULL : fdopendir(fd);
	if (!list) {
		error = -errno;
		if (fd >= 0)
			close(fd);
		return error;
	}
	for (struct dirent *entry; !error && (entry = readdir(list));)
		if (entry->d_name[0] != '.')
			error = part_add(parts, entry->d_name);
	closedir(list);
	qsort(parts->of + 1, (size_t)parts->count, sizeof(*parts->of), parts_by_name);
	if (error)
		parts_close(parts);
	return error;
}

// Returns the index of the part that holds the entry `name` of a directory. `part` is the directory's own, 0: the root.
static inline int part_below(const struct parts *parts, int part, const char *name)
{
	for (int i = 1; !part && name && i <= parts->count; i++)
		if (!strcmp(parts->of[i].name, name))
			return i;
	return part;
}

// Calls syncfs(2) for each part. 0 or -errno.
static inline int parts_sync(const struct parts *parts)
{
	int error = 0;

	for (int i = parts->count ? 1 : 0; i <= parts->count; i++)
		if (syscall(SYS_syncfs, parts->of[i].fd) && !error)
			error = -errno;
	return error;
}

#endif
