// SPDX-License-Identifier: Apache-2.0
// The secondary's threads take turns. One thread reads the stream and applies it. When the reader meets an fsync and
// another thread is free, the free thread becomes the reader, and the old reader does the fsync at once. So changes to
// other files do not wait for the disk, and the fsync does not wait for a thread to wake up. If no thread is free, the
// reader goes on reading, and the fsync waits in a queue. If that queue is full, the reader does an fsync first.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <unistd.h>
#include "../steady.h"
#include "receiver.h"

// The secondary may be silent for twice this time (see send_alive). That must be less than `peer_ms`, after which the
// primary drops a silent peer. farmd/config/mirror/reader.py sees to it.
#define ALIVE_MS 300

// Reads until the stream ends, or until there is an fsync to do and a free thread to read on. Releases threads_lock
// while it reads.
static void read_on(struct receiver *receiver)
{
	bool goes_on = true;

	receiver->reading = true;
	while (goes_on && !(receiver->jobs && receiver->idle)) {
		LEAVE_LOCK(&receiver->threads_lock);
		goes_on = receiver_take_in(receiver);
	}
	receiver->reading = false;
	receiver->ended = !goes_on;
	if (receiver->ended)
		pthread_cond_signal(&receiver->end_wake);
}

// Wakes one thread to read on, and one for each fsync but the first, which this thread does.
static void wake_others(struct receiver *receiver)
{
	if (receiver->ended)
		pthread_cond_broadcast(&receiver->threads_wake);
	for (int i = 0; !receiver->ended && i < receiver->job_count && i < receiver->idle; i++)
		pthread_cond_signal(&receiver->threads_wake);
}

// Works until the stream has ended and every fsync in the queue is done: data that was received should reach the disk.
static void take_turns(struct receiver *receiver)
{
	HOLD_LOCK(&receiver->threads_lock);
	while (!receiver->ended || receiver->jobs) {
		if (!receiver->ended && !receiver->reading) {
			read_on(receiver);
			wake_others(receiver);
		}
		if (receiver->jobs) {
			struct sync_job *job = sync_next(receiver);

			LEAVE_LOCK(&receiver->threads_lock);
			sync_finish(receiver, job);
		} else if (!receiver->ended) {
			receiver->idle++;
			pthread_cond_wait(&receiver->threads_wake, &receiver->threads_lock);
			receiver->idle--;
		}
	}
}

// Wakes every ALIVE_MS, and sends ACK_ALIVE if no other thread has sent an ack since it last woke. So the primary does
// not take this node for silent while the other threads wait for the disk, or the stream is paused.
static void *send_alive(void *context)
{
	struct receiver *receiver = context;
	struct timespec end = steady_in(0);
	unsigned sent = 0;

	prctl(PR_SET_NAME, "mirror-alive");
	HOLD_LOCK(&receiver->threads_lock);
	while (!receiver->ended) {
		if (pthread_cond_timedwait(&receiver->end_wake, &receiver->threads_lock, &end) != ETIMEDOUT)
			continue;
		LEAVE_LOCK(&receiver->threads_lock);
		if (atomic_load(&receiver->acks_sent) == sent)
			send_ack(receiver, ACK_ALIVE, atomic_load(&receiver->acked), 0, 0);
		sent = atomic_load(&receiver->acks_sent);
		end = steady_in(ALIVE_MS);
	}
	return NULL;
}

// Tells threads_start() that a helper thread is ready, or has failed with `error`.
static void count_helper_ready(struct receiver *receiver, int error)
{
	HOLD_LOCK(&receiver->threads_lock);
	receiver->helpers_ready++;
	if (error)
		receiver->helper_error = error;
	pthread_cond_broadcast(&receiver->threads_wake);
}

// Prepares a helper thread, and lets it take turns at reading and syncing.
static void *help(void *context)
{
	struct receiver *receiver = context;
	int error = inode_thread_start(); // this thread must make inodes as the users that the frames name

	prctl(PR_SET_NAME, "mirror-take");
	count_helper_ready(receiver, error);
	if (!error)
		take_turns(receiver);
	return NULL;
}

// Starts the helper threads and send_alive(), and waits until the helpers are ready. Sets `reading`, so that the
// helpers wait until the thread that calls threads_run() leaves them something to do.
int threads_start(struct receiver *receiver)
{
	pthread_mutex_init(&receiver->threads_lock, NULL);
	for (int i = 0; i < SYNC_LOCKS; i++)
		pthread_mutex_init(&receiver->sync_locks[i], NULL);
	pthread_cond_init(&receiver->threads_wake, NULL);
	steady_cond_init(&receiver->end_wake);
	receiver->jobs_end = &receiver->jobs;
	receiver->reading = true;
	while (receiver->helper_count < HELPERS) {
		if (pthread_create(&receiver->helpers[receiver->helper_count], NULL, help, receiver))
			return -EAGAIN;
		receiver->helper_count++;
	}
	if (pthread_create(&receiver->alive, NULL, send_alive, receiver))
		return -EAGAIN;
	HOLD_LOCK(&receiver->threads_lock);
	while (receiver->helpers_ready < receiver->helper_count)
		pthread_cond_wait(&receiver->threads_wake, &receiver->threads_lock);
	return receiver->helper_error;
}

void threads_run(struct receiver *receiver)
{
	{
		HOLD_LOCK(&receiver->threads_lock);
		receiver->reading = false;
	}
	take_turns(receiver);
}

void threads_end(struct receiver *receiver)
{
	{
		HOLD_LOCK(&receiver->threads_lock);
		receiver->ended = true;
		pthread_cond_broadcast(&receiver->threads_wake);
		pthread_cond_signal(&receiver->end_wake);
	}
	for (int i = 0; i < receiver->helper_count; i++)
		pthread_join(receiver->helpers[i], NULL);
	if (receiver->alive)
		pthread_join(receiver->alive, NULL);
}
