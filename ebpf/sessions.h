// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// UDP sessions stay on their node while their bucket moves. UDP has no sockets that could be asked, but QUIC, DTLS and
// WireGuard begin every session with a message that looks like no other. So for a bucket in transition:
//
// - A session that begins now belongs to the owner. All nodes see it begin, and note whether it is theirs.
// - Any other session is older than the move. It is on the node that had the bucket alone before: FARM_FORMER.
//
// Used only for buckets in transition. Datagrams of other protocols go to the owner at once.
#ifndef FARM_SESSIONS_H
#define FARM_SESSIONS_H

#include <linux/udp.h>
#include "forward.h"

enum session_constant {
	SESSION_HEAD = 16, // bytes that are looked at; no datagram of a session has fewer
	DTLS_FIRST = 20,   // record types: ..., 22 is a handshake, ...
	DTLS_HANDSHAKE = 22,
	DTLS_LAST = 26,
	DTLS_VERSION = 0xfe,   // first byte; the second is 0xff or 0xfd
	DTLS_CLIENT_HELLO = 1, // first byte of a handshake's message
	WIREGUARD_INITIATION = 1,
	WIREGUARD_INITIATION_BYTES = 148,
	WIREGUARD_RESPONSE = 2,
	WIREGUARD_RESPONSE_BYTES = 92,
	WIREGUARD_DATA = 4,
	WIREGUARD_DATA_BYTES = 32, // at least, and a multiple of 16
	QUIC_PORT = 443,
	QUIC_DNS_PORT = 853,
	QUIC_LONG = 0x80, // the first byte's top bit: a long header, with the packet's type below it
	QUIC_INITIAL = 0,
	QUIC_HANDSHAKE = 2,
	QUIC_SERVER_ID = 5, // where the length of the server's connection id is
	QUIC_NOWHERE = 0xffff,
	QUIC_V2 = 0x6b3343cf, // its types are the first version's plus one
};

// Returns OPENING for a DTLS ClientHello, and FOLLOWING for any other DTLS record.
static __always_inline enum segment dtls_segment(const __u8 *head)
{
	if (head[0] == DTLS_HANDSHAKE && !(head[3] | head[4]) && head[13] == DTLS_CLIENT_HELLO) // nothing encrypted yet
		return OPENING;
	return FOLLOWING;
}

// Returns OPENING for a WireGuard initiation, FOLLOWING for its response or data, and else DATAGRAM.
static __always_inline enum segment wireguard_segment(const __u8 *head, __u32 bytes)
{
	if (head[0] == WIREGUARD_INITIATION && bytes == WIREGUARD_INITIATION_BYTES)
		return OPENING;
	if (head[0] == WIREGUARD_RESPONSE && bytes == WIREGUARD_RESPONSE_BYTES)
		return FOLLOWING;
	return head[0] == WIREGUARD_DATA && bytes >= WIREGUARD_DATA_BYTES && !(bytes % 16) ? FOLLOWING : DATAGRAM;
}

// Returns the end of the QUIC field whose length stands at `at` in one, two or four bytes; else QUIC_NOWHERE.
static __always_inline __u32 quic_end(frame_context *ctx, __u32 at)
{
	__be32 raw;
	__u32 length, bytes;

	if (read_frame(ctx, at, &raw, sizeof(raw)))
		return QUIC_NOWHERE;
	length = bpf_ntohl(raw);
	bytes = 1 << (length >> 30);
	if (bytes > sizeof(raw))
		return QUIC_NOWHERE;
	return at + bytes + ((length & 0x3fffffff) >> (32 - 8 * bytes));
}

// Returns the first byte of the QUIC packet that follows the Initial packet at `at`; 0 if there is none.
static __always_inline __u8 quic_next(frame_context *ctx, __u32 at, __u8 server_id_bytes)
{
	__u8 next = 0, client_id_bytes = 0;

	at += QUIC_SERVER_ID + 1 + server_id_bytes;
	read_frame(ctx, at, &client_id_bytes, sizeof(client_id_bytes));
	at = quic_end(ctx, at + 1 + client_id_bytes); // of the token
	at = quic_end(ctx, at);
	read_frame(ctx, at, &next, sizeof(next));
	return next;
}

// Returns whether a QUIC datagram is OPENING or FOLLOWING (RFC 8999, RFC 9000, RFC 9369). A short header tells nothing
// but that it is one, so only the port says that it is QUIC. A client that has had an answer begins its next datagram
// with an Initial packet, too, but has a Handshake behind it.
static __always_inline enum segment quic_segment(frame_context *ctx, __u32 at, const __u8 *head)
{
	__u8 first = load_32(head + 1) == bpf_htonl(QUIC_V2), type = (head[0] >> 4) - first & 3, next;

	if (!(head[0] & QUIC_LONG) || type == QUIC_HANDSHAKE)
		return FOLLOWING;
	if (type != QUIC_INITIAL)
		return OPENING;
	next = quic_next(ctx, at, head[QUIC_SERVER_ID]);
	return next & QUIC_LONG && ((next >> 4) - first & 3) == QUIC_HANDSHAKE ? FOLLOWING : OPENING;
}

