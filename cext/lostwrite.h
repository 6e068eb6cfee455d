// SPDX-License-Identifier: Apache-2.0
// Tells a resync when it must not believe the page cache of its target. Needs _GNU_SOURCE.
#ifndef FARM_LOSTWRITE_H
#define FARM_LOSTWRITE_H

#include <errno.h>
#include <fcntl.h>

// Returns whether the disk has failed a write to this file, which the page cache still shows. Linux remembers the error
// for each file until this call or an fsync reports it. A syncfs does not clear it. This call starts no write.
static inline int lost_a_write(int fd)
{
	return sync_file_range(fd, 0, 0, SYNC_FILE_RANGE_WAIT_BEFORE) && (errno == EIO || errno == ENOSPC);
}

#endif
