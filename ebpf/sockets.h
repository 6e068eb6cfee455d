// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Finds out whether a connection lives on this node. Only for buckets in transition: a look-up costs more than all
// else.
#ifndef FARM_SOCKETS_H
#define FARM_SOCKETS_H

#include "sessions.h"

enum tcp_flag {
	TCP_FIN = 1,
	TCP_SYN = 2,
	TCP_RST = 4,
	TCP_PSH = 8,
	TCP_ACK = 16,
};

// Clients send a segment again 0.2, 0.6, 1.4 and 3 s later if no answer comes. For a connection that lives, all of
// these answers would have to be lost. Keepalives and probes of a closed window have one byte at most, and come again
// though they were answered.
enum unanswered_constant {
	PROBE_BYTES = 1,
	UNANSWERED_REPEATS = 2,
	UNANSWERED_NS = 2000000000,
	UNANSWERED_PATIENCE = 3, // times as long if no node is dead: one may have lost its lease for a moment
};

enum nat_constant {
	FIRST_FLIGHT_BYTES = 65536, // the first segment that arrives after a SYN begins within so many bytes of it
};

enum claim {
	NO_CLAIM,
	SOCKET_CLAIM,
	COOKIE_CLAIM,
};

// The kernel's view of a half-open connection; libbpf finds the field's place in the running kernel.
struct tcp_request_sock {
	__u32 snt_isn;
} __attribute__((preserve_access_index));

static __always_inline __u8 tcp_flags(const struct tcphdr *tcp)
{
	return ((const __u8 *)tcp)[13];
}

static __always_inline int is_opening(const struct tcphdr *tcp)
{
	return (tcp_flags(tcp) & (TCP_SYN | TCP_ACK | TCP_RST | TCP_FIN)) == TCP_SYN;
}

// Returns whether a TCP segment has more than `beyond` bytes of data.
static __always_inline int has_payload(const struct packet *p, const struct tcphdr *tcp, __u32 beyond)
{
	return p->bytes > tcp->doff * 4u + beyond;
}

// Returns whether a half-open socket claims the packet: of ACKs, only the answer to its own SYN-ACK. Two nodes may have
// one for the same client, if the SYN was sent again while the bucket moved; the stack of the one that the client did
// not choose would send a reset.
static __always_inline int request_takes(struct bpf_sock *sk, const struct packet *p, const struct tcphdr *tcp)
{
	struct tcp_request_sock *request;

	if (p->segment == ICMP_ERROR)
		return 1;
	if (p->segment == OPENING) // the owner may answer it; if not, our stack's timer does
		return 0;
	if (!tcp || !(tcp_flags(tcp) & TCP_ACK))
		return 1;
	request = bpf_skc_to_tcp_request_sock(sk);
	return request && bpf_ntohl(tcp->ack_seq) == request->snt_isn + 1;
}

// Returns whether a socket in TIME_WAIT claims the packet. TIME_WAIT answers a client that sends its FIN or data again,
// and has nothing to say to a bare ACK. A SYN that uses the ports again is a new connection and goes to the owner; so
// does its bare ACK.
static __always_inline int time_wait_takes(const struct packet *p, const struct tcphdr *tcp)
{
	if (p->segment != FOLLOWING)
		return p->segment == ICMP_ERROR;
	return tcp && (tcp_flags(tcp) & (TCP_FIN | TCP_RST) || has_payload(p, tcp, 0));
}

// Returns whether an ACK carries a SYN cookie of `listener`. During a SYN flood there are no half-open sockets; only
// the node that made a cookie can check it.
static __always_inline int cookie_takes(struct bpf_sock *listener, frame_context *ctx, const struct packet *p,
					struct tcphdr *tcp)
{
	struct cursor c = cursor_at(ctx, p->ip_at);
	struct ipv6hdr *ipv6;
	struct iphdr *ipv4;

	if (p->segment != FOLLOWING || !tcp || (tcp_flags(tcp) & (TCP_SYN | TCP_RST | TCP_ACK)) != TCP_ACK)
		return 0;
	if (p->ipv6) {
		ipv6 = take(&c, sizeof(*ipv6));
		return ipv6 && !bpf_tcp_check_syncookie(listener, ipv6, sizeof(*ipv6), tcp, sizeof(*tcp));
	}
	ipv4 = take(&c, sizeof(*ipv4));
	return ipv4 && !bpf_tcp_check_syncookie(listener, ipv4, sizeof(*ipv4), tcp, sizeof(*tcp));
}

