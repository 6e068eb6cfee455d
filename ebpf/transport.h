// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Reads the headers of any IP packet into a struct packet: of an ICMP error those of the packet that it is about.
#ifndef FARM_TRANSPORT_H
#define FARM_TRANSPORT_H

#include <linux/udp.h>
#include "lease.h"
#include "neighbour.h"
#include "sockets.h"

static __always_inline int is_icmp(const struct packet *p)
{
	return p->protocol == (p->ipv6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP);
}

static __always_inline enum farm_reason read_tcp(struct cursor *c, struct packet *p)
{
	struct tcphdr *tcp = take(c, sizeof(*tcp));

	if (!tcp || p->bytes < sizeof(*tcp))
		return FARM_DROP_MALFORMED;
	p->client_port = tcp->source;
	p->vip_port = tcp->dest;
	p->segment = is_opening(tcp) ? OPENING : FOLLOWING;
	return FARM_UNDECIDED;
}

static __always_inline enum farm_reason read_udp(struct cursor *c, struct packet *p)
{
	struct udphdr *udp = take(c, sizeof(*udp));

	if (!udp || p->bytes < sizeof(*udp))
		return FARM_DROP_MALFORMED;
	p->client_port = udp->source;
	p->vip_port = udp->dest;
	return FARM_UNDECIDED;
}

// Replaces an ICMP error by the packet that it is about, which begins at p->transport_at. The VIP sent that packet, so
// its source is the VIP and its destination the client.
__noinline int farm_read_reported(frame_context *ctx, struct packet *p)
{
	struct farm_address sender;
	enum farm_reason fault;
	struct iphdr *ipv4;
	struct ipv6hdr *ipv6;
	struct cursor c;
	__be16 *ports;

	if (!p || p->transport_at > HEADERS_MASK)
		return FARM_DROP_ICMP_UNKNOWN;
	p->ip_at = p->transport_at;
	c = cursor_at(ctx, p->ip_at);
	if (p->ipv6) {
		ipv6 = take(&c, sizeof(*ipv6));
		if (!ipv6)
			return FARM_DROP_MALFORMED;
		sender = address_of_ipv6(&ipv6->saddr);
		p->client = address_of_ipv6(&ipv6->daddr);
		fault = parse_ipv6(ctx, &c, ipv6, p);
	} else {
		ipv4 = take(&c, sizeof(*ipv4));
		if (!ipv4)
			return FARM_DROP_MALFORMED;
		sender = address_of_ipv4(ipv4->saddr);
		p->client = address_of_ipv4(ipv4->daddr);
		fault = parse_ipv4(ctx, &c, ipv4, p);
	}
	if (fault != FARM_UNDECIDED || p->fragment == LATER_FRAGMENT || !same_address(sender, p->vip_address))
		return FARM_DROP_ICMP_UNKNOWN;
	p->fragment = WHOLE; // the error itself is no fragment
	p->fragment_id = 0;  // the number was our packet's, not the client's: so the address alone decides
	if (p->protocol != IPPROTO_TCP && p->protocol != IPPROTO_UDP)
		return FARM_UNDECIDED;
	ports = take(&c, 2 * sizeof(*ports));
	if (!ports)
		return FARM_DROP_ICMP_UNKNOWN;
	p->vip_port = ports[0];
	p->client_port = ports[1];
	p->segment = ICMP_ERROR;
	return FARM_UNDECIDED;
}

// Reads an ICMP header. For an ICMP error, replaces `p` by the packet that the error is about.
static __always_inline enum farm_reason read_icmp(frame_context *ctx, struct cursor *c, struct packet *p)
{
	struct packet reported;
	int fault;
	struct icmp_header *icmp = take(c, sizeof(*icmp));
	int report;

	if (!icmp || p->bytes < sizeof(*icmp))
		return FARM_DROP_MALFORMED;
	if (p->ipv6)
		report = icmp->type >= ICMP6_UNREACHABLE && icmp->type <= ICMP6_PARAMETER_PROBLEM;
	else
		report = icmp->type == ICMP4_UNREACHABLE || icmp->type == ICMP4_TIME_EXCEEDED ||
			 icmp->type == ICMP4_PARAMETER_PROBLEM;
	if (!report)
		return FARM_UNDECIDED;
	reported = *p;
	reported.transport_at = c->offset;
	fault = farm_read_reported(ctx, &reported);
	*p = reported;
	return fault;
}

// Reads the ports and the kind of segment into `p`. Returns FARM_UNDECIDED, or the reason to drop the packet.
static __always_inline enum farm_reason read_transport(frame_context *ctx, struct cursor *c, struct packet *p)
{
	if (p->fragment == LATER_FRAGMENT) {
		p->segment = LOST_FRAGMENT;
		return FARM_UNDECIDED;
	}
	if (p->protocol == IPPROTO_TCP)
		return read_tcp(c, p);
	if (p->protocol == IPPROTO_UDP)
		return read_udp(c, p);
	return is_icmp(p) ? read_icmp(ctx, c, p) : FARM_UNDECIDED;
}

// Reads an IPv4 header up to where the transport header begins.
static __always_inline enum farm_reason read_ipv4(frame_context *ctx, const struct farm_table *t, struct cursor *c,
						  struct packet *p)
{
	struct iphdr *ip = take(c, sizeof(*ip));

	if (!ip)
		return FARM_NOT_VIP;
	p->vip_address = address_of_ipv4(ip->daddr);
	p->vip = find_ipv4_vip(t, ip->daddr);
	if (!p->vip)
		return FARM_NOT_VIP;
	p->closed = lease_over();
	p->client = address_of_ipv4(ip->saddr);
	return parse_ipv4(ctx, c, ip, p);
}

// Reads an IPv6 header up to where the transport header begins.
static __always_inline enum farm_reason read_ipv6(frame_context *ctx, const struct farm_table *t, struct cursor *c,
						  struct packet *p)
{
	struct ipv6hdr *ip = take(c, sizeof(*ip));

	if (!ip)
		return FARM_NOT_VIP;
	p->ipv6 = 1;
	p->vip_address = address_of_ipv6(&ip->daddr);
	p->vip = find_ipv6_vip(t, p->vip_address);
	if (!p->vip)
		return FARM_NOT_VIP;
	p->closed = lease_over();
	p->client = address_of_ipv6(&ip->saddr);
	return parse_ipv6(ctx, c, ip, p);
}

#endif
