// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Limits the TCP connections of each client. A connection counts from the ACK that returns our SYN-ACK's number, which
// nobody can forge. In doubt a client passes: see docs/design/refusing.md.
#ifndef FARM_CLIENT_LIMITS_H
#define FARM_CLIENT_LIMITS_H

#include "blocks.h"
#include "meter.h"

enum limit_constant {
	TRACKED_MASK = FARM_TRACKED - WAYS,
	CLIENTS_MASK = FARM_CLIENTS - WAYS,
	LAST_CLIENT = FARM_CLIENTS - 1,
	BURST_NS = 1000000000, // a client may open a second's connections at once
	CROSSING_TICKS = 2,    // data that leaves sooner after a client's reset may have crossed it
};

enum tracked_state {
	IGNORED,   // the server has ended it, or its client is exempt
	OFFERED,   // the server has sent its SYN-ACK
	COUNTED,   // in the period of its `tick`
	WITHDRAWN, // the client has reset it. If the server goes on, it has not believed that
};

// Read and written as one word.
union tracked {
	__u64 word;
	struct {
		union {
			__u32 expected_ack; // while it is OFFERED
			__u32 tick;	    // since when it has any other state
		};
		__u32 state : 8;
		__u32 tag : 24;
	};
};

// Returns the per-client limit of a rule in the active table. Its `id` is 0 if the rule has none.
static __always_inline const struct farm_client_limit *limit_of(__u32 rule)
{
	return &farm_limits.by_rule[*(volatile __u32 *)&farm_in_use.generation & 1][rule & (FARM_RULE_ROOM - 1)];
}

// Returns the monotonic time in ticks of about a second.
static __always_inline __u32 tick_now(void)
{
	return bpf_ktime_get_coarse_ns() >> FARM_TICK_SHIFT;
}

// Returns the counting period (137 s) that contains `tick`.
static __always_inline __u32 period_of(__u32 tick)
{
	return tick >> FARM_PERIOD_SHIFT;
}

// Returns the 24 bits of a connection's hash that identify it in a slot; never 0.
static __always_inline __u32 tracked_tag(__u64 hash)
{
	return hash >> 40 | 1;
}

// Reads a tracked connection's slot in one load.
static __always_inline union tracked tracked_at(const __u64 *slot)
{
	return (union tracked){.word = *(volatile const __u64 *)slot};
}

// Returns the slot that tracks the connection with this hash, or NULL.
static __always_inline __u64 *find_tracked(__u64 hash)
{
	__u64 *home = &farm_limits.tracked[hash & TRACKED_MASK];

	for (int i = 0; i < WAYS; i++) {
		if (tracked_at(home + i).tag == tracked_tag(hash))
			return home + i;
	}
	return NULL;
}

// Returns a slot in which to track a new connection, or NULL if all are taken. A flood of SYNs can push out handshakes,
// but no connection that counts.
static __always_inline __u64 *spare_tracked(__u64 hash, __u32 tick)
{
	__u64 *home = &farm_limits.tracked[hash & TRACKED_MASK], *handshake = NULL;

	for (int i = 0; i < WAYS; i++) {
		__u64 *slot = home + ((hash + i) & (WAYS - 1));
		union tracked other = tracked_at(slot);

		if (other.state == OFFERED)
			handshake = slot;
		else if (other.state != COUNTED || period_of(tick) - period_of(other.tick) > 1)
			return slot;
	}
	return handshake;
}

// Replaces `before` by `after` in `slot` atomically. Returns 0 if another processor changed the slot first.
static __always_inline int replace_word(__u64 *slot, __u64 before, __u64 after)
{
	return __sync_val_compare_and_swap(slot, before, after) == before;
}

// Returns a client's open connections, as counted in this period and the last. Older counts lapse, so a connection that
// ends without a packet cannot lock its client out.
static __always_inline __u32 open_connections(const struct farm_client *client, __u32 tick)
{
	__u32 open = 0;

	for (int i = 0; i < 2; i++) {
		__u64 counted = *(volatile const __u64 *)&client->open[i];

		if (period_of(tick) - (__u32)(counted >> 32) <= 1)
			open += (__u32)counted;
	}
	return open;
}

