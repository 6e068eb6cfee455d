// SPDX-License-Identifier: Apache-2.0
// Says which names are excluded (exclude.h). A move or link between an excluded and a replicated name fails with EXDEV,
// as between file systems, so that `mv` copies.
#include "../exclude.h"
#include "datapath.h"

// Writes the path of `name` in `inode`. False: it is too long.
static bool path_of(struct mirror *fs, struct inode *inode, const char *name, char *path, size_t room)
{
	size_t at = room - 1, len = strlen(name);

	HOLD_LOCK(&fs->stream_lock);
	path[at] = 0;
	for (;;) {
		if (len + 1 > at)
			return false;
		at -= len;
		memcpy(path + at, name, len);
		if (inode == fs->root || !inode->name)
			break;
		path[--at] = '/';
		name = inode->name;
		len = strlen(name);
		inode = inode->parent;
	}
	memmove(path, path + at, room - at);
	return true;
}

static bool ask(struct mirror *fs, struct inode *parent, const char *name,
		bool (*about)(const char *patterns, const char *path))
{
	char path[EXCLUDE_PATH_BYTES];

	if (!*fs->patterns)
		return false;
	// If the path is too long for the buffer, only `name` is matched against the patterns.
	return about(fs->patterns, path_of(fs, parent, name, path, sizeof(path)) ? path : name);
}

bool excluded_name(struct mirror *fs, struct inode *parent, const char *name)
{
	return ask(fs, parent, name, exclude_entry);
}

bool excluded_below(struct mirror *fs, struct inode *parent, const char *name)
{
	return ask(fs, parent, name, exclude_moves);
}

int mirror_excludes(const char *patterns, const char *path)
{
	return exclude_path(patterns, path);
}
