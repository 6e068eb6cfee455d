// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Where the meter keeps a connection, and its deadlines as sets of bits. The kernel and user space both use this.
#ifndef FARM_WAITS_H
#define FARM_WAITS_H

#include "farm_abi.h"

enum wait_constant {
	ALL_DEADLINES = (1 << FARM_DEADLINES) - 1,
	NO_SLOT = FARM_WAITS,
	WAYS = 4, // slots in which a connection may be: one cache line
};

// Mixes `word` into `hash`.
static __always_inline __u64 stir(__u64 hash, __u64 word)
{
	hash = (hash ^ word) * 0x9e3779b97f4a7c15ULL;
	return hash ^ hash >> 32;
}

// Returns the hash by which the meter and the limits find a connection. Ports are in network order.
static __always_inline __u64 wait_hash(const struct farm_hash *key, struct farm_address client, __u16 client_port,
				       struct farm_address vip, __u16 vip_port)
{
	__u64 hash = stir(stir(key->factors[0], client.words[0]), client.words[1]);

	return stir(stir(hash, (__u32)client_port << 16 | vip_port), vip.words[0] ^ vip.words[1]);
}

// Returns the first of the connection's WAYS slots.
static __always_inline __u32 home_of(__u64 hash)
{
	return hash & (FARM_WAITS - WAYS);
}

// Returns the 16 bits of a connection's hash that identify it in a slot; never 0.
static __always_inline __u16 tag_of(__u64 hash)
{
	return hash >> 48 ?: 1;
}

// Returns a bit for each deadline that a wait has passed. Each deadline is twice the one before. So these are all bits
// up to the highest of the quotient.
static __always_inline __u32 deadlines_passed(__u32 waited_us)
{
	__u32 passed = waited_us / FARM_FIRST_DEADLINE_US;

	passed |= passed >> 1;
	passed |= passed >> 2;
	passed |= passed >> 4;
	return passed > ALL_DEADLINES ? ALL_DEADLINES : passed;
}

// Returns a bit for each deadline that has passed in the last `recent_us` of a wait.
static __always_inline __u32 deadlines_passed_within(__u32 waited_us, __u64 recent_us)
{
	return deadlines_passed(waited_us) ^ (recent_us < waited_us ? deadlines_passed(waited_us - recent_us) : 0);
}

#endif
