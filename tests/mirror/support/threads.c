// SPDX-License-Identifier: Apache-2.0
// Tests the receiver's threads with a primary that writes and syncs at once: threads DIRECTORY
// This file replaces fdatasync(). At first it does not return, and the receiver must go on reading the stream. Then
// comes a storm of writes and syncs. Every sync must be answered once, every write applied, and the files must be what
// was sent. Prints what is wrong. It also replaces clock_gettime(): the wall clock is an hour ahead of the kernel's, as
// if somebody had set that back. And it replaces poll() and pwrite(), to pause a receiver that waits for frames or for
// room on its disk.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include "api.h"
#include "wire.h"

#define STREAM_ID 7
#define EPOCH	  3
#define FILES	  4
#define FIRST	  2 // the fid of the first file
#define ROOM	  8192
#define FRAMES	  20000
#define SYNCS	  5
#define PILE	  100	// more syncs than the receiver queues
#define SILENCE	  20000 // ms: then something hangs

static atomic_bool shut, full, stuck, polling;
static atomic_int entered;
static int line; // our end
static uint64_t seq, applied;
static int alive; // how often the receiver said that it lives
static bool said_full;
static unsigned char answered[FRAMES + 64], is_sync[FRAMES + 64], is_optional[FRAMES + 64];
static unsigned char shadow[FILES][ROOM];

int fdatasync(int fd)
{
	(void)fd;
	atomic_fetch_add(&entered, 1);
	while (atomic_load(&shut))
		usleep(1000);
	for (int i = 0; i < rand() % 4; i++)
		sched_yield();
	return 0;
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
	long code = syscall(SYS_clock_gettime, clock, now);

	if (clock == CLOCK_REALTIME)
		now->tv_sec += 3600;
	return (int)code;
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset)
{
	errno = ENOSPC;
	return atomic_load(&full) ? -1 : syscall(SYS_pwrite64, fd, data, size, offset);
}

// While `stuck`, the receiver's long waits do not end. They are the ones with two descriptors.
int poll(struct pollfd *fds, nfds_t count, int timeout_ms)
{
	struct timespec time = {timeout_ms / 1000, timeout_ms % 1000 * 1000000L};

	for (; count == 2 && timeout_ms > 2 && atomic_load(&stuck); usleep(1000))
		atomic_store(&polling, true);
	return ppoll(fds, count, timeout_ms < 0 ? NULL : &time, NULL);
}

static void fail(const char *what)
{
	printf("%s\n", what);
	fflush(stdout);
	_exit(1);
}

static uint64_t emit(struct frame frame, const void *payload, size_t size)
{
	char whole[sizeof(frame) + 512];

	frame.magic = WIRE_MAGIC;
	frame.epoch = EPOCH;
	frame.seq = ++seq;
	frame.size = (uint32_t)size;
	frame.sum = wire_frame_sum(STREAM_ID, &frame, wire_hash(STREAM_ID, payload, size));
	memcpy(whole, &frame, sizeof(frame));
	memcpy(whole + sizeof(frame), payload, size);
	if (send(line, whole, sizeof(frame) + size, MSG_NOSIGNAL) != (ssize_t)(sizeof(frame) + size))
		fail("the receiver went away");
	return seq;
}

static uint64_t emit_sync(int file)
{
	struct frame frame = {
	    .op = WIRE_SYNC, .flags = WIRE_WANT_ACK | WIRE_DATA_ONLY, .fid = (uint64_t)(FIRST + file)};

	is_sync[seq + 1] = 1;
	return emit(frame, "", 0);
}

static uint64_t emit_write(int file, bool waits)
{
	unsigned char data[256];
	size_t size = 1 + (size_t)rand() % sizeof(data), offset = (size_t)rand() % (ROOM - sizeof(data));

	for (size_t i = 0; i < size; i++)
		data[i] = (unsigned char)rand();
	memcpy(shadow[file] + offset, data, size);
	return emit((struct frame){.op = WIRE_WRITE,
				   .flags = waits ? WIRE_WANT_ACK : 0,
				   .fid = (uint64_t)(FIRST + file),
				   .offset = offset,
				   .length = size},
		    data, size);
}

// Takes one acknowledgement if there is one within the time. Whether.
static bool take_ack(int timeout_ms)
{
	struct pollfd ready = {.fd = line, .events = POLLIN};
	struct ack ack;

	if (poll(&ready, 1, timeout_ms) != 1)
		return false;
	if (recv(line, &ack, sizeof(ack), MSG_WAITALL) != sizeof(ack))
		return false;
	if (ack.magic != ACK_MAGIC || ack.sum != wire_ack_sum(STREAM_ID, &ack) || ack.kind == ACK_ERROR ||
	    ack.seq > seq)
		fail("an acknowledgement that means nothing");
	alive += ack.kind == ACK_ALIVE;
	said_full |= ack.code == ENOSPC;
	if (ack.seq > applied)
		applied = ack.seq;
	if (ack.kind == ACK_DURABLE && (!is_sync[ack.seq] || answered[ack.seq]++))
		fail("a sync was answered twice, or what is none");
	return true;
}

