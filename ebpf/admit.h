// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The last steps for a packet that this node serves: blocks, limits, the meter. They share its headers and its hashes.
#ifndef FARM_ADMIT_H
#define FARM_ADMIT_H

#include "client_limits.h"

// The result of farm_classify_ip() (the long way), packed into one number: a __noinline function cannot return a
// struct.
union classified {
	__u64 word;
	struct {
		__u32 outcome;		 // see pack()
		__u32 place : 19;	 // group * FARM_BUCKETS + bucket
		__u32 transport_at : 11; // 0 unless it is TCP or UDP, and accepted under a rule
		__u32 is_udp : 1;
	};
};

// Checks a TCP segment against blocks and limits, and meters it. Returns the reason to refuse it, or 0. `whose` packs
// rule, group and bucket, as in struct farm_wait.
static __always_inline enum farm_reason admit_tcp(frame_context *ctx, const struct packet *p, const struct tcphdr *tcp,
						  __u32 whose, __u32 act)
{
	__u32 rule = whose / FARM_PLACES, header_bytes = tcp->doff * 4;
	struct metered m = {.client = p->client, .whose = whose};
	const void *data;

	m.hash = wait_hash(&active_table()->hash, p->client, tcp->source, p->vip_address, tcp->dest);
	key_at(home_of(m.hash)); // as a prefetch, which BPF lacks
	if (unlikely(is_blocked(p->client)))
		return FARM_DROP_BLOCKED;
	if (unlikely(p->bytes < header_bytes))
		return 0;
	m.flags = tcp_flags(tcp);
	m.data.bytes = p->bytes - header_bytes;
	m.sequence = bpf_ntohl(tcp->seq) + (m.flags & TCP_SYN ? 1 : m.data.bytes);
	m.server_sequence = bpf_ntohl(tcp->ack_seq);
	data = (const void *)tcp + header_bytes;
	asm volatile("" : "+r"(data)); // as in take()
	if (likely(m.data.bytes >= sizeof(__u64) && data + sizeof(__u64) <= (void *)(long)ctx->data_end))
		m.data.first_word = *(const __u64 *)data; // only a server's status lies further in
	else if (m.data.bytes)
		read_frame(ctx, p->transport_at + header_bytes, m.data.head, head_bytes(&m.data));
	if (unlikely(is_refused_by_limit(&m, rule, act)))
		return FARM_DROP_OVER_LIMIT;
	if (act && !farm_meter.is_off) {
		count_bytes_in(rule, m.data.bytes);
		follow_client(&m);
	}
	return 0;
}

// Counts a datagram's bytes in the meter. Always returns 0: UDP has no limits.
static __always_inline enum farm_reason admit_udp(const struct udphdr *udp, __u32 whose, __u32 act)
{
	__u32 bytes = bpf_ntohs(udp->len); // of all fragments

	if (act && !farm_meter.is_off && bytes >= sizeof(*udp))
		count_bytes_in(whose / FARM_PLACES, bytes - sizeof(*udp));
	return 0;
}

// Applies limits and meter to a packet that farm_classify_ip() has accepted; `word` is its result. Returns the reason
// to refuse the packet, or 0. A separate call, because farm_classify_ip() fills the stack of Linux 6.1.
__noinline int farm_admit_classified(frame_context *ctx, __u64 word, __u32 act)
{
	void *frame = (void *)(long)ctx->data, *end = (void *)(long)ctx->data_end;
	union classified classified = {.word = word};
	__u32 whose = (classified.outcome >> 16) * FARM_PLACES + classified.place, length_field;
	struct packet p = {.transport_at = classified.transport_at};
	struct cursor c = cursor_at(ctx, p.transport_at);
	const void *transport;
	__be16 type = 0;
	void *at = after_ethernet(frame, end, &type);
	const struct ipv6hdr *ipv6 = at;
	const struct iphdr *ipv4 = at;

	if (classified.is_udp) {
		transport = take(&c, sizeof(struct udphdr));
		return transport ? admit_udp(transport, whose, act) : 0;
	}
	if (!at || (void *)(ipv6 + 1) > end) // IPv4 with TCP is as long
		return 0;
	if (type == bpf_htons(ETH_P_IP)) {
		p.client = address_of_ipv4(ipv4->saddr);
		p.vip_address = address_of_ipv4(ipv4->daddr);
		length_field = bpf_ntohs(ipv4->tot_len);
	} else {
		p.client = address_of_ipv6(&ipv6->saddr);
		p.vip_address = address_of_ipv6(&ipv6->daddr);
		length_field = ipv6->payload_len ? bpf_ntohs(ipv6->payload_len) + sizeof(*ipv6) : 0;
	}
	p.bytes = (length_field ? offset_in(frame, at) + length_field : untagged_length(ctx)) -
		  p.transport_at; // BIG TCP tells 0
	transport = take(&c, sizeof(struct tcphdr));
	return transport ? admit_tcp(ctx, &p, transport, whose, act) : 0;
}

// Applies blocks, limits and meter to a packet of the fast lane. Returns the reason to refuse it, or 0.
static __always_inline enum farm_reason admit_plain(frame_context *ctx, const struct packet *p, const void *transport,
						    __u32 whose, __u32 act)
{
	if (unlikely(p->protocol == IPPROTO_UDP))
		return is_blocked(p->client) ? FARM_DROP_BLOCKED : admit_udp(transport, whose, act);
	return admit_tcp(ctx, p, transport, whose, act);
}

// Runs admit_plain() on an IPv4 packet whose headers at `ip_at` the fast lane has checked. Not inline: the long way
// needs the stack.
__noinline int farm_admit_ipv4(frame_context *ctx, __u32 ip_at, __u32 whose, __u32 act)
{
	struct cursor c = cursor_at(ctx, ip_at);
	const struct iphdr *ip = take(&c, sizeof(*ip) + sizeof(struct tcphdr));
	struct packet p = {.transport_at = ip_at + sizeof(*ip)};

	if (!ip)
		return 0;
	p.client = address_of_ipv4(ip->saddr);
	p.vip_address = address_of_ipv4(ip->daddr);
	p.bytes = bpf_ntohs(ip->tot_len) - sizeof(*ip);
	p.protocol = ip->protocol;
	return admit_plain(ctx, &p, ip + 1, whose, act);
}

// Runs admit_plain() on an IPv6 packet whose headers at `ip_at` the fast lane has checked.
__noinline int farm_admit_ipv6(frame_context *ctx, __u32 ip_at, __u32 whose, __u32 act)
{
	struct cursor c = cursor_at(ctx, ip_at);
	const struct ipv6hdr *ip = take(&c, sizeof(*ip) + sizeof(struct tcphdr));
	struct packet p = {.transport_at = ip_at + sizeof(*ip)};

	if (!ip)
		return 0;
	p.client = address_of_ipv6(&ip->saddr);
	p.vip_address = address_of_ipv6(&ip->daddr);
	p.bytes = bpf_ntohs(ip->payload_len);
	p.protocol = ip->nexthdr;
	return admit_plain(ctx, &p, ip + 1, whose, act);
}

#endif
