// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// ARP and Neighbour Discovery for VIPs. Every node hears the question. The node that owns the asker's bucket
// (client-ip, group 0) turns the frame into the answer. The answer names the farm's virtual MAC, but its source is the
// interface's own address, which verdict.h fills in: a switch that learned where the virtual MAC is would stop
// flooding. While no node serves group 0, every node with a lease answers: other groups still have clients.
//
// In directed delivery the answer names the interface's own address. Neighbours ask one node alone to see whether their
// entry still holds. That node answers with the address of the owner, so neighbours leave a drained node. Nodes before
// 0.4.0 send such a question on instead. It is answered to the address that the question itself names.
//
// For a floating VIP only its owner answers, with its own address. So it also gets what neighbours route by way of it.
#ifndef FARM_NEIGHBOUR_H
#define FARM_NEIGHBOUR_H

#include "forward.h"
#include "lease.h"
#include "table.h"

enum neighbour_constant {
	ARP_ETHERNET = 1,
	ARP_REQUEST = 1,
	ARP_REPLY = 2,
	ND_SOLICITED = 0x40,
	ND_OVERRIDE = 0x20,
	ND_SOURCE_LINK_ADDRESS = 1,
	ND_TARGET_LINK_ADDRESS = 2,
	ND_HOP_LIMIT = 255, // proves that the frame was not routed
};

static const __u64 SPARE_BIT = 1ULL << 40; // of a MAC address as it lies in memory

// ARP for IPv4 over Ethernet.
struct arp {
	__be16 hardware;
	__be16 protocol;
	__u8 hardware_bytes;
	__u8 protocol_bytes;
	__be16 operation;
	__u8 sender_mac[ETH_ALEN];
	__u8 sender[4];
	__u8 target_mac[ETH_ALEN];
	__u8 target[4];
} __attribute__((packed));

// A Neighbour Solicitation without its options.
struct nd_solicitation {
	struct icmp_header icmp;
	struct in6_addr target;
};

// The option that may follow: where the asker is.
struct nd_source {
	__u8 option;
	__u8 option_words; // its length in 8 bytes
	__u8 mac[ETH_ALEN];
};

// A Neighbour Advertisement with the one option that we send.
struct nd_advertisement {
	struct icmp_header icmp;
	struct in6_addr target;
	__u8 option;
	__u8 option_words; // its length in 8 bytes
	__u8 mac[ETH_ALEN];
};

// What an ICMPv6 checksum covers.
struct nd_checked {
	struct in6_addr source;
	struct in6_addr destination;
	__be32 bytes;
	__be32 next;
	struct nd_advertisement message;
};

static __always_inline __be32 load_ipv4(const __u8 *bytes)
{
	__be32 address;

	__builtin_memcpy(&address, bytes, sizeof(address));
	return address;
}

// Decides whether this node answers an ARP or ND question. If so, sets `mac` to the address to announce and returns
// FARM_UNDECIDED. Else returns the reason, which is `otherwise` if the answer is up to another node.
static __always_inline enum farm_reason choose_answer(frame_context *ctx, const struct farm_table *t,
						      const struct packet *asker, enum farm_reason otherwise,
						      __u64 *mac)
{
	__u32 bucket = bucket_of(t, asker, FARM_CLIENT_IP);
	const struct farm_rule *floating = find_floating_rule(t, asker->vip);
	__u32 group = floating->group, place = interface_slot(t, ctx);
	__u8 state = bucket_state(group, bucket);
	__u8 owner = *(volatile const __u8 *)&farm_targets[group].owner[bucket & (FARM_BUCKETS - 1)];
	int ours = state & FARM_OWN || (owner == FARM_NOBODY && !group);

	if (lease_over())
		return FARM_DROP_LEASE_OVER;
	if (!ours && (!(state & FARM_SEND_ON) || owner >= FARM_NODES || !came_alone(ctx)))
		return otherwise;
	if (place >= FARM_INTERFACES)
		return FARM_DROP_NO_INTERFACE;
	if (!floating->number && !t->directed)
		*mac = mac_number(t->interfaces[bounded_place(place)].announced);
	else
		*mac =
		    ours ? mac_number(t->interfaces[bounded_place(place)].mac) : neighbour_at(place, owner) & MAC_BITS;
	return *mac ? FARM_UNDECIDED : otherwise;
}

// Returns the MAC address that our answers name for a VIP; NULL on an interface that we do not know.
static __always_inline const __u8 *announced_mac(const struct farm_table *t, const frame_context *ctx)
{
	__u32 place = interface_slot(t, ctx);

	return place < FARM_INTERFACES ? t->interfaces[bounded_place(place)].announced : NULL;
}

