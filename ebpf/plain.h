// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The fast lane takes nearly all traffic: whole TCP and UDP packets without IP options, for which no socket has to be
// asked. It must decide as farm_classify_ip() does, except that only it knows probes. LONG_WAY: the packet is of
// another kind, so that function classifies it.
#ifndef FARM_PLAIN_H
#define FARM_PLAIN_H

#include "admit.h"
#include "forward.h"
#include "guard.h"
#include "probe.h"
#include "replay.h"
#include "verdict.h"

enum lane {
	LONG_WAY = -1,
};

// Sends a frame on to the node that has its bucket, if the frame came to this node alone. Not inlined, so that the
// usual way stays short.
__noinline __u32 farm_send_on(frame_context *ctx, __u32 group, __u32 bucket, __u32 segment, __u32 rule)
{
	const struct farm_table *t = active_table();
	struct farm_outcome result = outcome(FARM_DROP_NOT_OWNER, rule);

	if (farm_came_alone(ctx))
		result = forward(ctx, find_taker(ctx, t, group, bucket, FARM_SEND_ON, segment, result));
	return pack(result);
}

// Records what a takeover will need of a TCP segment that this node does not serve.
static __always_inline void watch_plain(frame_context *ctx, enum entry entry, const struct farm_rule *rule,
					__u32 bucket, const struct tcphdr *tcp, __u8 protocol, int ipv6)
{
	if (entry == ACT && protocol == IPPROTO_TCP) {
		// The two addresses are the end of an IP header without options.
		__u64 flow =
		    flow_number((void *)tcp - 2 * (ipv6 ? sizeof(struct in6_addr) : sizeof(__be32)), tcp, ipv6);

		watch_segment(ctx, rule->group, rule->fenced, bucket, tcp->source, is_opening(tcp), flow);
		watch_receiver(ctx, tcp, flow);
	}
}

// Returns the enum segment of a plain TCP or UDP packet.
static __always_inline enum segment plain_segment(const struct tcphdr *tcp, __u8 protocol)
{
	if (protocol == IPPROTO_UDP)
		return DATAGRAM;
	return is_opening(tcp) ? OPENING : FOLLOWING;
}

// Ends the run for a plain packet in our own bucket: accepts it, unless a block or a limit refuses it.
static __always_inline int end_own(frame_context *ctx, enum entry entry, const struct farm_rule *rule, __u32 bucket,
				   const struct tcphdr *tcp, int ipv6)
{
	__u32 tcp_at = offset_in((void *)(long)ctx->data, tcp), whose = whose_of(rule->number, rule->group, bucket);
	int refusal;

	if (unlikely(!interface_mac(active_table(), ctx)))
		return LONG_WAY;
	refusal = ipv6 ? farm_admit_ipv6(ctx, tcp_at - sizeof(struct ipv6hdr), whose, entry == ACT)
		       : farm_admit_ipv4(ctx, tcp_at - sizeof(struct iphdr), whose, entry == ACT);
	if (likely(!refusal))
		return end(ctx, entry, FARM_ACCEPT_OWN, rule->number);
	return end(ctx, entry, refusal == FARM_DROP_BLOCKED ? FARM_DROP_BLOCKED : FARM_DROP_OVER_LIMIT, rule->number);
}

// Decides on a plain packet by its bucket's state. Returns the verdict, or LONG_WAY for a bucket in transition.
static __always_inline int end_plain(frame_context *ctx, enum entry entry, const struct farm_rule *rule, __u32 bucket,
				     const struct tcphdr *tcp, __u8 protocol, int ipv6)
{
	__u8 state;

	// The hash needs all registers. So clang must not begin with what follows before the hash is done.
	asm volatile("" : "+r"(bucket), "+r"(rule));
	if (unlikely(may_be_probe(tcp)) && farm_is_probe(ctx, protocol))
		return end(ctx, entry, FARM_ACCEPT_OWN, rule->number);
	state = bucket_state(rule->group, bucket);
	if (likely(!state)) {
		watch_plain(ctx, entry, rule, bucket, tcp, protocol, ipv6);
		return end(ctx, entry, FARM_DROP_NOT_OWNER, rule->number);
	}
	if (state & FARM_OWN && needs_listener(tcp, protocol, rule->number) &&
	    farm_guard.watch[rule->number & RULE_MASK] &&
	    !farm_may_deliver(ctx, rule->number, protocol, entry == ACT)) {
		watch_plain(ctx, entry, rule, bucket, tcp, protocol, ipv6); // directed: the next owner has not seen it
		return end(ctx, entry, FARM_DROP_NO_LISTENER, rule->number);
	}
	if (state == FARM_OWN)
		return end_own(ctx, entry, rule, bucket, tcp, ipv6);
	if (state == FARM_SEND_ON) {
		watch_plain(ctx, entry, rule, bucket, tcp, protocol, ipv6);
		return end_packed(ctx, entry,
				  farm_send_on(ctx, rule->group, bucket, plain_segment(tcp, protocol), rule->number));
	}
	return LONG_WAY;
}