// Returns the claim that the socket `sk` has on the packet, by the socket's state.
static __always_inline enum claim socket_claims(struct bpf_sock *sk, frame_context *ctx, const struct packet *p)
{
	struct cursor c = cursor_at(ctx, p->transport_at);
	struct tcphdr *tcp = take(&c, sizeof(*tcp)); // a reported segment may be cut short: then it stays unused

	switch (sk->state) {
	case BPF_TCP_LISTEN:
		return cookie_takes(sk, ctx, p, tcp) ? COOKIE_CLAIM : NO_CLAIM;
	case BPF_TCP_NEW_SYN_RECV:
		return request_takes(sk, p, tcp) ? SOCKET_CLAIM : NO_CLAIM;
	case BPF_TCP_TIME_WAIT:
		return time_wait_takes(p, tcp) ? SOCKET_CLAIM : NO_CLAIM;
	default:
		// Also a SYN: the stack answers it with a challenge, so that a stale connection of the same ports ends.
		return SOCKET_CLAIM;
	}
}

// Returns SOCKET_CLAIM if the packet belongs to a connection that NAT passes on from this node. Such a connection has
// no socket with the VIP. farmd tells the filter of those that live here (farmd/cluster/engine/nat.py).
//
// The first segment after a SYN shows whether the client has sent that SYN: then it goes on from the SYN's number. If
// not, the client's older connection lives. Only one node may take the segment: the other one's stack would reset it.
static __always_inline enum claim nat_claims(frame_context *ctx, const struct packet *p, __u32 act)
{
	struct farm_session_ends ends = {};
	struct farm_session *known = p->segment == OPENING ? NULL : find_session(p, &ends);
	struct cursor c = cursor_at(ctx, p->transport_at);
	struct tcphdr *tcp = take(&c, sizeof(*tcp));
	__u16 here = known ? known->here : 0;

	if (known && tcp && p->segment == FOLLOWING && (here == FARM_SYN_HERE || here == FARM_SYN_ELSEWHERE)) {
		int is_new = bpf_ntohl(tcp->seq) - known->syn <= FIRST_FLIGHT_BYTES;

		here = is_new == (here == FARM_SYN_HERE) ? FARM_HERE : FARM_ELSEWHERE;
		if (act)
			known->here = here;
	}
	return here && here != FARM_ELSEWHERE ? SOCKET_CLAIM : NO_CLAIM;
}

// Notes a SYN, if NAT passes on the connections of its port: farmd marks such ports by a session without client. At the
// owner: farmd reads only now and then which ones live here, and until then the client's next segments would be
// dropped. At a holder: NAT may still know a dead connection of the same ports, and our stack would reset the new one.
__noinline int farm_note_beginning(frame_context *ctx, const struct packet *p, __u32 place, __u32 is_owner)
{
	struct farm_session session = {.seen_ns = bpf_ktime_get_boot_ns(), .place = place};
	struct farm_session_ends ends = {};
	const struct farm_session *before;
	struct packet port = {};
	struct tcphdr *tcp;
	struct cursor c;

	if (!p)
		return 0;
	port.vip_address = p->vip_address;
	port.vip_port = p->vip_port;
	port.protocol = p->protocol;
	c = cursor_at(ctx, p->transport_at);
	tcp = take(&c, sizeof(*tcp));
	if (!tcp || !find_session(&port, &ends))
		return 0;
	session.syn = bpf_ntohl(tcp->seq);
	before = find_session(p, &ends);
	if (before && (before->here == FARM_HERE || before->here == FARM_SYN_ELSEWHERE))
		session.here = is_owner ? FARM_HERE : FARM_SYN_ELSEWHERE;
	else if (is_owner)
		session.here = FARM_SYN_HERE;
	else if (before && before->here == FARM_SYN_HERE) // sent again after the bucket moved: the owner answers it
		session.here = FARM_ELSEWHERE;
	else
		return 0;
	return bpf_map_update_elem(&farm_sessions, &ends, &session, BPF_ANY);
}

