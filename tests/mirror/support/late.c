// SPDX-License-Identifier: Apache-2.0
// Preloaded into a data path: a thread that has answered an fsync goes on late, as on a busy machine. If a thread that
// serves the file system then closes what is closed already, the process ends.
#define _GNU_SOURCE
#include <errno.h>
#include <linux/fuse.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static bool serves(void)
{
	char name[16] = "";

	prctl(PR_GET_NAME, name);
	return !strcmp(name, "mirror-fuse");
}

ssize_t writev(int fd, const struct iovec *parts, int count)
{
	ssize_t done = syscall(SYS_writev, fd, parts, count);
	int code = errno;

	// Of the answers without data, that of an fsync is the frequent one.
	if (done == sizeof(struct fuse_out_header) && serves())
		usleep(20000);
	errno = code;
	return done;
}

int close(int fd)
{
	int done = (int)syscall(SYS_close, fd);

	if (done && errno == EBADF && serves()) {
		fputs("a descriptor was closed twice\n", stderr);
		_exit(9);
	}
	return done;
}
