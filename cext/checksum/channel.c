// SPDX-License-Identifier: Apache-2.0
// Sends and receives frames.
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>
#if defined(__x86_64__)
#include <xxh_x86dispatch.h>
#endif
#include "../bulk.h"
#include "../congestion.h"
#include "channel.h"

#define HEAD_SIZE	 16u
#define POLL_MS		 200
#define PING_AFTER_NS	 1000000000ull
#define FAILURE_GRACE_NS 1000000000ull // how long a failed run goes on sending, to end its frame and say why
#define LAZY_BYTES	 2048u

uint64_t frame_check(uint64_t key, uint64_t number, uint8_t type, const void *fields, size_t fields_length,
		     const void *data, size_t data_length)
{
	uint64_t words[4] = {htole64(key), htole64(number), htole64(type),
			     htole64(XXH3_64bits_withSeed(fields, fields_length, key))};
	uint64_t first = XXH3_64bits(words, sizeof(words));

	// Fields and data are hashed separately, because large data is sent from its own buffer, without a copy.
	return data_length ? XXH3_64bits_withSeed(data, data_length, first) : first;
}

// Returns how many bytes of the payload are fields; the rest is data. Both sides must hash the same two pieces.
static size_t fields_of(uint8_t type, size_t length)
{
	if (type == FRAME_PROBE_DATA)
		return 0;
	return type == FRAME_BLOCKS && length > 12 ? 12 : length;
}

int64_t frame_parse(const unsigned char *data, size_t length, uint64_t key, uint64_t number, struct frame *frame)
{
	struct reader head = {data, data + (length < HEAD_SIZE ? length : HEAD_SIZE), 0};
	uint32_t size = take_u32(&head);
	uint8_t type = take_u8(&head);
	const unsigned char *pad = take(&head, 3);
	uint64_t check = take_u64(&head);

	if (length >= 4 && size > FRAME_MAX)
		return -1;
	if (head.bad || length < HEAD_SIZE + (size_t)size)
		return 0;
	if (type == 0 || type >= FRAME_TYPES || pad[0] || pad[1] || pad[2])
		return -1;
	const unsigned char *body = data + HEAD_SIZE;
	size_t fields = fields_of(type, size);

	if (check != frame_check(key, number, type, body, fields, body + fields, size - fields))
		return -1;
	frame->type = type;
	frame->body = (struct reader){body, body + size, 0};
	return HEAD_SIZE + (int64_t)size;
}

static uint64_t heard_ns(const struct channel *channel)
{
	return __atomic_load_n(&channel->last_heard_ns, __ATOMIC_RELAXED);
}

// Waits up to POLL_MS until the connection is writable. `since`: when the caller's write began or last made progress.
// -1: the run has failed, and the caller must stop sending.
static int await_room(struct channel *channel, uint64_t since)
{
	struct run *run = channel->run;
	struct pollfd ready = {.fd = channel->out, .events = POLLOUT};

	if (run_stopping(run)) {
		if (!channel->give_up_ns)
			channel->give_up_ns = steady_ns() + FAILURE_GRACE_NS;
		if (steady_ns() > channel->give_up_ns || __atomic_load_n(&channel->peer_has_failed, __ATOMIC_RELAXED))
			return -1;
	}
	if (poll(&ready, 1, POLL_MS) > 0)
		return 0;
	// A peer that still pings is only busy: the target's receiving thread also deletes and writes.
	uint64_t heard = heard_ns(channel);

	if (steady_ns() - (heard > since ? heard : since) > run->options->timeout_ms * 1000000ull)
		return run_fail(run, ETIMEDOUT, "the peer accepted no data and was silent for %u ms",
				run->options->timeout_ms);
	return 0;
}

