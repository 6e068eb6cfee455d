// SPDX-License-Identifier: Apache-2.0
// Makes the root of a mirror of several directories (../parts.h): a read-only tmpfs in which each directory is
// bind-mounted. A thread builds the root in a mount namespace of its own. So no other process sees it half made, and a
// crash leaves no mount behind. The caller gets a descriptor of the root, which has no path. This needs Linux 5.12.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>
#include "../detached.h"
#include "../parts.h"
#include "api.h"

#define PLACE "/proc" // any directory that is certainly there

struct composing {
	const char *const *names;
	int count;
	int mounts[PARTS_MAX];
	const char *doing;
	int result; // descriptor or -errno
};

// Gives this thread its own mount namespace, and mounts the tmpfs at PLACE. 0 or -errno.
static int own_namespace(struct composing *job)
{
	int error = leave_mount_namespace();

	job->doing = error ? "making a mount namespace" : "mounting a tmpfs to join the directories in";
	if (error)
		return error;
	return mount("farmd", PLACE, "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, "mode=700,size=64k") ? -errno : 0;
}

// Mounts directory `number` under its name in the tmpfs. 0 or -errno.
static int put(struct composing *job, int number)
{
	char path[sizeof(PLACE) + PART_NAME_BYTES + 1];

	job->doing = "mounting a directory in the tmpfs that joins them";
	snprintf(path, sizeof(path), PLACE "/%s", job->names[number]);
	return mkdir(path, 0700) ? -errno : put_mount(job->mounts[number], path);
}

// Returns a descriptor of a read-only, detached copy of the tmpfs with its mounts, or -errno.
static int take_root(struct composing *job)
{
	// Both nodes compare this root like any directory, so its times must be equal on both: they are fixed.
	struct timespec times[2] = {{0, 0}, {0, 0}};

	job->doing = "opening the tmpfs that joins the directories";
	if (utimensat(AT_FDCWD, PLACE, times, 0))
		return -errno;
	return copy_mount(AT_FDCWD, PLACE, AT_RECURSIVE, MOUNT_ATTR_RDONLY);
}

// Builds the root, in a thread of its own. Leaves a descriptor or -errno in the job's `result`.
static void *compose(void *context)
{
	struct composing *job = context;
	int error = own_namespace(job);

	for (int i = 0; !error && i < job->count; i++)
		error = put(job, i);
	job->result = error ? error : take_root(job);
	return NULL;
}

int mirror_compose(const char *const *names, const int *directories, int count, char *error, int error_size)
{
	struct composing job = {.names = names, .doing = "making a bind mount of a directory"};
	pthread_t thread;

	for (; job.count < count && job.count < PARTS_MAX && job.result >= 0; job.count += job.result >= 0)
		job.result = job.mounts[job.count] = copy_mount(directories[job.count], "", 0, NOSUID_NODEV_NOEXEC);
	if (job.result >= 0 && job.count < count)
		job.result = -E2BIG;
	if (job.result >= 0) {
		int code = pthread_create(&thread, NULL, compose, &job);

		if (code)
			job.result = -code;
		else
			pthread_join(thread, NULL);
	}
	for (int i = 0; i < job.count; i++)
		close(job.mounts[i]);
	if (job.result < 0)
		snprintf(error, (size_t)error_size, "%s failed: %s", job.doing, strerror(-job.result));
	return job.result;
}
