// SPDX-License-Identifier: Apache-2.0
// What all threads of one run share: its options, counters, secret, and the first failure.
#ifndef CHECKSUM_RUN_H
#define CHECKSUM_RUN_H

#include <pthread.h>
#include <stdarg.h>
#include "api.h"
#include "digest.h"
#include "selection.h"
#include "../parts.h"
#include "../scoped.h"
#include "../steady.h"

#define FRAME_MAX   (1u << 20) // payload of a frame
#define SEGMENT	    (8u << 20) // most bytes of a file that one request compares, unless it has SEGMENT_ZEROS
#define SMALL_FILE  (1u << 20) // contents up to this size are part of the directory's digest
#define WINDOW	    32u	       // most requests under way
#define PATH_BYTES  32768u     // the longest path below the directory, its 0 included
#define LINK_BYTES  4096u      // the longest text of a symbolic link, its 0 included
#define NAME_BYTES  256u
#define MOST_SWEEPS 3 // a directory that keeps changing is listed at most this many times

// A token bucket: threads wait while `allowed_bytes` is negative. Guarded by the run's lock.
struct rate_limiter {
	double allowed_bytes;
	uint64_t filled_ns; // when `allowed_bytes` was last topped up
};

struct run {
	const struct checksum_options *options;
	struct checksum_progress *progress;
	struct checksum_error *error;
	pthread_mutex_t lock; // guards error, report and limiters
	int failed;	      // set after `error` was filled in, so a thread may read `error` once run_failed() is true
	struct secret secret;
	struct selection selection;
	struct parts parts;
	struct rate_limiter sending, reading;
};

// Adds to a counter of the run's progress. No other memory access depends on it.
#define COUNT(run, field, amount) __atomic_fetch_add(&(run)->progress->field, (amount), __ATOMIC_RELAXED)

void run_open(struct run *run, const struct checksum_options *options, struct checksum_progress *progress,
	      struct checksum_error *error);
void run_close(struct run *run);
// Ends the run with this error, unless it has failed already. Always returns -1.
int run_fail(struct run *run, int code, const char *format, ...) __attribute__((format(printf, 3, 4)));
// Fails the run as run_fail() does, with an error that the peer has sent.
int run_fail_by_peer(struct run *run, int code, const char *text);
int run_failed(const struct run *run);
// Returns whether the run has failed, or the caller wants it to end.
int run_stopping(struct run *run);
// Counts a finding (enum checksum_finding), and writes it to `report_fd` if there is one. `code`: an errno, or 0.
void run_report(struct run *run, uint32_t finding, int code, const char *folder, const char *name);
// Waits until the caller's rate limit allows `bytes` more to be sent.
void run_pace_sending(struct run *run, size_t bytes);
// Waits until the caller's rate limit allows `bytes` more to be read, also from the page cache.
void run_pace_reading(struct run *run, size_t bytes);

#endif
