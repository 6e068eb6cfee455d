// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Measures what clients get: the filter notes a client's data, and the egress program the next data back.
// cext/outcomes.h reads the results. In doubt a request is not counted: see docs/design/meter.md.
#ifndef FARM_METER_H
#define FARM_METER_H

#include <linux/udp.h>
#include "payload.h"
#include "sockets.h"
#include "waits.h"

enum meter_constant {
	WAITS_MASK = FARM_WAITS - 1,
	FLIGHT_BYTES = 1 << 24, // sequence numbers that are further apart belong to different connections
	NO_TICKET_YET = 1,	// see farm_wait_key.greeting
	ONE_MORE_TICKET = 2, // a resumed session gets one; or the client has spoken after what may be the first of two
	NO_MORE_TICKETS = 3, // both have left
};

// A TCP segment, in either direction.
struct metered {
	struct payload data;
	struct farm_address client;
	__u64 hash;	       // of its connection: wait_hash()
	__u32 sequence;	       // in the client's stream: where its data ends, or what the server acknowledges
	__u32 server_sequence; // in the server's stream: where its data begins, or what the client acknowledges
	__u32 whose;	       // see struct farm_wait. A server's segment has the bucket 0
	__u8 flags;	       // enum tcp_flag
};

// Packs rule, group and bucket into one number: the `whose` of struct farm_wait.
static __always_inline __u32 whose_of(__u32 rule, __u32 group, __u32 bucket)
{
	return rule * FARM_PLACES + group * FARM_BUCKETS + bucket;
}

// Returns the number of the rule that a segment belongs to.
static __always_inline __u32 rule_of(const struct metered *m)
{
	return m->whose / FARM_PLACES % FARM_RULE_ROOM;
}

// Returns how many bytes to copy into `data->head`, bounded for the verifier. The data must not be empty.
static __always_inline __u64 head_bytes(const struct payload *data)
{
	__u64 last = data->bytes - 1;

	asm volatile("" : "+r"(last)); // Linux 6.1 learns no lower bound from a comparison with 0
	if (last >= sizeof(data->head))
		last = sizeof(data->head) - 1;
	asm volatile("" : "+r"(last));
	return last + 1;
}

static __always_inline void count_bytes_in(__u32 rule, __u32 bytes)
{
	struct farm_traffic *traffic = bytes ? bpf_map_lookup_elem(&farm_traffic, &rule) : NULL;

	if (traffic)
		traffic->bytes_in += bytes;
}

// Returns CLOCK_BOOTTIME in microseconds. Divides by multiplying, because a division of 64 bits takes up to 90 cycles.
// 2^32 is 1000 * 4294967 + 296, and the last factor is 2^36 / 125. The result is off by at most one.
static __always_inline __u64 meter_now_us(void)
{
	__u64 ns = bpf_ktime_get_boot_ns(), high = ns >> 32;

	return high * 4294967 + (((high * 296 + (__u32)ns) >> 3) * 549755814 >> 36);
}

// Returns the meter's wait in `slot`, with the index bounded for the verifier.
static __always_inline struct farm_wait *wait_at(__u64 slot)
{
	asm volatile("%0 &= %1" : "+r"(slot) : "i"(WAITS_MASK)); // in assembly, as in cursor_at()
	return &farm_meter.waits[slot];
}

// Reads the key of the wait in `slot` in one load.
static __always_inline union farm_wait_key key_at(__u32 slot)
{
	return (union farm_wait_key){.word = *(volatile __u64 *)&wait_at(slot)->key.word};
}

// Writes the key of the wait in `slot`. If a request now waits, marks its stripe for the next sample.
static __always_inline void store_key(__u32 slot, union farm_wait_key key)
{
	volatile __u8 *is_due = &farm_meter.is_due[(slot & WAITS_MASK) / FARM_STRIPE_WAITS];

	*(volatile __u64 *)&wait_at(slot)->key.word = key.word;
	if (key.state >= FARM_FIRST_WAITING && !*is_due)
		*is_due = 1;
}

// Returns whether the connection streams, so that its ends do not take turns with requests and answers.
static __always_inline int is_stream(union farm_wait_key key)
{
	return key.state == FARM_STREAMING || key.state == FARM_MAY_WAIT;
}

// Returns the meter's slot of the connection with this hash, or NO_SLOT.
static __always_inline __u32 find_wait(__u64 hash)
{
	const struct farm_wait *home = &farm_meter.waits[home_of(hash)];

	for (int i = 0; i < WAYS; i++) {
		if (home[i].key.tag == tag_of(hash))
			return home_of(hash) + i;
	}
	return NO_SLOT;
}

