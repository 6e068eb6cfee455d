// SPDX-License-Identifier: Apache-2.0
// Both kinds of resync send whole blocks of 64 KiB. The target keeps the smaller holes within them, or a sparse file
// could need sixteen times its room there. Needs _GNU_SOURCE.
#ifndef FARM_HOLES_H
#define FARM_HOLES_H

#include <string.h>
#include <sys/stat.h>
#include "bulk.h"

// Returns how many bytes of `data` are whole pages of zeros, counted from its beginning.
static inline size_t leading_zero_pages(const char *data, size_t size)
{
	size_t length = 0;

	while (size - length >= PAGE && !data[length] && !memcmp(data + length, data + length + 1, PAGE - 1))
		length += PAGE;
	return length;
}

// Returns whether the range lies within the file, and has no data. Moves the file's position.
static inline int is_in_a_hole(int fd, uint64_t offset, size_t length)
{
	off_t data = lseek(fd, (off_t)offset, SEEK_DATA);
	struct stat st;

	if (data < 0 && errno == ENXIO && !fstat(fd, &st))
		data = st.st_size;
	return data >= 0 && (uint64_t)data >= offset && (uint64_t)data - offset >= length;
}

// Writes all of `data`, except for pages of zeros that fall into a hole. 0, or -1 and errno.
static inline int write_keeping_holes(int fd, const char *data, size_t size, uint64_t offset)
{
	size_t from = 0;

	for (size_t at = 0, zeros; at < size; at += zeros ? zeros : PAGE) {
		zeros = leading_zero_pages(data + at, size - at);
		if (!zeros || !is_in_a_hole(fd, offset + at, zeros))
			continue;
		if (write_fully(fd, data + from, at - from, offset + from) < at - from)
			return -1;
		from = at + zeros;
	}
	return write_fully(fd, data + from, size - from, offset + from) < size - from ? -1 : 0;
}

#endif
