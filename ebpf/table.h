// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Look-ups in the table, the bitmaps and the counters.
#ifndef FARM_TABLE_H
#define FARM_TABLE_H

#include "maps.h"
#include "parse.h"
#include "siphash.h"

enum table_constant {
	INTERFACES_MASK = FARM_INTERFACES - 1,
	NETWORK_IPV4 = 0xffffff00, // /24; of IPv6 it is the first word, /64
};

// Returns the generation of the table that is in use.
static __always_inline const struct farm_table *active_table(void)
{
	const struct farm_table *t = &farm_generations[0];

	if (*(volatile __u32 *)&farm_in_use.generation)
		t = &farm_generations[1];
	asm volatile("" : "+r"(t)); // else clang chooses again at every use
	return t;
}

// Returns the number of the VIP with this address, 0 if it is none. Mirrored by ipv4_home() in
// farmd/cluster/filter/tables.py.
static __always_inline __u32 find_ipv4_vip(const struct farm_table *t, __be32 address)
{
	const struct farm_ipv4_slot *slot = &t->ipv4_vips[address * t->ipv4_seed >> FARM_VIP_SHIFT];

#pragma unroll
	for (int i = 0; i < FARM_PROBES; i++) {
		if (likely(slot[i].address == address))
			return slot[i].vip;
		if (!slot[i].vip)
			return 0;
	}
	return 0;
}

// Returns the number of the VIP with this IPv6 address, 0 if it is none. Mirrored by ipv6_home().
static __always_inline __u32 find_ipv6_vip(const struct farm_table *t, struct farm_address address)
{
	__u64 mixed =
	    address.words[0] * 0x9e3779b97f4a7c15ULL ^ address.words[1]; // 2^64 / golden ratio: spreads the prefix
	const struct farm_ipv6_slot *slot = &t->ipv6_vips[mixed * t->ipv6_seed >> FARM_VIP_SHIFT];

#pragma unroll
	for (int i = 0; i < FARM_PROBES; i++) {
		// not same_address(): clang would copy the struct byte by byte
		if (likely(slot[i].address.words[0] == address.words[0] &&
			   slot[i].address.words[1] == address.words[1]))
			return slot[i].vip;
		if (!slot[i].vip)
			return 0;
	}
	return 0;
}

enum service_constant {
	SERVICES_MASK = FARM_SERVICES - 1,
};

// Returns the index in `services` of a VIP and a protocol. TCP and UDP differ in bit 4. Mirrored by service_of() in
// farmd/cluster/filter/tables.py.
static __always_inline __u64 service_of(__u32 vip, __u32 protocol)
{
	__u64 service = (vip - 1) << 1 | (protocol >> 4 & 1);

	asm volatile("%0 &= %1" : "+r"(service) : "i"(SERVICES_MASK)); // in assembly, as in cursor_at()
	return service;
}

// Returns the rule for `port` (network order) of a VIP; the rule with number 0 if none names the port. Two loads and
// one for the rule, whatever the rules look like.
static __always_inline const struct farm_rule *find_rule(const struct farm_table *t, __u32 vip, __u32 protocol,
							 __be16 port)
{
	__u32 host_port = bpf_ntohs(port);
	__u32 page = t->services[service_of(vip, protocol)].pages[host_port >> FARM_PAGE_SHIFT];
	__u32 number = t->pages[page & (FARM_PAGE_ROOM - 1)].rules[host_port & (FARM_PAGE_PORTS - 1)];

	return &t->rules[number & (FARM_RULE_ROOM - 1)];
}

// Returns the rule for later fragments, which have no ports. There is one if all rules of the VIP and protocol place
// clients alike; else its number is 0.
static __always_inline const struct farm_rule *find_fragment_rule(const struct farm_table *t, __u32 vip, __u32 protocol)
{
	return &t->rules[t->orphans[service_of(vip, protocol)] & (FARM_RULE_ROOM - 1)];
}

// Returns the one rule of a floating VIP. For another VIP, the rule with number 0 and group 0.
static __always_inline const struct farm_rule *find_floating_rule(const struct farm_table *t, __u32 vip)
{
	__u32 number = t->orphans[service_of(vip, IPPROTO_TCP)];

	return &t->rules[number & FARM_FLOATING ? number & (FARM_RULE_ROOM - 1) : 0];
}