// Returns a slot for a new connection: a free one, else the oldest in which nothing waits, else the oldest that is past
// all deadlines, else NO_SLOT.
__noinline __u32 farm_spare_wait(__u32 home, __u32 now_us)
{
	__u64 best = FARM_WATCHED_US;
	__u32 slot = NO_SLOT;

	for (int i = 0; i < WAYS; i++) {
		union farm_wait_key key = key_at(home + i);
		__u64 rank = now_us - key.since_us;

		if (!key.word)
			return home + i;
		if (key.state < FARM_DOUBTFUL)
			rank += 1ULL << 32;
		if (rank > best) {
			best = rank;
			slot = home + i;
		}
	}
	return slot;
}

// Writes a segment's connection into `slot` under `key`, and marks its group as active.
static __always_inline void store_wait(const struct metered *m, __u32 slot, union farm_wait_key key)
{
	volatile __u8 *is_active = &farm_meter.is_active[m->whose / FARM_BUCKETS % FARM_GROUPS];
	struct farm_wait *wait = wait_at(slot);

	if (unlikely(!*is_active))
		*is_active = 1;
	wait->sequence = m->sequence;
	wait->whose = m->whose;
	store_key(slot, key);
}

// Puts a connection into a state, from now on. With NO_SLOT it takes a spare one, if there is any.
__noinline int farm_begin_wait(const struct metered *m, __u32 slot, __u32 state, __u32 greeting)
{
	union farm_wait_key key = {.since_us = meter_now_us(), .state = state, .greeting = greeting};

	if (!m)
		return 0;
	key.tag = tag_of(m->hash);
	if (slot == NO_SLOT)
		slot = farm_spare_wait(home_of(m->hash), key.since_us);
	if (slot != NO_SLOT)
		store_wait(m, slot, key);
	return 0;
}

// Returns the key's `greeting` after a new request of the client. A client that goes on after a doubtful record has had
// its answer, unless it speaks HTTP/2 and has not waited for one.
static __always_inline __u32 greeting_after_request(union farm_wait_key key)
{
	if (key.state != FARM_DOUBTFUL)
		return key.greeting;
	return key.greeting > NO_MORE_TICKETS ? ONE_MORE_TICKET : 0;
}

// Returns whether the client's next data surely expects an answer. Of a connection without a slot nothing is known.
static __always_inline int takes_turns(__u32 slot, union farm_wait_key key)
{
	if (slot == NO_SLOT || is_stream(key))
		return 0;
	return key.state != FARM_WAITS_ANSWER || (__u32)meter_now_us() - key.since_us < FARM_PAUSE_US;
}

// Notes data that the client has not sent before.
static __always_inline void note_request(const struct metered *m, __u32 slot, union farm_wait_key key)
{
	enum content content = farm_content_of(&m->data);

	if (content == CONTENT_HELLO || (key.state == FARM_WAITS_HELLO && content != CONTENT_CONTROL))
		farm_begin_wait(m, slot, FARM_WAITS_HELLO, NO_TICKET_YET);
	else if (content == CONTENT_HANDSHAKE || (key.state == FARM_GREETED && may_be_finished(&m->data)))
		farm_begin_wait(m, slot, FARM_IDLE, key.state == FARM_GREETED ? key.greeting : NO_TICKET_YET);
	else if (content == CONTENT_DATA && takes_turns(slot, key))
		farm_begin_wait(m, slot, FARM_WAITS_ANSWER, greeting_after_request(key));
	else if (content == CONTENT_DATA && !(is_stream(key) && may_be_pong(&m->data)))
		farm_begin_wait(m, slot, FARM_MAY_WAIT, 0);
	else if (is_stream(key))
		farm_begin_wait(m, slot, key.state, 0);
	else if (slot != NO_SLOT && !is_among(SETTINGS_ACK_SIZES, m->data.bytes)) // it may cancel the request
		farm_begin_wait(m, slot, FARM_IDLE, key.greeting);
}

// Updates the meter's state of the connection in `slot` for a client's segment.
__noinline int farm_follow_client(const struct metered *m, __u32 slot)
{
	union farm_wait_key key = {};
	__u32 behind = FLIGHT_BYTES;

	if (!m)
		return 0;
	if (slot != NO_SLOT) {
		key = key_at(slot);
		behind = wait_at(slot)->sequence - m->sequence;
	}
	if (m->flags & (TCP_FIN | TCP_RST)) {
		key.state = FARM_IDLE;
		if (slot != NO_SLOT)
			store_key(slot, key);
	} else if (m->flags & TCP_SYN) {
		if (behind && !(m->flags & TCP_ACK))
			farm_begin_wait(m, slot, FARM_WAITS_SYN, 0);
	} else if (key.state == FARM_WAITS_SYN || key.state == FARM_UNSEEN) {
		farm_meter.is_unseen[rule_of(m)] = 1;
		farm_begin_wait(m, slot, FARM_UNSEEN, 0);
	} else if (behind >= FLIGHT_BYTES && m->data.bytes > (m->flags & TCP_PSH ? 0 : PROBE_BYTES)) {
		note_request(m, slot, key);
	}
	return 0;
}

