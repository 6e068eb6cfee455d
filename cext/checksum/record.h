// SPDX-License-Identifier: Apache-2.0
// What this side remembers of the last run, so that a quick pass need not read all contents.
//
// A record is a list of tokens. A token is a keyed 128-bit hash of a path and of everything that the kernel changes
// when the inode changes: inode number, birth time, ctime, mtime, size, mode, owner, link count, device. If *both*
// sides have a name's token in records with the same id, the name was equal then and is unchanged since: both copies
// are equal now. Nothing else counts as proof, least of all mtime alone.
//
// Why a token is proof:
// - ctime moves with every write, truncate, chmod, chown, link, rename and setxattr, and no call sets it.
// - Two changes within one tick of the clock (1 to 10 ms before Linux 6.13) can have the same ctime. So the source
//   records only what changed at least SLACK_NS before the run began. The target does the same, but also records what
//   the run itself has written. That is safe because nothing else writes to the target, and the run waits for SLACK_NS
//   after its last change.
// - A store through a shared mapping moves ctime only if the page was clean. So the source first calls syncfs, which
//   makes pages clean and write-protected: the next store moves ctime. Only file systems that do this are trusted
//   (TRUSTED in record.c), not tmpfs, network or FUSE file systems.
// - After a power loss data may be newer than the ctime beside it. So a record is valid within one boot and one mount.
// - An interrupted run can be continued under its id. Each attempt has a number. Both sides must know a name from the
//   same attempt. Otherwise: 1. The first attempt finds a file equal. 2. The source's file changes. 3. The second
//   attempt records the new file at the source. 4. The target's old copy, recorded by the first attempt, passes for
//   equal.
// - A reused inode number has another birth time. ext4 with 128-byte inodes has neither birth times nor nanoseconds,
//   and is not trusted.
//
// Three things escape this: a clock that was set back so that a later change has the very nanosecond of an earlier one,
// writes to the block device below the file system, and rotting disks. A pass that reads all contents finds them.
#ifndef CHECKSUM_RECORD_H
#define CHECKSUM_RECORD_H

#include <stdio.h>
#include "hashset.h"
#include "tree.h"

#define SLACK_NS 20000000ll // 20 ms

struct record_set { // one record file
	struct digest id;
	unsigned int attempts; // number of the last attempt
	struct hashset tokens;
};

#define ATTEMPTS_MAX 16u // then a new run begins

struct record {
	struct run *run;
	struct secret key;  // for this side's tokens
	int trusted_system; // the file system's ctime is proof, as said above
	struct record_set kept, partial;
	const struct record_set *believed; // the set that this run uses as proof, or NULL
	unsigned int attempt, believed_attempts;
	int64_t before_ns; // only inodes that changed before this are recorded
	int fd;		   // the partial record that is being written
	pthread_mutex_t lock;
	unsigned char pending[1 << 16];
	size_t pending_used;
};

// Loads this side's records. Without a path in the options all functions here do nothing. -1: the run has failed.
int record_open(struct record *record, struct run *run);
void record_close(struct record *record);
struct record_plan {
	struct digest id;	// of the record to write; if it is the partial record's, that is continued
	struct digest believed; // of the record to use as proof; 0: none
	uint8_t attempt, believed_attempts;
};
// Begins a record as the target has planned.
int record_begin(struct record *record, const struct record_plan *plan, int is_source);
// Prefetches into the CPU's cache what record_knows() will soon need for this token.
void record_expect(const struct record *record, struct digest token);
// The number of the attempt that first recorded this token; 0: none has.
unsigned int record_knows(const struct record *record, struct digest token);
struct digest record_token(const struct record *record, struct digest folder, const struct entry *entry);
struct digest record_folder(const struct record *record, const char *folder);
// Whether this entry may be recorded: its token must be proof in a later run.
int record_may(const struct record *record, const struct entry *entry);
// Records `tokens`, one digest after the other.
void record_add(struct record *record, const struct buffer *tokens);
// record_flush() makes the partial record durable; record_commit() then replaces the kept record with it.
int record_flush(struct record *record);
int record_commit(struct record *record);

#endif
