// SPDX-License-Identifier: Apache-2.0
// Hashes: XXH3-128 of libxxhash (BSD-2-Clause) with a secret. The secret for comparing is new for each run; the one for
// a memo's stamps (memo.h) is kept in a file. A program that knows the secret could write two different files with the
// same hash. So the programs that write the files must not know it.
#ifndef CHECKSUM_DIGEST_H
#define CHECKSUM_DIGEST_H

#include <stddef.h>
#include <stdint.h>
#include <xxhash.h>

#define BLOCK_SIZE  65536u
#define SECRET_SIZE 192u

struct digest {
	uint64_t low, high;
};

struct secret {
	unsigned char bytes[SECRET_SIZE];
};

void secret_make(struct secret *secret, const void *seed, size_t length);
struct digest digest_of(const struct secret *secret, const void *data, size_t length);
int block_is_zero(const void *data, size_t length); // of one block: looks at BLOCK_SIZE bytes at most

// Adds a digest to a sum. The order does not matter, so a directory need not be sorted. An attacker cannot craft files
// for a chosen sum, because the digests are made with a secret.
static inline void digest_add(struct digest *sum, struct digest addend)
{
	sum->low += addend.low;
	sum->high += addend.high + (sum->low < addend.low);
}

static inline int digest_same(struct digest a, struct digest b)
{
	return a.low == b.low && a.high == b.high;
}

// The digest of something long, made piece by piece.
struct digest_stream {
	XXH3_state_t *state;
};
int digest_begin(struct digest_stream *stream, const struct secret *secret);
void digest_more(struct digest_stream *stream, const void *data, size_t length);
struct digest digest_end(struct digest_stream *stream); // also frees the stream's state

#endif
