// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The program that is attached where packets leave an interface: the fence, the meter, then the guests.
#ifndef FARM_EGRESS_H
#define FARM_EGRESS_H

#include "fence.h"
#include "guests.h"
#include "meter.h"
#include "proof.h"

enum tcp_option {
	SACK_OPTION = 0x010105, // behind two NOPs, as Linux writes it
	TIMESTAMPS_BYTES = 12,
};

static __always_inline int has_sack(struct __sk_buff *skb, const struct metered *m)
{
	__u32 at = m->p.transport_at + sizeof(struct tcphdr);
	__be32 option = 0;

	if (m->data_at > at + TIMESTAMPS_BYTES)
		at += TIMESTAMPS_BYTES;
	return at < m->data_at && !bpf_skb_load_bytes(skb, at, &option, sizeof(option)) &&
	       bpf_ntohl(option) >> 8 == SACK_OPTION;
}

// Measures a frame that leaves a service interface.
__noinline int farm_meter_out(struct __sk_buff *skb)
{
	struct farm_traffic *traffic;
	struct metered m = {};
	__u8 *is_unseen;

	if (!read_metered((void *)(long)skb->data, (void *)(long)skb->data_end, skb->len, 1, &m))
		return 0;
	m.rule = find_rule(active_table(), m.p.vip, m.p.protocol, m.p.vip_port)->number;
	traffic = m.rule ? traffic_of(&m) : NULL;
	if (!traffic)
		return 0;
	traffic->bytes_out += m.data.bytes;
	if (m.p.protocol != IPPROTO_TCP)
		return 0;
	traffic->resets += !!(m.flags & TCP_RST);
	is_unseen = &farm_meter.is_unseen[m.rule & (FARM_RULE_ROOM - 1)];
	if (unlikely(*is_unseen))
		*is_unseen = 0;
	if (m.data.bytes)
		bpf_skb_load_bytes(skb, m.data_at, m.data.head, head_bytes(&m.data));
	return farm_follow_server(&m, traffic, !m.data.bytes && has_sack(skb, &m));
}

SEC("tc")
int farm_fence(struct __sk_buff *skb)
{
	const struct farm_table *t = active_table();

	if (unlikely(skb->mark == FARM_PROOF_MARK))
		return stop_proof(skb);
	if (fence_stops(skb, t))
		return TC_ACT_SHOT;
	if (skb->ifindex != LOOPBACK && !farm_meter.is_off)
		farm_meter_out(skb);
	return serve_guests(skb, t);
}

#endif