// Meters a client's segment. Handles ACKs and plain requests inline, and calls farm_follow_client() for the rest.
static __always_inline void follow_client(const struct metered *m)
{
	__u32 slot = find_wait(m->hash), now_us;
	union farm_wait_key key = key_at(slot);

	if (likely(slot != NO_SLOT && !(m->flags & (TCP_FIN | TCP_RST | TCP_SYN)) &&
		   (key.state == FARM_IDLE || key.state == FARM_WAITS_ANSWER))) {
		if (!m->data.bytes)
			return;
		if (likely(is_surely_data(&m->data) && wait_at(slot)->sequence - m->sequence >= FLIGHT_BYTES)) {
			now_us = meter_now_us();
			if (likely(key.state == FARM_IDLE || now_us - key.since_us < FARM_PAUSE_US)) {
				key.since_us = now_us;
				key.state = FARM_WAITS_ANSWER;
				store_wait(m, slot, key);
				return;
			}
		}
	}
	farm_follow_client(m, slot);
}

#ifndef FARM_TC

// What a segment from the server means to a connection that waits.
enum response {
	NO_VERDICT,
	ANSWERED,
	FAILED,
	RESET,
};

// Records how a wait has ended. `word`: its key until now.
__noinline int farm_end_wait(__u64 word, __u32 whose, __u32 response, struct farm_traffic *traffic, __u64 now_us)
{
	union farm_wait_key key = {.word = word};
	__u64 outcomes = 0, *marks;
	__u32 waited_us = (__u32)now_us - key.since_us, place = whose % FARM_PLACES, step = 0;

	if (!traffic || waited_us > FARM_EXPIRY_US)
		return 0;
	if (response == ANSWERED || response == FAILED) {
		while (step < FARM_WAIT_STEPS - 1 && waited_us > 1000U << step)
			step++;
		traffic->answers[step]++;
		traffic->waited_us += waited_us;
		traffic->errors += response == FAILED;
		outcomes = (deadlines_passed(waited_us) ^ ALL_DEADLINES) << FARM_IN_TIME;
	}
	// No sample has reported the deadlines of a doubtful wait.
	outcomes |=
	    deadlines_passed_within(waited_us, key.state == FARM_DOUBTFUL ? waited_us : now_us - farm_meter.sampled_us)
	    << FARM_LATE;
	if (key.state == FARM_MAY_WAIT) // it is neither late nor in time
		outcomes = 0;
	if (response != NO_VERDICT)
		outcomes |= 1 << (response == ANSWERED ? FARM_SERVED : FARM_FAILED);
	outcomes <<= place % FARM_WORD_BUCKETS * FARM_OUTCOMES;
	marks = &farm_meter.outcomes[place / FARM_WORD_BUCKETS];
	if (outcomes & ~*(volatile __u64 *)marks) {
		__sync_fetch_and_or(marks, outcomes);
		*(volatile __u8 *)&farm_meter.has_outcomes[place / FARM_BUCKETS] = 1;
	}
	return 0;
}

// Returns the new key of a request-and-answer connection after data from the server; `word` is the old key. FARM_IDLE:
// nothing waits any more. `is_after`: the server had the whole request when it sent the data.
__noinline __u64 farm_after_data(__u64 word, const struct payload *data, __u32 is_after, __u32 status)
{
	union farm_wait_key key = {.word = word};
	int may_answer = is_after && (key.state == FARM_WAITS_ANSWER || key.state == FARM_DOUBTFUL);
	__u32 record;

	if (!data)
		return word;
	record = record_bytes(data);
	if (key.state == FARM_WAITS_HELLO) {
		key.state = FARM_GREETED;
		if (data->bytes <= TLS_RESUMED_BYTES)
			key.greeting = ONE_MORE_TICKET;
	} else if (key.greeting && key.greeting != NO_MORE_TICKETS && may_be_ticket(record) &&
		   (data->bytes == record || data->bytes == 2 * record)) {
		// One such record may be the answer. Two of the same size are tickets.
		int is_pair = data->bytes != record || key.greeting == record / TICKET_BLOCK_BYTES;

		key.greeting =
		    is_pair || key.greeting == ONE_MORE_TICKET ? NO_MORE_TICKETS : record / TICKET_BLOCK_BYTES;
		if (may_answer)
			key.state = is_pair ? FARM_WAITS_ANSWER : FARM_DOUBTFUL;
	} else if (may_answer) {
		if ((key.greeting && data->bytes <= TLS_SETTINGS_BYTES) || is_interim(status) ||
		    farm_content_of(data) != CONTENT_DATA) {
			key.state = FARM_DOUBTFUL;
		} else {
			key.state = FARM_IDLE;
			key.greeting = 0;
		}
	}
	return key.word;
}

