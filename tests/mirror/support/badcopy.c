// SPDX-License-Identifier: Apache-2.0
// Preloaded into a data path: the disk fails every replica.
#define _GNU_SOURCE
#include <errno.h>
#include <unistd.h>

ssize_t copy_file_range(int from, off64_t *from_offset, int to, off64_t *to_offset, size_t length, unsigned flags)
{
	errno = EIO;
	return -1;
}