// Returns whether another node has answered this SYN before it gave the bucket away, as its engine has told ours. That
// node's stack repeats its SYN-ACK. A second one from here would have other numbers, and a stateful firewall follows
// only one. The client's next segment ends this, because farm_is_unanswered() writes the session anew.
__noinline int farm_is_half_open_elsewhere(const struct packet *p)
{
	struct farm_session_ends ends = {};
	const struct farm_session *known = p ? find_session(p, &ends) : NULL;

	return known && known->place == FARM_HALF_OPEN_PLACE &&
	       bpf_ktime_get_boot_ns() - known->seen_ns < FARM_HALF_OPEN_S * 1000000000ULL;
}

// Returns whether no node answers this connection any more. A live node may have connections of this fresh bucket, and
// so may one that is dead, or that has forgotten them. Nobody knows whose this one is. But a client that sends the same
// segment again and again gets no answer from any node. Then our stack may reset the connection. `act`: notes the
// segment.
__noinline int farm_is_unanswered(frame_context *ctx, const struct packet *p, __u32 place, __u32 bereft, __u32 act)
{
	struct farm_session_ends ends = {};
	struct farm_session session = {.seen_ns = bpf_ktime_get_boot_ns(), .place = place};
	__u64 now_ns = session.seen_ns;
	struct farm_session *before;
	struct tcphdr *tcp;
	struct cursor c;
	int wants_answer;

	if (!p || p->segment != FOLLOWING)
		return 0;
	c = cursor_at(ctx, p->transport_at);
	tcp = take(&c, sizeof(*tcp));
	before = find_session(p, &ends);
	wants_answer = tcp && (tcp_flags(tcp) & TCP_FIN || has_payload(p, tcp, PROBE_BYTES));
	if (!tcp || (!wants_answer && !before)) // a bare ACK wants no answer; it may show that there was one
		return 0;
	// A bare ACK has the number of the next request, which must not count as sent again.
	session.sequence = wants_answer ? tcp->seq : ~tcp->seq;
	session.here = before ? before->here : 0;
	session.syn = before ? before->syn : 0;
	if (wants_answer && before && before->sequence == session.sequence) {
		session.seen_ns = before->seen_ns;
		session.repeats = before->repeats + 1;
	}
	if (act)
		bpf_map_update_elem(&farm_sessions, &ends, &session, BPF_ANY);
	return session.repeats >= UNANSWERED_REPEATS &&
	       now_ns - session.seen_ns >= (bereft ? 1ULL : UNANSWERED_PATIENCE) * UNANSWERED_NS;
}

// Returns the packet's TCP socket in this network namespace, which the caller must release. The `skc` look-up also
// finds half-open and TIME_WAIT sockets.
static __always_inline struct bpf_sock *find_socket(void *ctx, const struct packet *p)
{
	struct bpf_sock_tuple tuple = {};

	if (p->ipv6) {
		__builtin_memcpy(tuple.ipv6.saddr, p->client.words, sizeof(tuple.ipv6.saddr));
		__builtin_memcpy(tuple.ipv6.daddr, p->vip_address.words, sizeof(tuple.ipv6.daddr));
		tuple.ipv6.sport = p->client_port;
		tuple.ipv6.dport = p->vip_port;
		return bpf_skc_lookup_tcp(ctx, &tuple, sizeof(tuple.ipv6), BPF_F_CURRENT_NETNS, 0);
	}
	tuple.ipv4.saddr = ipv4_of_address(p->client);
	tuple.ipv4.daddr = ipv4_of_address(p->vip_address);
	tuple.ipv4.sport = p->client_port;
	tuple.ipv4.dport = p->vip_port;
	return bpf_skc_lookup_tcp(ctx, &tuple, sizeof(tuple.ipv4), BPF_F_CURRENT_NETNS, 0);
}

// Returns the enum claim that a socket or NAT on this node has on the packet. With `act`, notes what the packet shows.
__noinline int farm_local_claim(frame_context *ctx, const struct packet *p, __u32 act)
{
	struct bpf_sock *sk;
	enum claim claim;
	int listens;

	if (!p)
		return NO_CLAIM;
	sk = find_socket(ctx, p);
	if (!sk)
		return nat_claims(ctx, p, act);
	claim = socket_claims(sk, ctx, p);
	listens = sk->state == BPF_TCP_LISTEN; // for others: Docker has a proxy on each port that it publishes
	bpf_sk_release(sk);
	return listens && claim == NO_CLAIM ? nat_claims(ctx, p, act) : claim;
}

#endif