// Writes all `parts` to the connection. After a failure (-1) the channel is torn, and sends nothing more.
static int write_all(struct channel *channel, struct iovec *parts, int count)
{
	struct run *run = channel->run;
	uint64_t since = steady_ns();

	if (channel->is_torn)
		return -1;
	channel->is_torn = 1;
	while (count) {
		ssize_t wrote = writev(channel->out, parts, count);

		if (wrote < 0 && errno == EAGAIN) {
			if (await_room(channel, since))
				return -1;
			continue;
		}
		if (wrote < 0 && errno == EINTR)
			continue;
		if (wrote < 0)
			return run_fail(run, errno, "the connection broke while sending: %s", strerror(errno));
		since = steady_ns();
		COUNT(run, bytes_sent, (uint64_t)wrote);
		while (count && (size_t)wrote >= parts->iov_len) {
			wrote -= (ssize_t)parts->iov_len;
			parts++;
			count--;
		}
		if (count) {
			parts->iov_base = (char *)parts->iov_base + wrote;
			parts->iov_len -= (size_t)wrote;
		}
	}
	channel->is_torn = 0;
	return 0;
}

// Fills in a frame's header with its check, and uses up the next frame number.
static void make_head(struct channel *channel, unsigned char head[HEAD_SIZE], uint8_t type, const void *body,
		      size_t used, const void *data, size_t length)
{
	uint32_t size = htole32((uint32_t)(used + length));
	uint64_t check =
	    htole64(frame_check(channel->send_key, channel->send_number++, type, body, used, data, length));

	memset(head, 0, HEAD_SIZE);
	memcpy(head, &size, 4);
	head[4] = type;
	memcpy(head + 8, &check, 8);
}

// Sends the waiting frames, and then one of `body` and `data`. The caller holds the channel's lock.
static int send_locked(struct channel *channel, uint8_t type, const void *body, size_t used, const void *data,
		       size_t length)
{
	unsigned char head[HEAD_SIZE];
	struct iovec parts[4] = {{channel->waiting.data, channel->waiting.used},
				 {head, HEAD_SIZE},
				 {(void *)(uintptr_t)body, used},
				 {(void *)(uintptr_t)data, length}};

	make_head(channel, head, type, body, used, data, length);
	channel->last_sent_ns = steady_ns();
	channel->waiting.used = 0;
	return parts[0].iov_len ? write_all(channel, parts, 4) : write_all(channel, parts + 1, 3);
}

// Appends a frame to those that wait to be sent together. The caller holds the channel's lock.
static void add_waiting(struct channel *channel, uint8_t type, const struct buffer *body)
{
	unsigned char head[HEAD_SIZE];

	make_head(channel, head, type, body->data, body->used, NULL, 0);
	put(&channel->waiting, head, HEAD_SIZE);
	put(&channel->waiting, body->data, body->used);
}

int channel_send_lazily(struct channel *channel, uint8_t type, const struct buffer *body)
{
	if (body->failed)
		return run_fail(channel->run, ENOMEM, "out of memory");
	HOLD_LOCK(&channel->lock);
	if (run_stopping(channel->run))
		return -1;
	add_waiting(channel, type, body);
	if (channel->waiting.failed)
		return run_fail(channel->run, ENOMEM, "out of memory");
	if (channel->waiting.used < LAZY_BYTES)
		return 0;
	struct iovec part = {channel->waiting.data, channel->waiting.used};

	channel->last_sent_ns = steady_ns();
	channel->waiting.used = 0;
	return write_all(channel, &part, 1);
}

int channel_send_with(struct channel *channel, uint8_t type, const struct buffer *body, const void *data, size_t length)
{
	size_t used = body ? body->used : 0;

	if (body && body->failed)
		return run_fail(channel->run, ENOMEM, "out of memory");
	if (used + length > FRAME_MAX)
		return run_fail(channel->run, EMSGSIZE, "a message of %zu bytes is too long to send to the peer",
				used + length);
	HOLD_LOCK(&channel->lock);
	if (run_stopping(channel->run))
		return -1;
	return send_locked(channel, type, body ? body->data : NULL, used, data, length);
}

int channel_send(struct channel *channel, uint8_t type, const struct buffer *body)
{
	return channel_send_with(channel, type, body, NULL, 0);
}

