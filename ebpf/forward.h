// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Delivery `directed`: a node sends a frame that another node serves on to that node, through the interface on which it
// came in. It does so only if the frame was sent to its own address: after a change of the delivery, neighbours may
// still know the virtual MAC, and such a frame reaches every node. Nodes go on with it for a while after `directed`,
// for neighbours that still know one of them.
//
// The frame leaves under the interface's own address, because hypervisors drop any other. Its trail, which is how often
// it was sent on and why, replaces the TTL (IPv6: the hop limit). So nodes that disagree cannot send a frame round for
// ever. The values are ones that no client's packet has: see enum trail_ttl.
//
// A node with eight interfaces cannot say READS_TTL. A frame for it keeps its TTL, and its source address is made of:
//
// - four bytes: the farm's marker;
// - the sender's number, so that a switch finds each of these addresses at one port;
// - the trail.
//
// A bucket in transition has one owner, and holders: the nodes that had it before, in an order that all nodes know. A
// segment of a connection goes to the owner first. If no socket claims it there, it goes from holder to holder until
// one does.
#ifndef FARM_FORWARD_H
#define FARM_FORWARD_H

#include "table.h"

enum forward_constant {
	NODES_MASK = FARM_NODES - 1,
};

enum trail {
	TRAIL_HOPS = 0x7f,   // how often it was sent on
	TRAIL_SEARCH = 0x80, // the owner did not know it: on its way from holder to holder
};

// Systems send with 64, 128 or 255, and no path has 80 routers. Each hop takes two off, and the lowest bit says
// TRAIL_SEARCH. It counts down as routers do, so a loop through a router ends, too.
enum trail_ttl {
	TTL_UNSENT = 176, // the first hop has 174 or 175
	TTL_LAST_HOP = TTL_UNSENT - 2 * FARM_HOPS,
};

// A word of struct farm_macs. Mirrored in farmd/cluster/filter/routes.py.
static const __u64 MAC_BITS = (1ULL << 48) - 1;
static const __u64 READS_TTL = 1ULL << 48; // the node has said that it finds a trail in the TTL

// Builds an outcome that names no node to send the frame to.
static __always_inline struct farm_outcome outcome(enum farm_reason reason, __u32 rule)
{
	struct farm_outcome result = {.reason = reason, .node = FARM_NOBODY, .rule = rule};

	return result;
}

// Returns the MAC address and READS_TTL bit of `node` on our interface `place`; 0 if they are unknown.
static __always_inline __u64 neighbour_at(__u32 place, __u64 node)
{
	asm volatile("%0 &= %1" : "+r"(node) : "i"(NODES_MASK)); // in assembly, as in cursor_at()
	return *(volatile __u64 *)&farm_neighbours.mac[bounded_place(place)][node];
}

// Returns whether `wanted` is the MAC address of a node of the farm on our interface `place`.
static __always_inline int is_node_at(__u32 place, __u64 wanted)
{
	if (!wanted)
		return 0;
	for (int node = 0; node < FARM_NODES && place < FARM_INTERFACES; node++) {
		if ((*(volatile __u64 *)&farm_neighbours.mac[place][node] & MAC_BITS) == wanted)
			return 1;
	}
	return 0;
}

// Returns whether `mac` is the address of a node of the farm on the frame's arrival interface.
static __always_inline int is_node_mac(const struct farm_table *t, const frame_context *ctx, const void *mac)
{
	return is_node_at(interface_slot(t, ctx), mac_number(mac));
}

// Returns the trail from a source address that begins with the farm's marker; 0 for any other address.
static __always_inline __u8 marked_trail(const struct farm_table *t, const struct ethernet *eth)
{
	return load_32(eth->from) == t->marker ? eth->from[5] : 0;
}

// Returns an IP packet's trail (enum trail): how often nodes have sent it on, and why; 0 if it comes from a client.
// Hops count whoever sent the frame, so a loop also ends if a bond has changed its source. TRAIL_SEARCH counts only
// from a node: a client's packet must get to the owner.
__noinline __u32 farm_trail_of(frame_context *ctx)
{
	const struct farm_table *t = active_table();
	struct ethernet *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	__u32 marked, ttl, hops;
	__be16 type;
	void *ip = after_ethernet(eth, end, &type);

	if (!ip || ip + sizeof(struct iphdr) > end)
		return 0;
	marked = marked_trail(t, eth);
	ttl = type == bpf_htons(ETH_P_IP) ? ((struct iphdr *)ip)->ttl : ((struct ipv6hdr *)ip)->hop_limit;
	if (likely(ttl < TTL_LAST_HOP || ttl >= TTL_UNSENT))
		return marked;
	hops = (TTL_UNSENT + 1 - ttl) / 2;
	if (marked) // the last hop has not counted in the TTL
		return (marked & TRAIL_HOPS) > hops ? marked : hops | (marked & TRAIL_SEARCH);
	return ttl & 1 && is_node_mac(t, ctx, eth->from) ? hops | TRAIL_SEARCH : hops;
}

// Four bytes of an IP header, among them its TTL and IPv4's checksum.
union ttl_word {
	struct {
		__u8 ttl;
		__u8 protocol;
		__be16 check;
	} ipv4;
	struct {
		__be16 payload_len;
		__u8 nexthdr;
		__u8 hop_limit;
	} ipv6;
};

