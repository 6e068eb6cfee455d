// SPDX-License-Identifier: Apache-2.0
// Threads that take items from one queue.
#ifndef CHECKSUM_POOL_H
#define CHECKSUM_POOL_H

#include <pthread.h>
#include <stddef.h>
#include "run.h"

#define THREADS_MAX 64

// Buffers of one thread, so that they need not be allocated for every file.
struct scratch {
	unsigned char *data;  // IO_SIZE bytes, for contents
	unsigned char *names; // NAMES_SIZE bytes, for getdents64
	struct buffer *out;   // a frame that is being made, or a directory's stamps for the memo
	struct buffer *more;  // extended attributes
};
#define IO_SIZE	   (256u << 10)
#define NAMES_SIZE (64u << 10)

typedef void (*pool_work)(void *context, void *item, struct scratch *scratch);

struct pool;
struct seat { // one thread of a pool
	struct pool *pool;
	pthread_t thread;
	struct scratch scratch;
};

struct pool {
	pthread_mutex_t lock;
	pthread_cond_t filled, drained; // `filled` wakes the threads; `drained` wakes pool_push() and pool_wait()
	struct seat seats[THREADS_MAX];
	unsigned int started, idle, closed; // number of threads; of those that wait for an item; pool_stop() was called
	void **items;			    // a ring
	size_t first, count, room;
	size_t limit;	// a push waits while so many items are in the queue; 0: no limit
	int last_first; // take the newest item first, which keeps the queue of a tree walk short
	pool_work work;
	void *context;
	size_t under_way; // queued or running
};

// Starts up to `threads` threads that call `work` for each item. 0 if at least one thread has started, else -1.
int pool_start(struct pool *pool, unsigned int threads, size_t limit, int last_first, pool_work work, void *context);
// Queues the item for `work`. -1 without memory; the item then stays with the caller.
int pool_push(struct pool *pool, void *item);
// Waits until nothing is queued or running.
void pool_wait(struct pool *pool);
// Finishes what is queued, then ends the threads. To end sooner `work` must ask run_stopping().
void pool_stop(struct pool *pool);
// Allocates one thread's buffers. -1 without memory. The caller must call scratch_free() even after a failure.
int scratch_make(struct scratch *scratch);
void scratch_free(struct scratch *scratch);

#endif
