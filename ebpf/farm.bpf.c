// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The farm's filter: every node sees every packet for a VIP, and exactly one of them lets it through.
#include <linux/bpf.h>
#include "maps.h"
#include "parse.h"
#include "table.h"
#include "lease.h"
#include "sockets.h"
#include "forward.h"
#include "sessions.h"
#include "neighbour.h"
#include "replay.h"
#include "plain.h"
#include "transport.h"
#include "verdict.h"
#include "proof.h"
#include "tie.h"
#ifndef FARM_TC
#include "egress.h"
#endif

// Decides whether to accept a packet, by its kind and its bucket's `state`:
//
//   packet            own       own + fresh                      held                             none
//   opening           accept    accept, unless a holder answered drop, unless a socket claims it  drop
//   following, error  accept    accept if a socket claims it     accept if a socket claims it     drop
//   datagram          accept    accept                           drop                             drop
//   ... of a session  accept    see sessions.h                   see sessions.h                   drop
//   lost fragment     accept    drop                             drop                             drop
//
// In a fresh bucket the stack may also get a segment that nobody answers, to reset it: see farm_is_unanswered().
// In directed delivery a packet that is dropped here because another node serves it is sent on to that node.
static __always_inline enum farm_reason decide(frame_context *ctx, __u8 state, const struct packet *p, __u32 place,
					       int act)
{
	struct packet copy;
	enum claim claim;

	if (state == FARM_OWN)
		return FARM_ACCEPT_OWN;
	if (!state)
		return FARM_DROP_NOT_OWNER;
	if (p->segment == LOST_FRAGMENT)
		return FARM_DROP_FRAGMENT_UNKNOWN;
	copy = *p; // so that the packet itself can stay in registers
	if (p->protocol == IPPROTO_UDP)
		return bounded_reason(farm_classify_session(ctx, &copy, place, state, act));
	if (p->segment == DATAGRAM)
		return state & FARM_OWN ? FARM_ACCEPT_FRESH_NEW : FARM_DROP_HELD_NEW;
	if (p->segment == OPENING && state & FARM_OWN) {
		if (farm_is_half_open_elsewhere(&copy))
			return FARM_DROP_FRESH_UNKNOWN;
		if (act)
			farm_note_beginning(ctx, &copy, place, 1);
		return FARM_ACCEPT_FRESH_NEW;
	}

	claim = farm_local_claim(ctx, &copy, act);
	if (claim == COOKIE_CLAIM)
		return FARM_ACCEPT_COOKIE;
	if (state & FARM_OWN && claim == SOCKET_CLAIM)
		return FARM_ACCEPT_FRESH_SOCKET;
	if (state & FARM_FRESH && farm_is_unanswered(ctx, &copy, place, state & FARM_BEREFT, act))
		return FARM_ACCEPT_FRESH_NEW;
	if (act && claim == NO_CLAIM && p->segment == FOLLOWING)
		farm_note_connection(ctx, FARM_SHARED_CONNECTION, flow_of(ctx));
	if (state & FARM_OWN)
		return FARM_DROP_FRESH_UNKNOWN;
	if (claim == SOCKET_CLAIM)
		return FARM_ACCEPT_HELD_SOCKET;
	if (p->segment != OPENING)
		return FARM_DROP_HELD_UNKNOWN;
	if (act)
		farm_note_beginning(ctx, &copy, place, 0);
	return FARM_DROP_HELD_NEW;
}

