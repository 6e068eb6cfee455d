// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Another server may have taken a database over while its first server hung. When that one wakes, it must not answer
// any more, and its clients must not wait for it.
//
// What a fenced group sends leaves this server only while the lease runs and the client's bucket is ours. So the kernel
// fences a server whose daemons are frozen, without switching it off. That also keeps back the FIN and RST of the old
// server. So the new one, which saw every segment, remembers the old one's connections, and wakes their clients.
//
// An application also answers at its server's own address, and opens connections itself. These packets are known by
// their socket's control group, and leave only while the lease runs. A container's have lost their socket, and are
// known by the bridge through which they came.
//
// Clients on the server itself reach the VIP through lo, where no XDP filter is. There the fence drops the questions
// and not the answers: only a question's socket tells a client from a check, which must reach the application always.
#ifndef FARM_FENCE_H
#define FARM_FENCE_H

#include "table.h"
#include "lease.h"

#define FENCED_INTERFACE (1ULL << 63) // marks an interface's index among the ids of the fenced control groups

enum fence_constant {
	CONNECTIONS_MASK = FARM_CONNECTIONS - 1,
	CONNECTION_PROBES = 4,
	CGROUP_LEVELS = 16,
	NEAR_BYTES = 1 << 17,	     // more than a last segment has
	LOOPBACK = 1,		     // the index of lo in every network namespace
	PROBE_SEQUENCE = 0x6661726d, // of the SYN of each probe: farmd/host/frames/client_probe.py
};

// Returns a connection as one number: the `client` address in an IP header and both ports, hashed for IPv6.
static __always_inline __u64 flow_number(const void *client, const struct tcphdr *tcp, int ipv6)
{
	const __u64 *words = client;

	if (!ipv6)
		return (__u64)load_32(client) << 32 | load_32(tcp);
	return (words[0] * 0x9e3779b97f4a7c15ULL ^ words[1]) * 0xbf58476d1ce4e5b9ULL + load_32(tcp);
}

// Returns the flow_number() of any frame; 0 if its ports cannot be read.
static __always_inline __u64 flow_of(frame_context *ctx)
{
	void *end = (void *)(long)ctx->data_end;
	struct tcphdr *tcp;
	__be16 type;
	void *at = after_ethernet((void *)(long)ctx->data, end, &type);

	tcp = at ? transport_of(at, type, end) : NULL;
	if (!tcp)
		return 0;
	if (type == bpf_htons(ETH_P_IP))
		return flow_number(&((struct iphdr *)at)->saddr, tcp, 0);
	return flow_number(&((struct ipv6hdr *)at)->saddr, tcp, 1);
}

// Returns the index of the first slot that a connection may have.
static __always_inline __u64 flow_home(__u64 flow)
{
	return flow * 0x9e3779b97f4a7c15ULL >> 40;
}

// Returns the slot that has this connection, open or ended; NULL if there is none.
static __always_inline struct farm_connection *find_connection(__u64 flow)
{
#pragma unroll
	for (int i = 0; i < CONNECTION_PROBES; i++) {
		struct farm_connection *slot = &farm_connections.slots[(flow_home(flow) + i) & CONNECTIONS_MASK];

		if (slot->flow == flow)
			return slot;
	}
	return NULL;
}

// Returns the slot for a connection: its own, else a free one, else one whose connection is then forgotten.
static __always_inline struct farm_connection *connection_slot(__u64 flow)
{
	__u64 home = flow_home(flow);
	struct farm_connection *free = NULL, *spare = &farm_connections.slots[home & CONNECTIONS_MASK], *slot;

	for (int i = 0; i < CONNECTION_PROBES; i++) {
		slot = &farm_connections.slots[(home + i) & CONNECTIONS_MASK];
		if (slot->flow == flow)
			return slot;
		if (!free && !slot->is_open)
			free = slot;
		if (spare->is_open == FARM_FENCED_CONNECTION)
			spare = slot;
	}
	return free ? free : spare;
}

// Remembers the connection of a segment that another node takes, until the client ends it. `kind`: an enum
// farm_connection_kind.
__noinline int farm_note_connection(frame_context *ctx, __u32 kind, __u64 flow)
{
	void *end = (void *)(long)ctx->data_end;
	struct farm_connection *slot;
	struct ipv6hdr *ipv6;
	struct tcphdr *tcp;
	struct iphdr *ipv4;
	__be16 type;
	void *at = after_ethernet((void *)(long)ctx->data, end, &type);

	if (!at || !flow)
		return 0;
	ipv4 = at;
	ipv6 = at;
	tcp = transport_of(at, type, end);
	if (!tcp || (void *)(tcp + 1) > end)
		return 0;
	slot = connection_slot(flow);
	if (tcp_flags(tcp) & (TCP_RST | TCP_FIN)) {
		if (slot->flow == flow) {
			*(volatile __u32 *)&slot->is_open = 0;
			slot->last_sequence = bpf_ntohl(tcp->seq);
		}
		return 0;
	}
	if (slot->flow == flow && slot->is_open == kind)
		return 0;
	if (kind == FARM_SHARED_CONNECTION) {
		if (slot->is_open == FARM_FENCED_CONNECTION)
			return 0;
		// An ACK behind a FIN must not fill the table. A new connection from the same port has other numbers.
		if (slot->flow == flow && bpf_ntohl(tcp->seq) - slot->last_sequence + NEAR_BYTES < 2 * NEAR_BYTES)
			return 0;
	}
	slot->is_open = 0; // the daemon (farmd/cluster/filter/fence.py) may read now, and skips a slot that is not open
	slot->flow = flow;
	slot->client_port = tcp->source;
	slot->vip_port = tcp->dest;
	if (type == bpf_htons(ETH_P_IP)) {
		slot->client = address_of_ipv4(ipv4->saddr);
		slot->vip = address_of_ipv4(ipv4->daddr);
	} else {
		slot->client = address_of_ipv6(&ipv6->saddr);
		slot->vip = address_of_ipv6(&ipv6->daddr);
	}
	*(volatile __u32 *)&slot->is_open = kind;
	return 0;
}

