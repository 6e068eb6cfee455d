// SPDX-License-Identifier: Apache-2.0
// Changes the target's tree.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>
#include "../holes.h"
#include "../metadata.h"
#include "apply.h"

// Creates an empty entry of the wanted type in `folder`. 0, or -1 and errno.
static int make(int folder, const struct entry_message *wanted)
{
	uint32_t type = wanted->meta.mode & S_IFMT;
	int fd;

	switch (type) {
	case S_IFREG:
		fd = openat(folder, wanted->name, O_WRONLY | O_CREAT | O_EXCL | O_NOFOLLOW | O_CLOEXEC, 0600);
		if (fd < 0)
			return -1;
		return close(fd);
	case S_IFDIR:
		return make_directory(folder, wanted->name);
	case S_IFLNK:
		return symlinkat(wanted->link_text, folder, wanted->name);
	default:
		return mknodat(folder, wanted->name, type | 0600, makedev(wanted->meta.major, wanted->meta.minor));
	}
}

int apply_make(const struct keeper *keeper, int folder, const struct entry_message *wanted)
{
	if (keep_name(keeper, KEEP_NAME, folder, wanted->name) || make(folder, wanted))
		return -1;
	return keep_name(keeper, KEEP_MADE, folder, wanted->name);
}

struct deletion {
	struct run *run;
	char first[NAME_BYTES]; // the first directory that delete_unless_folder() has met
};

// Deletes an entry that is not a directory; stops at the first directory.
static int delete_unless_folder(void *context, int folder, const struct entry *entry, struct scratch *scratch)
{
	struct deletion *deletion = context;

	(void)scratch;
	if (run_stopping(deletion->run)) {
		errno = ECANCELED;
		return -1;
	}
	if (entry->local.mount_root) {
		errno = EBUSY;
		return -1;
	}
	if (S_ISDIR(entry->meta.mode)) {
		memcpy(deletion->first, entry->name, entry->name_length + 1);
		return 1;
	}
	return unlinkat(folder, entry->name, 0) && errno != ENOENT ? -1 : 0;
}

// Shortens the path of the directory `name` in `folder`: moves it directly into `top`, under a new name. `top` is the
// directory that delete_tree() empties. 1, or -1 and errno.
static int lift(int root, const char *top, int folder, const char *name)
{
	AUTO_CLOSE int to = tree_open_folder(root, top);
	char lifted[32];

	for (unsigned int number = 0; to >= 0; number++) {
		snprintf(lifted, sizeof(lifted), "deep-%u", number);
		if (!renameat2(folder, name, to, lifted, RENAME_NOREPLACE))
			return 1;
		if (errno != EEXIST)
			break;
	}
	return -1;
}

// Deletes what is in `path` until it meets a directory, whose name it appends to `path`; if that would be too long, it
// calls lift() instead. 1: it met a directory; 0: nothing is left in `path`; -1 and errno.
static int go_down(struct run *run, int root, const char *top, char path[PATH_BYTES], struct scratch *scratch)
{
	struct deletion deletion = {.run = run};
	const char *first = deletion.first;
	AUTO_CLOSE int fd = tree_open_folder(root, path);
	int result = fd < 0 ? -1 : tree_each(fd, scratch, delete_unless_folder, &deletion);
	size_t length = strlen(path);

	if (result != 1)
		return result;
	if (length + 1 + strlen(first) >= PATH_BYTES)
		return lift(root, top, fd, first);
	sprintf(path + length, "/%s", first);
	return 1;
}

// Deletes the empty directory `path`, and takes its name off `path`.
static int go_up(int root, char path[PATH_BYTES])
{
	char *slash = strrchr(path, '/');

	*slash = 0;
	AUTO_CLOSE int fd = tree_open_folder(root, path);

	return fd < 0 || (unlinkat(fd, slash + 1, AT_REMOVEDIR) && errno != ENOENT) ? -1 : 0;
}

