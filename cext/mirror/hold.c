// SPDX-License-Identifier: Apache-2.0
// Pauses the stream on the secondary for a moment, so that a trial can make a consistent clone of the copy. The
// primary's changes wait meanwhile; say_alive() tells the primary that this process lives.
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include "../steady.h"
#include "receiver.h"

static pthread_mutex_t applying = PTHREAD_MUTEX_INITIALIZER; // the thread that holds it may change the copy
static _Atomic uint64_t held_until_ns;			     // 0: it is not held

void apply_begin(void)
{
	uint64_t until_ns;

	pthread_mutex_lock(&applying);
	while ((until_ns = atomic_load(&held_until_ns)) > 0) {
		if (steady_ns() >= until_ns) {
			atomic_compare_exchange_strong(&held_until_ns, &until_ns, 0);
			continue;
		}
		pthread_mutex_unlock(&applying);
		poll(NULL, 0, 1);
		pthread_mutex_lock(&applying);
	}
}

void apply_end(void)
{
	pthread_mutex_unlock(&applying);
}

void receiver_hold(uint32_t ms)
{
	atomic_store(&held_until_ns, ms ? steady_ns() + ms * 1000000ull : 0);
	if (ms) { // Waits for the change that is under way.
		pthread_mutex_lock(&applying);
		pthread_mutex_unlock(&applying);
	}
}
