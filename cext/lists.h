// SPDX-License-Identifier: Apache-2.0
// Writes the filter's lists of networks (ebpf/blocks.h). `networks` are packed as in farmd/model/network/networks.py.
#ifndef FARM_LISTS_H
#define FARM_LISTS_H

#include "networks.h"

struct packed_network {
	struct farm_address address;
	uint8_t prefix_bits;
} __attribute__((packed));

// Adds networks to a list, or removes them. Returns 0 or -errno.
static int farm_list_change(int map_fd, uint32_t list, const void *networks, uint32_t count, int adds)
{
	for (const struct packed_network *network = networks; count--; network++) {
		struct farm_network key = network_key(list, network->address, network->prefix_bits);
		uint8_t value = 1;

		if (adds ? bpf_map_update_elem(map_fd, &key, &value, BPF_ANY)
			 : bpf_map_delete_elem(map_fd, &key) && errno != ENOENT)
			return -errno;
	}
	return 0;
}

// Copies at most `most` networks of a list, and returns how many it has.
static uint32_t farm_list_read(int map_fd, uint32_t list, void *networks, uint32_t most)
{
	struct packed_network *out = networks;
	struct farm_network key;
	uint32_t count = 0;

	for (void *last = NULL; !bpf_map_get_next_key(map_fd, last, &key); last = &key) {
		if (key.list >> 1 == list && count++ < most)
			*out++ = (struct packed_network){key.address, key.prefix_bits - LIST_BITS};
	}
	return count;
}

// Sets the hints of all addresses in these networks.
static void farm_hints_add(struct farm_hints *hints, const void *networks, uint32_t count)
{
	for (const struct packed_network *network = networks; count--; network++) {
		uint32_t bits = network->prefix_bits - (is_ipv4(network->address) ? MAPPED_BITS : 0);
		uint32_t first = bits >= SITE_BITS ? site_hint(network->address) : prefix_hint(network->address);
		uint32_t span = bits < FARM_HINT_BITS ? 1U << (FARM_HINT_BITS - bits) : 1;

		if (network->prefix_bits == ADDRESS_BITS) {
			hints->hosts[host_hint(network->address).word] |= host_hint(network->address).bits;
			hints->has_hosts = 1;
			continue;
		}
		first &= -span;
		if (span < 64)
			hints->networks[first / 64] |= ((1ULL << span) - 1) << first % 64;
		else
			memset(&hints->networks[first / 64], 0xff, span / 8);
		hints->has_networks = 1;
	}
}

#endif
