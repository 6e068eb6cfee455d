// SPDX-License-Identifier: Apache-2.0
// What all threads of one run share: failures, reports and limits.
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>
#include "run.h"
#include "mapping.h"

void run_open(struct run *run, const struct checksum_options *options, struct checksum_progress *progress,
	      struct checksum_error *error)
{
	memset(run, 0, sizeof(*run));
	memset(error, 0, sizeof(*error));
	run->options = options;
	run->progress = progress;
	run->error = error;
	run->sending.filled_ns = run->reading.filled_ns = steady_ns();
	pthread_mutex_init(&run->lock, NULL);
	mapping_guard();
	if (selection_load(&run->selection, options))
		run_fail(run, ENOMEM, "out of memory");
	int code = -parts_open(&run->parts, options->root_fd);

	if (code)
		run_fail(run, code, "the replicated directories cannot be opened: %s", strerror(code));
}

void run_close(struct run *run)
{
	selection_free(&run->selection);
	parts_close(&run->parts);
	pthread_mutex_destroy(&run->lock);
}

int run_fail(struct run *run, int code, const char *format, ...)
{
	va_list arguments;

	HOLD_LOCK(&run->lock);
	if (!run->failed) {
		run->error->code = code;
		va_start(arguments, format);
		vsnprintf(run->error->text, sizeof(run->error->text), format, arguments);
		va_end(arguments);
	}
	__atomic_store_n(&run->failed, 1, __ATOMIC_RELEASE);
	return -1;
}

int run_fail_by_peer(struct run *run, int code, const char *text)
{
	HOLD_LOCK(&run->lock);
	if (!run->failed) {
		run->error->code = code;
		run->error->is_peers = 1;
		// Do not change these words: an agent of an older release recognises the peer's errors by them.
		snprintf(run->error->text, sizeof(run->error->text), "the peer has stopped: %s", text);
	}
	__atomic_store_n(&run->failed, 1, __ATOMIC_RELEASE);
	return -1;
}

int run_failed(const struct run *run)
{
	return __atomic_load_n(&run->failed, __ATOMIC_ACQUIRE);
}

int run_stopping(struct run *run)
{
	if (run_failed(run))
		return 1;
	if (!__atomic_load_n(&run->progress->stop, __ATOMIC_RELAXED))
		return 0;
	run_fail(run, ECANCELED, "the comparison was cancelled");
	return 1;
}

#define MOST_REPORT_BYTES (256 << 20) // the file with the findings is in memory

void run_report(struct run *run, uint32_t finding, int code, const char *folder, const char *name)
{
	char path[PATH_BYTES + NAME_BYTES];
	int length = snprintf(path, sizeof(path), "%s%s%s", folder, *folder && *name ? "/" : "", name);
	uint32_t head[3] = {(uint32_t)length, finding, (uint32_t)code};
	struct iovec parts[2] = {{head, sizeof(head)}, {path, (size_t)length}};
	ssize_t wrote;

	COUNT(run, files_differing, finding != CHECKSUM_UNREADABLE && finding != CHECKSUM_CHANGING);
	COUNT(run, files_changing, finding == CHECKSUM_CHANGING);
	COUNT(run, errors, finding == CHECKSUM_UNREADABLE);
	if (run->options->report_fd < 0)
		return;
	{
		HOLD_LOCK(&run->lock);
		int fd = run->options->report_fd;

		wrote = lseek(fd, 0, SEEK_CUR) < MOST_REPORT_BYTES ? writev(fd, parts, 2) : 0;
	}
	if (wrote != (ssize_t)(sizeof(head) + (size_t)length))
		run_fail(run, ENOMEM, "no room is left for the list of differences");
}

// Returns whether the caller may send or read `bytes` now. If so, subtracts them from `allowed_bytes`, which may become
// negative: otherwise a piece larger than `burst` would wait forever.
static int limiter_take(struct run *run, struct rate_limiter *limiter, uint64_t rate, size_t bytes)
{
	double burst = (double)rate / 20 + FRAME_MAX; // 50 ms at this rate, plus one frame

	HOLD_LOCK(&run->lock);
	uint64_t now = steady_ns();

	limiter->allowed_bytes += (double)rate * (double)(now - limiter->filled_ns) / 1e9;
	limiter->allowed_bytes = limiter->allowed_bytes > burst ? burst : limiter->allowed_bytes;
	limiter->filled_ns = now;
	int may = limiter->allowed_bytes >= 0;

	limiter->allowed_bytes -= may ? (double)bytes : 0;
	return may;
}

// Waits until the rate limit allows `bytes` more, or the run stops. Reads the limit each time: the caller may change it
// while this waits.
static void pace(struct run *run, struct rate_limiter *limiter, const uint64_t *limit, size_t bytes)
{
	for (;;) {
		uint64_t rate = __atomic_load_n(limit, __ATOMIC_RELAXED);

		if (!rate || run_stopping(run) || limiter_take(run, limiter, rate, bytes))
			return;
		nanosleep(&(struct timespec){.tv_nsec = 2000000}, NULL);
	}
}

void run_pace_sending(struct run *run, size_t bytes)
{
	pace(run, &run->sending, &run->progress->rate_bytes_s, bytes);
}

void run_pace_reading(struct run *run, size_t bytes)
{
	pace(run, &run->reading, &run->progress->read_bytes_s, bytes);
}