// Classifies a packet by its bucket's state, the lease and the block list. In directed delivery this node sends on what
// another node serves, even after its own lease: neighbours may know only this node's MAC, and the other node asks its
// own lease.
static __always_inline struct farm_outcome classify_bucket(frame_context *ctx, const struct farm_table *t,
							   const struct packet *p, __u32 group, __u32 bucket,
							   __u32 rule, enum entry entry)
{
	__u8 state = bucket_state(group, bucket);
	struct farm_outcome result = outcome(FARM_DROP_LEASE_OVER, 0);
	__u8 segment = p->segment;

	if (!p->closed)
		result = outcome(decide(ctx, state & ~FARM_SEND_ON, p, place_of(group, bucket), entry == ACT), rule);
	if (result.reason == FARM_DROP_FRESH_UNKNOWN || result.reason == FARM_DROP_HELD_UNKNOWN)
		segment = FOLLOWING; // also of a UDP session
	if (entry == ACT && (p->segment == FOLLOWING || (p->segment == OPENING && result.reason >= FARM_FIRST_DROP)))
		watch_segment(ctx, group, t->rules[rule & RULE_MASK].fenced, bucket, p->client_port,
			      p->segment == OPENING, flow_of(ctx));
	if (result.reason < FARM_FIRST_ANSWER && farm_is_blocked(p->client.words[0], p->client.words[1]))
		return outcome(FARM_DROP_BLOCKED, rule);
	if (!(state & FARM_SEND_ON) || result.reason < FARM_FIRST_DROP || result.reason == FARM_DROP_FRAGMENT_UNKNOWN ||
	    !farm_came_alone(ctx))
		return result;
	result = find_taker(ctx, t, group, bucket, state, segment, result);
	if (result.reason < FARM_FIRST_DROP)
		result.rule = rule;
	return result;
}

// Finds a packet's rule and bucket, and classifies it. Fills in `classified` for farm_admit_classified().
static __always_inline struct farm_outcome classify_packet(frame_context *ctx, const struct farm_table *t,
							   const struct packet *p, enum entry entry,
							   union classified *classified)
{
	const struct farm_rule *rule; // none: by client-ip, in group 0
	__u32 bucket;

	if (p->protocol == IPPROTO_TCP || p->protocol == IPPROTO_UDP)
		rule = p->segment == LOST_FRAGMENT ? find_fragment_rule(t, p->vip, p->protocol)
						   : find_rule(t, p->vip, p->protocol, p->vip_port);
	else
		rule = find_floating_rule(t, p->vip);
	if (!rule->number && !is_icmp(p)) {
		if (p->segment == LOST_FRAGMENT)
			return outcome(FARM_DROP_FRAGMENT_UNKNOWN, 0);
		if (!t->accept_without_rule)
			return outcome(FARM_DROP_NO_RULE, 0);
	}
	bucket = bucket_of(t, p, rule->affinity);
	classified->place = place_of(rule->group, bucket);
	classified->is_udp = p->protocol == IPPROTO_UDP;
	if (p->segment == OPENING || p->segment == FOLLOWING || (p->segment == DATAGRAM && classified->is_udp))
		classified->transport_at = p->transport_at;
	return classify_bucket(ctx, t, p, rule->group, bucket, rule->number, entry);
}

