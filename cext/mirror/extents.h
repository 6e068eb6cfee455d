// SPDX-License-Identifier: Apache-2.0
// A set of extent numbers, for dirty.c.
#ifndef FARM_MIRROR_EXTENTS_H
#define FARM_MIRROR_EXTENTS_H

#include <stdbool.h>
#include <stdint.h>

struct extent_word {
	uint64_t number, bits; // bit i is extent 64 * number + i; no bits: a free slot
};

struct extent_set {		   // all zero: empty
	struct extent_word *words; // a hash table with `room` slots
	uint32_t room, used;
};

// Marks a range of extents; true if one of them is new, or if there is no memory to remember them.
bool extents_mark(struct extent_set *set, uint64_t first, uint64_t last);
void extents_clear(struct extent_set *set);
void extents_free(struct extent_set *set);

#endif
