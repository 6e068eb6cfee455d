// SPDX-License-Identifier: Apache-2.0
// Queues and carries out the fsyncs that come in the stream. Also sets the flag file `untrusted`, and empties the file
// `before`, which holds this node's record from before the resync. The agent reads both files.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>
#include "receiver.h"

// Sets the flag file `untrusted` durably. This works on a full disk, too: the agent has made the flag file
// (flagfile.py), and this only overwrites its start.
void distrust_replica(const struct receiver *receiver)
{
	int folder = receiver->config->receiver_folder;
	AUTO_CLOSE int fd = folder < 0 ? -1 : openat(folder, "untrusted", O_WRONLY | O_CREAT | O_CLOEXEC, 0600);

	if (fd < 0 || pwrite(fd, "yes\n", 4, 0) < 0)
		return;
	fsync(fd);
	fsync(folder);
}

// Empties the file `before`: once the replica changes, the record from before the resync no longer describes it.
int invalidate_old_record(struct receiver *receiver)
{
	int folder = receiver->config->receiver_folder;

	if (receiver->old_record_invalid || folder < 0)
		return 0;
	AUTO_CLOSE int fd = openat(folder, "before", O_WRONLY | O_TRUNC | O_CLOEXEC);

	if (fd < 0 ? errno != ENOENT : fsync(fd))
		return -errno;
	receiver->old_record_invalid = true;
	return 0;
}

// Carries out one fsync, fdatasync or syncfs. Returns 0 or a positive errno.
static int sync_one(const struct receiver *receiver, const struct sync_job *job)
{
	int done;

	if (job->op == WIRE_SYNCFS)
		return -parts_sync(&receiver->parts);
	done = job->data_only ? fdatasync(job->fd) : fsync(job->fd);
	return done ? errno : 0;
}

// Carries out a sync, and returns 0 or a positive errno. The syncs of one file run one after the other, and after a
// failure every sync fails. Else: 1. Two syncs share an open file, and the kernel reports a lost write only to the
// first. 2. The second tells the primary that the write is durable.
static int sync_in_turn(struct receiver *receiver, const struct sync_job *job)
{
	HOLD_LOCK(&receiver->sync_locks[job->fid % SYNC_LOCKS]);
	int code = sync_one(receiver, job);

	if (code)
		atomic_store(&receiver->sync_error, code);
	return atomic_load(&receiver->sync_error);
}

void sync_finish(struct receiver *receiver, struct sync_job *job)
{
	int code = sync_in_turn(receiver, job);

	if (code)
		distrust_replica(receiver);
	if (!send_ack(receiver, code ? ACK_ERROR : ACK_DURABLE, job->seq, job->op, code) && !code)
		note_acked(receiver, job->seq); // what is durable is also applied
	close(job->fd);
	free(job);
}

// Returns whether a queued fsync does all that `frame` asks for. That fsync has not begun, so it covers all writes
// until now.
static bool is_queued(struct receiver *receiver, const struct frame *frame)
{
	HOLD_LOCK(&receiver->threads_lock);
	for (const struct sync_job *job = receiver->jobs; job; job = job->next)
		if (job->fid == frame->fid && job->op == frame->op &&
		    (!job->data_only || frame->flags & WIRE_DATA_ONLY))
			return true;
	return false;
}

int sync_later(struct receiver *receiver, const struct frame *frame, int fd)
{
	struct sync_job *job;

	if (fd >= 0 && !(frame->flags & WIRE_WANT_ACK) && is_queued(receiver, frame)) {
		close(fd);
		return 0;
	}
	job = fd < 0 ? NULL : calloc(1, sizeof(*job));
	if (!job) {
		if (fd >= 0)
			close(fd);
		return fd < 0 ? fd : -ENOMEM;
	}
	*job = (struct sync_job){.seq = frame->seq, .fid = frame->fid, .fd = fd, .op = frame->op};
	job->data_only = frame->flags & WIRE_DATA_ONLY;
	HOLD_LOCK(&receiver->threads_lock);
	*receiver->jobs_end = job;
	receiver->jobs_end = &job->next;
	receiver->job_count++;
	return 0;
}

struct sync_job *sync_next(struct receiver *receiver)
{
	struct sync_job *job = receiver->jobs;

	receiver->jobs = job->next;
	if (!receiver->jobs)
		receiver->jobs_end = &receiver->jobs;
	receiver->job_count--;
	return job;
}

// Carries out the oldest queued fsync if more than MOST_SYNCS wait. In mode async the primary does not wait until a
// queued fsync is done. So the queue needs a limit. Else: 1. The queue grows while this node's disk is slower than the
// primary's. 2. A checkpoint waits in the queue for so long that the primary drops this node.
bool sync_if_behind(struct receiver *receiver)
{
	struct sync_job *job;

	{
		HOLD_LOCK(&receiver->threads_lock);
		if (receiver->job_count <= MOST_SYNCS)
			return false;
		job = sync_next(receiver);
		pthread_cond_broadcast(&receiver->threads_wake);
	}
	sync_finish(receiver, job);
	return true;
}