// Reads what has arrived, or waits up to POLL_MS for more.
static int fill(struct channel *channel)
{
	struct run *run = channel->run;

	if (channel->first && channel->first + channel->count + HEAD_SIZE + FRAME_MAX > READ_BUFFER_BYTES) {
		memmove(channel->data, channel->data + channel->first, channel->count);
		channel->first = 0;
	}
	size_t at = channel->first + channel->count;
	ssize_t got = read(channel->in, channel->data + at, READ_BUFFER_BYTES - at);

	if (got > 0) {
		channel->count += (size_t)got;
		__atomic_store_n(&channel->last_heard_ns, steady_ns(), __ATOMIC_RELAXED);
		COUNT(run, bytes_received, (uint64_t)got);
		return 0;
	}
	if (got == 0)
		return run_fail(run, ECONNRESET, "the peer closed the connection");
	if (errno != EAGAIN && errno != EINTR)
		return run_fail(run, errno, "the connection broke while receiving: %s", strerror(errno));
	struct pollfd ready = {.fd = channel->in, .events = POLLIN};

	if (poll(&ready, 1, POLL_MS) == 0 && steady_ns() - heard_ns(channel) > run->options->timeout_ms * 1000000ull)
		return run_fail(run, ETIMEDOUT, "the peer was silent for %u ms", run->options->timeout_ms);
	return run_stopping(run) ? -1 : 0;
}

// Fails the run with the error in the peer's FRAME_FAIL. Returns -1.
static int heard_failure(struct channel *channel, struct frame *frame)
{
	char text[400];
	uint32_t code = take_u32(&frame->body);

	take_string(&frame->body, text, sizeof(text));
	__atomic_store_n(&channel->peer_has_failed, 1, __ATOMIC_RELAXED);
	return run_fail_by_peer(channel->run, code < 4096 && !frame->body.bad ? (int)code : EPROTO, text);
}

int channel_receive(struct channel *channel, struct frame *frame)
{
	for (;;) {
		int64_t size = frame_parse(channel->data + channel->first, channel->count, channel->receive_key,
					   channel->receive_number, frame);

		if (size < 0)
			return run_fail(channel->run, EPROTO, "the peer sent damaged or invalid data (message %llu)",
					(unsigned long long)channel->receive_number);
		if (size == 0) {
			if (fill(channel))
				return -1;
			continue;
		}
		channel->first += (size_t)size;
		channel->count -= (size_t)size;
		if (!channel->count)
			channel->first = 0;
		channel->receive_number++;
		if (run_stopping(channel->run))
			return -1;
		if (frame->type == FRAME_FAIL)
			return heard_failure(channel, frame);
		if (frame->type != FRAME_PING)
			return 0;
	}
}

// Tells the peer that this side is alive, if this side has sent nothing for a second. A large directory on a slow disk
// may keep this side silent for long.
static void *ping(void *argument)
{
	struct channel *channel = argument;

	HOLD_LOCK(&channel->lock);
	while (!channel->closing) {
		struct timespec until = steady_in(1000);

		pthread_cond_timedwait(&channel->closed, &channel->lock, &until);
		if (!channel->closing && steady_ns() - channel->last_sent_ns > PING_AFTER_NS &&
		    !run_stopping(channel->run))
			send_locked(channel, FRAME_PING, NULL, 0, NULL, 0);
	}
	return NULL;
}

