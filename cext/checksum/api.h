// SPDX-License-Identifier: Apache-2.0
// The checksum engine's interface for Python. Plain declarations only, because cffi reads this file, too.
// A *run* (also *pass*) compares two trees over a connection. The *source* is the side whose tree counts (source.c).
// The *target* leads the run, and may make its own tree equal (target.h).
// A *memo* is a file in which a side remembers the state of its files, so that a later run need not read those that
// were equal and are unchanged (memo.h). In this engine a *folder* is any directory of the tree.
#ifndef CHECKSUM_API_H
#define CHECKSUM_API_H

#include <stdint.h>

enum checksum_mode {
	CHECKSUM_COPY = 0,   // make the target equal
	CHECKSUM_VERIFY = 1, // compare and report what differs, change nothing
	CHECKSUM_DIFF = 2    // compare, count what CHECKSUM_COPY would send, measure the link
};

enum checksum_reads {
	CHECKSUM_CONTENTS = 0, // every byte is read
	CHECKSUM_QUICK = 1     // contents are not read if the memo proves them unchanged (memo.h)
};

// The kinds of findings in a report (see `report_fd`).
enum checksum_finding {
	CHECKSUM_MISSING = 1,	// the target lacks it
	CHECKSUM_EXTRA = 2,	// only the target has it
	CHECKSUM_TYPE = 3,	// file, directory, symlink, device: not the same kind of thing
	CHECKSUM_DATA = 4,	// the contents, the symlink's text or the device numbers differ
	CHECKSUM_META = 5,	// mode, owner, time or extended attributes
	CHECKSUM_LINKS = 6,	// the file's hard links differ between target and source
	CHECKSUM_CHANGING = 7,	// it changed each time it was read, or a program had a file lease (F_SETLEASE)
	CHECKSUM_UNREADABLE = 8 // the source cannot read it, its path is too long, or either side has a mount there
};

struct keeper; // ../keeper.h

struct checksum_options {
	int root_fd; // the directory to compare
	int in_fd;   // the connection; may be the same as out_fd
	int out_fd;
	int report_fd;	       // findings, as {u32 length of path, u32 finding, u32 errno, path}; -1: none
	const char *memo_path; // this side's memo; NULL: none, so everything is read
	// If this is 0, a memo is valid only for runs that reach the tree through the same mount. Otherwise it is valid
	// for runs with the same number here, even if each has a new bind mount. The caller must keep the file system
	// mounted while it uses the number.
	uint64_t memo_scope;
	// While this file is not empty, the target's copy is still as before the resync. The target empties the file
	// durably before its first change. NULL: none.
	const char *before_path;
	const struct keeper *keeper; // keeps what the target overwrites; NULL: nothing is kept
	const char *excluded;	     // exclusion patterns, one a line (exclude.h), the same on both sides; NULL: none
	uint32_t mode;		     // enum checksum_mode. The source ignores mode, reads, resume and probe_bytes
	uint32_t reads;		     // enum checksum_reads
	uint32_t threads;	     // in each of this side's two pools; 0 counts as 1
	uint32_t timeout_ms;	     // milliseconds of the peer's silence after which the run fails
	uint32_t resume;	     // skip what an interrupted run has found equal, whatever `reads` says
	uint32_t probe_bytes;	     // CHECKSUM_DIFF: bytes to send to measure the link
	uint32_t from_disk;	     // read contents from the disk: the page cache may show data that the disk lost
	// Every write to the source that began before this time of the wall clock has ended.
	// 0: the run assumes that no write is under way when it begins.
	int64_t settled_ns;
	// Limits the run to these paths, each ended by a 0; NULL: the whole tree. Both sides must have the same list,
	// and no memo. A slash at a path's end includes all below that directory.
	const char *only;
	uint64_t only_bytes; // length of `only`
	uint32_t unsynced;   // a target without a memo does not sync its file system: the caller syncs what was written
};

enum checksum_phase {
	CHECKSUM_PHASE_GREETING = 0,
	CHECKSUM_PHASE_DIRECTORIES = 1, // the digests of directories are compared
	CHECKSUM_PHASE_CONTENTS = 2,	// the entries and contents of directories that may differ are compared
	CHECKSUM_PHASE_SYNC = 3,	// the target's changes and both memos are made durable
	CHECKSUM_PHASE_DONE = 4
};

// The engine writes this while it runs; the caller may read it at any time. The caller sets `stop` and both limits.
// Each field is read and written on its own. No other memory access depends on it.
struct checksum_progress {
	uint32_t stop;		   // not 0: the run ends soon
	uint32_t phase;		   // enum checksum_phase
	uint64_t rate_bytes_s;	   // limit for contents that the source sends; 0: none
	uint64_t read_bytes_s;	   // limit for contents that this side reads; 0: none
	uint64_t files_seen;	   // names looked at
	uint64_t bytes_hashed;	   // contents that this side has read and hashed
	uint64_t bytes_compared;   // contents of files that both sides have compared block by block
	uint64_t bytes_to_compare; // the sizes of those files, as far as they are known yet
	uint64_t files_differing;  // differences in the report; one name may have several
	uint64_t bytes_differing;  // contents that the source sends, or would send
	uint64_t bytes_sent;	   // on the connection, with all overhead
	uint64_t bytes_received;
	uint64_t dirs_differing; // directories whose lists the target must ask for
	uint64_t dirs_listed;	 // directories whose lists the target has worked through; repeats count
	uint64_t dirs_done;	 // directories whose files are compared, too
	uint64_t files_changing; // names reported as CHECKSUM_CHANGING
	uint64_t errors;	 // findings of CHECKSUM_UNREADABLE: the target may still differ there
	uint64_t probe_ns;	 // CHECKSUM_DIFF: how long the probe took
	uint64_t added_to_memo;	 // names that this run has added to the memo
};

struct checksum_error {
	int code;     // errno, or EPROTO when the peer broke the protocol
	int is_peers; // the peer has failed, and has sent this error
	char text[512];
};

struct checksum_hash {
	uint64_t low, high;
};

// Hashes `data` by XXH3-128 with a secret of 192 bytes. Shared paths store these hashes, so the function must never
// change.
struct checksum_hash checksum_digest(const char *secret, const char *data, uint64_t length);

// A small regular file with one name and no extended attributes (batch.c).
struct checksum_file {
	uint32_t mode, uid, gid, size;
	int64_t mtime_s, mtime_ns;
};

// Reads `count` small files of `folder`. Each of `names` ends with a 0, and the files' `contents` follow each other.
// These need room for `most_bytes` a file. What is no such file, cannot be read, or changes meanwhile, gets the mode 0.
void checksum_read_files(int folder, const char *names, struct checksum_file *files, uint32_t count, char *contents,
			 uint32_t most_bytes);
// Creates `count` new files in `folder`, from the layout that checksum_read_files() fills in. Returns 0 or -errno.
int checksum_make_files(int folder, const char *names, const struct checksum_file *files, uint32_t count,
			const char *contents);

// Runs the source's side of a comparison. Returns 0, or -1 and fills in `error`. Blocks, so Python must call it without
// the GIL.
int checksum_run_source(const struct checksum_options *options, struct checksum_progress *progress,
			struct checksum_error *error);
// Runs the target's side of a comparison. Returns and blocks as checksum_run_source() does.
int checksum_run_target(const struct checksum_options *options, struct checksum_progress *progress,
			struct checksum_error *error);

#endif
