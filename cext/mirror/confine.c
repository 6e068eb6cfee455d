// SPDX-License-Identifier: Apache-2.0
// The *cage* confines the process that applies what the peer sends.
// After mirror_confine() that process sees a file system of its own:
// read-only bind mounts of what programs need, a small tmpfs for temporary files, and of /proc only what confine.py
// names. Most of /proc would lead to the host's files. The process reaches the replicated directory and
// `receiver_folder` only through descriptors that it already has. Their mounts are nosuid and noexec, and ".." does not
// lead out of them. All mounts in the cage are nodev. The process loses its descriptors of other files, but keeps pipes
// and sockets. By file handle it still reaches every file on the replicated directory's file system (see confine.py).
// The process keeps the capabilities that it needs to create files with any owner, mode and attributes. One of them,
// CAP_SYS_ADMIN, is there for attributes trusted.* and security.*, but allows much more, so a seccomp filter refuses
// every system call that is not on a list (callfilter.c).
// Nothing of this can be undone. The process has its own PID namespace from its start (confine.py).
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <linux/capability.h>
#include <linux/securebits.h>
#include "../detached.h"
#include "../parts.h"
#include "../scoped.h"
#include "api.h"
#include "callfilter.h"
#include "inode.h"

#define PLACES 32
// nodev, because a device can be written even on a read-only mount. Not noexec: Python and OpenSSL load libraries
// later.
#define READABLE (MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV)
#define NEW_ROOT "/tmp"
#define SCRATCH	 "size=256m,mode=755"

// CAP_SYS_RESOURCE overrides quotas. They do not limit the primary's data path, so they must not limit the secondary
// either. A container may lack this capability.
static const int kept_capabilities[] = {CAP_CHOWN,   CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER,
					CAP_FSETID,  CAP_MKNOD,	       CAP_SETUID,	    CAP_SETGID,
					CAP_SETFCAP, CAP_SYS_ADMIN,    CAP_SYS_RESOURCE};

// Drops all capabilities but `kept_capabilities` for good, and sets no_new_privs. 0 or -errno.
static int drop_capabilities(void)
{
	struct __user_cap_header_struct head = {.version = _LINUX_CAPABILITY_VERSION_3};
	struct __user_cap_data_struct data[2] = {{0}};
	uint64_t wanted = 0;

	for (size_t i = 0; i < sizeof(kept_capabilities) / sizeof(*kept_capabilities); i++)
		if (kept_capabilities[i] != CAP_SYS_RESOURCE || prctl(PR_CAPBSET_READ, CAP_SYS_RESOURCE) == 1)
			wanted |= 1ull << kept_capabilities[i];
	// The receiver changes its file system user to make an inode, and must not lose its capabilities by that.
	if (prctl(PR_SET_SECUREBITS,
		  SECBIT_NO_SETUID_FIXUP | SECBIT_NO_SETUID_FIXUP_LOCKED | SECBIT_NOROOT | SECBIT_NOROOT_LOCKED))
		return -errno;
	for (int cap = 0; prctl(PR_CAPBSET_READ, cap) >= 0; cap++) {
		if (!(wanted >> cap & 1) && prctl(PR_CAPBSET_DROP, cap))
			return -errno;
	}
	if (prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
		return -errno;
	for (int half = 0; half < 2; half++)
		data[half].effective = data[half].permitted = (uint32_t)(wanted >> 32 * half);
	if (syscall(SYS_capset, &head, data))
		return -errno;
	return prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) ? -errno : 0;
}

// Makes `fd` refer to the same directory in a detached copy of its mount.
static int replace_with_copy(int fd)
{
	int copy = copy_mount(fd, "", 0, NOSUID_NODEV_NOEXEC);
	AUTO_CLOSE int opened = copy < 0 ? copy : openat(copy, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);

	if (copy < 0)
		return copy;
	// `copy` stays open: closing it would end the mount.
	return opened < 0 || dup3(opened, fd, O_CLOEXEC) < 0 ? -errno : 0;
}

// Makes `fd` refer to `empty`, unless `fd` is a pipe or a socket.
//
// One inherited file carries the agent's lock (flock). This process must go on holding that lock, so that a restarted
// agent waits until this process can no longer write to the directory. A mapping holds the lock without a descriptor.
// So this function first maps, with PROT_NONE, each regular file that is open for reading and writing. Without the
// descriptor the process can neither change the file nor release the lock, which it shares with the agent.
static int replace_with_empty(int fd, int empty)
{
	struct statfs fs;
	struct stat st;

	if (fstatfs(fd, &fs) || fstat(fd, &st))
		return -errno;
	if (fs.f_type == PIPEFS_MAGIC || fs.f_type == SOCKFS_MAGIC)
		return 0;
	bool can_be_mapped = S_ISREG(st.st_mode) && (fcntl(fd, F_GETFL) & O_ACCMODE) == O_RDWR;

	if (can_be_mapped && mmap(NULL, 1, PROT_NONE, MAP_PRIVATE, fd, 0) == MAP_FAILED)
		return -errno;
	return dup3(empty, fd, O_CLOEXEC) < 0 ? -errno : 0;
}

// Parses `name` as a decimal number; -1 if it is none. atoi() would need glibc 2.38 at run time if it was built with
// that.
static int number_in(const char *name)
{
	int number = 0;

	for (; *name >= '0' && *name <= '9'; name++)
		number = number * 10 + (*name - '0');
	return *name ? -1 : number;
}

