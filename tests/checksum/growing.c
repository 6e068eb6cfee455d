// SPDX-License-Identifier: Apache-2.0
// Preloaded: the first TIMES reads of an attribute of three bytes fail, as if it had grown since its size was read.
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <unistd.h>

ssize_t getxattr(const char *path, const char *name, void *value, size_t room)
{
	static int reads;

	if (room != 3 || __atomic_fetch_add(&reads, 1, __ATOMIC_RELAXED) >= TIMES)
		return syscall(SYS_getxattr, path, name, value, room);
	errno = ERANGE;
	return -1;
}