// Drops a packet that matches no rule, or returns LONG_WAY if the farm accepts such packets.
static __always_inline int end_without_rule(frame_context *ctx, enum entry entry, const struct farm_table *t)
{
	return t->accept_without_rule ? LONG_WAY : end(ctx, entry, FARM_DROP_NO_RULE, 0);
}

// Classifies an IPv4 packet in the fast lane. Returns the verdict, or LONG_WAY. Asks for room for a TCP header also if
// the packet is UDP, which saves a comparison. Frames from a wire are long enough; a shorter one takes the long way.
static __always_inline int classify_plain_ipv4(frame_context *ctx, enum entry entry, const struct iphdr *ip,
					       const void *frame_end)
{
	const struct farm_table *t = active_table();
	const struct tcphdr *tcp = (const void *)(ip + 1);
	const struct farm_rule *rule;
	__u32 vip, min_bytes, kind, affinity;
	__be16 extra = 0;
	__be32 client;

	if (unlikely((const void *)(tcp + 1) > frame_end))
		return LONG_WAY;
	vip = find_ipv4_vip(t, ip->daddr);
	if (!vip)
		return end(ctx, entry, FARM_NOT_VIP, 0);
	if (unlikely(lease_over()))
		return LONG_WAY;
	kind = load_32(&ip->frag_off) & bpf_htonl(PLAIN_KIND);
	if (likely(kind == bpf_htonl(IPPROTO_TCP)))
		min_bytes = sizeof(*ip) + sizeof(*tcp);
	else if (likely(kind == bpf_htonl(IPPROTO_UDP)))
		min_bytes = sizeof(*ip) + sizeof(struct udphdr);
	else
		return LONG_WAY;
	if (unlikely(*(const __u8 *)ip != PLAIN_IPV4 || bpf_ntohs(ip->tot_len) < min_bytes || ip->saddr == ip->daddr))
		return LONG_WAY;
	rule = find_rule(t, vip, ip->protocol, tcp->dest);
	if (unlikely(!rule->number))
		return end_without_rule(ctx, entry, t);
	client = ip->saddr;
	affinity = rule->affinity;
	if (unlikely(affinity != FARM_CLIENT_IP)) {
		asm volatile("" : "+r"(affinity)); // else clang makes four comparisons of all, for each packet
		if (affinity == FARM_CLIENT_IP_PORT)
			extra = tcp->source;
		else if (affinity == FARM_CLIENT_NETWORK)
			client &= bpf_htonl(NETWORK_IPV4);
		else
			extra = ip->id;
	}
	return end_plain(ctx, entry, rule, farm_bucket_ipv4(&t->hash, client, extra), tcp, ip->protocol, 0);
}

// Classifies an IPv6 packet in the fast lane. Returns the verdict, or LONG_WAY.
static __always_inline int classify_plain_ipv6(frame_context *ctx, enum entry entry, const struct ipv6hdr *ip,
					       const void *frame_end)
{
	const struct farm_table *t = active_table();
	const struct tcphdr *tcp = (const void *)(ip + 1);
	const struct farm_rule *rule;
	struct farm_address client, vip_address;
	__be16 extra = 0;
	__u32 vip, min_bytes;

	// ICMPv6 may be a question to a VIP's neighbours.
	if (unlikely((const void *)(tcp + 1) > frame_end || ip->nexthdr == IPPROTO_ICMPV6))
		return LONG_WAY;
	vip_address = address_of_ipv6(&ip->daddr);
	vip = find_ipv6_vip(t, vip_address);
	if (!vip)
		return end(ctx, entry, FARM_NOT_VIP, 0);
	if (unlikely(lease_over()))
		return LONG_WAY;
	if (likely(ip->nexthdr == IPPROTO_TCP))
		min_bytes = sizeof(*tcp);
	else if (likely(ip->nexthdr == IPPROTO_UDP))
		min_bytes = sizeof(struct udphdr);
	else
		return LONG_WAY;
	client = address_of_ipv6(&ip->saddr);
	if (unlikely(ip->version != 6 || bpf_ntohs(ip->payload_len) < min_bytes || same_address(client, vip_address)))
		return LONG_WAY;
	rule = find_rule(t, vip, ip->nexthdr, tcp->dest);
	if (unlikely(!rule->number))
		return end_without_rule(ctx, entry, t);
	if (rule->affinity == FARM_CLIENT_IP_PORT)
		extra = tcp->source;
	else if (rule->affinity == FARM_CLIENT_NETWORK)
		client.words[1] = 0;
	return end_plain(ctx, entry, rule, farm_bucket_ipv6(&t->hash, client.words, extra), tcp, ip->nexthdr, 1);
}

#endif