// Remembers a connection of an unfenced group that another node serves. A client that only receives would not notice
// that its node has failed. It has sent bare ACKs, so requests need not be looked at.
// SYNs must not fill the table.
static __always_inline void watch_receiver(frame_context *ctx, const struct tcphdr *tcp, __u64 flow)
{
	__u8 flags = tcp_flags(tcp);
	struct farm_connection *slot;

	if (flags == (TCP_ACK | TCP_PSH) || is_opening(tcp))
		return;
	slot = find_connection(flow);
	if (!slot || !slot->is_open || flags & (TCP_RST | TCP_FIN))
		farm_note_connection(ctx, FARM_SHARED_CONNECTION, flow);
}

// Returns whether the control group `id` is fenced. Not inline: the verifier then walks this loop once, and not once
// for each level.
__noinline int farm_is_fenced_cgroup(__u64 id)
{
	for (int i = 0; i < FARM_FENCED_CGROUPS; i++) {
		__u64 fenced = *(volatile __u64 *)&farm_fenced.cgroups[i];

		if (!fenced || fenced == id)
			return fenced == id;
	}
	return 0;
}

// Returns whether the packet's socket belongs to a fenced control group, to the group `also`, or to one below them.
static __always_inline int is_of_fenced_application(struct __sk_buff *skb, __u64 also)
{
	for (int level = 1; level <= CGROUP_LEVELS; level++) {
		__u64 id = bpf_skb_ancestor_cgroup_id(skb, level);

		if (!id)
			return 0;
		if (id == also || farm_is_fenced_cgroup(id))
			return 1;
	}
	return 0;
}

// Returns whether `p` may pass: an answer that leaves the server, or (`is_local`) a question from one of its own
// programs.
static __always_inline int may_pass(struct __sk_buff *skb, const struct farm_table *t, const struct packet *p,
				    int is_local)
{
	const struct farm_rule *rule = find_rule(t, p->vip, p->protocol, p->vip_port);
	__u32 group = rule->group & (FARM_GROUPS - 1);

	if (!rule->fenced)
		return 1;
	if (!lease_over() && bucket_state(group, bucket_of(t, p, rule->affinity)) & (FARM_OWN | FARM_HELD))
		return 1;
	if (!is_local)
		return 0;
	if (!lease_over() && farm_fenced.starts[group])
		return 1;
	return bpf_skb_cgroup_id(skb) == farm_fenced.daemon || is_of_fenced_application(skb, farm_fenced.checks[group]);
}

// Returns whether a segment is the reset with which a standby answers a peer's probe. That reset shows that clients
// would reach this node.
static __always_inline int refuses_probe(const struct tcphdr *tcp, const void *end)
{
	return (const void *)(tcp + 1) <= end && tcp_flags(tcp) & TCP_RST &&
	       load_32(&tcp->ack_seq) == bpf_htonl(PROBE_SEQUENCE + 1);
}

// Returns whether the fence drops an outgoing packet.
static __always_inline int fence_stops(struct __sk_buff *skb, const struct farm_table *t)
{
	void *end = (void *)(long)skb->data_end;
	int is_local = skb->ifindex == LOOPBACK;
	struct packet p = {};
	struct ipv6hdr *ipv6;
	struct tcphdr *tcp;
	struct iphdr *ipv4;
	__be16 type;
	void *at;

	if (!is_local && farm_fenced.cgroups[0] && lease_over() &&
	    (is_of_fenced_application(skb, 0) || farm_is_fenced_cgroup(FENCED_INTERFACE | skb->ingress_ifindex)))
		return 1;
	if (!t->fenced || (is_local && !farm_fenced.daemon))
		return 0;
	at = after_ethernet((void *)(long)skb->data, end, &type);
	ipv4 = at;
	ipv6 = at;
	// A later fragment may leave: without the first one, which has the ports, it is worth nothing.
	tcp = at ? transport_of(at, type, end) : NULL;
	if (!tcp)
		return 0;
	if (type == bpf_htons(ETH_P_IP)) {
		__be32 from = ipv4->saddr, to = ipv4->daddr;

		p.vip = find_ipv4_vip(t, is_local ? to : from);
		p.client = address_of_ipv4(is_local ? from : to);
		p.protocol = ipv4->protocol;
	} else {
		struct farm_address from = address_of_ipv6(&ipv6->saddr), to = address_of_ipv6(&ipv6->daddr);

		p.ipv6 = 1;
		p.vip = find_ipv6_vip(t, is_local ? to : from);
		p.client = is_local ? from : to;
		p.protocol = ipv6->nexthdr;
	}
	if (!p.vip || (p.protocol != IPPROTO_TCP && p.protocol != IPPROTO_UDP))
		return 0;
	if (p.protocol == IPPROTO_TCP && refuses_probe(tcp, end))
		return 0;
	p.vip_port = is_local ? tcp->dest : tcp->source;
	p.client_port = is_local ? tcp->source : tcp->dest;
	return !may_pass(skb, t, &p, is_local);
}

#endif
