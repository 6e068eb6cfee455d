// SPDX-License-Identifier: Apache-2.0
// Watches the peer: takes its acknowledgements, decides when it is lost, and answers the operations that waited for it.
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include "datapath.h"

#define PATIENCE 3	// the peer's disk may take this many times `peer_ms` for one operation
#define BATCH_NS 500000 // a frame for which no program waits is held this long, to be sent with later ones
// A peer with a slow disk still answers at least every 0.6 s (twice ALIVE_MS).
#define QUIET_NS 700000000
// Changes that wait this long may fail an application's health check.
#define NOTICED_NS 200000000

struct pending *peer_take_pending(struct mirror *fs)
{
	struct pending *list = fs->syncs;
	struct pending **end = &list;

	while (*end)
		end = &(*end)->next;
	*end = fs->first_pending;
	fs->first_pending = fs->syncs = NULL;
	fs->pending_end = &fs->first_pending;
	fs->lag_bytes = fs->lag_frames = 0;
	fs->stats.waiting = 0;
	return list;
}

// Answers the operations in the list. stream_lock must not be held: op_done() may call inode_forget(), which takes it.
// An item without an operation, such as a checkpoint, is just freed. Only take_durable() reports a checkpoint as done.
void peer_finish(struct mirror *fs, struct pending *list, int error)
{
	for (struct pending *pending = list, *next; pending; pending = next) {
		next = pending->next;
		if (pending->op)
			op_done(fs, pending->op, error); // which frees `pending`, too: it is a part of the op
		else
			free(pending);
	}
}

void *peer_sender(void *context)
{
	struct mirror *fs = context;
	struct timespec pause = {0, BATCH_NS};

	prctl(PR_SET_NAME, "mirror-send");
	HOLD_LOCK(&fs->stream_lock);
	while (fs->state == MIRROR_PAIRED) {
		bool is_full = fs->queue; // the socket is full if stream_push() left data in the queue

		if (!is_full)
			pthread_cond_wait(&fs->stream_wake, &fs->stream_lock);
		{
			LEAVE_LOCK(&fs->stream_lock);
			if (is_full)
				transport_wait(&fs->transport, POLLOUT, 200);
			else
				nanosleep(&pause, NULL); // more frames may come that can go with the first one
		}
		if (fs->state == MIRROR_PAIRED)
			stream_push(fs);
	}
	return NULL;
}

// Appends `pending` to the list whose last link is `*end`.
static void append(struct pending *pending, struct pending ***end)
{
	pending->next = NULL;
	**end = pending;
	*end = &pending->next;
}

// Handles the peer's ack that all frames up to `seq` are applied. Frames that wait for the peer's disk move to `syncs`,
// all others to `done`. stream_lock held.
static void take_applied(struct mirror *fs, uint64_t seq, struct pending ***done)
{
	while (fs->first_pending && fs->first_pending->seq <= seq) {
		struct pending *pending = fs->first_pending;

		fs->first_pending = pending->next;
		if (!fs->first_pending)
			fs->pending_end = &fs->first_pending;
		fs->lag_bytes -= pending->bytes;
		fs->lag_frames--;
		if (pending->durable && (pending->op || pending->checkpoint)) {
			pending->since_ns = fs->heard_ns; // the time in the network does not count against the disk
			pending->next = fs->syncs;
			fs->syncs = pending;
			continue;
		}
		fs->stats.waiting -= pending->op != NULL;
		append(pending, done);
	}
}

// Handles the peer's ack that the sync `seq` is on its disk: moves that frame to `done`, and reports a checkpoint.
static void take_durable(struct mirror *fs, uint64_t seq, struct pending ***done)
{
	take_applied(fs, seq, done);
	for (struct pending **at = &fs->syncs; *at; at = &(*at)->next) {
		struct pending *pending = *at;

		if (pending->seq != seq)
			continue;
		*at = pending->next;
		fs->stats.waiting -= pending->op != NULL;
		if (pending->checkpoint)
			event_put(
			    fs, &(struct mirror_event){.kind = MIRROR_EVENT_CHECKPOINT, .offset = pending->checkpoint});
		append(pending, done);
		return;
	}
}

// Returns whether the peer has just said that it waits for room on its disk.
static bool waits_for_room(const struct mirror *fs, uint64_t now)
{
	return fs->full && now - fs->full_heard_ns < 1000000000;
}

