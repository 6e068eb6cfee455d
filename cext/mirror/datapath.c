// SPDX-License-Identifier: Apache-2.0
// Starts, stops and steers the primary's data path. api.h describes the mirror_*() functions.
#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <unistd.h>
#include "../bulk.h"
#include "datapath.h"

// Starts a thread with all signals blocked but WAKE_SIGNAL. 0 or -errno.
static int thread_start(pthread_t *thread, void *(*run)(void *), void *context)
{
	sigset_t all, before;
	int error;

	// Python's threads handle signals. The new thread gets only WAKE_SIGNAL, which interrupts a worker's read().
	sigfillset(&all);
	sigdelset(&all, WAKE_SIGNAL);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	error = pthread_create(thread, NULL, run, context);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	return -error;
}

// Starts one FUSE worker thread, and waits until it is ready. 0 or -errno.
static int start_worker(struct mirror *fs)
{
	struct worker *worker = calloc(1, sizeof(*worker));
	int error = -ENOMEM;

	if (!worker)
		return error;
	worker->fs = fs;
	worker->memory = bulk_alloc(REQUEST_BUFFER_BYTES);
	worker->device = worker->memory ? device_clone(fs) : -ENOMEM;
	error = worker->device < 0 ? worker->device : 0;
	fs->devices[fs->workers] = worker->device;
	atomic_fetch_add(&fs->alive, 1);
	if (!error)
		error = thread_start(&fs->threads[fs->workers], device_worker, worker);
	if (error) {
		atomic_fetch_sub(&fs->alive, 1);
		if (worker->device >= 0)
			close(worker->device);
		free(worker->memory);
		free(worker);
		return error;
	}
	fs->workers++;
	TEMP_FAILURE_RETRY(sem_wait(&fs->worker_ready));
	return fs->worker_error;
}

// Initialises the fields, locks and event ring of a new data path. 0 or -errno.
static int prepare(struct mirror *fs, const struct mirror_config *config)
{
	pthread_rwlockattr_t writers_first;

	fs->config = *config;
	fs->mount_point = strdup(config->mount_point);
	fs->patterns = strdup(config->excluded ? config->excluded : "");
	fs->root_fd = fcntl(config->backing, F_DUPFD_CLOEXEC, 3);
	fs->state = config->state;
	fs->ack_mode = config->ack_mode;
	fs->report_round = 1;
	fs->transport.fd = -1;
	fs->device = -1;
	fs->pending_end = &fs->first_pending;
	fs->times_end = &fs->times;
	sem_init(&fs->worker_ready, 0, 0);
	pthread_mutex_init(&fs->stream_lock, NULL);
	pthread_cond_init(&fs->stream_wake, NULL);
	steady_cond_init(&fs->idle_wake);
	pthread_cond_init(&fs->thaw_wake, NULL);
	pthread_mutex_init(&fs->writings_lock, NULL);
	pthread_cond_init(&fs->writings_wake, NULL);
	// changes_lock prefers writers, or a checkpoint could wait forever while changes go on. So a thread must not
	// take this lock twice for reading.
	pthread_rwlockattr_init(&writers_first);
	pthread_rwlockattr_setkind_np(&writers_first, PTHREAD_RWLOCK_PREFER_WRITER_NONRECURSIVE_NP);
	pthread_rwlock_init(&fs->changes_lock, &writers_first);
	if (!fs->mount_point || !fs->patterns || fs->root_fd < 0)
		return fs->root_fd < 0 ? -EBADF : -ENOMEM;
	return events_start(&fs->events);
}

struct mirror *mirror_start(const struct mirror_config *config, char *error, int error_size)
{
	struct mirror *fs = calloc(1, sizeof(*fs));
	int wanted = config->workers < 1 ? 1 : config->workers > MAX_WORKERS ? MAX_WORKERS : config->workers;
	int code;

	snprintf(error, (size_t)error_size, "out of memory");
	if (!fs)
		return NULL;
	fs->events.fd = -1;
	code = prepare(fs, config);
	if (code) {
		snprintf(error, (size_t)error_size, "%s", strerror(-code));
	} else {
		code = inodes_start(fs);
		if (code)
			snprintf(error, (size_t)error_size, "%s: %s",
				 code == -EOPNOTSUPP ? "the directory's file system does not support file handles"
						     : "the directory cannot be opened",
				 strerror(-code));
	}
	if (!code)
		code = device_mount(fs, error, error_size);
	if (code) {
		mirror_free(fs);
		return NULL;
	}
	while (!code && fs->workers < wanted)
		code = start_worker(fs);
	if (!code)
		code = thread_start(&fs->clock, peer_clock, fs);
	if (code) {
		snprintf(error, (size_t)error_size, "threads cannot be started: %s", strerror(-code));
		mirror_stop(fs, 1);
		mirror_free(fs);
		return NULL;
	}
	return fs;
}