// Returns whether a datagram, or an ICMP error about one of ours, opens or follows a session; DATAGRAM if it belongs to
// none. For QUIC, sets `server` to the first 4 bytes of the server's connection id.
static __always_inline enum segment session_segment(frame_context *ctx, const struct packet *p, __u32 *server)
{
	struct cursor c;
	__u8 *head;

	if (p->segment == ICMP_ERROR)
		return FOLLOWING;
	if (p->bytes < sizeof(struct udphdr) + SESSION_HEAD || p->transport_at > HEADERS_MASK - sizeof(struct udphdr))
		return DATAGRAM;
	c = cursor_at(ctx, p->transport_at + sizeof(struct udphdr));
	head = take(&c, SESSION_HEAD);
	if (!head)
		return DATAGRAM;
	if (head[0] >= DTLS_FIRST && head[0] <= DTLS_LAST && head[1] == DTLS_VERSION &&
	    (head[2] == 0xff || head[2] == 0xfd))
		return dtls_segment(head);
	if (p->vip_port == bpf_htons(QUIC_PORT) || p->vip_port == bpf_htons(QUIC_DNS_PORT)) {
		*server = load_32(head + (head[0] & QUIC_LONG ? QUIC_SERVER_ID + 1 : 1));
		return quic_segment(ctx, p->transport_at + sizeof(struct udphdr), head);
	}
	return head[1] | head[2] | head[3] ? DATAGRAM : wireguard_segment(head, p->bytes - sizeof(struct udphdr));
}

// Returns whether a session that this node has not seen begin is older than the move and lives here. If packets reach
// one node alone, another one may have seen it begin. So the owner is asked first, then the holders, as for a
// connection.
static __always_inline int older_session_is_here(frame_context *ctx, __u8 state)
{
	if (!(state & FARM_FORMER))
		return 0;
	return !active_table()->directed || farm_trail_of(ctx) & TRAIL_SEARCH || !farm_came_alone(ctx);
}

// Finds what was noted of a packet's session; NULL: nothing. Fills in `ends`.
static __always_inline struct farm_session *find_session(const struct packet *p, struct farm_session_ends *ends)
{
	// Not the VIP's number in the table: that changes when somebody adds a VIP above it in farm.toml.
	__u64 vip = p->vip_address.words[0] ^ p->vip_address.words[1];
	struct farm_session *session;

	ends->client = p->client;
	ends->vip = vip ^ vip >> 16 ^ vip >> 32 ^ vip >> 48; // mirrored by _key() in farmd/cluster/filter/sessions.py
	ends->client_port = p->client_port;
	ends->vip_port = p->vip_port;
	ends->protocol = p->protocol;
	session = bpf_map_lookup_elem(&farm_sessions, ends);
	return session && bpf_ktime_get_boot_ns() - session->seen_ns <= FARM_SESSION_S * 1000000000ULL ? session : NULL;
}

// Classifies a UDP packet of a bucket in transition, which has this `state`. Returns an enum farm_reason. With `act`,
// notes the session. A QUIC client makes up an id for the server until it is answered; then it uses the server's own.
// So its first packet that we see is noted with that id. If it goes on with another id, the session began with that
// packet. If it goes on with the same, it had an answer before, and the session is older than the move.
__noinline int farm_classify_session(frame_context *ctx, const struct packet *p, __u32 place, __u32 state, __u32 act)
{
	struct farm_session_ends ends = {};
	struct farm_session session = {.seen_ns = bpf_ktime_get_boot_ns(), .place = place};
	struct farm_session *known;
	enum segment segment;
	__u32 server = 0;

	if (!p)
		return FARM_DROP_HELD_NEW;
	segment = session_segment(ctx, p, &server);
	if (segment == DATAGRAM)
		return state & FARM_OWN ? FARM_ACCEPT_FRESH_NEW : FARM_DROP_HELD_NEW;
	known = find_session(p, &ends);
	if (segment == OPENING && known && known->sequence && known->sequence != server) {
		segment = FOLLOWING;
		session.sequence = known->sequence;
	}
	if (segment == OPENING) {
		session.here = !!(state & FARM_OWN);
		session.sequence = server;
	} else if (known && (!server || known->sequence != server)) {
		session.here = known->here;
	} else {
		session.here = older_session_is_here(ctx, state);
	}
	if (act && (known || segment == OPENING || session.here))
		bpf_map_update_elem(&farm_sessions, &ends, &session, BPF_ANY);
	if (segment == OPENING)
		return state & FARM_OWN ? FARM_ACCEPT_FRESH_NEW : FARM_DROP_HELD_NEW;
	if (session.here)
		return state & FARM_OWN ? FARM_ACCEPT_FRESH_SOCKET : FARM_ACCEPT_HELD_SOCKET;
	return state & FARM_OWN ? FARM_DROP_FRESH_UNKNOWN : FARM_DROP_HELD_UNKNOWN;
}

#endif