// Exchanges FRAME_HELLO with the peer, and derives the run's secret and frame keys. `theirs` gets the peer's memo ids.
static int greet(struct channel *channel, int is_source, const struct digest ids[2], struct digest theirs[2])
{
	struct run *run = channel->run;
	struct digest nonces[2] = {{0, 0}, {0, 0}};
	AUTO_BUFFER hello = {0};
	struct frame frame;

	if (getrandom(&nonces[0], sizeof(nonces[0]), 0) != sizeof(nonces[0]))
		return run_fail(run, errno, "the kernel gives no random numbers: %s", strerror(errno));
	put_u64(&hello, CHANNEL_MAGIC);
	put_u16(&hello, PROTOCOL_VERSION);
	put_u8(&hello, (uint8_t)is_source);
	put_digest(&hello, nonces[0]);
	put_digest(&hello, ids[0]);
	put_digest(&hello, ids[1]);
	if (channel_send(channel, FRAME_HELLO, &hello) || channel_receive(channel, &frame))
		return -1;
	uint64_t magic = take_u64(&frame.body);
	uint16_t version = take_u16(&frame.body);
	uint8_t source = take_u8(&frame.body);

	nonces[1] = take_digest(&frame.body);
	theirs[0] = take_digest(&frame.body);
	theirs[1] = take_digest(&frame.body);
	if (frame.type != FRAME_HELLO || frame.body.bad || magic != CHANNEL_MAGIC)
		return run_fail(run, EPROTO, "the peer did not answer as a mirror's comparison does");
	if (version != PROTOCOL_VERSION)
		return run_fail(run, EPROTO,
				"the peer has version %u of the protocol for comparisons, this node has %u", version,
				PROTOCOL_VERSION);
	if (source == is_source)
		return run_fail(run, EPROTO, "both nodes want to %s the files", is_source ? "send" : "receive");
	// Both sides make the same secret: the source's nonce comes first.
	struct digest seed[2] = {nonces[is_source ? 0 : 1], nonces[is_source ? 1 : 0]};

	secret_make(&run->secret, seed, sizeof(seed));
	struct digest keys[2] = {digest_of(&run->secret, "source", 6), digest_of(&run->secret, "target", 6)};

	channel->send_key = keys[is_source ? 0 : 1].low;
	channel->receive_key = keys[is_source ? 1 : 0].low;
	return 0;
}

int channel_open(struct channel *channel, struct run *run, int is_source, const struct digest ids[2],
		 struct digest theirs[2])
{
	memset(channel, 0, sizeof(*channel));
	channel->run = run;
	channel->in = run->options->in_fd;
	channel->out = run->options->out_fd;
	channel->send_key = channel->receive_key = CHANNEL_MAGIC;
	channel->last_heard_ns = steady_ns();
	pthread_mutex_init(&channel->lock, NULL);
	steady_cond_init(&channel->closed);
	channel->in_flags = fcntl(channel->in, F_GETFL);
	channel->out_flags = fcntl(channel->out, F_GETFL);
	if (channel->in_flags < 0 || channel->out_flags < 0 ||
	    fcntl(channel->in, F_SETFL, channel->in_flags | O_NONBLOCK) ||
	    fcntl(channel->out, F_SETFL, channel->out_flags | O_NONBLOCK))
		return run_fail(run, errno, "the connection cannot be used: %s", strerror(errno));
	choose_congestion_control(channel->out);
	channel->data = (unsigned char *)bulk_alloc(READ_BUFFER_BYTES);
	if (!channel->data)
		return run_fail(run, ENOMEM, "out of memory");
	if (greet(channel, is_source, ids, theirs))
		return -1;
	channel->pinging = pthread_create(&channel->pinger, NULL, ping, channel) == 0;
	return channel->pinging ? 0 : run_fail(run, EAGAIN, "threads cannot be started");
}

// Tells the peer why the run failed, if that message can be sent within FAILURE_GRACE_NS.
static void say_failure(struct channel *channel)
{
	struct run *run = channel->run;
	AUTO_BUFFER body = {0};

	put_u32(&body, (uint32_t)run->error->code);
	put_string(&body, run->error->text, strnlen(run->error->text, 390));
	if (!body.failed && !channel->waiting.failed)
		send_locked(channel, FRAME_FAIL, body.data, body.used, NULL, 0);
}

void channel_close(struct channel *channel)
{
	if (!channel->run)
		return;
	{
		HOLD_LOCK(&channel->lock);
		channel->closing = 1;
		pthread_cond_signal(&channel->closed);
	}
	if (channel->pinging)
		pthread_join(channel->pinger, NULL);
	if (run_failed(channel->run))
		say_failure(channel);
	if (channel->out_flags >= 0)
		fcntl(channel->out, F_SETFL, channel->out_flags);
	if (channel->in_flags >= 0)
		fcntl(channel->in, F_SETFL, channel->in_flags);
	free(channel->data);
	free(channel->waiting.data);
	pthread_cond_destroy(&channel->closed);
	pthread_mutex_destroy(&channel->lock);
	memset(channel, 0, sizeof(*channel));
}