// Returns the index in farm_limits.clients of the segment's client; FARM_CLIENTS if it has no entry. With `may_add`, a
// new client takes over the entry of an idle one.
__noinline __u32 farm_find_client(const struct metered *m, __u32 may_add)
{
	__u64 now_ns = bpf_ktime_get_coarse_ns(), address, key, home;
	__u32 limit;

	if (!m)
		return FARM_CLIENTS;
	limit = limit_of(rule_of(m))->id;
	address = m->client.words[0] ?: m->client.words[1];
	key = stir(stir(active_table()->hash.factors[1], address), limit) | 1;
	home = key & CLIENTS_MASK;
	for (int i = 0; i < WAYS; i++) {
		if (farm_limits.clients[home + i].key == key)
			return home + i;
	}
	for (int i = 0; i < WAYS && may_add; i++) {
		struct farm_client *client = &farm_limits.clients[home + i];

		if (!open_connections(client, now_ns >> FARM_TICK_SHIFT) && client->paid_until_ns <= now_ns) {
			client->key = key;
			client->address = address;
			client->limit = limit;
			client->excess = 0;
			return home + i;
		}
	}
	return FARM_CLIENTS;
}

// Returns the entry that farm_find_client() finds for the segment's client, or NULL.
static __always_inline struct farm_client *find_client(const struct metered *m, int may_add)
{
	__u64 index = farm_find_client(m, may_add);

	if (index >= FARM_CLIENTS)
		return NULL;
	asm volatile("%0 &= %1" : "+r"(index) : "i"(LAST_CLIENT)); // in assembly, as in cursor_at()
	return &farm_limits.clients[index];
}

__noinline int farm_is_exempt(const struct metered *m)
{
	return m && (is_listed(&farm_exempt, limit_of(rule_of(m))->id, m->client) ||
		     is_listed(&farm_exempt, FARM_LIST_NODES, m->client));
}

// Updates a client's open connections and rate after one connection has changed state. `word_before` and `word_after`
// are that connection's union tracked.
__noinline int farm_recount(const struct metered *m, __u64 word_before, __u64 word_after)
{
	union tracked before = {.word = word_before}, after = {.word = word_after};
	struct farm_client *client = find_client(m, after.state == COUNTED);
	__u64 *count, counted, now_ns = bpf_ktime_get_coarse_ns();

	if (!m || !client)
		return 0;
	count = &client->open[period_of(before.tick) & 1];
	counted = *(volatile __u64 *)count;
	if (before.state == COUNTED && counted >> 32 == period_of(before.tick) && (__u32)counted)
		__sync_fetch_and_add(count, -1);
	if (after.state != COUNTED)
		return 0;
	count = &client->open[period_of(after.tick) & 1];
	counted = *(volatile __u64 *)count;
	if (counted >> 32 != period_of(after.tick))
		replace_word(count, counted, (__u64)period_of(after.tick) << 32);
	__sync_fetch_and_add(count, 1);
	if (client->paid_until_ns < now_ns)
		client->paid_until_ns = now_ns;
	if (before.state == OFFERED && client->paid_until_ns <= now_ns + BURST_NS) // a dry run must pile up no debt
		__sync_fetch_and_add(&client->paid_until_ns, limit_of(rule_of(m))->interval_ns);
	return 0;
}

// Puts a tracked connection into `state` and recounts its client, unless `slot` no longer holds `before`.
static __always_inline void change_tracked(const struct metered *m, __u64 *slot, union tracked before,
					   enum tracked_state state)
{
	union tracked after = {.tick = tick_now(), .state = state, .tag = tracked_tag(m->hash)};

	if (state == OFFERED)
		after.expected_ack = m->server_sequence + 1;
	if (state == COUNTED && farm_is_exempt(m))
		after.state = IGNORED;
	if (!replace_word(slot, before.word, after.word))
		return;
	if (before.tag != after.tag)
		before.word = 0;
	if (before.state == COUNTED || after.state == COUNTED)
		farm_recount(m, before.word, after.word);
}

