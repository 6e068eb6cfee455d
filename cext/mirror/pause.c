// SPDX-License-Identifier: Apache-2.0
// Pauses the stream on the secondary for a moment, so that a trial can make a consistent clone of the replica. The
// primary's changes wait meanwhile; send_alive() tells the primary that this process is alive.
// A *trial* is a test start of the application on that clone. A primary that makes its own backup uses the same pause
// and the same pieces (changes.c). No process is both primary and secondary.
//
// In image mode the replica is one file, the *image*, which is too large to be read in that moment. So the trial copies
// the image beforehand. Then it copies again only the pieces of 64 KiB that the receiver has noted as written.
// The receiver notes writes to every file, also in the mirror's other directories, and does not note which file it
// wrote. So the trial may copy a piece of the image that has not changed, which only costs a little time.
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include "../steady.h"
#include "receiver.h"

#define WRITTEN_PIECE  (1u << 16) // bytes
#define WRITTEN_PIECES (1u << 24) // beyond 1 TiB the numbers begin again

// A bit for each piece. note_written() sets the bit after the write. receiver_written() clears it before the trial
// reads the piece. So a write that the trial has missed leaves its bit set for the next receiver_written().
static _Atomic uint64_t written[WRITTEN_PIECES / 64];
static pthread_mutex_t applying = PTHREAD_MUTEX_INITIALIZER; // the thread that holds it may change the replica
// 0: the stream is not paused. receiver_pause() stores it before it takes `applying`, and is_paused() loads it under
// that lock. So no change begins after receiver_pause() has returned, until the pause ends.
static _Atomic uint64_t paused_until_ns;

void set_pause(uint32_t ms)
{
	atomic_store(&paused_until_ns, ms ? steady_ns() + ms * 1000000ull : 0);
}

bool is_paused(void)
{
	uint64_t until_ns;

	while ((until_ns = atomic_load(&paused_until_ns)) > 0) {
		if (steady_ns() < until_ns)
			return true;
		atomic_compare_exchange_strong(&paused_until_ns, &until_ns, 0);
	}
	return false;
}

// Waits until no pause lasts. The caller holds `applying`, which is released meanwhile.
static void await_unpaused(void)
{
	while (is_paused()) {
		LEAVE_LOCK(&applying);
		poll(NULL, 0, 1);
	}
}

int apply_when_unpaused(struct receiver *receiver, int (*apply)(struct receiver *, struct intake *))
{
	HOLD_LOCK(&applying);
	await_unpaused();
	return apply(receiver, &receiver->intake);
}

bool wait_pausable(struct receiver *receiver, bool (*wait)(struct receiver *))
{
	bool result;

	{
		LEAVE_LOCK(&applying);
		result = wait(receiver);
	}
	await_unpaused();
	return result;
}

void receiver_pause(uint32_t ms)
{
	set_pause(ms);
	// Wait until no frame is being applied. The thread that reads the stream (threads.c) holds `applying` while it
	// applies frames. It releases the lock when it has applied them, and in wait_pausable().
	if (ms) {
		HOLD_LOCK(&applying);
	}
}

void note_written(uint64_t offset, uint64_t length)
{
	uint64_t first = offset / WRITTEN_PIECE, last = (offset + length - 1) / WRITTEN_PIECE;

	for (uint64_t piece = first; length && piece <= last && piece - first < WRITTEN_PIECES; piece++)
		atomic_fetch_or(&written[piece % WRITTEN_PIECES / 64], 1ull << piece % 64);
}

uint32_t receiver_written(uint32_t *out, uint32_t room)
{
	uint32_t count = 0;

	for (uint32_t word = 0; word < WRITTEN_PIECES / 64 && count < room; word++) {
		for (uint64_t bits = atomic_load(&written[word]); bits && count < room; bits &= bits - 1) {
			atomic_fetch_and(&written[word], ~(bits & -bits));
			out[count++] = word * 64 + (uint32_t)__builtin_ctzll(bits);
		}
	}
	return count;
}
