// SPDX-License-Identifier: Apache-2.0
// Helpers for a resync: digest a file's blocks, detect a write that the disk has lost, make and keep holes.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include <xxhash.h>
#if defined(__x86_64__)
#include <xxh_x86dispatch.h> // the fastest variant of this processor, chosen at run time
#endif
#include "api.h"
#include "../holes.h"
#include "../lostwrite.h"

int mirror_digest_blocks(int fd, uint64_t offset, uint32_t block, uint32_t count, uint8_t *digests)
{
	char *buffer = bulk_alloc(block);
	int done = 0;

	if (!buffer)
		return -ENOMEM;
	for (; (uint32_t)done < count; done++) {
		ssize_t got = read_fully(fd, buffer, block, offset + (uint64_t)done * block);
		XXH128_canonical_t digest;

		if (got <= 0) {
			done = got < 0 ? -errno : done;
			break;
		}
		XXH128_canonicalFromHash(&digest, XXH3_128bits(buffer, (size_t)got));
		memcpy(digests + (size_t)done * sizeof(digest), &digest, sizeof(digest));
	}
	free(buffer);
	return done;
}

int mirror_lost_a_write(int fd)
{
	return lost_a_write(fd);
}

int mirror_punch(int fd, uint64_t offset, uint64_t length)
{
	return fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)offset, (off_t)length) ? -errno : 0;
}

int mirror_write_keeping_holes(int fd, const char *data, size_t size, uint64_t offset)
{
	return write_keeping_holes(fd, data, size, offset) ? -errno : 0;
}
