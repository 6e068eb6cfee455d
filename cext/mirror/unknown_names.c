// SPDX-License-Identifier: Apache-2.0
// Finds files that have a name, but none that the data path knows. The data path knows one name of each file. Example:
// a file has the names `a` and `b`, the data path knows `a`, and `a` is removed. The kernel has `b` in its cache, and
// does not look it up again. The data path could not tell a new peer which file that is. So before Python attaches a
// peer, it finds the names of such files and looks them up here.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include "datapath.h"

// Counts the inodes of which the data path knows no name. Also counts excluded inodes, and those that have no name on
// the disk either.
static uint64_t count_without_known_name(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	HOLD_LOCK(&fs->inodes_lock);
	return fs->inode_count - 1 - fs->named; // the root needs no name
}

// Copies the handles of at most `room` replicated inodes without a known name. Returns how many.
static int gather(struct mirror *fs, struct mirror_handle *out, uint64_t room)
{
	uint64_t count = 0;

	HOLD_LOCK(&fs->stream_lock);
	HOLD_LOCK(&fs->inodes_lock);
	for (int i = 0; i < INODE_BUCKETS && count < room; i++)
		for (struct inode *inode = fs->table[i]; inode && count < room; inode = inode->next)
			if (!inode->name && !inode->excluded && inode != fs->root)
				out[count++] = inode->handle;
	return (int)count;
}

int mirror_unknown_names(struct mirror *fs, struct mirror_handle *out, int room)
{
	uint64_t nameless = count_without_known_name(fs);
	AUTO_FREE struct mirror_handle *handles = calloc(nameless + 1, sizeof(*handles));
	int count, listed = 0;

	if (!handles)
		return -ENOMEM;
	count = gather(fs, handles, nameless);
	for (int i = 0; i < count && listed < room; i++) {
		if (handle_has_names(&fs->parts, &handles[i], -1)) // also on an error: the file may have a name
			out[listed++] = handles[i];
	}
	return listed;
}

int mirror_look_up(struct mirror *fs, const char *path)
{
	AUTO_FREE char *rest = strdup(path);
	char *save = NULL;
	struct inode *at = fs->root, *next;
	struct stat st;
	int error = rest ? 0 : -ENOMEM;

	// No change may run meanwhile: the kernel locks no directory for this look-up. Else: 1. This function opens
	// `b`. 2. A program renames `c` to `b`. 3. The old file gets the name `b`, and its writes go to the peer's new
	// `b`.
	HOLD_WRITE_LOCK(&fs->changes_lock);
	for (char *name = rest ? strtok_r(rest, "/", &save) : NULL; name && !error; name = strtok_r(NULL, "/", &save)) {
		error = names_look_up(fs, at, name, &st, &next);
		inode_forget(fs, at, 1); // the directory's inode stays, because its child refers to it
		at = error ? fs->root : next;
	}
	inode_forget(fs, at, 1);
	return error;
}
