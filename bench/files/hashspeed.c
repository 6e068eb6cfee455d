// SPDX-License-Identifier: Apache-2.0
// Measures how fast one core reads and hashes a warm file with the checksum engine's functions: `hashspeed FILE 0|1`.
// With 1 it hashes through mappings, as a run does with large files in the page cache. Prints nanoseconds of CPU time.
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>
#include "../../cext/bulk.h"
#include "digest.h"
#include "run.h"
#include "mapping.h"
#include "pool.h"

static void add_blocks(struct digest *sum, const struct secret *secret, const unsigned char *data, size_t length)
{
	for (size_t block = 0; block < length; block += BLOCK_SIZE)
		digest_add(sum,
			   digest_of(secret, data + block, length - block < BLOCK_SIZE ? length - block : BLOCK_SIZE));
}

static int read_all(int fd, uint64_t length, const struct secret *secret, struct digest *sum)
{
	AUTO_FREE unsigned char *data = (unsigned char *)bulk_alloc(IO_SIZE);

	if (!data)
		return -1;
	for (uint64_t at = 0; at < length;) {
		ssize_t got = pread(fd, data, IO_SIZE, (off_t)at);

		if (got <= 0)
			break;
		add_blocks(sum, secret, data, (size_t)got);
		at += (uint64_t)got;
	}
	return 0;
}

// Hashes part by part, as a run does. -1 if a part could not be mapped: a run would read it.
static int map_all(int fd, uint64_t length, const struct secret *secret, struct digest *sum)
{
	int result = 0;

	mapping_guard();
	for (uint64_t at = 0; at < length && !result; at += SEGMENT) {
		size_t size = length - at < SEGMENT ? (size_t)(length - at) : SEGMENT;
		struct mapping *mapping = mapping_open(fd, at, size);

		if (mapping)
			add_blocks(sum, secret, mapping->data, size);
		result = mapping_is_intact(mapping) ? 0 : -1;
		mapping_close(mapping);
	}
	return result;
}

int main(int count, char **words)
{
	int fd = count == 3 ? open(words[1], O_RDONLY) : -1, mapped = fd >= 0 && words[2][0] == '1';
	off_t length = fd < 0 ? 0 : lseek(fd, 0, SEEK_END);
	struct secret secret;
	struct digest sum = {0, 0};
	struct timespec from, to;

	secret_make(&secret, "measure", 7);
	clock_gettime(CLOCK_THREAD_CPUTIME_ID, &from);
	if (length <= 0 || lseek(fd, 0, SEEK_SET) || (mapped ? map_all : read_all)(fd, (uint64_t)length, &secret, &sum))
		return 1;
	clock_gettime(CLOCK_THREAD_CPUTIME_ID, &to);
	printf("%lld\n", (to.tv_sec - from.tv_sec) * 1000000000ll + to.tv_nsec - from.tv_nsec + (sum.low == 1));
	return 0;
}