// Returns whether one more connection would exceed the client's limit. With `act`, counts the excess.
__noinline int farm_is_over_limit(const struct metered *m, __u32 act)
{
	struct farm_client *client = find_client(m, 0);
	__u64 now_ns = bpf_ktime_get_coarse_ns(), *excess;
	const struct farm_client_limit *limit;

	if (!m || !client)
		return 0;
	limit = limit_of(rule_of(m));
	if (limit->connections && open_connections(client, now_ns >> FARM_TICK_SHIFT) >= limit->connections)
		excess = &farm_limits.excess[rule_of(m)].connections;
	else if (limit->interval_ns && client->paid_until_ns + limit->interval_ns > now_ns + BURST_NS)
		excess = &farm_limits.excess[rule_of(m)].rate;
	else
		return 0;
	if (farm_is_exempt(m))
		return 0;
	if (act) {
		__sync_fetch_and_add(excess, 1);
		client->excess++;
	}
	return 1;
}

// Tracks a client's segment for the connection limits. Returns whether to drop it.
__noinline int farm_limit_client(const struct metered *m, __u32 act)
{
	union tracked connection;
	int is_dry_run;
	__u64 *slot;

	if (!m)
		return 0;
	is_dry_run = limit_of(rule_of(m))->is_dry_run;
	if ((m->flags & (TCP_SYN | TCP_ACK)) == TCP_SYN)
		return !is_dry_run && farm_is_over_limit(m, act);
	slot = find_tracked(m->hash);
	if (!slot)
		return 0;
	connection = tracked_at(slot);
	if (m->flags & TCP_RST) {
		if (act && connection.state == COUNTED)
			change_tracked(m, slot, connection, WITHDRAWN);
	} else if (connection.state == OFFERED && connection.expected_ack == m->server_sequence) {
		// Of many SYNs at once all have passed, because none counted yet.
		if (farm_is_over_limit(m, act) && !is_dry_run)
			return 1;
		if (act)
			change_tracked(m, slot, connection, COUNTED);
	}
	return 0;
}

// Returns whether the connection with this hash awaits the ACK of its handshake. Compares tag and state at once. The
// processor can predict that none matches, but not which slot has the tag.
static __always_inline int is_offered(__u64 hash)
{
	const __u64 *home = &farm_limits.tracked[hash & TRACKED_MASK];
	union tracked wanted = {.state = OFFERED, .tag = tracked_tag(hash)};

	for (int i = 0; i < WAYS; i++) {
		if (unlikely(home[i] >> 32 == wanted.word >> 32))
			return 1;
	}
	return 0;
}

// Returns whether a limit refuses a client's segment. Calls farm_limit_client() only for a handshake or a reset.
static __always_inline int is_refused_by_limit(const struct metered *m, __u32 rule, __u32 act)
{
	if (likely(!limit_of(rule)->id))
		return 0;
	return unlikely(m->flags & (TCP_SYN | TCP_RST) || is_offered(m->hash)) && farm_limit_client(m, act);
}

#ifndef FARM_TC

// Tracks a server's segment for the connection limits. Its data proves a connection whose handshake was not seen.
__noinline int farm_limit_server(const struct metered *m)
{
	enum tracked_state state = COUNTED;
	__u32 tick = tick_now();
	union tracked connection;
	__u64 *slot;

	if (!m)
		return 0;
	if (m->flags & (TCP_SYN | TCP_FIN | TCP_RST))
		state = m->flags & TCP_SYN ? OFFERED : IGNORED;
	slot = find_tracked(m->hash);
	if (!slot && (state == OFFERED || (state == COUNTED && m->data.bytes)))
		slot = spare_tracked(m->hash, tick);
	if (!slot)
		return 0;
	connection = tracked_at(slot);
	if (connection.tag == tracked_tag(m->hash)) {
		// The stack resets a wrong ACK, and still waits for the right one.
		if (connection.state == OFFERED && m->flags & TCP_RST)
			return 0;
		if (state == COUNTED && connection.state == COUNTED && period_of(connection.tick) == period_of(tick))
			return 0;
		if (state == COUNTED && connection.state != COUNTED && (connection.state == IGNORED || !m->data.bytes))
			return 0;
		if (state == COUNTED && connection.state == WITHDRAWN && tick - connection.tick < CROSSING_TICKS)
			return 0;
	}
	change_tracked(m, slot, connection, state);
	return 0;
}

#endif
#endif
