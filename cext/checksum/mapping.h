// SPDX-License-Identifier: Apache-2.0
// Maps a range of a file, so that it can be hashed in the page cache: the kernel's copy for read() costs more than the
// hash. If a mapped page cannot be read (the file was cut short, the disk fails), the kernel sends SIGBUS, which would
// end the process. Our handler puts zeros in the place of the whole range and sets `lost`. So hash the data first, then
// call mapping_is_intact(). If that returns 0, throw the result away and use pread(), which also tells the error. Never
// give a mapping to a system call or send from it: the file may change between hashing and sending.
#ifndef CHECKSUM_MAPPING_H
#define CHECKSUM_MAPPING_H

#include <signal.h>
#include <stddef.h>
#include <stdint.h>

struct mapping {
	const unsigned char *data; // NULL: nothing is mapped here. Atomic: see find() in mapping.c
	size_t length;
	volatile sig_atomic_t lost; // set by the handler for SIGBUS, in the thread that reads the mapping
	int taken;		    // a thread uses this place in the table. Atomic: see take() in mapping.c
};

// Installs the handler for SIGBUS, once. The handler passes faults outside of these mappings on to the previous
// handler. mapping_open() maps nothing if the last call of this function found that this handler is not installed,
// that other code has replaced it, or that the calling thread blocks SIGBUS.
void mapping_guard(void);
// Maps [offset, offset + length) of a file for this thread; `offset` must begin a page. NULL if the range is short, or
// not all of it is in the page cache: to read from the disk pread() is faster. Always NULL before Linux 6.5, which
// cannot tell what is cached.
struct mapping *mapping_open(int fd, uint64_t offset, size_t length);
// Unmaps the range; `mapping` may be NULL. Does not change errno.
void mapping_close(struct mapping *mapping);

// Returns whether the data read from the mapping so far were the file's, and not zeros in their place; 0 if `mapping`
// is NULL. Call this after reading.
static inline int mapping_is_intact(const struct mapping *mapping)
{
	return mapping && !mapping->lost;
}

#endif
