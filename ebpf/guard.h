// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// No client is refused because an application died here. If an application used to listen on a port and none does now,
// the filter drops a SYN for it and tells the engine. The node that takes the bucket over answers the client
// (replay.h).
//
// The filter looks for the listener at each SYN, and at the first datagram of each jiffy, as a look-up costs as much as
// all the rest. So no client is refused between the death and its discovery. Ports on which nobody has ever listened
// are not guarded: NAT may publish them.
#ifndef FARM_GUARD_H
#define FARM_GUARD_H

#include "sockets.h"

enum guard_constant {
	RULE_MASK = FARM_RULE_ROOM - 1,
};

// Returns the value for farm_guard.listened that means "a listener was found in this jiffy"; never 0.
static __always_inline __u8 found_now(void)
{
	return (bpf_jiffies64() & 127) << 1 | 1;
}

// Returns whether to look for a listener at this packet: at each SYN, and for UDP until one is found in this jiffy.
static __always_inline int needs_listener(const struct tcphdr *tcp, __u8 protocol, __u32 rule)
{
	if (protocol == IPPROTO_TCP)
		return unlikely(is_opening(tcp));
	return farm_guard.listened[rule & RULE_MASK] != found_now();
}

// Fills in the tuple with which to look up a packet's listener. A SYN gets port 0 in place of the client's: no
// connection has that port, so only listeners are found. A UDP server may have a socket for each client. Returns the
// tuple's size, or 0 if the headers are not plain.
static __always_inline __u32 listener_tuple(frame_context *ctx, struct bpf_sock_tuple *tuple, __u32 protocol)
{
	void *end = (void *)(long)ctx->data_end;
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
		tuple->ipv4.saddr = ipv4->saddr;
		tuple->ipv4.daddr = ipv4->daddr;
		tuple->ipv4.sport = protocol == IPPROTO_TCP ? 0 : tcp->source;
		tuple->ipv4.dport = tcp->dest;
		return sizeof(tuple->ipv4);
	}
	ipv6 = at;
	__builtin_memcpy(tuple->ipv6.saddr, &ipv6->saddr, sizeof(tuple->ipv6.saddr));
	__builtin_memcpy(tuple->ipv6.daddr, &ipv6->daddr, sizeof(tuple->ipv6.daddr));
	tuple->ipv6.sport = protocol == IPPROTO_TCP ? 0 : tcp->source;
	tuple->ipv6.dport = tcp->dest;
	return sizeof(tuple->ipv6);
}

// Tells the engine that nobody listens behind `rule`, once until the engine sets FARM_GUARD_TELL again.
static __always_inline void raise_alarm(__u32 rule)
{
	struct farm_alarm *alarm = bpf_ringbuf_reserve(&farm_alarms, sizeof(*alarm), 0);

	if (!alarm)
		return;
	alarm->rule = rule;
	farm_guard.watch[rule & RULE_MASK] &= ~FARM_GUARD_TELL;
	bpf_ringbuf_submit(alarm, 0);
}

// Looks up the TCP or UDP socket for `tuple`. The caller must release it.
static __always_inline struct bpf_sock *find_listener(frame_context *ctx, struct bpf_sock_tuple *tuple, __u32 size,
						      __u32 protocol)
{
	if (protocol == IPPROTO_TCP)
		return bpf_skc_lookup_tcp(ctx, tuple, size, BPF_F_CURRENT_NETNS, 0);
	return bpf_sk_lookup_udp(ctx, tuple, size, BPF_F_CURRENT_NETNS, 0);
}

// Returns whether the stack may have this packet. Returns 0 if the listener is gone and another node can serve the
// client. With `act`, records a listener or raises the alarm.
__noinline int farm_may_deliver(frame_context *ctx, __u32 rule, __u32 protocol, __u32 act)
{
	struct bpf_sock_tuple tuple = {};
	__u32 size = listener_tuple(ctx, &tuple, protocol);
	struct bpf_sock *sk;
	__u8 watch;

	if (!size)
		return 1;
	if (size == sizeof(tuple.ipv4))
		sk = find_listener(ctx, &tuple, sizeof(tuple.ipv4), protocol);
	else
		sk = find_listener(ctx, &tuple, sizeof(tuple.ipv6), protocol);
	if (sk) {
		bpf_sk_release(sk);
		if (act && (protocol != IPPROTO_TCP || !farm_guard.listened[rule & RULE_MASK]))
			farm_guard.listened[rule & RULE_MASK] = found_now();
		return 1;
	}
	if (!farm_guard.listened[rule & RULE_MASK])
		return 1;
	watch = farm_guard.watch[rule & RULE_MASK];
	if (act && watch & FARM_GUARD_TELL)
		raise_alarm(rule);
	return !(watch & FARM_GUARD_HOLD);
}

#endif
