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

static int own_namespace(struct composing *all)
{
	int error = leave_mount_namespace();

	all->doing = error ? "making a mount namespace" : "mounting a tmpfs to join the directories in";
	if (error)
		return error;
	return mount("farmd", PLACE, "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, "mode=700,size=64k") ? -errno : 0;
}

static int put(struct composing *all, int number)
{
	char at[sizeof(PLACE) + PART_NAME_BYTES + 1];

	all->doing = "mounting a directory in the tmpfs that joins them";
	snprintf(at, sizeof(at), PLACE "/%s", all->names[number]);
	return mkdir(at, 0700) ? -errno : put_mount(all->mounts[number], at);
}

static int take_root(struct composing *all)
{
	// Both nodes compare this root like any directory, so its times must be equal on both: they are fixed.
	struct timespec times[2] = {{0, 0}, {0, 0}};

	all->doing = "opening the tmpfs that joins the directories";
	if (utimensat(AT_FDCWD, PLACE, times, 0))
		return -errno;
	return copy_mount(AT_FDCWD, PLACE, AT_RECURSIVE, MOUNT_ATTR_RDONLY);
}

static void *compose(void *context)
{
	struct composing *all = context;
	int error = own_namespace(all);

	for (int i = 0; !error && i < all->count; i++)
		error = put(all, i);
	all->result = error ? error : take_root(all);
	return NULL;
}

int mirror_compose(const char *const *names, const int *directories, int count, char *error, int error_size)
{
	struct composing all = {.names = names, .doing = "making a bind mount of a directory"};
	pthread_t thread;

	for (; all.count < count && all.count < PARTS_MAX && all.result >= 0; all.count += all.result >= 0)
		all.result = all.mounts[all.count] = copy_mount(directories[all.count], "", 0, NOSUID_NODEV_NOEXEC);
	if (all.result >= 0 && all.count < count)
		all.result = -E2BIG;
	if (all.result >= 0) {
		int code = pthread_create(&thread, NULL, compose, &all);

		if (code)
			all.result = -code;
		else
			pthread_join(thread, NULL);
	}
	for (int i = 0; i < all.count; i++)
		close(all.mounts[i]);
	if (all.result < 0)
		snprintf(error, (size_t)error_size, "%s failed: %s", all.doing, strerror(-all.result));
	return all.result;
}
