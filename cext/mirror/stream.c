// SPDX-License-Identifier: Apache-2.0
// Sends the changes to the peer as one ordered stream. A worker writes its frame into the socket itself, which saves
// waking another thread. What does not fit is left to the sender thread, so that no worker waits for the network.
// The sender thread also sends the frames for which no program waits. It sends many of them together, which costs both
// nodes much less.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include "datapath.h"

// While more frames than this are unacknowledged, a program's change returns only when the peer has acknowledged it. So
// an fsync never has to wait for a long queue.
#define LAG_FRAMES  4096
#define BATCH_BYTES 32768 // the room of a chunk of the queue. A larger frame is sent at once

void stream_drop_queue(struct mirror *fs)
{
	for (struct chunk *chunk = fs->queue, *next; chunk; chunk = next) {
		next = chunk->next;
		free(chunk);
	}
	fs->queue = NULL;
}

void drop_peer(struct mirror *fs, int code, const char *why)
{
	if (fs->state != MIRROR_PAIRED)
		return;
	fs->state = MIRROR_UNDECIDED;
	fs->report_round++;
	stream_drop_queue(fs);
	transport_shutdown(&fs->transport);
	pthread_cond_broadcast(&fs->stream_wake);
	pthread_cond_broadcast(&fs->idle_wake);
	event_say(fs, MIRROR_EVENT_LOST, code, why);
}

// Reserves room for `size` bytes at the end of the queue. NULL: no memory.
static char *queue_room(struct mirror *fs, size_t size)
{
	struct chunk *last = fs->queue ? fs->queue_last : NULL;
	size_t room = size > BATCH_BYTES ? size : BATCH_BYTES;

	if (!last || last->room - last->size < size) {
		struct chunk *chunk = malloc(sizeof(*chunk) + room);

		if (!chunk)
			return NULL;
		*chunk = (struct chunk){.room = room};
		*(last ? &last->next : &fs->queue) = chunk;
		fs->queue_last = last = chunk;
		pthread_cond_signal(&fs->stream_wake);
	}
	last->size += size;
	return last->data + last->size - size;
}

// Queues a frame of `total` bytes, except its first `sent` bytes.
static void queue_rest(struct mirror *fs, const struct iovec *parts, int count, size_t sent, size_t total)
{
	char *at = queue_room(fs, total - sent);

	if (!at) {
		drop_peer(fs, ENOMEM, "this node has no memory left for the changes that wait to be sent");
		return;
	}
	for (int i = 0; i < count; i++) {
		size_t skip = sent < parts[i].iov_len ? sent : parts[i].iov_len;

		sent -= skip;
		memcpy(at, (char *)parts[i].iov_base + skip, parts[i].iov_len - skip);
		at += parts[i].iov_len - skip;
	}
}

// Drops the queue and shuts the connection down, after a send has failed. The peer's last message, not read yet, may
// say why. So this does not declare the peer lost: the thread that reads acknowledgements does, as soon as it finds
// that message or the end of the connection.
static void stop_sending(struct mirror *fs)
{
	stream_drop_queue(fs);
	transport_shutdown(&fs->transport);
}

// Writes a frame to the socket, and queues the bytes that the socket does not take.
static void send_now(struct mirror *fs, const struct iovec *parts, int count, size_t total)
{
	ssize_t sent = transport_send(&fs->transport, parts, count);

	if (sent < 0)
		stop_sending(fs);
	else if ((size_t)sent < total || transport_pending(&fs->transport))
		queue_rest(fs, parts, count, (size_t)sent, total);
}

// Sends a frame at once if it is urgent or large, and else leaves it to the sender thread. `hurry`: an operation, a
// checkpoint or a ping waits for the peer's answer.
static void send_or_queue(struct mirror *fs, const struct iovec *parts, int count, bool hurry)
{
	size_t total = 0;

	for (int i = 0; i < count; i++)
		total += parts[i].iov_len;
	// Small frames are left to the sender thread, however many there are: a program that writes page by page must
	// not wait for their encryption and for the network stack.
	if (total > BATCH_BYTES) {
		hurry = true;
		stream_push(fs); // so that the large frame need not be copied into the queue
	}
	if (hurry && !fs->queue) {
		send_now(fs, parts, count, total);
		return;
	}
	queue_rest(fs, parts, count, 0, total);
	if (hurry)
		stream_push(fs);
}

void stream_push(struct mirror *fs)
{
	while (fs->queue) {
		struct chunk *chunk = fs->queue;
		struct iovec part = {chunk->data + chunk->done, chunk->size - chunk->done};
		ssize_t sent = transport_send(&fs->transport, &part, 1);

		if (sent < 0) {
			stop_sending(fs);
			return;
		}
		chunk->done += (size_t)sent;
		if (chunk->done < chunk->size || transport_pending(&fs->transport))
			return;
		fs->queue = chunk->next;
		free(chunk);
	}
}

