// SPDX-License-Identifier: Apache-2.0
// Opens, lists and reads what is below one directory.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>
#include "../bulk.h"
#include "tree.h"

// Opens with O_NOATIME. Only the file's owner and root may use that flag, so after EPERM this opens without it.
static int open_quietly(int root, const char *path, int flags)
{
	int fd = open_below(root, path, flags | O_NOATIME);

	return fd < 0 && errno == EPERM ? open_below(root, path, flags) : fd;
}

int tree_open_folder(int root, const char *folder)
{
	int fd = open_quietly(root, folder, O_RDONLY | O_DIRECTORY);

	if (fd < 0 && errno == ELOOP) // A symbolic link is not a directory. Callers would take ELOOP for a failed disk.
		errno = ENOTDIR;
	return fd;
}

int tree_open_file(int root, const char *path, int flags)
{
	if ((flags & O_ACCMODE) == O_RDONLY && !(flags & O_PATH))
		return open_quietly(root, path, flags | O_NOFOLLOW | O_NONBLOCK);
	// O_NONBLOCK, because a file may have become a FIFO meanwhile. openat2 refuses that flag together with O_PATH.
	return open_below(root, path, flags | O_NOFOLLOW | (flags & O_PATH ? 0 : O_NONBLOCK));
}

int tree_stat(int folder, const char *name, struct entry *entry)
{
	struct statx s;
	unsigned int wanted = STATX_BASIC_STATS | STATX_BTIME;

	if (statx(folder, name,
		  AT_SYMLINK_NOFOLLOW | AT_NO_AUTOMOUNT | AT_STATX_DONT_SYNC | (*name ? 0 : AT_EMPTY_PATH), wanted, &s))
		return -1;
	int is_device = S_ISCHR(s.stx_mode) || S_ISBLK(s.stx_mode);

	entry->name = name;
	entry->stamp = (struct digest){0, 0};
	entry->name_length = strlen(name);
	entry->meta = (struct meta){
	    .mode = s.stx_mode,
	    .uid = s.stx_uid,
	    .gid = s.stx_gid,
	    .major = is_device ? s.stx_rdev_major : 0,
	    .minor = is_device ? s.stx_rdev_minor : 0,
	    .size = S_ISREG(s.stx_mode) ? s.stx_size : 0,
	    .mtime_s = s.stx_mtime.tv_sec,
	    .mtime_ns = s.stx_mtime.tv_nsec,
	};
	entry->local = (struct local){
	    .inode = s.stx_ino,
	    .ctime_s = s.stx_ctime.tv_sec,
	    .ctime_ns = s.stx_ctime.tv_nsec,
	    .btime_s = s.stx_btime.tv_sec,
	    .btime_ns = s.stx_btime.tv_nsec,
	    .links = s.stx_nlink,
	    .bytes_allocated = s.stx_blocks * 512,
	    .mount_root = *name && (s.stx_attributes & STATX_ATTR_MOUNT_ROOT) != 0 && !has_parts(folder),
	    .has_btime = (s.stx_mask & STATX_BTIME) != 0,
	};
	return 0;
}

int folder_is_good(const char *folder, size_t length)
{
	const char *at = folder, *end = folder + length;

	if (length >= PATH_BYTES)
		return 0;
	while (length) {
		const char *slash = memchr(at, '/', (size_t)(end - at));

		if (!name_is_good(at, (size_t)((slash ? slash : end) - at)))
			return 0;
		if (!slash)
			break;
		at = slash + 1;
	}
	return 1;
}

#define AHEAD	  16
#define NAMES_MAX (NAMES_SIZE / 24) // no entry of getdents64 is shorter than 24 bytes

struct name {
	uint64_t inode;
	const char *text;
};

static int by_inode(const void *a, const void *b)
{
	const struct name *x = a, *y = b;

	return (x->inode > y->inode) - (x->inode < y->inode);
}