// Handles the peer's ACK_ALIVE. With a `code` its disk is full, and it waits for room.
static void take_alive(struct mirror *fs, int code)
{
	if (!code)
		return;
	if (!fs->full) {
		event_say(fs, MIRROR_EVENT_SLOW, code, "the peer's disk is full, and changes wait for room on it");
		fs->stats.stalls++;
	}
	if (!waits_for_room(fs, fs->heard_ns))
		fs->full_since_ns = fs->heard_ns;
	fs->full_heard_ns = fs->heard_ns;
	fs->full = true;
}

// Checks and handles one acknowledgement. Drops the peer if the ack is invalid or reports an error.
static void take_ack(struct mirror *fs, const struct ack *ack, struct pending ***done)
{
	char why[160];

	if (ack->magic != ACK_MAGIC || ack->sum != wire_ack_sum(fs->stream_id, ack) || ack->seq > fs->seq) {
		drop_peer(fs, EPROTO, "the peer sent a damaged or invalid acknowledgement");
		return;
	}
	fs->heard_ns = steady_ns();
	if (ack->kind != ACK_ALIVE)
		fs->progress_ns = fs->heard_ns;
	switch (ack->kind) {
	case ACK_APPLIED:
		fs->full = false;
		take_applied(fs, ack->seq, done);
		break;
	case ACK_DURABLE:
		take_durable(fs, ack->seq, done);
		break;
	case ACK_ALIVE:
		take_alive(fs, ack->code);
		return;
	default:
		snprintf(why, sizeof(why), "the peer could not %s: %s", wire_op_text(ack->op), strerror(ack->code));
		drop_peer(fs, ack->code, why);
	}
}

// Drops the peer, whose connection has ended. `code` is the errno of the read, or 0 at the end of the stream.
// stream_lock held.
static void take_end(struct mirror *fs, int code)
{
	char why[160];

	snprintf(why, sizeof(why), "the connection to the peer broke: %s", strerror(code));
	drop_peer(fs, code ? code : EPIPE, code ? why : "the peer closed the connection");
}

// Reads the acknowledgements that have arrived. Returns 1 if it has read some bytes, 0 if there were none, and -1 when
// the connection is over.
static int read_acks(struct mirror *fs)
{
	struct pending *list = NULL, **done = &list;
	ssize_t got =
	    transport_receive(&fs->transport, fs->ack_bytes + fs->ack_have, sizeof(fs->ack_bytes) - fs->ack_have);
	size_t at = 0;
	bool goes_on;

	if (got == -EAGAIN)
		return 0;
	{
		HOLD_LOCK(&fs->stream_lock);
		if (got <= 0)
			take_end(fs, (int)-got);
		for (fs->ack_have += got > 0 ? (size_t)got : 0; fs->ack_have - at >= sizeof(struct ack);
		     at += sizeof(struct ack)) {
			struct ack ack;

			memcpy(&ack, fs->ack_bytes + at, sizeof(ack));
			if (fs->state == MIRROR_PAIRED)
				take_ack(fs, &ack, &done);
		}
		if (stream_idle(fs))
			pthread_cond_broadcast(&fs->idle_wake);
		goes_on = fs->state == MIRROR_PAIRED;
	}
	memmove(fs->ack_bytes, fs->ack_bytes + at, fs->ack_have - at);
	fs->ack_have -= at;
	peer_finish(fs, list, 0);
	return goes_on ? 1 : -1;
}

static bool is_paired(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->state == MIRROR_PAIRED;
}

void *peer_acks(void *context)
{
	struct mirror *fs = context;

	prctl(PR_SET_NAME, "mirror-acks");
	while (is_paired(fs)) {
		int got = read_acks(fs);

		if (got < 0 || (got == 0 && transport_wait(&fs->transport, POLLIN, 500) < 0))
			break;
	}
	return NULL;
}

// Returns how long (ns) the peer has been silent about `pending`. The time counts from the sending of that frame, or
// from the peer's last answer (`last_ns`), whichever is later. So a peer behind a slow network that makes progress is
// not lost.
static uint64_t silent_ns(const struct pending *pending, uint64_t last_ns, uint64_t now)
{
	uint64_t since = !pending ? now : pending->since_ns > last_ns ? pending->since_ns : last_ns;

	return now > since ? now - since : 0;
}

// Returns how long (ns) the peer's disk has been busy with its oldest unfinished operation.
static uint64_t busy_ns(const struct mirror *fs, uint64_t now)
{
	uint64_t longest = silent_ns(fs->first_pending, fs->progress_ns, now);

	for (const struct pending *pending = fs->syncs; pending; pending = pending->next)
		if (now > pending->since_ns && now - pending->since_ns > longest)
			longest = now - pending->since_ns;
	// Also count how long the peer has waited for room on its disk, even in mode async, where changes wait only
	// while the peer is too far behind.
	if (waits_for_room(fs, now) && fs->full_heard_ns - fs->full_since_ns > longest)
		longest = fs->full_heard_ns - fs->full_since_ns;
	return longest;
}