// Meters data from the server, and ends the wait if the data answers it. `is_after`: the server had the whole request
// when it sent the data.
__noinline int farm_follow_data(const struct metered *m, struct farm_traffic *traffic, __u32 slot, __u32 is_after)
{
	union farm_wait_key key = key_at(slot), next = key;
	__u64 now_us = meter_now_us();
	__u32 waited_us = (__u32)now_us - key.since_us, status;
	int is_answer = 0;

	if (!m || !traffic)
		return 0;
	status = farm_status_of(&m->data);
	if (key.state == FARM_MAY_WAIT) {
		if (is_after && !is_interim(status) && farm_content_of(&m->data) == CONTENT_DATA) {
			is_answer = status || waited_us < FARM_PAUSE_US;
			next.state = FARM_STREAMING;
		}
	} else if (key.state != FARM_STREAMING) {
		next.word = farm_after_data(key.word, &m->data, is_after, status);
	}
	if (next.state == FARM_IDLE) {
		// After a long wait, as of a long poll, the next one may be as long on a healthy node.
		int is_long = waited_us >= FARM_WATCHED_US;
		int is_unasked = key.state != FARM_WAITS_ANSWER && waited_us >= FARM_PAUSE_US;

		is_answer = key.state != FARM_IDLE && (key.state != FARM_DOUBTFUL || !is_long || status);
		if (is_long || is_unasked || (is_answer && status == HTTP_SWITCHING_PROTOCOLS))
			next.state = FARM_STREAMING;
		next.since_us = now_us;
	} else if (next.state == FARM_DOUBTFUL && waited_us >= FARM_PAUSE_US &&
		   !is_among(GOAWAY_SIZES, m->data.bytes)) {
		next.state = FARM_STREAMING; // tickets and other control frames come at once, so this is a heartbeat
	}
	if (next.word != key.word)
		store_key(slot, next);
	if (is_answer) {
		traffic->statuses += !!status;
		farm_end_wait(key.word, wait_at(slot)->whose, is_server_error(status) ? FAILED : ANSWERED, traffic,
			      now_us);
	} else if (key.state >= FARM_FIRST_WAITING && next.state < FARM_FIRST_WAITING) {
		farm_end_wait(key.word, wait_at(slot)->whose, NO_VERDICT, traffic, now_us);
	}
	return 0;
}

// Updates the meter's state of a connection for a server's segment. `has_sack`: it has no data, and reports a duplicate
// or a gap. With a gap the application does not have the request yet, which is not its fault.
__noinline int farm_follow_server(struct metered *m, struct farm_traffic *traffic, __u32 has_sack)
{
	__u32 slot, behind = FLIGHT_BYTES;
	enum response response = NO_VERDICT;
	union farm_wait_key key = {}, next;

	if (!m || !traffic)
		return 0;
	slot = find_wait(m->hash);
	if (slot != NO_SLOT) {
		key = key_at(slot);
		behind = wait_at(slot)->sequence - m->sequence;
	}
	if (m->flags & TCP_SYN) {
		if (!(m->flags & TCP_ACK) || (key.state != FARM_WAITS_SYN && behind < FLIGHT_BYTES))
			return 0;
		traffic->connections++; // not at the SYN: a filter in a driver does not see one that is replayed
		if (key.state != FARM_WAITS_SYN)
			return farm_begin_wait(m, slot, FARM_IDLE, 0);
	}
	if (slot == NO_SLOT)
		return 0;
	next = key;
	if (m->flags & TCP_RST) {
		// Without ACK it says that the connection is not here, as to the clients of a node that has died.
		if (m->flags & TCP_ACK && key.state >= FARM_FIRST_WAITING)
			response = RESET;
		next.state = FARM_IDLE;
	} else if ((has_sack && (__s32)behind > 0) || key.state == FARM_WAITS_SYN || key.state == FARM_UNSEEN ||
		   behind + FLIGHT_BYTES >= 2 * FLIGHT_BYTES) {
		next.state = is_stream(key) ? FARM_STREAMING : FARM_IDLE;
	} else if (m->data.bytes) {
		farm_follow_data(m, traffic, slot, (__s32)behind <= 0);
		next = key = key_at(slot);
	}
	if (m->flags & TCP_FIN)
		next.state = FARM_IDLE;
	if (next.word == key.word)
		return 0;
	store_key(slot, next);
	if (key.state >= FARM_FIRST_WAITING)
		farm_end_wait(key.word, wait_at(slot)->whose, response, traffic, meter_now_us());
	return 0;
}

#endif
#endif