// The long way: classifies any IP packet. All fragments of a datagram go where its first one went, and are counted with
// it. Returns a union classified.
__noinline __u64 farm_classify_ip(frame_context *ctx, __u32 entry)
{
	const struct farm_table *t = active_table();
	struct packet p = {};
	struct farm_outcome *first, result;
	struct farm_fragment datagram;
	union classified classified = {};
	enum farm_reason fault;
	enum fragment fragment;
	struct cursor c;
	__be16 type;
	void *at = after_ethernet((void *)(long)ctx->data, (void *)(long)ctx->data_end, &type);

	if (!at)
		return pack(outcome(FARM_NOT_VIP, 0));
	p.ip_at = at - (void *)(long)ctx->data;
	c = cursor_at(ctx, p.ip_at);
	fault = type == bpf_htons(ETH_P_IP) ? read_ipv4(ctx, t, &c, &p) : read_ipv6(ctx, t, &c, &p);
	if (fault != FARM_UNDECIDED)
		return pack(outcome(fault, 0));
	if (same_address(p.client, p.vip_address)) // forged: a VIP talks to itself over lo only
		return pack(outcome(FARM_DROP_MALFORMED, 0));

	fragment = p.fragment; // kept, because read_icmp() may replace `p`
	if (fragment != WHOLE) {
		// RFC 8200, 4.5: later fragments of IPv6 may tell another protocol than the first.
		datagram = (struct farm_fragment){p.client, p.fragment_id, p.vip, p.ipv6 ? 0 : p.protocol};
		first = fragment == LATER_FRAGMENT ? bpf_map_lookup_elem(&farm_fragments, &datagram) : NULL;
		if (first && p.closed && first->reason < FARM_FIRST_ANSWER)
			return pack(outcome(FARM_DROP_LEASE_OVER, 0));
		if (first)
			return pack(forward(ctx, *first));
	}
	fault = read_transport(ctx, &c, &p);
	result = fault == FARM_UNDECIDED ? classify_packet(ctx, t, &p, entry, &classified) : outcome(fault, 0);
	if (fragment == FIRST_FRAGMENT)
		bpf_map_update_elem(&farm_fragments, &datagram, &result, BPF_ANY);
	if (result.reason >= FARM_FIRST_ANSWER || !result.rule || !interface_mac(t, ctx))
		return pack(forward(ctx, result));
	classified.outcome = pack(result);
	return classified.word;
}

// Answers Neighbour Discovery. Not a part of farm_classify_ip(): both together need more stack than Linux 6.1 allows.
__noinline int farm_classify_question(frame_context *ctx)
{
	void *data = (void *)(long)ctx->data;
	__be16 type;
	void *at = after_ethernet(data, (void *)(long)ctx->data_end, &type);

	return at && type == bpf_htons(ETH_P_IPV6) ? farm_classify_nd(ctx, offset_in(data, at)) : FARM_UNDECIDED;
}

// Classifies a frame with more VLAN tags than we follow; `offset` is where the next tag begins. The stack removes any
// number of tags. So a frame for a VIP must not pass here: nobody has looked up which node serves its client.
__noinline int farm_classify_many_tags(frame_context *ctx, __u32 offset)
{
	const struct farm_table *t = active_table();
	struct cursor c = cursor_at(ctx, offset);
	__be16 type = bpf_htons(ETH_P_8021Q);
	struct vlan_tag *tag;
	struct ipv6hdr *ipv6;
	struct iphdr *ipv4;

	for (int i = 0; i < MORE_TAGS && is_tag(type); i++) {
		tag = take(&c, sizeof(*tag));
		if (!tag)
			return FARM_NOT_VIP;
		type = tag->type;
	}
	if (is_tag(type))
		return FARM_DROP_HEADER_CHAIN;
	if (type == bpf_htons(ETH_P_IP)) {
		ipv4 = take(&c, sizeof(*ipv4));
		return ipv4 && find_ipv4_vip(t, ipv4->daddr) ? FARM_DROP_HEADER_CHAIN : FARM_NOT_VIP;
	}
	ipv6 = take(&c, sizeof(*ipv6));
	return type == bpf_htons(ETH_P_IPV6) && ipv6 && find_ipv6_vip(t, address_of_ipv6(&ipv6->daddr))
		   ? FARM_DROP_HEADER_CHAIN
		   : FARM_NOT_VIP;
}

