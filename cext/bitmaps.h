// SPDX-License-Identifier: Apache-2.0
// Turns bitmaps into the filter's states, and a map of owners into a bitmap: eight buckets at a time.
#ifndef FARM_BITMAPS_H
#define FARM_BITMAPS_H

#define EACH_BYTE 0x0101010101010101ull // a factor that copies a byte into all eight

// Spreads eight bits into eight bytes of 0 or 1, the lowest bit first in memory.
static uint64_t bytes_of_bits(uint8_t bits)
{
	uint64_t one_in_each = bits * EACH_BYTE & 0x8040201008040201;

	return (one_in_each + 0x7f * EACH_BYTE) >> 7 & EACH_BYTE;
}

// Turns a group's bitmaps, which have one bit for each bucket, into the filter's states, which have one byte. Writes
// eight states at a time and each once, because the filter may be reading them: bucket_state() in ebpf/table.h.
// FARM_SEND_ON follows from the bitmaps (enum farm_state). FARM_FORMER also depends on what `states` held before, so
// the caller must not clear them.
static void farm_write_bitmaps(uint64_t *states, const uint8_t *own, const uint8_t *held, const uint8_t *fresh,
			       const uint8_t *bereft, int directed)
{
	for (unsigned int at = 0; at < FARM_BUCKETS / 8; at++) {
		uint64_t ours = bytes_of_bits(own[at]), left = bytes_of_bits(held[at]),
			 contested = bytes_of_bits(fresh[at]);
		uint64_t mixed = ours * FARM_OWN | left * FARM_HELD | contested * FARM_FRESH |
				 bytes_of_bits(bereft[at]) * FARM_BEREFT;
		uint64_t held_before = states[at] / FARM_HELD, fresh_before = states[at] / FARM_FRESH;
		uint64_t alone = states[at] & ~(held_before | fresh_before) & EACH_BYTE; // FARM_OWN is the lowest bit

		mixed |= (alone | (states[at] / FARM_FORMER & EACH_BYTE)) * FARM_FORMER & (left | contested) * 0xff;

		if (directed)
			mixed |= (EACH_BYTE ^ (ours & ~(left | contested))) * FARM_SEND_ON;
		*(volatile uint64_t *)(states + at) = mixed;
	}
}

// Makes the bitmap of the buckets that `node` owns. `owners` has the owner's number for each bucket.
static void farm_bitmap_of(uint8_t *bitmap, const uint8_t *owners, uint8_t node)
{
	for (unsigned int at = 0; at < FARM_BUCKETS / 8; at++) {
		uint64_t eight, low, differs;

		memcpy(&eight, owners + 8 * at, sizeof(eight));
		eight ^= node * EACH_BYTE;
		// The top bit of every byte that is not 0; no byte's sum carries into the next.
		low = eight & 0x7f * EACH_BYTE;
		differs = ((low + 0x7f * EACH_BYTE) | eight) >> 7 & EACH_BYTE;
		// One bit of each byte, in order, into the top byte.
		bitmap[at] = (uint8_t)((differs ^ EACH_BYTE) * 0x0102040810204080 >> 56);
	}
}

#endif
