// SPDX-License-Identifier: Apache-2.0
// What this side remembers of the last run, so that a quick pass need not read all contents.
//
// A memo is a list of stamps. A stamp is a keyed 128-bit hash of a path and of everything that the kernel changes
// when the inode changes: inode number, birth time, ctime, mtime, size, mode, owner, link count, and a device file's
// major and minor. If *both* sides have a name's stamp in memos with the same id, the name was equal then and is
// unchanged since: both copies are equal now. Nothing else counts as proof. In particular, an equal mtime does not.
// To *note* a name is to add its stamp to the memo.
//
// A copying pass writes a *partial* memo. If the pass succeeds and no name was unreadable, it *commits* that memo,
// which then is the *kept* memo.
// The partial memo of an interrupted pass may name files whose data have not reached the target's disk yet.
// A memo only saves time. If it cannot be written, as on a full disk, the run goes on, and the next run reads more.
//
// Why a stamp is proof:
// - ctime moves with every write, truncate, chmod, chown, link, rename and setxattr, and no call sets it.
// - Two changes within one tick of the clock (1 to 10 ms before Linux 6.13) can have the same ctime. So the source
//   notes only what changed at least SLACK_NS before the run began. The target does the same, but also notes what
//   the run itself has written. That is safe because nothing else writes to the target during a run, and a run
//   that commits its memo waits for SLACK_NS after its last change. A run that writes but does not commit need not
//   wait: no program may use the target's copy before the next run.
// - A write moves ctime first, and may copy its data much later. So a source that is in use notes only what changed
//   at least SLACK_NS before `settled_ns` (api.h).
// - A store through a shared mapping moves ctime only if the page was clean. So the source first calls syncfs, which
//   makes pages clean and write-protected: the next store moves ctime. Only file systems that do this are trusted
//   (TRUSTED in memo.c), not tmpfs, network or FUSE file systems.
// - After a power loss data may be newer than the ctime beside it. So a memo is valid only within one boot, and only
//   while the file system stays mounted: through one mount, or through any mount in runs with the same `memo_scope`
//   (api.h).
// - An interrupted run can be continued under its id. Each attempt has a number. Both sides must know a name from the
//   same attempt. Otherwise: 1. The first attempt finds a file equal. 2. The source's file changes. 3. The second
//   attempt notes the new file at the source. 4. The target's old copy, noted by the first attempt, passes for
//   equal.
// - To rename a directory moves no ctime below it. So the target's stamps also cover the inode number of the source's
//   directory from which it got the name. Otherwise: 1. The source notes `d/f`. 2. Another directory takes the place
//   of `d`. 3. The target gets the other `d/f`, and notes it. 4. The first directory comes back, and passes for equal.
// - A reused inode number has another birth time. ext4 with 128-byte inodes has neither birth times nor nanoseconds,
//   and is not trusted.
// A stamp misses three kinds of change: a change that gets exactly the ctime of an earlier one, because the clock was
// set back; a write to the block device below the file system; and data that the disk damages. A pass that reads all
// contents finds them.
#ifndef CHECKSUM_MEMO_H
#define CHECKSUM_MEMO_H

#include <stdio.h>
#include "hashset.h"
#include "tree.h"

#define SLACK_NS 20000000ll // 20 ms

struct memo_set { // one memo file
	struct digest id;
	unsigned int attempts; // number of the last attempt
	struct hashset stamps;
};

#define ATTEMPTS_MAX 16u // after this many attempts a new memo is begun

struct memo {
	struct run *run;
	struct secret key;  // for this side's stamps
	int trusted_system; // the file system's ctime is proof, as said above
	struct memo_set kept, partial;
	const struct memo_set *believed;	 // the set that this run uses as proof, or NULL
	unsigned int attempt, believed_attempts; // this run's attempt; the last attempt in `believed` that counts
	int64_t before_ns;			 // only inodes with an earlier ctime go into the memo
	int fd;					 // the partial memo that is being written
	pthread_mutex_t lock;
	unsigned char pending[1 << 16]; // stamps that are not written to `fd` yet; under `lock`
	size_t pending_used;
};

// Loads this side's memos. No memo is read or written if the options have no `memo_path`, or if the file system is not
// trusted. -1: the run has failed.
int memo_open(struct memo *memo, struct run *run);
void memo_close(struct memo *memo);
struct memo_plan {
	struct digest id;	// of the memo to write; if the partial memo has this id, the run continues that memo
	struct digest believed; // of the memo to use as proof; 0: none
	uint8_t attempt, believed_attempts;
};
// Begins a memo as the target has planned. If the memo cannot be written, `plan->id` becomes 0. The target sends the
// plan after this call, so the source then writes no memo either. Without `memo_path`, or on a file system that is not
// trusted, this does nothing and leaves the plan as it is.
int memo_begin(struct memo *memo, struct memo_plan *plan, int is_source);
// Prefetches into the CPU's cache what memo_knows() will soon need for this stamp.
void memo_prefetch(const struct memo *memo, struct digest stamp);
// Looks the stamp up in the memo `believed`. Returns the number of the first attempt that noted it. 0: none has, or
// this run believes no memo.
unsigned int memo_knows(const struct memo *memo, struct digest stamp);
// Returns the stamp of an entry; `folder` is a result of memo_folder().
struct digest memo_stamp(const struct memo *memo, struct digest folder, const struct entry *entry);
// Makes the argument `folder` of memo_stamp() from a directory's path. As `source_inode` the target passes the inode
// number of the source's directory, and the source passes 0.
struct digest memo_folder(const struct memo *memo, const char *folder, uint64_t source_inode);
// Returns whether this entry may go into the memo. It may not if it could change again and keep its stamp, or if this
// run writes no memo.
int memo_may_note(const struct memo *memo, const struct entry *entry);
// Adds `stamps` to the memo, one digest after the other.
void memo_add(struct memo *memo, const struct buffer *stamps);
// Makes the partial memo durable, or drops it if that fails. -1: the run has failed.
int memo_flush(struct memo *memo);
// Replaces the kept memo with the partial memo.
void memo_commit(struct memo *memo);

#endif
