// SPDX-License-Identifier: Apache-2.0
// Reads what ebpf/meter.h has measured, while the kernel goes on writing. Times are CLOCK_BOOTTIME.
#ifndef FARM_OUTCOMES_H
#define FARM_OUTCOMES_H

#include "waits.h"

// Reads a wait's key atomically.
static union farm_wait_key key_of(const struct farm_wait *wait)
{
	return (union farm_wait_key){.word = __atomic_load_n(&wait->key.word, __ATOMIC_ACQUIRE)};
}

// Returns how long a wait has lasted; 0 if it began after the caller read the clock.
static uint32_t age_us(union farm_wait_key key, uint64_t now_us)
{
	uint32_t age = (uint32_t)now_us - key.since_us;

	return -age < FARM_EXPIRY_US ? 0 : age;
}

static uint32_t rule_of(const struct farm_wait *wait)
{
	return wait->whose / FARM_PLACES % FARM_RULE_ROOM;
}

// Marks the deadlines that a wait has passed since the previous sample. Returns whether it has more to pass.
static int mark_late(struct farm_meter *meter, struct farm_wait *wait, uint64_t now_us)
{
	union farm_wait_key key = key_of(wait);
	uint32_t waited_us, place;
	uint64_t late;

	if (key.state < FARM_DOUBTFUL)
		return 0;
	waited_us = age_us(key, now_us);
	if (waited_us > FARM_EXPIRY_US) {
		__sync_bool_compare_and_swap(&wait->key.word, key.word, 0);
		return 0;
	}
	if (key.state == FARM_DOUBTFUL || meter->is_unseen[rule_of(wait)])
		return 0;
	late = deadlines_passed_within(waited_us, now_us - meter->sampled_us) << FARM_LATE;
	place = wait->whose % FARM_PLACES;
	if (late) {
		__sync_fetch_and_or(&meter->outcomes[place / FARM_WORD_BUCKETS],
				    late << place % FARM_WORD_BUCKETS * FARM_OUTCOMES);
		meter->has_outcomes[place / FARM_BUCKETS] = 1;
		meter->overdue[place / FARM_BUCKETS] += late >> (FARM_LATE + FARM_DEADLINES - 1);
	}
	return waited_us < FARM_WATCHED_US;
}

// Clears `flag` atomically, and returns whether it was set.
static int take_flag(uint8_t *flag)
{
	return __atomic_load_n(flag, __ATOMIC_RELAXED) && __atomic_exchange_n(flag, 0, __ATOMIC_SEQ_CST);
}

// Begins a sample. Lists the groups that have outcomes in `groups`, and returns their number.
static int farm_meter_scan(struct farm_meter *meter, uint64_t now_us, uint8_t *groups)
{
	int count = 0;

	memset(meter->overdue, 0, sizeof(meter->overdue));
	meter->is_due[meter->samples++ % FARM_STRIPES] = 1; // each in its turn, so that old waits expire
	for (int stripe = 0; stripe < FARM_STRIPES; stripe++) {
		int is_due = 0;

		if (!take_flag(&meter->is_due[stripe]))
			continue;
		for (int i = 0; i < FARM_STRIPE_WAITS; i++)
			is_due |= mark_late(meter, &meter->waits[stripe * FARM_STRIPE_WAITS + i], now_us);
		if (is_due)
			meter->is_due[stripe] = 1;
	}
	meter->sampled_us = now_us;
	for (int group = 0; group < FARM_GROUPS; group++) {
		if (take_flag(&meter->has_outcomes[group]))
			groups[count++] = group;
	}
	return count;
}

// Lists the groups whose clients have connected or sent data since the previous call, and returns their number.
static int farm_meter_active(struct farm_meter *meter, uint8_t *groups)
{
	int count = 0;

	for (int group = 0; group < FARM_GROUPS; group++) {
		if (take_flag(&meter->is_active[group]))
			groups[count++] = group;
	}
	return count;
}

// Returns a connection's slot; NULL if it has none. Ports are in host order.
static struct farm_wait *farm_meter_find(struct farm_meter *meter, const struct farm_hash *key,
					 const struct farm_address *client, uint16_t client_port,
					 const struct farm_address *vip, uint16_t vip_port)
{
	uint64_t hash = wait_hash(key, *client, htons(client_port), *vip, htons(vip_port));
	struct farm_wait *home = &meter->waits[home_of(hash)];

	for (struct farm_wait *wait = home; wait < home + WAYS; wait++) {
		if (key_of(wait).tag == tag_of(hash))
			return wait;
	}
	return NULL;
}

// Moves a group's outcomes into FARM_OUTCOMES bitmaps of buckets. Returns whether there were any.
static int farm_meter_take(struct farm_meter *meter, uint32_t group, uint8_t *bitmaps)
{
	__u64 *word = &meter->outcomes[group * FARM_BUCKETS / FARM_WORD_BUCKETS];
	int has_any = 0;

	memset(bitmaps, 0, FARM_OUTCOMES * FARM_BUCKETS / 8);
	for (unsigned int first = 0; first < FARM_BUCKETS; first += FARM_WORD_BUCKETS, word++) {
		if (!__atomic_load_n(word, __ATOMIC_RELAXED))
			continue;
		has_any = 1;
		for (uint64_t bits = __atomic_exchange_n(word, 0, __ATOMIC_SEQ_CST); bits; bits &= bits - 1) {
			unsigned int bit = __builtin_ctzll(bits);
			unsigned int at = bit % FARM_OUTCOMES * FARM_BUCKETS + first + bit / FARM_OUTCOMES;

			bitmaps[at / 8] |= 1 << at % 8;
		}
	}
	return has_any;
}

// Adds the requests that wait now to `by_rule`, which has FARM_RULE_ROOM counts.
static void farm_meter_waiting(const struct farm_meter *meter, uint64_t now_us, uint32_t *by_rule)
{
	for (const struct farm_wait *wait = meter->waits; wait < meter->waits + FARM_WAITS; wait++) {
		union farm_wait_key key = key_of(wait);

		if (key.state > FARM_WAITS_SYN && age_us(key, now_us) <= FARM_EXPIRY_US)
			by_rule[rule_of(wait)] += !meter->is_unseen[rule_of(wait)];
	}
}

// Adds up the counters of `cpus` processors.
static struct farm_traffic farm_meter_sum(const void *by_cpu, uint32_t cpus)
{
	const struct farm_traffic *traffic = by_cpu;
	struct farm_traffic sum = {};

	for (; cpus--; traffic++) {
		sum.connections += traffic->connections;
		sum.bytes_in += traffic->bytes_in;
		sum.bytes_out += traffic->bytes_out;
		sum.resets += traffic->resets;
		sum.statuses += traffic->statuses;
		sum.errors += traffic->errors;
		sum.waited_us += traffic->waited_us;
		for (int step = 0; step < FARM_WAIT_STEPS; step++)
			sum.answers[step] += traffic->answers[step];
	}
	return sum;
}

// Turns the meter on or off. Forgets all waits at a change: their answers pass unseen while the meter is off.
static void farm_meter_switch(struct farm_meter *meter, int is_on)
{
	if (is_on && !meter->is_off)
		return;
	__atomic_store_n(&meter->is_off, 1, __ATOMIC_SEQ_CST);
	memset(meter->waits, 0, sizeof(meter->waits));
	__atomic_store_n(&meter->is_off, !is_on, __ATOMIC_SEQ_CST);
}

#endif
