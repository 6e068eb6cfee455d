// SPDX-License-Identifier: Apache-2.0
// Limits a run to named paths, to look again at what an earlier run found.
#ifndef CHECKSUM_SELECTION_H
#define CHECKSUM_SELECTION_H

#include "hashset.h"

struct checksum_options;

struct selection {
	struct hashset paths;
	int active;	// there is a list
	int everything; // "/" is in the list, so selection_has() is true for every name
};

// Loads the list from the options. -1 without memory.
int selection_load(struct selection *selection, const struct checksum_options *options);
void selection_free(struct selection *selection);
// Returns whether the list has an entry that ends with a slash and names a directory above this path.
int selection_has_above(const struct selection *selection, const char *path);
// Returns whether the run looks at this name. True if there is no list, if the list has the name, or if
// selection_has_above(). Also true for the name "", which is the directory itself, and for a path that is too long.
int selection_has(const struct selection *selection, const char *folder, const char *name);
// Calls `visit` for the directories to list: for an entry "a/b" that is "a", and for an entry "a/b/" that is "a/b".
int selection_folders(const struct checksum_options *options, int (*visit)(void *context, const char *folder),
		      void *context);

#endif