void mirror_set_ack_mode(struct mirror *fs, int ack_mode)
{
	HOLD_LOCK(&fs->stream_lock);
	fs->ack_mode = ack_mode;
}

// Returns whether a change's reply must wait for the peer, by the ack mode and by how far the peer is behind.
static bool must_wait(const struct mirror *fs, enum wait_for wait)
{
	bool behind = fs->lag_bytes > fs->config.lag_bytes || fs->lag_frames > LAG_FRAMES;

	switch (wait) {
	case WAIT_NOTHING:
		return false;
	case WAIT_IF_BEHIND:
		// Changes of names and attributes, except renames, need not wait for the peer: on a local disk, too,
		// they are durable only after an fsync.
		return behind;
	case WAIT_WRITE:
		return fs->ack_mode == MIRROR_STRICT || behind;
	case WAIT_RENAME:
	case WAIT_SYNC:
		return fs->ack_mode != MIRROR_ASYNC || behind;
	}
	return true;
}

// Makes `op` wait until the peer has acknowledged `pending`, or until it is decided how to go on without the peer.
// The calling thread does not wait: only the reply to the program does. `op` is NULL if no program waits.
static void add_pending(struct mirror *fs, struct pending *pending, struct op *op)
{
	pending->since_ns = steady_ns();
	pending->op = op;
	if (op) {
		atomic_fetch_add(&op->steps_left, 1);
		fs->stats.waiting++;
	}
	*fs->pending_end = pending;
	fs->pending_end = &pending->next;
}

// Lists the newest frame as unacknowledged; with `waits`, the change's reply waits for it. Drops the peer if memory is
// short.
static void expect_ack(struct mirror *fs, const struct change *change, uint32_t bytes, bool waits)
{
	struct pending *pending = waits ? &change->op->pending : malloc(sizeof(*pending));

	if (!pending) {
		drop_peer(fs, ENOMEM, "this node has no memory left for the changes that wait to be sent");
		return;
	}
	*pending = (struct pending){.seq = fs->seq, .bytes = bytes};
	pending->checkpoint = change ? change->checkpoint : 0;
	pending->durable = change && (change->wait == WAIT_SYNC || change->checkpoint);
	add_pending(fs, pending, waits ? change->op : NULL);
	fs->lag_bytes += bytes;
	fs->lag_frames++;
}

// Gives the frame its number and sends it. `hash` is the hash of the payload. `change` is NULL for BIND, UNBIND and
// PING.
static void send_frame(struct mirror *fs, struct frame *frame, const struct change *change, const struct iovec *payload,
		       int count, uint64_t hash)
{
	struct iovec parts[4] = {{frame, sizeof(*frame)}};
	bool waits = change && change->op && must_wait(fs, change->wait);

	if (waits)
		frame->flags |= WIRE_WANT_ACK;
	frame->magic = WIRE_MAGIC;
	frame->seq = ++fs->seq;
	frame->epoch = fs->epoch;
	frame->sum = wire_frame_sum(fs->stream_id, frame, hash);
	for (int i = 0; i < count; i++)
		parts[i + 1] = payload[i];
	expect_ack(fs, change, (uint32_t)sizeof(*frame) + frame->size, waits);
	// expect_ack() drops the peer if memory is short. Do not queue the frame then: the next stream would send it
	// first.
	if (fs->state == MIRROR_PAIRED)
		send_or_queue(fs, parts, count + 1, frame->flags & WIRE_WANT_ACK);
}

// Returns whether the peer knows the inode's fid in this stream.
static bool is_known(const struct mirror *fs, const struct inode *inode)
{
	return inode == fs->root || inode->bound == fs->stream_id;
}

bool stream_lacks(struct mirror *fs, const struct inode *inode)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->state == MIRROR_PAIRED && !inode->name && !is_known(fs, inode) && !inode->excluded;
}

// Tells the peer one inode's fid, by its directory and name. The peer must know the inode's parent.
static void bind_one(struct mirror *fs, struct inode *inode)
{
	struct frame frame = {.op = WIRE_BIND};
	struct iovec name;

	frame.fid = inode->parent->fid;
	frame.other = inode->fid;
	frame.name_len = frame.size = (uint32_t)strlen(inode->name);
	name = (struct iovec){inode->name, frame.size};
	inode->bound = fs->stream_id;
	send_frame(fs, &frame, NULL, &name, 1, wire_hash(fs->stream_id, inode->name, frame.size));
}

// Binds the inode, and first those of its ancestors that the peer does not know. Any user can nest directories without
// limit, so this does not recurse.
void stream_bind(struct mirror *fs, struct inode *inode)
{
	struct inode *first = NULL;

	for (; !is_known(fs, inode); inode = inode->parent) {
		if (fs->state != MIRROR_PAIRED || inode->excluded || !inode->name)
			return;
		inode->bind_next = first;
		first = inode;
	}
	for (; first && fs->state == MIRROR_PAIRED; first = first->bind_next)
		bind_one(fs, first);
}