static void wait_for_applied(uint64_t wanted)
{
	while (applied < wanted)
		if (!take_ack(SILENCE))
			fail("a frame is not acknowledged");
}

static void wait_for_syncs(void)
{
	for (uint64_t at = 1; at <= seq; at++)
		while (is_sync[at] && !is_optional[at] && !answered[at])
			if (!take_ack(SILENCE))
				fail("a sync is not acknowledged");
}

static void while_the_disk_hangs(void)
{
	atomic_store(&shut, true);
	for (int i = 0; i < SYNCS; i++)
		emit_sync(i % FILES);
	while (atomic_load(&entered) < 2)
		usleep(1000);
	wait_for_applied(emit_write(0, true));
	for (uint64_t at = 1; at <= seq; at++)
		if (answered[at])
			fail("a sync was answered before it was done");
	for (int before = alive; alive < before + 2;)
		if (!take_ack(SILENCE))
			fail("the receiver does not say that it lives");
	atomic_store(&shut, false);
	wait_for_syncs();
}

// Syncs of one file for which nobody waits do not fill the queue. Other syncs do, and then the receiver reads no more.
static void while_syncs_pile_up(void)
{
	uint64_t write;

	atomic_store(&shut, true);
	for (int i = 0; i < PILE; i++)
		emit((struct frame){.op = WIRE_SYNC, .flags = WIRE_DATA_ONLY, .fid = FIRST}, "", 0);
	memset(is_sync + seq - PILE + 1, 1, PILE);
	memset(is_optional + seq - PILE + 1, 1, PILE);
	wait_for_applied(emit_write(0, true));
	for (int i = 0; i < PILE; i++)
		emit_sync(i % FILES);
	write = emit_write(0, true);
	for (int before = alive; alive < before + 2;)
		if (!take_ack(SILENCE) || applied >= write)
			fail("the receiver queues syncs without limit, or is silent");
	alarm(SILENCE / 1000);
	receiver_pause(SILENCE);
	receiver_pause(0);
	alarm(0);
	atomic_store(&shut, false);
	wait_for_applied(write);
	wait_for_syncs();
}

// The alarm ends this program if the pause waits for the receiver.
static void pause_while_it_waits(bool for_room)
{
	uint64_t write = 0;

	atomic_store(&full, for_room);
	if (for_room) {
		write = emit_write(0, true);
		while (!said_full)
			if (!take_ack(SILENCE))
				fail("the receiver does not say that its disk is full");
	}
	atomic_store(&polling, false);
	atomic_store(&stuck, true);
	while (!atomic_load(&polling))
		usleep(1000);
	alarm(SILENCE / 1000);
	receiver_pause(10 * SILENCE);
	alarm(0);
	atomic_store(&full, false);
	atomic_store(&stuck, false);
	if (!for_room)
		write = emit_write(0, true);
	for (int before = alive; alive < before + 3;)
		if (!take_ack(SILENCE) || applied >= write)
			fail("the paused receiver is silent, or applies a frame");
	receiver_pause(0);
	wait_for_applied(write);
}

static void storm(void)
{
	uint64_t waits_for = 0;

	while (seq < FRAMES) {
		int file = rand() % FILES;

		if (rand() % 3 == 0)
			emit_sync(file);
		else if (rand() % 2)
			waits_for = emit_write(file, true);
		else
			emit_write(file, false);
		if (rand() % 50 == 0)
			wait_for_applied(waits_for);
		while (take_ack(0))
			;
	}
	wait_for_applied(waits_for);
	wait_for_syncs();
}

static void *receive(void *context)
{
	struct receiver_config *config = context;
	struct receiver_result result;

	if (receiver_run(config, &result))
		fail(result.text);
	return NULL;
}

static void compare(int root)
{
	for (int file = 0; file < FILES; file++) {
		char name[2] = {(char)('a' + file), 0};
		unsigned char data[ROOM] = {0};
		int fd = openat(root, name, O_RDONLY);

		if (fd < 0 || pread(fd, data, ROOM, 0) < 0 || memcmp(data, shadow[file], ROOM))
			fail("a file is not what was sent");
		close(fd);
	}
}

int main(int count, char **words)
{
	int ends[2];
	pthread_t thread;

	if (count != 2 || socketpair(AF_UNIX, SOCK_STREAM, 0, ends))
		return 3;
	int root = open(words[1], O_RDONLY | O_DIRECTORY);
	struct receiver_config config = {
	    .backing = root, .fd = ends[0], .stop_fd = -1, .stream_id = STREAM_ID, .epoch = EPOCH};

	config.receiver_folder = -1;
	srand(1);
	line = ends[1];
	pthread_create(&thread, NULL, receive, &config);
	for (int file = 0; file < FILES; file++) {
		char name = (char)('a' + file);

		emit(
		    (struct frame){
			.op = WIRE_CREATE, .fid = 1, .other = (uint64_t)(FIRST + file), .mode = 0600, .name_len = 1},
		    &name, 1);
	}
	while_the_disk_hangs();
	while_syncs_pile_up();
	pause_while_it_waits(false);
	pause_while_it_waits(true);
	storm();
	shutdown(line, SHUT_WR);
	pthread_join(thread, NULL);
	compare(root);
	return 0;
}