// Returns the bits in which `mac` differs from the address at which VIPs are. The farm's spare address differs in
// SPARE_BIT (farmd/host/frames/reach.py).
static __always_inline __u64 differs(const struct farm_table *t, const frame_context *ctx, const __u8 *mac)
{
	const __u8 *announced = announced_mac(t, ctx);
	__u64 wanted = 0, actual = 0;

	if (!announced)
		return ~0ULL;
	copy_mac(&wanted, announced);
	copy_mac(&actual, mac);
	return actual ^ wanted;
}

// Classifies an ARP frame, whose ARP header begins at `offset`. Returns an enum farm_reason.
__noinline int farm_classify_arp(frame_context *ctx, __u32 offset)
{
	const struct farm_table *t = active_table();
	struct cursor c = cursor_at(ctx, offset);
	struct ethernet *eth = (void *)(long)ctx->data;
	struct arp *arp = take(&c, sizeof(*arp));
	struct packet asker = {};
	enum farm_reason refused;
	__u64 mac = 0;
	__be32 sender, target;
	struct arp answer;
	__u64 to;
	int ours;

	if (!arp || (void *)(eth + 1) > c.end)
		return FARM_NOT_VIP;
	if (arp->hardware != bpf_htons(ARP_ETHERNET) || arp->protocol != bpf_htons(ETH_P_IP) ||
	    arp->hardware_bytes != ETH_ALEN || arp->protocol_bytes != sizeof(sender))
		return FARM_NOT_VIP;
	sender = load_ipv4(arp->sender);
	target = load_ipv4(arp->target);
	asker.vip = find_ipv4_vip(t, target);
	if (!asker.vip)
		return FARM_NOT_VIP;
	// No node sends from the virtual MAC, nor from the spare one. farmd hears such a frame in the stack, and says
	// who does it.
	if (!t->directed && !(differs(t, ctx, eth->from) & ~SPARE_BIT))
		return FARM_NOT_VIP;
	if (lease_over() && !t->directed)
		return FARM_DROP_LEASE_OVER;
	// Neighbours learn where the sender is, whichever VIP it asks for.
	if (find_ipv4_vip(t, sender)) {
		ours = t->directed ? is_node_mac(t, ctx, arp->sender_mac) : !differs(t, ctx, arp->sender_mac);
		return ours ? FARM_ARP_ANNOUNCED : FARM_ACCEPT_CLAIM;
	}
	if (arp->operation != bpf_htons(ARP_REQUEST) || (eth->from[0] | arp->sender_mac[0]) & 1)
		return FARM_DROP_MALFORMED;
	// A probe (RFC 5227) has sender 0.0.0.0. It hashes like any other, so one node defends the VIP.
	asker.client = address_of_ipv4(sender);
	refused = choose_answer(ctx, t, &asker, FARM_ARP_NOT_OWNER, &mac);
	if (refused != FARM_UNDECIDED)
		return refused;
	answer = *arp;
	answer.operation = bpf_htons(ARP_REPLY);
	__builtin_memcpy(answer.target_mac, arp->sender_mac, ETH_ALEN);
	__builtin_memcpy(answer.target, &sender, sizeof(sender));
	__builtin_memcpy(answer.sender_mac, &mac, ETH_ALEN);
	__builtin_memcpy(answer.sender, &target, sizeof(target));
	to = mac_number(marked_trail(t, eth) ? arp->sender_mac : eth->from);
	if (write_frame(ctx, offset, &answer, sizeof(answer)) || write_ethernet(ctx, 0, &to, ETH_ALEN))
		return FARM_DROP_NO_ROOM;
	return FARM_ARP_ANSWERED;
}

// Returns whether this is a solicited-node address, ff02::1:ffXX:XXXX, to which questions for an IPv6 address are sent.
static __always_inline int is_solicited_node(struct farm_address address)
{
	return address.words[0] == bpf_cpu_to_be64(0xff02000000000000ULL) &&
	       (address.words[1] & bpf_cpu_to_be64(0xffffffffff000000ULL)) == bpf_cpu_to_be64(0x00000001ff000000ULL);
}

// Returns the ICMPv6 checksum of an advertisement and its pseudo header.
static __always_inline __u16 checksum(struct nd_checked *checked)
{
	__u32 sum = bpf_csum_diff(NULL, 0, (__be32 *)checked, sizeof(*checked), 0);

	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return ~sum;
}

// Writes our answer to `asker`, with everything that its checksum covers.
static __always_inline void write_nd(struct nd_checked *checked, const __u8 *mac, struct in6_addr asker,
				     struct in6_addr target, int duplicate_check)
{
	struct nd_advertisement *message = &checked->message;

