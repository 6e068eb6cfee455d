// SPDX-License-Identifier: Apache-2.0
// Remembers hard links: for each inode of the source that has several names, which inode of the target is its copy.
// A *reporting pass* only compares, and changes nothing (target.h).
#ifndef CHECKSUM_LINKS_H
#define CHECKSUM_LINKS_H

#include <stddef.h>
#include <stdint.h>

struct link_path {
	struct link_path *next;
	char path[];
};

// If one name of an inode differs, a reporting pass reports its other names, too. Until then they wait in `alike`.
// Differing contents of a regular file do not count for this: see report_hard_links() in reconcile.c.
struct linked_inode {
	uint64_t source, target; // inode numbers; target 0: a reporting pass has found no copy
	char *path;		 // the name that was seen first
	struct link_path *alike; // in a reporting pass: names without a difference so far
	int reported;		 // a difference was reported for some name of this inode
	struct file_job *job;	 // compares the inode's contents at this moment; may be NULL
	int may_differ;		 // the last such job found the file changed or unreadable
};

struct links {
	struct linked_inode *inodes;
	size_t count, room;
	size_t *by_source, *by_target; // hash tables of index + 1 in `inodes`; 0: a free slot
	size_t slots, targets;	       // size of each table; entries in by_target
};

struct linked_inode *links_find(const struct links *links, uint64_t source);
// Returns the source inode whose copy this target inode is; 0: none so far.
uint64_t links_owner(const struct links *links, uint64_t target);
// Stores the target inode and a path for `source`. -1 without memory.
int links_set(struct links *links, uint64_t source, uint64_t target, const char *path);
// Adds a name that had no difference to the inode's list `alike`. -1 without memory.
int links_keep(struct linked_inode *inode, const char *path);
void links_free(struct links *links);

#endif
