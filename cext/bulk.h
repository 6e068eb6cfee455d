// SPDX-License-Identifier: Apache-2.0
// Buffers for bulk data, which begin on a page, and whole reads and writes. malloc() places a large block 16 bytes
// after the start of a page, which is slow: the kernel copies from the page cache and from sockets with `rep movsb`,
// and on AMD's Zen 3 this is 6 to 15 times slower to an address that lies 1 to 31 bytes above the source's, modulo 4096
// (measured: 2 GB/s).
#ifndef FARM_BULK_H
#define FARM_BULK_H

#include <errno.h>
#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

#define PAGE ((size_t)4096)

// Allocates `size` bytes that begin on a page; free() releases them. NULL if there is no memory.
static inline char *bulk_alloc(size_t size)
{
	return aligned_alloc(PAGE, (size + PAGE - 1) / PAGE * PAGE);
}

// Reads `want` bytes, or fewer at the end of the file. -1 and errno. `data` must have room for whole pages.
static inline ssize_t read_fully(int fd, void *data, size_t want, uint64_t offset)
{
	// With O_DIRECT only whole blocks can be read. A read that ends inside a page has reached the end of the file.
	// A read that ends early at a page's border may have met a bad block: the next read tells.
	size_t have = 0, asked = (want + PAGE - 1) / PAGE * PAGE;

	while (have < want && (!have || (offset + have) % PAGE == 0)) {
		ssize_t got = pread(fd, (unsigned char *)data + have, asked - have, (off_t)(offset + have));

		if (got < 0 && errno != EINTR)
			return -1;
		if (got == 0)
			break;
		have += got > 0 ? (size_t)got : 0;
	}
	return (ssize_t)(have < want ? have : want);
}

// Writes all of `data` at `offset`. Returns how many bytes it wrote. If these are fewer than `size`, errno says why.
static inline size_t write_fully(int fd, const void *data, size_t size, uint64_t offset)
{
	size_t done = 0;

	while (done < size) {
		ssize_t wrote = pwrite(fd, (const char *)data + done, size - done, (off_t)(offset + done));

		if (wrote == 0)
			errno = EIO;
		if (wrote == 0 || (wrote < 0 && errno != EINTR))
			break;
		done += wrote > 0 ? (size_t)wrote : 0;
	}
	return done;
}

#endif