	checked->source = target;
	checked->destination = asker;
	checked->bytes = bpf_htonl(sizeof(*message));
	checked->next = bpf_htonl(IPPROTO_ICMPV6);
	message->icmp.type = ICMP6_ADVERTISEMENT;
	message->icmp.rest[0] = ND_OVERRIDE | ND_SOLICITED;
	message->target = target;
	message->option = ND_TARGET_LINK_ADDRESS;
	message->option_words = 1;
	copy_mac(message->mac, mac);
	if (duplicate_check) { // the asker has no address yet: tell all nodes, ff02::1 (RFC 4861, 7.2.4)
		checked->destination.s6_addr32[0] = bpf_htonl(0xff020000);
		checked->destination.s6_addr32[3] = bpf_htonl(1);
		message->icmp.rest[0] = ND_OVERRIDE;
	}
	message->icmp.checksum = checksum(checked);
}

// Turns a solicitation into our advertisement. The tags stay; the frame gets exactly the length that it needs.
static __always_inline enum farm_reason answer_nd(frame_context *ctx, const __u8 *mac, const struct ipv6hdr *question,
						  __u32 offset, struct in6_addr target, __u64 asker_mac)
{
	const __u16 all_nodes_mac[] = {bpf_htons(0x3333), 0, bpf_htons(1)};
	const __u32 *asker = question->saddr.s6_addr32;
	const int duplicate_check = !(asker[0] | asker[1] | asker[2] | asker[3]);
	const __be16 length = bpf_htons(sizeof(struct nd_advertisement));
	struct nd_checked checked = {};

	write_nd(&checked, mac, question->saddr, target, duplicate_check);
	if (duplicate_check)
		copy_mac(&asker_mac, all_nodes_mac);
	if (resize_frame(ctx, offset + sizeof(*question) + sizeof(checked.message)) ||
	    write_ethernet(ctx, 0, &asker_mac, ETH_ALEN) ||
	    write_frame(ctx, offset + __builtin_offsetof(struct ipv6hdr, payload_len), &length, sizeof(length)) ||
	    write_frame(ctx, offset + __builtin_offsetof(struct ipv6hdr, saddr), &checked, 2 * sizeof(target)) ||
	    write_frame(ctx, offset + sizeof(*question), &checked.message, sizeof(checked.message)))
		return FARM_DROP_NO_ROOM;
	return FARM_ND_ANSWERED;
}

// Classifies a Neighbour Solicitation without extension headers, whose IPv6 header begins at `offset`. Returns an enum
// farm_reason; FARM_UNDECIDED if the packet is none, or does not ask for a VIP. Does not verify the checksum: an answer
// to a damaged question harms nobody.
__noinline int farm_classify_nd(frame_context *ctx, __u32 offset)
{
	const struct farm_table *t = active_table();
	struct cursor c = cursor_at(ctx, offset);
	struct ipv6hdr *ip = take(&c, sizeof(*ip));
	struct nd_solicitation *question = take(&c, sizeof(*question));
	struct nd_source *source = take(&c, sizeof(*source));
	struct ethernet *eth = (void *)(long)ctx->data;
	struct packet asker = {};
	enum farm_reason refused;
	__u64 mac = 0, asker_mac = 0;

	if (!ip || ip->version != 6 || ip->nexthdr != IPPROTO_ICMPV6 || !question ||
	    question->icmp.type != ICMP6_SOLICITATION)
		return FARM_UNDECIDED;
	if (!is_solicited_node(address_of_ipv6(&ip->daddr)) && !find_ipv6_vip(t, address_of_ipv6(&ip->daddr)))
		return FARM_UNDECIDED;
	asker.vip = find_ipv6_vip(t, address_of_ipv6(&question->target));
	if (!asker.vip)
		return FARM_UNDECIDED;
	if (lease_over() && !t->directed)
		return FARM_DROP_LEASE_OVER;
	if (ip->hop_limit != ND_HOP_LIMIT || question->icmp.code || (void *)(eth + 1) > c.end || eth->from[0] & 1)
		return FARM_DROP_MALFORMED;
	if (source && (source->option != ND_SOURCE_LINK_ADDRESS || source->option_words != 1 || source->mac[0] & 1))
		source = NULL;
	asker.ipv6 = 1;
	asker.client = address_of_ipv6(&ip->saddr); // all zeros in a check for duplicates: one node defends the VIP
	refused = choose_answer(ctx, t, &asker, FARM_ND_NOT_OWNER, &mac);
	if (refused != FARM_UNDECIDED)
		return refused;
	copy_mac(&asker_mac, source && marked_trail(t, eth) ? source->mac : eth->from);
	return answer_nd(ctx, (const __u8 *)&mac, ip, offset, question->target, asker_mac);
}

#endif