void stream_unbind(struct mirror *fs, struct inode *inode)
{
	struct frame frame = {.op = WIRE_UNBIND, .fid = inode->fid};

	if (fs->state != MIRROR_PAIRED || inode == fs->root || !is_known(fs, inode))
		return;
	inode->bound = 0;
	send_frame(fs, &frame, NULL, NULL, 0, wire_hash(fs->stream_id, NULL, 0));
}

// Returns the hash of a payload's parts, joined.
static uint64_t hash_payload(uint64_t stream_id, const struct iovec *parts, int count)
{
	char joined[WIRE_PAYLOAD];
	size_t at = 0;

	if (count == 1)
		return wire_hash(stream_id, parts[0].iov_base, parts[0].iov_len);
	for (int i = 0; i < count; i++) {
		memcpy(joined + at, parts[i].iov_base, parts[i].iov_len);
		at += parts[i].iov_len;
	}
	return wire_hash(stream_id, joined, at);
}

// Lists a change's names and data in `parts`, and sets their lengths in its frame. Returns the number of parts.
static int payload_of(struct change *change, struct iovec parts[3])
{
	int count = 0;

	change->frame.name_len = change->name ? (uint32_t)strlen(change->name) : 0;
	change->frame.second_len = change->second ? (uint32_t)strlen(change->second) : 0;
	change->frame.size = change->frame.name_len + change->frame.second_len + (uint32_t)change->data_len;
	if (change->frame.name_len)
		parts[count++] = (struct iovec){(void *)change->name, change->frame.name_len};
	if (change->frame.second_len)
		parts[count++] = (struct iovec){(void *)change->second, change->frame.second_len};
	if (change->data_len)
		parts[count++] = (struct iovec){(void *)change->data, change->data_len};
	return count;
}

// Binds the inode: stream_bind() tells the peer which file the inode's fid stands for. Returns whether the peer knows
// the fid now, so that a change to the inode can be sent.
//
// Binding needs a name. If the data path knows none, there are three cases:
// - The inode has no name on the disk either. The peer does not need it: it vanishes when programs close it.
// - The inode has, or may have, other names (unknown_names.c). This drops the peer, and a resync must send the change.
// - This node's disk fails (EIO). Then `op` fails, and the peer stays in sync, so that it can take over.
// If the inode is `change->other`, send_change() drops the peer in all three cases.
static bool bind_or_drop_peer(struct mirror *fs, struct inode *inode, struct op *op)
{
	int has_names = 0;

	stream_bind(fs, inode);
	if (fs->state == MIRROR_PAIRED && !is_known(fs, inode))
		has_names = event_after_io(fs, handle_has_names(&fs->parts, &inode->handle, inode->kept_fd));
	if (has_names == -EIO && op)
		op->error = -EIO;
	if (has_names && has_names != -EIO)
		drop_peer(fs, EBADSLT,
			  "a program changed a hard-linked file whose path the mirror does not know, so the peer needs "
			  "a resync");
	return fs->state == MIRROR_PAIRED && is_known(fs, inode);
}

// Binds the inodes that a change names, and sends its frame. stream_lock held.
static void send_change(struct mirror *fs, struct change *change)
{
	struct iovec parts[3];
	int count = payload_of(change, parts);

	if (!bind_or_drop_peer(fs, change->inode, change->op))
		return;
	if (change->other && !change->makes && !bind_or_drop_peer(fs, change->other, change->op)) {
		drop_peer(fs, EBADSLT,
			  "a program used a file that the peer does not have for a link, rename or copy, so the peer "
			  "needs a resync");
		return;
	}
	change->frame.fid = change->inode->fid;
	if (change->inode->name)
		change->frame.flags |= WIRE_HAS_NAME;
	if (change->other)
		change->frame.other = change->other->fid;
	if (change->makes)
		change->other->bound = fs->stream_id;
	send_frame(fs, &change->frame, change, parts, count, hash_payload(fs->stream_id, parts, count));
}

void stream_change_locked(struct mirror *fs, struct change *change)
{
	if (change->inode->excluded)
		return;
	if (fs->state == MIRROR_PAIRED)
		send_change(fs, change);
	// Queue `op` only once. If send_change() has queued it and then lost the peer, `steps_left` is above 1.
	if (fs->state == MIRROR_UNDECIDED && change->op && change->op->steps_left == 1)
		add_pending(fs, &change->op->pending, change->op);
	if (fs->state == MIRROR_REFUSING && change->op)
		change->op->error = -EIO;
}

void stream_change(struct mirror *fs, struct change *change)
{
	HOLD_LOCK(&fs->stream_lock);
	stream_change_locked(fs, change);
}

bool stream_idle(struct mirror *fs)
{
	return !fs->first_pending && !fs->syncs;
}

void stream_ping(struct mirror *fs)
{
	struct frame frame = {.op = WIRE_PING, .flags = WIRE_WANT_ACK};

	send_frame(fs, &frame, NULL, NULL, 0, wire_hash(fs->stream_id, NULL, 0));
}
