// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Where a network stands in the lists of blocked and exempt ones. The kernel and user space both use this.
#ifndef FARM_NETWORKS_H
#define FARM_NETWORKS_H

#include "waits.h"

enum network_constant {
	LIST_BITS = 32,
	ADDRESS_BITS = 128,
	MAPPED_BITS = 96, // before the IPv4 address in ::ffff:a.b.c.d
	SITE_BITS = 48,	  // of an IPv6 address
};

static __always_inline int is_ipv4(struct farm_address address)
{
	return !address.words[0] && (__u32)address.words[1] == 0xffff0000;
}

// Builds the key of a network in `list`. Each IP version has its own half of a list. Otherwise ::/8 would contain all
// of IPv4.
static __always_inline struct farm_network network_key(__u32 list, struct farm_address address, __u32 prefix_bits)
{
	return (struct farm_network){LIST_BITS + prefix_bits, list << 1 | is_ipv4(address), address};
}

struct host_hint {
	__u64 word;
	__u64 bits;
};

// Returns the word and the two bits that stand for `address` in the Bloom filter of blocked hosts.
static __always_inline struct host_hint host_hint(struct farm_address address)
{
	__u64 hash = stir(stir(0, address.words[0]), __builtin_bswap64(address.words[1]));

	return (struct host_hint){hash % FARM_HOST_HINT_WORDS, 1ULL << (hash >> 58) | 1ULL << (hash >> 52 & 63)};
}

// Returns the number of the hint bit for the first FARM_HINT_BITS of an address.
static __always_inline __u32 prefix_hint(struct farm_address address)
{
	return __builtin_bswap32(is_ipv4(address) ? address.words[1] >> 32 : address.words[0]) >> (32 - FARM_HINT_BITS);
}

// Returns the number of the hint bit for an IPv6 address's /48. Most of these addresses share their first bits with
// millions of others.
static __always_inline __u32 site_hint(struct farm_address address)
{
	return (address.words[0] << (64 - SITE_BITS)) * 0x9e3779b97f4a7c15ULL >> (64 - FARM_HINT_BITS);
}

#endif
