// SPDX-License-Identifier: Apache-2.0
// Preloaded into a data path or a receiver: one system call of `cext/mirror` fails or comes late. The symbolic link
// MISHAPS/PID-THREAD-CALL orders that, and is removed when it begins. THREAD is the thread's name, or "any": any but
// the one that says that a receiver is alive. The link's text is an errno, or 0: the call comes late. With -errno it
// comes late and fails.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define LATE_US	 1000000
#define NO_ORDER 9999
#define MISHAP() mishap(__func__, __builtin_return_address(0))

// Takes the order and returns its number, or NO_ORDER.
static int take(const char *thread, const char *call)
{
	char path[4096], text[16] = "";

	snprintf(path, sizeof(path), "%s/%d-%s-%s", getenv("MISHAPS"), getpid(), thread, call);
	return readlink(path, text, sizeof(text) - 1) > 0 && !unlink(path) ? atoi(text) : NO_ORDER;
}

// Waits if the call is to come late. -1 and errno if it is to fail, else 0.
static int mishap(const char *call, const void *caller)
{
	char thread[16] = "";
	int before = errno, code;
	Dl_info from;

	if (!dladdr(caller, &from) || !strstr(from.dli_fname, "_mirrorfs"))
		return 0;
	prctl(PR_GET_NAME, thread);
	code = take(thread, call);
	if (code == NO_ORDER && strcmp(thread, "mirror-alive"))
		code = take("any", call);
	if (code <= 0)
		usleep(LATE_US);
	code = code == NO_ORDER ? 0 : abs(code);
	errno = code ?: before;
	return code ? -1 : 0;
}

int open_by_handle_at(int mount, struct file_handle *handle, int flags)
{
	return MISHAP() ?: (int)syscall(SYS_open_by_handle_at, mount, handle, flags);
}

int name_to_handle_at(int dir, const char *name, struct file_handle *handle, int *mount, int flags)
{
	return MISHAP() ?: (int)syscall(SYS_name_to_handle_at, dir, name, handle, mount, flags);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset)
{
	return MISHAP() ?: syscall(SYS_pwrite64, fd, data, size, offset);
}

ssize_t copy_file_range(int from, off64_t *from_offset, int to, off64_t *to_offset, size_t length, unsigned flags)
{
	return MISHAP() ?: syscall(SYS_copy_file_range, from, from_offset, to, to_offset, length, flags);
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags)
{
	return MISHAP() ?: syscall(SYS_sendmsg, fd, message, flags);
}

ssize_t recv(int fd, void *data, size_t size, int flags)
{
	return MISHAP() ?: syscall(SYS_recvfrom, fd, data, size, flags, NULL, NULL);
}

int fdatasync(int fd)
{
	return MISHAP() ?: (int)syscall(SYS_fdatasync, fd);
}

int fsync(int fd)
{
	return MISHAP() ?: (int)syscall(SYS_fsync, fd);
}

int unshare(int flags)
{
	return MISHAP() ?: (int)syscall(SYS_unshare, flags);
}

// Here the result comes late, so it may be out of date.
int fstatat(int dir, const char *name, struct stat *st, int flags)
{
	int done = (int)syscall(SYS_newfstatat, dir, name, st, flags);

	return MISHAP() ?: done;
}