// Reads more names of a directory. Returns how many, 0 at its end, or -1 and errno.
static long read_names(int folder, const struct scratch *scratch, struct name names[NAMES_MAX])
{
	for (;;) {
		long got = syscall(SYS_getdents64, folder, scratch->names, NAMES_SIZE), count = 0;

		if (got <= 0)
			return got;
		for (long at = 0; at < got;) {
			const struct dirent64 *record = (const struct dirent64 *)(const void *)(scratch->names + at);

			at += record->d_reclen;
			if (name_is_good(record->d_name, strlen(record->d_name)))
				names[count++] = (struct name){record->d_ino, record->d_name};
		}
		if (count)
			return count;
	}
}

// Handles a few names together: first `prefetch` runs for all of them, then `visit` runs for each.
static int visit_some(int folder, struct scratch *scratch, const struct name *names, size_t count,
		      const struct tree_visitor *visitor, void *context)
{
	struct entry entries[AHEAD];
	size_t present = 0;

	for (size_t i = 0; i < count; i++) {
		if (tree_stat(folder, names[i].text, &entries[present])) {
			if (errno == ENOENT)
				continue;
			return -1;
		}
		if (visitor->prefetch)
			visitor->prefetch(context, &entries[present]);
		present++;
	}
	for (size_t i = 0; i < present; i++) {
		int result = visitor->visit(context, folder, &entries[i], scratch);

		if (result)
			return result;
	}
	return 0;
}

int tree_each_prefetched(int folder, struct scratch *scratch, const struct tree_visitor *visitor, void *context)
{
	struct name names[NAMES_MAX];
	long count;

	while ((count = read_names(folder, scratch, names)) > 0) {
		// Sorted by inode: neighbours lie together on the disk and in the kernel's memory.
		qsort(names, (size_t)count, sizeof(*names), by_inode);
		for (size_t at = 0; at < (size_t)count; at += AHEAD) {
			size_t some = (size_t)count - at < AHEAD ? (size_t)count - at : AHEAD;
			int result = visit_some(folder, scratch, names + at, some, visitor, context);

			if (result)
				return result;
		}
	}
	return (int)count;
}

int tree_each(int folder, struct scratch *scratch, tree_visit visit, void *context)
{
	struct tree_visitor visitor = {.visit = visit};

	return tree_each_prefetched(folder, scratch, &visitor, context);
}

int tree_names(int folder, struct scratch *scratch, int (*visit)(void *context, int folder, const char *name),
	       void *context)
{
	struct name names[NAMES_MAX];
	long count;

	while ((count = read_names(folder, scratch, names)) > 0) {
		for (long i = 0; i < count; i++) {
			int result = visit(context, folder, names[i].text);

			if (result)
				return result;
		}
	}
	return (int)count;
}

void read_past_cache(int fd)
{
	fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_DIRECT);
}

int file_digest(const struct secret *secret, int fd, uint64_t size, unsigned char *io, struct digest *digest)
{
	struct digest_stream stream;
	uint64_t at = 0;
	int size_changed = 0;

	// Reads more than `size`, to notice that the file has grown.
	if (size < IO_SIZE) {
		ssize_t got = read_fully(fd, io, IO_SIZE, 0);

		if (got < 0)
			return -1;
		*digest = digest_of(secret, io, (size_t)got);
		return (uint64_t)got != size;
	}
	if (digest_begin(&stream, secret)) {
		errno = ENOMEM;
		return -1;
	}
	for (;;) {
		ssize_t got = read_fully(fd, io, IO_SIZE, at);

		if (got < 0) {
			digest_end(&stream);
			return -1;
		}
		digest_more(&stream, io, (size_t)got);
		at += (uint64_t)got;
		if (got < (ssize_t)IO_SIZE || at > size)
			break;
	}
	size_changed = at != size;
	*digest = digest_end(&stream);
	return size_changed;
}

int path_join(char to[PATH_BYTES], const char *folder, const char *name)
{
	int length = snprintf(to, PATH_BYTES, "%s%s%s", folder, *folder && *name ? "/" : "", name);

	return length < 0 || (unsigned int)length >= PATH_BYTES ? -1 : 0;
}
