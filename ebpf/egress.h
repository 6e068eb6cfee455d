// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The program that is attached where packets leave an interface: the fence, limits and meter, then the guests.
#ifndef FARM_EGRESS_H
#define FARM_EGRESS_H

#include "fence.h"
#include "guests.h"
#include "client_limits.h"
#include "probe.h"
#include "proof.h"

enum tcp_option {
	SACK_OPTION = 0x010105, // behind two NOPs, as Linux writes it
	TIMESTAMPS_BYTES = 12,
};

// Returns whether a TCP header has a SACK option where Linux puts it: first, or behind the timestamps.
static __always_inline int has_sack(struct __sk_buff *skb, __u32 tcp_at, __u32 data_at)
{
	__u32 at = tcp_at + sizeof(struct tcphdr);
	__be32 option = 0;

	if (data_at > at + TIMESTAMPS_BYTES)
		at += TIMESTAMPS_BYTES;
	return at < data_at && !bpf_skb_load_bytes(skb, at, &option, sizeof(option)) &&
	       bpf_ntohl(option) >> 8 == SACK_OPTION;
}

// Reads the headers of a frame that leaves. Returns where its data begins; 0 unless it is TCP or UDP from a VIP.
static __always_inline __u32 read_leaving(struct __sk_buff *skb, struct packet *p, struct metered *m)
{
	void *frame = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	const struct farm_table *t = active_table();
	__u32 ip_end, length_field, data_at;
	struct tcphdr *tcp;
	__be16 type;
	void *at = after_ethernet(frame, end, &type);
	struct ipv6hdr *ipv6 = at;
	struct iphdr *ipv4 = at;

	tcp = at ? transport_of(at, type, end) : NULL;
	if (!tcp)
		return 0;
	if (type == bpf_htons(ETH_P_IP)) {
		p->vip = find_ipv4_vip(t, ipv4->saddr);
		p->client = address_of_ipv4(ipv4->daddr);
		p->vip_address = address_of_ipv4(ipv4->saddr);
		p->protocol = ipv4->protocol;
		length_field = bpf_ntohs(ipv4->tot_len);
		ip_end = offset_in(frame, at) + length_field;
	} else {
		p->client = address_of_ipv6(&ipv6->daddr);
		p->vip_address = address_of_ipv6(&ipv6->saddr);
		p->vip = find_ipv6_vip(t, p->vip_address);
		p->protocol = ipv6->nexthdr;
		length_field = bpf_ntohs(ipv6->payload_len);
		ip_end = offset_in(frame, tcp) + length_field;
	}
	if (!p->vip)
		return 0;
	if (!length_field) // BIG TCP. Otherwise the frame's length is of no use: it includes padding
		ip_end = skb->len;
	p->transport_at = offset_in(frame, tcp);
	p->client_port = tcp->dest;
	p->vip_port = tcp->source;
	if (p->protocol == IPPROTO_UDP && (void *)tcp + sizeof(struct udphdr) <= end) {
		length_field = bpf_ntohs(((struct udphdr *)tcp)->len); // of all fragments
		m->data.bytes = length_field - sizeof(struct udphdr);
		return length_field >= sizeof(struct udphdr) ? p->transport_at + sizeof(struct udphdr) : 0;
	}
	if (p->protocol != IPPROTO_TCP || (void *)(tcp + 1) > end)
		return 0;
	data_at = p->transport_at + tcp->doff * 4;
	m->flags = tcp_flags(tcp);
	m->data.bytes = ip_end - data_at;
	m->sequence = bpf_ntohl(tcp->ack_seq);
	m->server_sequence = bpf_ntohl(tcp->seq);
	return ip_end >= data_at ? data_at : 0;
}

// Feeds a frame that leaves a service interface to the connection limits and the meter.
__noinline int farm_follow_leaving(struct __sk_buff *skb)
{
	const struct farm_rule *rule;
	struct farm_traffic *traffic;
	struct metered m = {};
	struct packet p = {};
	__u32 data_at = read_leaving(skb, &p, &m), number;

	if (!data_at)
		return 0;
	rule = find_rule(active_table(), p.vip, p.protocol, p.vip_port);
	number = rule->number;
	if (!number || (unlikely(bpf_ntohs(p.client_port) >= FARM_PROBE_PORT) && is_awaited_probe(&p)))
		return 0;
	m.client = p.client;
	m.whose = whose_of(number, rule->group, 0);
	m.hash = wait_hash(&active_table()->hash, p.client, p.client_port, p.vip_address, p.vip_port);
	if (p.protocol == IPPROTO_TCP && unlikely(limit_of(number)->id))
		farm_limit_server(&m);
	traffic = farm_meter.is_off ? NULL : bpf_map_lookup_elem(&farm_traffic, &number);
	if (!traffic)
		return 0;
	traffic->bytes_out += m.data.bytes;
	if (p.protocol != IPPROTO_TCP)
		return 0;
	traffic->resets += !!(m.flags & TCP_RST);
	if (unlikely(farm_meter.is_unseen[rule_of(&m)]))
		farm_meter.is_unseen[rule_of(&m)] = 0;
	if (m.data.bytes)
		bpf_skb_load_bytes(skb, data_at, m.data.head, head_bytes(&m.data));
	return farm_follow_server(&m, traffic, !m.data.bytes && has_sack(skb, p.transport_at, data_at));
}

// Decides on each outgoing frame: drops what the fence stops, meters the rest, and serves guests.
SEC("tc")
int farm_fence(struct __sk_buff *skb)
{
	const struct farm_table *t = active_table();

	if (unlikely(skb->mark == FARM_PROOF_MARK))
		return stop_proof(skb);
	if (fence_stops(skb, t))
		return TC_ACT_SHOT;
	if (skb->ifindex != LOOPBACK)
		farm_follow_leaving(skb);
	return serve_guests(skb, t);
}

#endif
