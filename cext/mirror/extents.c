// SPDX-License-Identifier: Apache-2.0
// Remembers which extents of a file were reported already. A hash table holds words of 64 extents, so an extent far
// from the start of a file costs no more memory than the first extent.
#include <stdlib.h>
#include <string.h>
#include "extents.h"

// Returns the slot of the word `number`, or the free slot where that word belongs.
static struct extent_word *find(const struct extent_set *set, uint64_t number)
{
	uint32_t at = (uint32_t)(number * 0x9e3779b97f4a7c15u >> 32);

	while (set->words[at & (set->room - 1)].bits && set->words[at & (set->room - 1)].number != number)
		at++;
	return &set->words[at & (set->room - 1)];
}

// Grows the table, so that half of it stays free after one more word. False: no memory.
static bool make_room(struct extent_set *set)
{
	struct extent_set wider = {.room = set->room ? 2 * set->room : 2, .used = set->used};

	if (2 * (set->used + 1) <= set->room)
		return true;
	wider.words = calloc(wider.room, sizeof(*wider.words));
	if (!wider.words)
		return false;
	for (uint32_t i = 0; i < set->room; i++)
		if (set->words[i].bits)
			*find(&wider, set->words[i].number) = set->words[i];
	free(set->words);
	*set = wider;
	return true;
}

bool extents_mark(struct extent_set *set, uint64_t first, uint64_t last)
{
	bool fresh = false;

	for (uint64_t extent = first; extent <= last; extent++) {
		struct extent_word *word;

		if (!make_room(set))
			return true;
		word = find(set, extent / 64);
		set->used += !word->bits;
		word->number = extent / 64;
		fresh |= !(word->bits >> (extent % 64) & 1);
		word->bits |= 1ull << (extent % 64);
	}
	return fresh;
}

void extents_clear(struct extent_set *set)
{
	if (set->used)
		memset(set->words, 0, set->room * sizeof(*set->words));
	set->used = 0;
}

void extents_free(struct extent_set *set)
{
	free(set->words);
}
