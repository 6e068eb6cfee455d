// SPDX-License-Identifier: Apache-2.0
// The name under which the peer can find an inode, as of the last frame in the stream. stream_lock guards all of it.
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>
#include "datapath.h"

// Returns the head of the hash chain for `name` in `parent`.
static struct inode **chain(struct mirror *fs, const struct inode *parent, const char *name)
{
	uint64_t hash = (uintptr_t)parent * 0x9e3779b97f4a7c15u;

	for (; *name; name++)
		hash = (hash ^ (unsigned char)*name) * 0x100000001b3u;
	return &fs->names[(hash ^ hash >> 32) % NAME_BUCKETS];
}

struct inode *tree_find(struct mirror *fs, struct inode *parent, const char *name)
{
	struct inode *inode = *chain(fs, parent, name);

	while (inode && (inode->parent != parent || strcmp(inode->name, name)))
		inode = inode->name_next;
	return inode;
}

void tree_unname(struct mirror *fs, struct inode *inode)
{
	struct inode **at;

	if (!inode->name)
		return;
	for (at = chain(fs, inode->parent, inode->name); *at != inode; at = &(*at)->name_next)
		;
	*at = inode->name_next;
	free(inode->name);
	inode->name = NULL;
	fs->named--;
	inode->parent->refs--;
	inode->parent = NULL;
}

void tree_name(struct mirror *fs, struct inode *inode, struct inode *parent, const char *name)
{
	struct inode *before = tree_find(fs, parent, name);
	struct inode **at;
	char *copy = strdup(name);

	if (before)
		tree_unname(fs, before);
	parent->refs++; // an inode that has a name holds a reference to its parent
	tree_unname(fs, inode);
	if (!copy) {
		// No memory: the inode is left without a known name (unknown_names.c). It must not keep its old name,
		// which may lead to another file now.
		parent->refs--;
		return;
	}
	at = chain(fs, parent, copy);
	inode->name = copy;
	fs->named++;
	inode->parent = parent;
	inode->name_next = *at;
	*at = inode;
}