// Fills in the word that gives this trail to the IP packet in `frame`. Returns its offset; 0 if the frame is too short.
static __always_inline __u32 make_ttl_word(void *frame, const void *end, __u32 trail, union ttl_word *word)
{
	__u8 ttl = TTL_UNSENT - 2 * (trail & TRAIL_HOPS) + !!(trail & TRAIL_SEARCH);
	__be16 type;
	__u32 sum;
	void *ip = after_ethernet(frame, end, &type);

	if (!ip || ip + sizeof(struct iphdr) > end)
		return 0;
	if (type != bpf_htons(ETH_P_IP)) {
		*word = *(const union ttl_word *)(ip + __builtin_offsetof(struct ipv6hdr, payload_len));
		word->ipv6.hop_limit = ttl;
		return offset_in(frame, ip) + __builtin_offsetof(struct ipv6hdr, payload_len);
	}
	*word = *(const union ttl_word *)(ip + __builtin_offsetof(struct iphdr, ttl));
	// RFC 1624, equation 3. A wrong checksum stays wrong.
	sum = (bpf_ntohs(word->ipv4.check) ^ 0xffff) + (word->ipv4.ttl << 8 ^ 0xffff) + (ttl << 8);
	sum = (sum & 0xffff) + (sum >> 16);
	word->ipv4.check = bpf_htons((sum + (sum >> 16) & 0xffff) ^ 0xffff);
	word->ipv4.ttl = ttl;
	return offset_in(frame, ip) + __builtin_offsetof(struct iphdr, ttl);
}

// Fills in both MAC addresses of a frame for `neighbour`, a result of neighbour_at(). The source address carries the
// trail unless the neighbour READS_TTL.
static __always_inline void make_addresses(const struct farm_table *t, __u32 place, __u64 neighbour, __u32 trail,
					   struct ethernet *eth)
{
	const __u16 marked[] = {t->marker, t->marker >> 16, t->node | trail << 8};

	copy_mac(eth->to, &neighbour);
	if (likely(neighbour & READS_TTL))
		copy_mac(eth->from, t->interfaces[bounded_place(place)].mac);
	else
		copy_mac(eth->from, marked);
}

// Returns whether a packet is part of an existing connection or session. A datagram that is on its way from holder to
// holder belongs to a session: others are not sent that way.
static __always_inline int belongs_to_connection(__u8 segment, __u8 trail)
{
	return segment == FOLLOWING || segment == ICMP_ERROR || (segment == DATAGRAM && trail & TRAIL_SEARCH);
}

// Finds the node that serves a packet of this bucket, because this node does not, and the packet came here alone.
// Returns `otherwise` if we know none.
static __always_inline struct farm_outcome find_taker(frame_context *ctx, const struct farm_table *t, __u32 group,
						      __u32 bucket, __u8 state, __u8 segment,
						      struct farm_outcome otherwise)
{
	const struct farm_routes *routes = &farm_targets[group & (FARM_GROUPS - 1)];
	__u8 node, trail = farm_trail_of(ctx);

	bucket &= FARM_BUCKETS - 1;
	node = *(volatile const __u8 *)&routes->owner[bucket];
	// If the bucket is ours but not open yet, the connection also lives on a holder.
	if (unlikely(state & FARM_OWN || node == t->node || trail & TRAIL_SEARCH)) {
		node = *(volatile const __u8 *)&routes->next[bucket];
		if (!belongs_to_connection(segment, trail) || node >= FARM_NODES || node == t->node)
			return otherwise;
		otherwise.reason = FARM_SENT_TO_PREVIOUS;
	} else {
		if (unlikely(node >= FARM_NODES))
			return otherwise;
		otherwise.reason = FARM_SENT_TO_OWNER;
	}
	otherwise.node = node;
	return otherwise;
}

// Addresses the frame to the node that serves it. Returns `reason`, or why that cannot be done.
// Not inlined: the long way's stack is nearly full.
__noinline int farm_readdress(frame_context *ctx, __u32 reason, __u32 node)
{
	const struct farm_table *t = active_table();
	__u32 trail = farm_trail_of(ctx) & TRAIL_HOPS;
	__u32 place = interface_slot(t, ctx), offset;
	struct ethernet eth;
	union ttl_word word;
	__u64 neighbour;

	if (place == FARM_INTERFACES)
		return FARM_DROP_NO_INTERFACE;
	if (unlikely(trail >= FARM_HOPS))
		return FARM_DROP_HOP_LIMIT;
	neighbour = neighbour_at(place, node);
	if (unlikely(!(neighbour & MAC_BITS)))
		return FARM_DROP_MAC_UNKNOWN;
	trail += 1;
	if (reason == FARM_SENT_TO_PREVIOUS)
		trail |= TRAIL_SEARCH;
	if (likely(neighbour & READS_TTL)) {
		offset = make_ttl_word((void *)(long)ctx->data, (void *)(long)ctx->data_end, trail, &word);
		if (!offset || write_frame(ctx, offset, &word, sizeof(word)))
			return FARM_DROP_NO_ROOM;
	}
	make_addresses(t, place, neighbour, trail, &eth);
	return write_ethernet(ctx, 0, &eth, 2 * ETH_ALEN) ? FARM_DROP_NO_ROOM : reason;
}

// Sends the frame on if `result` says so. Returns the outcome, which is a drop if the frame cannot be sent on.
static __always_inline struct farm_outcome forward(frame_context *ctx, struct farm_outcome result)
{
	if (result.reason < FARM_FIRST_SENT || result.reason >= FARM_FIRST_DROP)
		return result;
	result.reason = farm_readdress(ctx, result.reason, result.node);
	if (result.reason == FARM_DROP_NO_INTERFACE)
		result.rule = 0;
	return result;
}

#endif
