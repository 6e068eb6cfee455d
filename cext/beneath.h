// SPDX-License-Identifier: Apache-2.0
// Opens a path below a replicated directory by openat2(2): never out of it, and through no symlink. It enters other
// mounts unless the caller passes RESOLVE_NO_XDEV.
#ifndef FARM_BENEATH_H
#define FARM_BENEATH_H

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <linux/openat2.h>
#include "scoped.h"

// Opens `path` below `dir` with a single openat2(2). Returns a descriptor, or -1 and errno.
static inline int open_in_one_step(int dir, const char *path, int flags, uint64_t mounts)
{
	struct open_how how = {
	    .flags = (uint64_t)(unsigned int)flags | O_CLOEXEC,
	    .resolve = RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS | RESOLVE_NO_MAGICLINKS | mounts,
	};
	long fd = -1;

	// EAGAIN: a directory on the way was renamed, and the kernel asks to try again.
	for (int tries = 0; tries < 100; tries++) {
		fd = syscall(SYS_openat2, dir, path, &how, sizeof(how));
		if (fd >= 0 || (errno != EAGAIN && errno != EINTR))
			break;
	}
	return (int)fd;
}

// Opens `path` below `dir`, through no symlink. `mounts`: 0, or RESOLVE_NO_XDEV to enter no other mount. Returns a
// descriptor, or -1 and errno. The kernel takes no path of PATH_MAX bytes, but a tree may be deeper: then this goes
// down in steps.
static inline int open_beneath(int dir, const char *path, int flags, uint64_t mounts)
{
	char first[PATH_MAX];
	size_t length = PATH_MAX - 1;

	if (strlen(path) < PATH_MAX)
		return open_in_one_step(dir, path, flags, mounts);
	while (length && path[length] != '/')
		length--;
	memcpy(first, path, length);
	first[length] = 0;
	AUTO_CLOSE int from = open_in_one_step(dir, first, O_RDONLY | O_DIRECTORY, mounts);

	return from < 0 ? -1 : open_beneath(from, path + length + 1, flags, mounts);
}

// Returns whether a name, which may come from a peer, can be an entry of a directory.
static inline bool name_is_good(const char *name, size_t length)
{
	if (length == 0 || length > NAME_MAX || memchr(name, '/', length) || memchr(name, 0, length))
		return false;
	return !(name[0] == '.' && (length == 1 || (length == 2 && name[1] == '.')));
}

#endif
