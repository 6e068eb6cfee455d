// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Delivery `directed`: a node sends a frame that another node serves on to that node, through the interface on which it
// came in. It does so only if the frame was sent to its own address: after a change of the delivery, neighbours may
// still know the virtual MAC, and such a frame reaches every node. Nodes go on with it for a while after `directed`,
// for neighbours that still know one of them.
//
// Only the Ethernet addresses change. The new source address marks the frame:
//
// - four bytes: the farm's marker;
// - the sender's number, so that a switch finds each of these addresses at one port;
// - how often the frame was sent on. So nodes that disagree cannot send a frame round for ever.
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

static __always_inline struct farm_outcome outcome(enum farm_reason reason, __u32 rule)
{
	struct farm_outcome result = {.reason = reason, .node = FARM_NOBODY, .rule = rule};

	return result;
}

// The last byte of a marked source address; 0 if the frame comes from a client.
static __always_inline __u8 trail_of(const struct farm_table *t, const struct ethernet *eth)
{
	return load_32(eth->from) == t->marker ? eth->from[5] : 0;
}

// A datagram that is on its way from holder to holder belongs to a session: others are not sent that way.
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
	const struct ethernet *eth = (void *)(long)ctx->data;
	__u8 node, trail;

	bucket &= FARM_BUCKETS - 1;
	node = *(volatile const __u8 *)&routes->owner[bucket];
	if ((void *)(eth + 1) > (void *)(long)ctx->data_end)
		return otherwise;
	trail = trail_of(t, eth);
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
static __always_inline enum farm_reason readdress(frame_context *ctx, const struct farm_table *t,
						  enum farm_reason reason, __u64 node)
{
	const struct ethernet *eth = (void *)(long)ctx->data;
	__u32 place = interface_slot(t, ctx);
	__u16 addresses[6];
	__u32 trail, marker = t->marker;
	__u64 mac;

	if (place == FARM_INTERFACES || (void *)(eth + 1) > (void *)(long)ctx->data_end)
		return FARM_DROP_NO_INTERFACE;
	trail = trail_of(t, eth);
	if (unlikely((trail & TRAIL_HOPS) >= FARM_HOPS))
		return FARM_DROP_HOP_LIMIT;
	asm volatile("%0 &= %1" : "+r"(node) : "i"(NODES_MASK)); // in assembly, as in cursor_at()
	mac = *(volatile __u64 *)&farm_neighbours.mac[place & (FARM_INTERFACES - 1)][node];
	if (unlikely(!mac))
		return FARM_DROP_MAC_UNKNOWN;
	trail = (trail & TRAIL_HOPS) + 1;
	if (reason == FARM_SENT_TO_PREVIOUS)
		trail |= TRAIL_SEARCH;
	copy_mac(addresses, &mac);
	addresses[3] = marker;
	addresses[4] = marker >> 16;
	addresses[5] = t->node | trail << 8;
	return write_ethernet(ctx, 0, addresses, sizeof(addresses)) ? FARM_DROP_NO_ROOM : reason;
}

// Sends the frame on if `result` says so. Returns the outcome, which is a drop if the frame cannot be sent on.
static __always_inline struct farm_outcome forward(frame_context *ctx, const struct farm_table *t,
						   struct farm_outcome result)
{
	if (result.reason < FARM_FIRST_SENT || result.reason >= FARM_FIRST_DROP)
		return result;
	result.reason = readdress(ctx, t, result.reason, result.node);
	if (result.reason == FARM_DROP_NO_INTERFACE)
		result.rule = 0;
	return result;
}

// Whether this is the MAC address of a node of the farm on our interface `place`.
static __always_inline int is_node_at(__u32 place, __u64 wanted)
{
	if (!wanted)
		return 0;
	for (int node = 0; node < FARM_NODES && place < FARM_INTERFACES; node++) {
		if (*(volatile __u64 *)&farm_neighbours.mac[place][node] == wanted)
			return 1;
	}
	return 0;
}

// The same for the interface on which the frame came in.
static __always_inline int is_node_mac(const struct farm_table *t, const frame_context *ctx, const void *mac)
{
	return is_node_at(interface_slot(t, ctx), mac_number(mac));
}

#endif