// Joins the stream's two threads and closes its socket. The state must not be MIRROR_PAIRED, or they would not end.
static void close_stream(struct mirror *fs)
{
	if (fs->transport.fd < 0)
		return;
	if (fs->sender_on)
		pthread_join(fs->sender, NULL);
	if (fs->ack_thread_on)
		pthread_join(fs->ack_thread, NULL);
	close(fs->transport.fd);
	fs->transport.fd = -1;
	fs->ack_have = 0;
	fs->sender_on = fs->ack_thread_on = false;
}

// Sets the state, and answers with `error` every operation that waits.
// Changes nothing while the state is MIRROR_PAIRED or MIRROR_REFUSING.
static int change_state(struct mirror *fs, int state, int error)
{
	struct pending *list;

	{
		HOLD_LOCK(&fs->stream_lock);
		if (fs->state == MIRROR_PAIRED)
			return -EISCONN;
		if (fs->state == MIRROR_REFUSING)
			return state == MIRROR_REFUSING ? 0 : -ESHUTDOWN;
		fs->state = state;
		fs->report_round++;
		list = peer_take_pending(fs);
	}
	peer_finish(fs, list, error);
	return 0;
}

int mirror_go_alone(struct mirror *fs)
{
	return change_state(fs, MIRROR_ALONE, 0);
}

int mirror_refuse(struct mirror *fs)
{
	return change_state(fs, MIRROR_REFUSING, -EIO);
}

// Drops the list of times that wait to be sent: the resync has sent them.
static void forget_times(struct mirror *fs)
{
	while (fs->times) {
		struct inode *inode = fs->times;

		fs->times = inode->times_next;
		atomic_store(&inode->times_dirty, false);
		inode->refs--;
		inode_retire(fs, inode);
	}
	fs->times_end = &fs->times;
	fs->times_count = 0;
}

// Returns 0 if a stream with this id may begin; -EISCONN while paired, -EINVAL if the id is 0 or not new.
static int check_stream_id(struct mirror *fs, uint64_t stream_id)
{
	HOLD_LOCK(&fs->stream_lock);
	if (fs->state == MIRROR_PAIRED)
		return -EISCONN;
	return !stream_id || stream_id == fs->stream_id ? -EINVAL : 0;
}

// Enters MIRROR_PAIRED and starts the stream's two threads. `*code` gets 0 or -errno.
// Returns the operations that have waited without a peer. The caller may answer them, because the resync has sent their
// changes to the peer. It may answer fsyncs, too: the peer syncs its disk before its replica counts as in sync.
static struct pending *begin_stream(struct mirror *fs, struct transport transport, uint64_t stream_id, uint64_t epoch,
				    int *code)
{
	struct pending *list;

	// Between two changes, so that no change has frames in two streams.
	HOLD_WRITE_LOCK(&fs->changes_lock);
	HOLD_LOCK(&fs->stream_lock);
	fs->transport = transport; // also after a failure: close_stream() closes it
	if (fs->state == MIRROR_REFUSING) {
		*code = -ESHUTDOWN;
		return NULL;
	}
	forget_times(fs);
	fs->stream_id = stream_id;
	fs->epoch = epoch;
	fs->seq = 0;
	fs->slow = fs->full = false;
	fs->report_round++;
	fs->pinged_ns = steady_ns();
	list = peer_take_pending(fs);
	fs->state = MIRROR_PAIRED;
	event_say(fs, MIRROR_EVENT_ATTACHED, 0, "");
	*code = thread_start(&fs->sender, peer_sender, fs);
	fs->sender_on = !*code;
	if (!*code)
		*code = thread_start(&fs->ack_thread, peer_acks, fs);
	fs->ack_thread_on = !*code;
	if (*code)
		drop_peer(fs, -*code, "this node cannot start the threads that talk to the peer");
	return list;
}

int mirror_attach(struct mirror *fs, int fd, struct mirror_tls *tls, uint64_t stream_id, uint64_t epoch)
{
	int code = check_stream_id(fs, stream_id);

	if (code)
		return code;
	close_stream(fs);
	fd = fcntl(fd, F_DUPFD_CLOEXEC, 3);
	if (fd < 0)
		return -errno;
	transport_prepare(fd);
	peer_finish(fs, begin_stream(fs, (struct transport){fd, tls}, stream_id, epoch, &code), 0);
	if (code) // now, because the caller frees `tls`
		close_stream(fs);
	return code;
}

int mirror_await_acks(struct mirror *fs, uint32_t timeout_ms)
{
	struct timespec end = steady_in(timeout_ms);
	int code = 0;

	times_send_all(fs);
	HOLD_LOCK(&fs->stream_lock);
	if (fs->state == MIRROR_PAIRED)
		stream_ping(fs);
	while (fs->state == MIRROR_PAIRED && !stream_idle(fs) && !code)
		code = -pthread_cond_timedwait(&fs->idle_wake, &fs->stream_lock, &end);
	return fs->state == MIRROR_PAIRED ? code : -ENOTCONN;
}

