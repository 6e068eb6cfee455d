// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// A node has a peer ask its services as a client would (farmd/daemon/network/probes/service_probes.py). It must hear
// that question whoever owns the peer's bucket, and also after it has given all its buckets away. So its farmd notes
// the probe's addresses and ports among the sessions, for as long as the probe takes. The lease counts as for any
// client.
#ifndef FARM_PROBE_H
#define FARM_PROBE_H

#include "sessions.h"

// Returns whether the source port is in the range of peers' probes. One comparison spares nearly all clients the
// look-up. Also for UDP, which has its ports in the same place.
static __always_inline int may_be_probe(const struct tcphdr *tcp)
{
	return *(const __u8 *)&tcp->source == FARM_PROBE_PORT >> 8;
}

// Returns whether farmd has noted the packet's addresses and ports as those of a probe.
static __always_inline int is_awaited_probe(const struct packet *p)
{
	struct farm_session_ends ends = {};
	const struct farm_session *session = find_session(p, &ends);

	return session && session->place == FARM_PROBE_PLACE;
}

// Returns whether this packet, whose headers are plain, belongs to a probe that farmd waits for.
__noinline int farm_is_probe(frame_context *ctx, __u32 protocol)
{
	void *end = (void *)(long)ctx->data_end;
	struct packet p = {.protocol = protocol};
	struct ipv6hdr *ipv6;
	struct iphdr *ipv4;
	struct tcphdr *tcp;
	__be16 type;
	void *at = after_ethernet((void *)(long)ctx->data, end, &type);

	tcp = at ? transport_of(at, type, end) : NULL;
	if (!tcp)
		return 0;
	if (type == bpf_htons(ETH_P_IP)) {
		ipv4 = at;
		p.client = address_of_ipv4(ipv4->saddr);
		p.vip_address = address_of_ipv4(ipv4->daddr);
	} else {
		ipv6 = at;
		p.client = address_of_ipv6(&ipv6->saddr);
		p.vip_address = address_of_ipv6(&ipv6->daddr);
	}
	p.client_port = tcp->source;
	p.vip_port = tcp->dest;
	return is_awaited_probe(&p);
}

#endif
