// SPDX-License-Identifier: Apache-2.0
// How C reaches the undo log, which keeps what a resync overwrites (farmd/files/copying/undo). Plain declarations only,
// because cffi reads this file, too. keep.h has the functions to call.
#ifndef FARM_KEEPER_H
#define FARM_KEEPER_H

#include <stdint.h>

// What is about to happen. `UndoLog` explains each.
enum keep_kind {
	KEEP_ATTRIBUTES,  // of `fd`
	KEEP_OVERWRITTEN, // a range of `fd`, which must be readable
	KEEP_DISCARDED,	  // the same, for a range that is cut off or becomes zeros
	KEEP_NAME,	  // `name` in the directory `fd` is made or moved
	KEEP_REMOVED,	  // it is removed or replaced, with all below it
	KEEP_FOLDER,	  // any names in the directory `fd` are made or moved
	KEEP_MADE,	  // afterwards: `name` in `fd` is a new inode; "" means `fd` itself
	KEEP_SYNC	  // make all that was kept durable
};

struct keeper {
	// 1: the change may be made. 0: only after KEEP_SYNC. -1: not at all.
	int (*keep)(void *context, int kind, int fd, const char *name, uint64_t offset, uint64_t length);
	void *context;
	int is_active; // 0: nothing is kept. Another thread may clear this at any time
};

#endif
