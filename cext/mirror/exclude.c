// SPDX-License-Identifier: Apache-2.0
// Says which names are excluded (exclude.h). A move or link between an excluded and a replicated name fails with EXDEV,
// as between file systems, so that `mv` copies.
#include "../exclude.h"
#include "datapath.h"

// Writes the path of `name` in `inode`. If it is too long, its deepest directories are left out. Patterns then match
// as for the whole path: they need only its first names and its last. The peer does the same (apply.c).
static void path_of(struct mirror *fs, struct inode *inode, const char *name, char *path, size_t room)
{
	size_t at = 0, len = strlen(name);

	HOLD_LOCK(&fs->stream_lock);
	for (const struct inode *ancestor = inode; ancestor != fs->root && ancestor->name; ancestor = ancestor->parent)
		at += strlen(ancestor->name) + 1;
	for (; at + len >= room; inode = inode->parent)
		at -= strlen(inode->name) + 1;
	memcpy(path + at, name, len + 1);
	for (; at; inode = inode->parent) {
		len = strlen(inode->name);
		path[--at] = '/';
		at -= len;
		memcpy(path + at, inode->name, len);
	}
}

// Applies `matcher` to the mirror's patterns and the path of `name` in `parent`. False if there are no patterns.
static bool ask(struct mirror *fs, struct inode *parent, const char *name,
		bool (*matcher)(const char *patterns, const char *path))
{
	char path[EXCLUDE_PATH_BYTES];

	if (!*fs->patterns)
		return false;
	path_of(fs, parent, name, path, sizeof(path));
	return matcher(fs->patterns, path);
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