// Replaces inherited descriptors by an empty file, except pipes, sockets and the two directories of `config`. They are
// on the host's mounts: through them the process could change a file's owner, mode and contents, or open the file again
// in /proc/self/fd.
static int give_up_files(const struct confine_config *config)
{
	AUTO_CLOSE int empty = memfd_create("farmd-nothing", MFD_CLOEXEC);
	DIR *list = empty < 0 ? NULL : opendir("/proc/self/fd");
	int error = list ? 0 : -errno;

	for (struct dirent *entry; !error && (entry = readdir(list));) {
		int fd = number_in(entry->d_name);

		if (fd >= 0 && fd != config->root && fd != config->receiver_folder && fd != empty && fd != dirfd(list))
			error = replace_with_empty(fd, empty);
	}
	if (list)
		closedir(list);
	return error;
}

// Opens the replicated directories once more, and installs the seccomp filter. The filter allows open_by_handle_at()
// only with these new descriptors.
static int filter_calls(int root)
{
	static struct parts copy;
	int fd = openat(root, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	int error = fd < 0 ? -errno : parts_open(&copy, fd);

	if (error)
		return error;
	handles_open_through(&copy);
	return callfilter_install(&copy);
}

struct place { // a path of the host that stays visible in the cage
	char path[4096];
	char link[4096]; // the target, if `path` is a symbolic link
	int fd;
};

// Fills in a place's link target, or a read-only copy of its mount. A missing path is no error.
static int copy_from_host(struct place *place)
{
	ssize_t length = readlink(place->path, place->link, sizeof(place->link) - 1);

	place->link[length < 0 ? 0 : length] = 0;
	place->fd = length < 0 ? copy_mount(AT_FDCWD, place->path, 0, READABLE) : -1;
	return place->fd < 0 && length < 0 && place->fd != -ENOENT ? place->fd : 0;
}

// Makes the directories above `path` in the new root.
static int make_path(const char *path)
{
	char at[4200];

	snprintf(at, sizeof(at), NEW_ROOT "%s", path);
	for (char *c = at + strlen(NEW_ROOT) + 1; *c; c++) {
		if (*c != '/')
			continue;
		*c = 0;
		if (mkdir(at, 0755) && errno != EEXIST)
			return -errno;
		*c = '/';
	}
	return 0;
}

// Recreates a place in the new root, as a symbolic link or a mount. 0 or -errno.
static int put_in_cage(const struct place *place)
{
	char at[4200];
	struct stat st;
	int error = make_path(place->path);

	if (error)
		return error;
	snprintf(at, sizeof(at), NEW_ROOT "%s", place->path);
	if (*place->link)
		return symlink(place->link, at) && errno != EEXIST ? -errno : 0;
	if (fstat(place->fd, &st))
		return -errno;
	if ((S_ISDIR(st.st_mode) ? mkdir(at, 0755) : mknod(at, S_IFREG | 0644, 0)) && errno != EEXIST)
		return -errno;
	return put_mount(place->fd, at);
}

// Makes NEW_ROOT the process's root, and detaches the host's file system. 0 or -errno.
static int enter_root(void)
{
	if (mkdir(NEW_ROOT "/tmp", 0700) && errno != EEXIST)
		return -errno;
	if (chdir(NEW_ROOT) || syscall(SYS_pivot_root, ".", ".") || umount2(".", MNT_DETACH) || chdir("/"))
		return -errno;
	return 0;
}

// Builds the cage's root file system and enters it. `readable`: absolute paths, one a line; missing ones are left out.
static int new_root(const char *readable)
{
	AUTO_FREE struct place *places = calloc(PLACES, sizeof(*places));
	int count = 0, error = places ? 0 : -ENOMEM;

	for (const char *line = readable; !error && *line; line += strcspn(line, "\n"), line += *line == '\n') {
		size_t length = strcspn(line, "\n");

		if (count == PLACES || length >= sizeof(places->path))
			error = -E2BIG;
		else if (length) {
			memcpy(places[count].path, line, length);
			error = copy_from_host(&places[count++]);
		}
	}
	if (!error && mount("farmd", NEW_ROOT, "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, SCRATCH))
		error = -errno;
	for (int i = 0; !error && i < count; i++)
		error = places[i].fd < 0 && !*places[i].link ? 0 : put_in_cage(&places[i]);
	for (int i = 0; i < count; i++)
		if (places[i].fd > 0)
			close(places[i].fd);
	return error ? error : enter_root();
}

int mirror_confine(const struct confine_config *config, char *error, int error_size)
{
	const char *doing = "closing inherited files";
	int code = give_up_files(config);

	if (!code) {
		doing = "making a bind mount of the replicated directory";
		// A root over several directories already consists of detached bind mounts.
		code = has_parts(config->root) ? 0 : replace_with_copy(config->root);
	}
	if (!code && config->receiver_folder >= 0)
		code = replace_with_copy(config->receiver_folder);
	if (!code) {
		doing = "making a mount namespace";
		code = leave_mount_namespace();
	}
	if (!code) {
		doing = "changing to its own root file system";
		code = new_root(config->readable);
	}
	if (!code) {
		doing = "dropping capabilities";
		code = drop_capabilities();
	}
	if (!code) {
		doing = "installing the seccomp filter";
		code = filter_calls(config->root);
	}
	if (code)
		snprintf(error, (size_t)error_size, "%s failed: %s", doing, strerror(-code));
	return code;
}