// Returns how long (ns) the peer has held up a program's change. Checkpoints do not count, for no program waits for
// them. A sync counts only from its end on this node's disk: one that is long on both nodes is not the peer's fault.
static uint64_t stalled_ns(const struct mirror *fs, uint64_t now)
{
	const struct pending *oldest = fs->stats.waiting ? fs->first_pending : NULL;
	uint64_t longest;

	while (oldest && !oldest->op)
		oldest = oldest->next;
	longest = silent_ns(oldest, fs->progress_ns, now);
	for (const struct pending *pending = fs->syncs; pending; pending = pending->next) {
		uint64_t here_ns = pending->op ? atomic_load(&pending->op->synced_here_ns) : 0;

		if (here_ns && silent_ns(pending, here_ns, now) > longest)
			longest = silent_ns(pending, here_ns, now);
	}
	return longest;
}

void mirror_limit_stall(struct mirror *fs, uint32_t stall_ms)
{
	HOLD_LOCK(&fs->stream_lock);
	fs->stall_ns = stall_ms * 1000000ull;
}

// Drops a peer that holds up a program for `stall_ns`, or is silent for `peer_ms`. While no program waits, a peer that
// answers but has a slow or full disk gets PATIENCE times as long. Halfway there an event says why changes wait. Also
// pings a peer that has applied all frames.
static void watch_peer(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	uint64_t now = steady_ns(), limit = fs->config.peer_ms * 1000000ull, busy = busy_ns(fs, now);
	uint64_t stalled = stalled_ns(fs, now), stall_limit = fs->stall_ns ? fs->stall_ns : UINT64_MAX;
	const char *full = fs->full ? "the peer's disk has no space left" : NULL; // as the peer last reported
	uint64_t silent = silent_ns(fs->first_pending ? fs->first_pending : fs->syncs, fs->heard_ns, now);
	// If `peer_ms` is below 1.5 s, a slow disk may be reported as silence.
	bool is_quiet = silent > QUIET_NS || silent > limit * 2 / 5;
	bool is_slow = busy > limit / 2 || stalled > stall_limit / 2, is_news = is_slow && !fs->slow && !fs->full;

	if (stalled > NOTICED_NS || (fs->frozen && now - fs->frozen_ns > NOTICED_NS))
		fs->stats.held_at_ns = now;
	if (fs->state != MIRROR_PAIRED)
		return;
	// Behind a firewall that drops only our packets, the peer still says that it is alive. Its disk is not at
	// fault.
	is_quiet = is_quiet || (is_slow && transport_retransmits(&fs->transport));
	if (silent > limit || (stalled > stall_limit && is_quiet))
		drop_peer(fs, ETIMEDOUT, full ? full : "the peer did not answer in time");
	else if (busy > PATIENCE * limit || stalled > stall_limit)
		drop_peer(fs, ETIMEDOUT, full ? full : "one write or sync has taken the peer's disk too long");
	else if (is_news && is_quiet)
		event_say(fs, MIRROR_EVENT_SLOW, 0, "the peer does not answer, and changes wait for it");
	else if (is_news)
		event_say(fs, MIRROR_EVENT_SLOW, 0, "the peer's disk is slow, and changes wait for it");
	fs->stats.stalls += is_news;
	fs->slow = is_slow;
	if (fs->state == MIRROR_PAIRED && !fs->first_pending && now - fs->pinged_ns > limit / 3) {
		fs->pinged_ns = now;
		stream_ping(fs);
	}
}

void *peer_clock(void *context)
{
	struct mirror *fs = context;
	struct timespec pause = {0, 50000000};

	prctl(PR_SET_NAME, "mirror-clock");
	// Goes on after the unmount: the last checkpoint must not wait forever for the peer.
	for (int ticks = 0, aborted_ticks = 0; !atomic_load(&fs->threads_must_end); ticks++) {
		nanosleep(&pause, NULL);
		watch_peer(fs);
		if (ticks % 20 == 0)
			times_send_all(fs);
		// Workers end with the FUSE connection, as after `umount -f`. The mount may still be listed then.
		if (!atomic_load(&fs->stopping) && atomic_load(&fs->alive) < fs->workers && aborted_ticks++ % 20 == 0)
			event_say(fs, MIRROR_EVENT_ABORTED, 0, "");
	}
	return NULL;
}
