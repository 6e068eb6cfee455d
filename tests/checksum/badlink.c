// SPDX-License-Identifier: Apache-2.0
// Preloaded: reading a symbolic link that leads to "new" fails with the errno CODE.
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t readlinkat(int folder, const char *name, char *text, size_t room)
{
	ssize_t length = syscall(SYS_readlinkat, folder, name, text, room);

	if (length != 3 || memcmp(text, "new", 3))
		return length;
	errno = CODE;
	return -1;
}
