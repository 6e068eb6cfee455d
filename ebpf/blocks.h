// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Recognises the clients that `farmctl block` names. A map look-up costs more than the rest of the filter, so hint bits
// rule out most clients first.
#ifndef FARM_BLOCKS_H
#define FARM_BLOCKS_H

#include "maps.h"
#include "networks.h"
#include "parse.h"

// Returns whether `client` is on the list with the number `list` in `map`.
static __always_inline int is_listed(void *map, __u32 list, struct farm_address client)
{
	struct farm_network key = network_key(list, client, ADDRESS_BITS);

	return !!bpf_map_lookup_elem(map, &key);
}

// Returns whether bit number `hint` is set in the hints of blocked networks.
static __always_inline int has_hint(__u32 hint)
{
	return farm_hints.networks[hint / 64] >> hint % 64 & 1;
}

// Returns whether the Bloom filter of blocked single addresses may contain `client`.
static __always_inline int may_be_blocked_host(struct farm_address client)
{
	struct host_hint hint;

	if (likely(!farm_hints.has_hosts))
		return 0;
	hint = host_hint(client);
	return (farm_hints.hosts[hint.word] & hint.bits) == hint.bits;
}

static __always_inline int may_be_in_blocked_network(struct farm_address client)
{
	if (likely(!farm_hints.has_networks))
		return 0;
	return has_hint(prefix_hint(client)) || (!is_ipv4(client) && has_hint(site_hint(client)));
}

// Returns whether the client with this address is blocked. The farm's own nodes never are.
__noinline int farm_is_blocked(__u64 first_word, __u64 second_word)
{
	struct farm_address client = {{first_word, second_word}};

	if ((may_be_blocked_host(client) && is_listed(&farm_hosts, FARM_LIST_BLOCKED, client)) ||
	    (may_be_in_blocked_network(client) && is_listed(&farm_blocked, FARM_LIST_BLOCKED, client)))
		return !is_listed(&farm_exempt, FARM_LIST_NODES, client);
	return 0;
}

// Returns whether `client` is blocked. Calls farm_is_blocked() only if the hints match.
static __always_inline int is_blocked(struct farm_address client)
{
	return unlikely(may_be_blocked_host(client) || may_be_in_blocked_network(client)) &&
	       farm_is_blocked(client.words[0], client.words[1]);
}

#endif
