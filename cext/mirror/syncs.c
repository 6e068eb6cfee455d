// SPDX-License-Identifier: Apache-2.0
// Queues and carries out the fsyncs that come in the stream. Also sets the flag file `untrusted`, and empties the file
// `before`; the agent reads both.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>
#include "receiver.h"

// Overwrites the start of the flag file, which needs no room: the agent has made that file (see flagfile.py).
void distrust_copy(const struct receiver *receiver)
{
	int folder = receiver->config->receiver_folder;
	AUTO_CLOSE int fd = folder < 0 ? -1 : openat(folder, "untrusted", O_WRONLY | O_CREAT | O_CLOEXEC, 0600);

	if (fd < 0 || pwrite(fd, "yes\n", 4, 0) < 0)
		return;
	fsync(fd);
	fsync(folder);
}

int note_change(struct receiver *receiver)
{
	int folder = receiver->config->receiver_folder;

	if (receiver->has_changed || folder < 0)
		return 0;
	AUTO_CLOSE int fd = openat(folder, "before", O_WRONLY | O_TRUNC | O_CLOEXEC);

	if (fd < 0 ? errno != ENOENT : fsync(fd))
		return -errno;
	receiver->has_changed = true;
	return 0;
}

static int sync_one(const struct receiver *receiver, const struct sync_job *job)
{
	int done;

	if (job->op == WIRE_SYNCFS)
		return -parts_sync(&receiver->parts);
	done = job->data_only ? fdatasync(job->fd) : fsync(job->fd);
	return done ? errno : 0;
}

void sync_finish(struct receiver *receiver, struct sync_job *job)
{
	int code = sync_one(receiver, job);

	if (code)
		distrust_copy(receiver);
	if (!send_ack(receiver, code ? ACK_ERROR : ACK_DURABLE, job->seq, job->op, code) && !code)
		note_acked(receiver, job->seq); // what is durable is also applied
	close(job->fd);
	free(job);
}

int sync_later(struct receiver *receiver, const struct frame *frame, int fd)
{
	struct sync_job *job = fd < 0 ? NULL : calloc(1, sizeof(*job));

	if (!job) {
		if (fd >= 0)
			close(fd);
		return fd < 0 ? fd : -ENOMEM;
	}
	*job = (struct sync_job){.seq = frame->seq, .fd = fd, .op = frame->op};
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