// Deletes all below `name`. Goes down to a directory that holds no other, deletes it, and goes on one level up. So it
// needs no recursion and keeps no directories open. `name` must be a single name in `parent`. Then the path
// at which lift() puts a directory always fits into PATH_BYTES.
static int delete_tree(struct run *run, int parent, const char *name, struct scratch *scratch)
{
	char at[PATH_BYTES];
	size_t name_length = strlen(name);

	memcpy(at, name, name_length + 1);
	for (;;) {
		int result = go_down(run, parent, name, at, scratch);

		if (result < 0 || (result == 0 && strlen(at) == name_length))
			return result;
		if (result == 0 && go_up(parent, at))
			return -1;
	}
}

int apply_delete(struct run *run, int folder, const char *name, int is_folder, struct scratch *scratch)
{
	if (keep_name(run->options->keeper, KEEP_REMOVED, folder, name))
		return -1;
	if (is_folder && delete_tree(run, folder, name, scratch))
		return -1;
	return unlinkat(folder, name, is_folder ? AT_REMOVEDIR : 0) && errno != ENOENT ? -1 : 0;
}

// Makes a directory at `path`, whose last part is `name`. If something else is there, deletes that first.
static int make_folder(const struct keeper *keeper, int root, const char *path, const char *name, folder_made made,
		       void *context)
{
	size_t above = name > path ? (size_t)(name - path) - 1 : 0;
	char parent[PATH_BYTES] = "";
	struct entry entry;

	memcpy(parent, path, above);
	AUTO_CLOSE int fd = tree_open_folder(root, parent);
	int exists = fd >= 0 && tree_stat(fd, name, &entry) == 0;

	if (exists && S_ISDIR(entry.meta.mode))
		return 0;
	if (fd < 0 || keep_name(keeper, KEEP_REMOVED, fd, name) || (exists && unlinkat(fd, name, 0) && errno != ENOENT))
		return -1;
	if (make_directory(fd, name) ? errno != EEXIST : keep_name(keeper, KEEP_MADE, fd, name))
		return -1;
	made(context, path, exists);
	return 0;
}

int apply_folder(const struct keeper *keeper, int root, const char *folder, folder_made made, void *context)
{
	char path[PATH_BYTES], *slash;
	int fd = tree_open_folder(root, folder);

	if (fd >= 0 || (errno != ENOENT && errno != ENOTDIR && errno != ELOOP))
		return fd;
	memcpy(path, folder, strlen(folder) + 1);
	for (char *name = path; name; name = slash ? slash + 1 : NULL) {
		slash = strchr(name, '/');
		if (slash)
			*slash = 0;
		if (make_folder(keeper, root, path, name, made, context))
			return -1;
		if (slash)
			*slash = '/';
	}
	return tree_open_folder(root, folder);
}

int apply_meta(int fd, const struct meta *meta, const struct buffer *xattrs)
{
	struct timespec times[2] = {{.tv_nsec = UTIME_OMIT}, {.tv_sec = meta->mtime_s, .tv_nsec = meta->mtime_ns}};

	if (give_owner(fd, meta->uid, meta->gid))
		return -1;
	if (xattrs && xattrs_write(fd, xattrs))
		return -1;
	if (!S_ISLNK(meta->mode) && give_mode(fd, meta->mode))
		return -1;
	return give_times(fd, times);
}

int apply_link(int root, const char *path, uint64_t inode, int folder, const char *name)
{
	struct entry entry;
	AUTO_CLOSE int fd = tree_open_file(root, path, O_PATH);

	if (fd < 0 || tree_stat(fd, "", &entry))
		return -1;
	if (entry.local.inode != inode) {
		errno = ESTALE;
		return -1;
	}
	return linkat(AT_FDCWD, proc_path(fd).text, folder, name, AT_SYMLINK_FOLLOW);
}

int apply_data(int fd, uint64_t offset, const void *data, size_t length)
{
	return write_keeping_holes(fd, data, length, offset);
}

int apply_zeros(int fd, uint64_t offset, uint64_t length, int hole)
{
	static const unsigned char zeros[BLOCK_SIZE];

	if (hole && fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)offset, (off_t)length) == 0)
		return 0;
	while (length) {
		size_t step = length < BLOCK_SIZE ? (size_t)length : BLOCK_SIZE;

		if (write_fully(fd, zeros, step, offset) < step)
			return -1;
		offset += step;
		length -= step;
	}
	return 0;
}