void mirror_detach(struct mirror *fs)
{
	{
		HOLD_LOCK(&fs->stream_lock);
		drop_peer(fs, 0, "detached");
	}
	close_stream(fs);
}

// Starts a new round of reports, between two changes. Returns the number of the last event that the checkpoint covers.
// 0: there is no peer.
static uint64_t begin_checkpoint(struct mirror *fs)
{
	HOLD_WRITE_LOCK(&fs->changes_lock);
	HOLD_LOCK(&fs->stream_lock);
	if (fs->state != MIRROR_PAIRED)
		return 0;
	fs->report_round++;
	return fs->events.number ? fs->events.number : 1;
}

int mirror_checkpoint(struct mirror *fs)
{
	struct change change = {.frame = {.op = WIRE_SYNCFS, .flags = WIRE_WANT_ACK}, .inode = fs->root};
	int code;

	change.checkpoint = begin_checkpoint(fs);
	if (!change.checkpoint)
		return -ENOTCONN;
	// Send the waiting modification times first, so that the peer's sync covers them.
	times_send_all(fs);
	code = event_after_sync(fs, parts_sync(&fs->parts));
	// The peer syncs after this node, so its answer means that both disks have everything.
	if (!code)
		stream_change(fs, &change);
	return code;
}

void mirror_report_again(struct mirror *fs)
{
	HOLD_WRITE_LOCK(&fs->changes_lock);
	HOLD_LOCK(&fs->stream_lock);
	event_put(fs, &(struct mirror_event){.kind = MIRROR_EVENT_REPORTING_AGAIN});
	fs->report_round++;
}

void mirror_freeze(struct mirror *fs)
{
	{
		HOLD_LOCK(&fs->stream_lock);
		fs->frozen = !atomic_load(&fs->stopping);
		fs->frozen_ns = steady_ns();
	}
	// Waits for the changes that are under way. Any later one sees `frozen` and waits.
	HOLD_WRITE_LOCK(&fs->changes_lock);
}

void mirror_thaw(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	fs->frozen = false;
	pthread_cond_broadcast(&fs->thaw_wake);
}

void mirror_read_stats(struct mirror *fs, struct mirror_stats *stats)
{
	HOLD_LOCK(&fs->stream_lock);
	*stats = fs->stats;
	stats->state = fs->state;
	stats->lag_bytes = fs->lag_bytes;
	stats->lag_frames = fs->lag_frames;
	stats->changes_answered = atomic_load(&fs->changes_answered);
	stats->changes_ns = atomic_load(&fs->changes_ns);
	stats->syncs_answered = atomic_load(&fs->syncs_answered);
	stats->syncs_ns = atomic_load(&fs->syncs_ns);
}

int mirror_stop(struct mirror *fs, int force)
{
	int code;

	mirror_thaw(fs);
	// With `force`, do not try a plain unmount, because the file system is also bind-mounted at each replicated
	// directory. Else: 1. The plain unmount succeeds while programs still use those mounts. 2. Their operations go
	// on waiting for a peer that is gone.
	code = force ? -EBUSY : device_unmount(fs, 0);
	if (code && code != -EINVAL && code != -ENOTCONN) {
		if (!force)
			return code;
		// Operations that wait for a lost peer must be answered before device_abort(). A peer that has applied
		// everything stays attached: this node may be about to hand over to it.
		if (mirror_await_acks(fs, 1000)) {
			mirror_detach(fs);
			mirror_refuse(fs);
		}
		device_abort(fs);
	}
	if (atomic_load(&fs->alive))
		mirror_await_acks(fs, 5000);
	atomic_store(&fs->stopping, true);
	return 0;
}

void mirror_free(struct mirror *fs)
{
	atomic_store(&fs->stopping, true);
	{
		HOLD_LOCK(&fs->events.lock);
		fs->events.closed = true;
		pthread_cond_broadcast(&fs->events.wake);
	}
	device_stop_workers(fs);
	if (fs->clock)
		pthread_join(fs->clock, NULL);
	mirror_detach(fs);
	peer_finish(fs, peer_take_pending(fs), -EIO);
	stream_drop_queue(fs);
	// Close the devices only now: an operation that waited for the peer is answered through the device of its
	// worker.
	for (int i = 0; i < fs->workers; i++)
		close(fs->devices[i]);
	if (fs->device >= 0)
		close(fs->device);
	inodes_free(fs);
	events_free(&fs->events);
	if (fs->root_fd >= 0)
		close(fs->root_fd);
	free(fs->names);
	free(fs->mount_point);
	free(fs->patterns);
	free(fs);
}