// Returns the index in the table of the interface `ifindex`; FARM_INTERFACES if it is unknown.
static __always_inline __u32 slot_of_interface(const struct farm_table *t, __u32 ifindex)
{
#pragma unroll
	for (int i = 0; i < FARM_INTERFACES; i++) {
		if (likely(t->interfaces[i].ifindex == ifindex))
			return i;
	}
	return FARM_INTERFACES;
}

// Returns an interface's index in the table, bounded where it is used. The verifier of Linux 6.1 forgets an earlier
// check once clang has put the number on the stack.
static __always_inline __u64 bounded_place(__u64 place)
{
	asm volatile("%0 &= %1" : "+r"(place) : "i"(INTERFACES_MASK)); // in assembly, as in cursor_at()
	return place;
}

// Returns the index in the table of the frame's arrival interface; FARM_INTERFACES if it is unknown.
static __always_inline __u32 interface_slot(const struct farm_table *t, const frame_context *ctx)
{
	return slot_of_interface(t, arrival_ifindex(ctx));
}

// Returns the MAC address of the frame's arrival interface; NULL if that is unknown.
static __always_inline const __u8 *interface_mac(const struct farm_table *t, const frame_context *ctx)
{
	__u32 place = interface_slot(t, ctx);

	return place < FARM_INTERFACES ? t->interfaces[place].mac : NULL;
}

// Returns whether a frame reached this node alone: it was sent to the interface's own address.
static __always_inline int came_alone(const frame_context *ctx)
{
	const struct ethernet *eth = (void *)(long)ctx->data;
	const __u8 *mac = interface_mac(active_table(), ctx);

	return mac && (void *)(eth + 1) <= (void *)(long)ctx->data_end && load_32(eth->to) == load_32(mac) &&
	       *(const __u16 *)&eth->to[4] == *(const __u16 *)&mac[4];
}

// Calls came_alone() out of line, for callers whose own stack is nearly full.
__noinline int farm_came_alone(frame_context *ctx)
{
	return came_alone(ctx);
}

// Copies a MAC address. Every MAC lies on an even address: three loads instead of six.
static __always_inline void copy_mac(void *to, const void *from)
{
	__u16 *target = to;
	const __u16 *source = from;

	target[0] = source[0];
	target[1] = source[1];
	target[2] = source[2];
}

// Returns a MAC address in the first 6 bytes of a word.
static __always_inline __u64 mac_number(const void *mac)
{
	__u64 number = 0;

	copy_mac(&number, mac);
	return number;
}

// Returns the bucket of a packet's client. `affinity` says which fields are hashed.
static __always_inline __u32 bucket_of(const struct farm_table *t, const struct packet *p, __u8 affinity)
{
	__be32 ipv4 = ipv4_of_address(p->client);
	struct farm_address ipv6 = p->client;
	__be16 extra = 0;

	if (affinity == FARM_CLIENT_IP_PORT) {
		extra = p->client_port;
	} else if (affinity == FARM_CLIENT_NETWORK) {
		ipv4 &= bpf_htonl(NETWORK_IPV4);
		ipv6.words[1] = 0;
	} else if (affinity == FARM_PACKET_ID) {
		extra = p->fragment_id;
	}
	return p->ipv6 ? farm_bucket_ipv6(&t->hash, ipv6.words, extra) : farm_bucket_ipv4(&t->hash, ipv4, extra);
}

// Returns a bucket's state: bits of enum farm_state.
static __always_inline __u8 bucket_state(__u32 group, __u32 bucket)
{
	const struct farm_bitmaps *bitmaps = &farm_groups[group & (FARM_GROUPS - 1)];

	return *(volatile const __u8 *)&bitmaps->state[bucket & (FARM_BUCKETS - 1)];
}

// Counts one packet under its rule and reason.
static __always_inline void count(enum farm_reason reason, __u32 rule)
{
	struct farm_counts *counts = bpf_map_lookup_elem(&farm_counters, &rule);

	if (likely(counts))
		counts->packets[reason & (FARM_REASONS - 1)]++;
}

#endif
