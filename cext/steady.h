// SPDX-License-Identifier: Apache-2.0
// Times and waits that do not change when somebody sets the wall clock.
#ifndef FARM_STEADY_H
#define FARM_STEADY_H

#include <pthread.h>
#include <stdint.h>
#include <time.h>

static inline uint64_t steady_ns(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

// Initialises a condition for pthread_cond_timedwait() with a time from steady_in().
static inline void steady_cond_init(pthread_cond_t *cond)
{
	pthread_condattr_t steady;

	pthread_condattr_init(&steady);
	pthread_condattr_setclock(&steady, CLOCK_MONOTONIC);
	pthread_cond_init(cond, &steady);
	pthread_condattr_destroy(&steady);
}

// Returns the time by CLOCK_MONOTONIC that is `ms` from now.
static inline struct timespec steady_in(uint32_t ms)
{
	uint64_t then = steady_ns() + ms * 1000000ull;

	return (struct timespec){(time_t)(then / 1000000000u), (long)(then % 1000000000u)};
}

#endif
