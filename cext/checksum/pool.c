// SPDX-License-Identifier: Apache-2.0
// Threads that take items from one queue.
#include <stdlib.h>
#include <string.h>
#include "../bulk.h"
#include "bytes.h"
#include "pool.h"

int scratch_make(struct scratch *scratch)
{
	scratch->data = (unsigned char *)bulk_alloc(IO_SIZE);
	scratch->names = (unsigned char *)bulk_alloc(NAMES_SIZE);
	scratch->out = calloc(1, sizeof(*scratch->out));
	scratch->more = calloc(1, sizeof(*scratch->more));
	return scratch->data && scratch->names && scratch->out && scratch->more ? 0 : -1;
}

void scratch_free(struct scratch *scratch)
{
	free(scratch->data);
	free(scratch->names);
	if (scratch->out)
		free(scratch->out->data);
	if (scratch->more)
		free(scratch->more->data);
	free(scratch->out);
	free(scratch->more);
}

// Takes the oldest item off the queue, or the newest with `last_first`. The caller holds the pool's lock.
static void *pop(struct pool *pool)
{
	size_t at = pool->first;

	if (pool->last_first)
		at = (pool->first + pool->count - 1) % pool->room;
	else
		pool->first = (pool->first + 1) % pool->room;
	pool->count--;
	return pool->items[at];
}

// Runs `work` on items until the pool is closed and empty. The body of a pool's thread.
static void *take_items(void *argument)
{
	struct seat *seat = argument;
	struct pool *pool = seat->pool;

	HOLD_LOCK(&pool->lock);
	for (;;) {
		while (!pool->count && !pool->closed) {
			pool->idle++;
			pthread_cond_wait(&pool->filled, &pool->lock);
			pool->idle--;
		}
		if (!pool->count)
			return NULL;
		void *item = pop(pool);
		int wake = pool->limit && pool->count == pool->limit - 1;

		{
			LEAVE_LOCK(&pool->lock);
			if (wake)
				pthread_cond_broadcast(&pool->drained);
			pool->work(pool->context, item, &seat->scratch);
		}
		if (--pool->under_way == 0)
			pthread_cond_broadcast(&pool->drained);
	}
}

int pool_start(struct pool *pool, unsigned int threads, size_t limit, int last_first, pool_work work, void *context)
{
	memset(pool, 0, sizeof(*pool));
	pool->limit = limit;
	pool->last_first = last_first;
	pool->work = work;
	pool->context = context;
	pthread_mutex_init(&pool->lock, NULL);
	pthread_cond_init(&pool->filled, NULL);
	pthread_cond_init(&pool->drained, NULL);
	while (pool->started < threads && pool->started < THREADS_MAX) {
		struct seat *seat = &pool->seats[pool->started];

		seat->pool = pool;
		if (scratch_make(&seat->scratch) || pthread_create(&seat->thread, NULL, take_items, seat)) {
			scratch_free(&seat->scratch);
			break;
		}
		pool->started++;
	}
	return pool->started ? 0 : -1;
}

// Doubles the room of the queue. -1 without memory.
static int grow(struct pool *pool)
{
	size_t room = pool->room ? pool->room * 2 : 64;
	void **items = malloc(room * sizeof(*items));

	if (!items)
		return -1;
	for (size_t i = 0; i < pool->count; i++)
		items[i] = pool->items[(pool->first + i) % pool->room];
	free(pool->items);
	pool->items = items;
	pool->first = 0;
	pool->room = room;
	return 0;
}

int pool_push(struct pool *pool, void *item)
{
	int wake;

	{
		HOLD_LOCK(&pool->lock);
		while (pool->limit && pool->count >= pool->limit)
			pthread_cond_wait(&pool->drained, &pool->lock);
		if (pool->count == pool->room && grow(pool))
			return -1;
		pool->items[(pool->first + pool->count++) % pool->room] = item;
		pool->under_way++;
		wake = pool->idle > 0;
	}
	if (wake) // after the lock is free, or the other thread would wake up only to wait for it
		pthread_cond_signal(&pool->filled);
	return 0;
}

void pool_wait(struct pool *pool)
{
	HOLD_LOCK(&pool->lock);
	while (pool->under_way)
		pthread_cond_wait(&pool->drained, &pool->lock);
}

void pool_stop(struct pool *pool)
{
	if (!pool->work)
		return;
	{
		HOLD_LOCK(&pool->lock);
		pool->closed = 1;
		pthread_cond_broadcast(&pool->filled);
	}
	for (unsigned int i = 0; i < pool->started; i++) {
		pthread_join(pool->seats[i].thread, NULL);
		scratch_free(&pool->seats[i].scratch);
	}
	free(pool->items);
	pthread_cond_destroy(&pool->filled);
	pthread_cond_destroy(&pool->drained);
	pthread_mutex_destroy(&pool->lock);
	memset(pool, 0, sizeof(*pool));
}