// Classifies a frame whose first buffer still ends before its Ethernet header does. As with many tags, a frame for a
// VIP must not pass. farmd notices such a driver (proof.h), and leaves it.
__noinline int farm_classify_hidden(frame_context *ctx)
{
	const struct farm_table *t = active_table();
	struct farm_address ipv6 = {};
	__u32 offset = 2 * ETH_ALEN;
	__be32 ipv4 = 0;
	__be16 type = 0;

#pragma unroll
	for (int i = 0; i <= VLAN_TAGS + MORE_TAGS; i++) {
		if (read_frame(ctx, offset, &type, sizeof(type)))
			return FARM_NOT_VIP;
		if (!is_tag(type))
			break;
		offset += sizeof(struct vlan_tag);
	}
	if (is_tag(type))
		return FARM_DROP_HEADER_CHAIN;
	offset += sizeof(type);
	if (type == bpf_htons(ETH_P_IP) &&
	    !read_frame(ctx, offset + __builtin_offsetof(struct iphdr, daddr), &ipv4, sizeof(ipv4)))
		return find_ipv4_vip(t, ipv4) ? FARM_DROP_HEADER_CHAIN : FARM_NOT_VIP;
	if (type == bpf_htons(ETH_P_IPV6) &&
	    !read_frame(ctx, offset + __builtin_offsetof(struct ipv6hdr, daddr), &ipv6, sizeof(ipv6)))
		return find_ipv6_vip(t, ipv6) ? FARM_DROP_HEADER_CHAIN : FARM_NOT_VIP;
	return FARM_NOT_VIP;
}

// Classifies a packet that the fast lane cannot, and applies limits and meter. Returns a packed outcome.
static __always_inline __u32 take_long_way(frame_context *ctx, enum entry entry)
{
	union classified classified = {.word = farm_classify_ip(ctx, entry)};

	if (classified.transport_at && farm_admit_classified(ctx, classified.word, entry == ACT))
		return pack(outcome(FARM_DROP_OVER_LIMIT, classified.outcome >> 16));
	return classified.outcome;
}

// Classifies any incoming frame, and returns its XDP verdict: see end().
static __always_inline int classify(frame_context *ctx, enum entry entry)
{
	void *data, *frame_end, *at;
	int verdict = LONG_WAY;
	__be16 type;

	if (unlikely(pull_headers(ctx)))
		return end(ctx, entry, FARM_DROP_HEADER_CHAIN, 0);
	data = (void *)(long)ctx->data;
	frame_end = (void *)(long)ctx->data_end;
	at = after_ethernet(data, frame_end, &type);
	if (unlikely(!at))
		return end(ctx, entry, bounded_reason(farm_classify_hidden(ctx)), 0);
	if (likely(type == bpf_htons(ETH_P_IP)))
		verdict = classify_plain_ipv4(ctx, entry, at, frame_end);
	else if (likely(type == bpf_htons(ETH_P_IPV6)))
		verdict = classify_plain_ipv6(ctx, entry, at, frame_end);
	else if (type == bpf_htons(ETH_P_ARP))
		return end(ctx, entry, bounded_reason(farm_classify_arp(ctx, at - data)), 0);
	else if (is_tag(type))
		return end(ctx, entry, bounded_reason(farm_classify_many_tags(ctx, at - data)), 0);
	else if (type == bpf_htons(FARM_PROOF_TYPE))
		return stamp_proof(ctx, at);
	else
		return XDP_PASS;
	if (likely(verdict != LONG_WAY))
		return verdict;
	if (unlikely(pull_all_headers(ctx)))
		return end(ctx, entry, FARM_DROP_HEADER_CHAIN, 0);
	verdict = farm_classify_question(ctx);
	return end_packed(ctx, entry, verdict == FARM_UNDECIDED ? take_long_way(ctx, entry) : (__u32)verdict);
}

// Filters each incoming frame. This is the program that farmd attaches.
SEC(FILTER_SECTION)
int farm_filter(frame_context *ctx)
{
	return hook_verdict(ctx, unlikely(is_abandoned()) ? XDP_PASS : classify(ctx, ACT));
}

// Classifies a frame as farm_filter() does, but counts nothing. Returns the reason (bits 8..15) and the rule (from bit
// 16) beside the verdict. For BPF_PROG_TEST_RUN; never attached.
SEC(FILTER_SECTION)
int farm_explain(frame_context *ctx)
{
	return classify(ctx, EXPLAIN);
}

char farm_license[] SEC("license") = "Dual BSD/GPL";
