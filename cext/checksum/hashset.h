// SPDX-License-Identifier: Apache-2.0
// A set of digests.
#ifndef CHECKSUM_HASHSET_H
#define CHECKSUM_HASHSET_H

#include <stdlib.h>
#include "digest.h"

struct hashset {
	struct digest *slots; // the digest 0 marks a free slot, so the set cannot hold it
	size_t room, count;
};

// Returns the slot at which the search for a digest begins.
static inline struct digest *hashset_home(const struct hashset *set, struct digest wanted)
{
	return &set->slots[wanted.low & (set->room - 1)];
}

// Returns the slot that has the digest, or else the free slot for it. `room` must not be 0.
static inline struct digest *hashset_slot(const struct hashset *set, struct digest wanted)
{
	struct digest *at = hashset_home(set, wanted);

	while ((at->low || at->high) && !digest_same(*at, wanted))
		at = at + 1 == set->slots + set->room ? set->slots : at + 1;
	return at;
}

static inline int hashset_has(const struct hashset *set, struct digest wanted)
{
	struct digest *slot = set->room ? hashset_slot(set, wanted) : NULL;

	return slot && (slot->low || slot->high);
}

// Makes room for `count` digests. -1 without memory.
static inline int hashset_reserve(struct hashset *set, size_t count)
{
	struct hashset larger = {.room = set->room ? set->room : 64, .count = set->count};

	while (larger.room < count * 2)
		larger.room *= 2;
	if (larger.room == set->room)
		return 0;
	larger.slots = calloc(larger.room, sizeof(*larger.slots));
	if (!larger.slots)
		return -1;
	for (size_t i = 0; i < set->room; i++)
		if (set->slots[i].low || set->slots[i].high)
			*hashset_slot(&larger, set->slots[i]) = set->slots[i];
	free(set->slots);
	*set = larger;
	return 0;
}

// Adds a digest. Returns 1 if the digest is new, 0 if it was there, -1 without memory.
static inline int hashset_add(struct hashset *set, struct digest digest)
{
	if (hashset_reserve(set, set->count + 1))
		return -1;
	struct digest *slot = hashset_slot(set, digest);

	if (slot->low || slot->high)
		return 0;
	*slot = digest;
	set->count++;
	return 1;
}

static inline void hashset_free(struct hashset *set)
{
	free(set->slots);
	*set = (struct hashset){0};
}

#endif
