// SPDX-License-Identifier: Apache-2.0
// The target: the side that is made equal. A *copying pass* changes its tree; a *reporting pass* only says what
// differs.
// The target leads the run: compares directories by digest, asks for the lists of those that differ, then for the
// blocks of files that may differ. One thread takes the source's answers and writes to the tree. It also hashes the
// small files of a listed directory. Other threads scan directories and hash blocks.
// A *sweep* lists all directories that may differ. The next sweep lists again those directories that changed meanwhile.
// The *memo* remembers which names were equal, so that the next run need not read their contents (memo.h).
// In names, `folder` means any directory of the tree, not the mirror's folder.
#ifndef CHECKSUM_TARGET_H
#define CHECKSUM_TARGET_H

#include "apply.h"
#include "hashset.h"
#include "channel.h"
#include "links.h"
#include "scan.h"

// Directories that must be listed, each once.
struct todo {
	char **folders;
	size_t count, room, next; // `next`: the first directory not asked for yet; those before it are freed
	struct hashset known;
};

// A directory that is being made equal.
struct folder {
	char *path;
	uint64_t source_inode; // of the directory that the source has listed
	uint32_t files;	       // files whose contents must still be compared
	int listed;	       // its list is complete
	int may_differ;	       // an entry changed meanwhile, or is unreadable: the directory stays out of the memo
	int has_busy;	       // a file's contents changed meanwhile: only the other files may go into the memo
};

// A regular file whose contents are being compared, segment by segment. A *segment* is the range of one request.
struct file_job {
	struct file_job *next;
	struct folder *folder;
	struct meta meta;
	uint64_t version; // source_version(): a hash of the source file's inode number, ctime and size
	struct buffer xattrs;
	int meta_differs;	 // the metadata differ, to be reported and repaired at the end
	int is_new;		 // this run has made the file, and has reported it already
	int fd, disk_fd;	 // disk_fd: to read past the page cache, or -1
	uint64_t inode;		 // of the target's file
	uint64_t at;		 // the next byte to ask for
	uint64_t most_zeros;	 // bytes of zeros that one request may cover
	uint64_t differing;	 // bytes that the source has found to differ so far
	uint32_t requests;	 // under way
	int changed, other_size; // the file changed or vanished meanwhile; the two sizes differed
	int unreadable;		 // the source could not read a part
	struct links *links;	 // the table that has `source_inode`; NULL if the file has one name
	uint64_t source_inode;
	struct buffer waiting; // pointers to the directories that hold further names of the file
	char name[];
};

// The source's list of one directory, while the target takes it in. `self`: the directory's own metadata in that list.
struct listing {
	struct folder *folder;
	int fd; // -1: not opened yet, or `is_mounted_over`, or a reporting pass has found no such directory
	struct hashset seen; // name_key() of each name in the list so far
	struct meta self;
	struct buffer self_xattrs;
	int have_self;
	int self_code;	     // skip_code() of the directory's own entry
	int is_mounted_over; // on this side the directory is a mount point, or lies below one
};

// A request under way.
struct slot {
	uint32_t number; // of the request; number % WINDOW is the slot's index
	int in_use;
	int asked; // an answer may come. ask() sets this after the other fields; slot_of() reads it before them
	struct listing *listing;
	struct file_job *job;
	uint64_t offset, length;
	uint8_t flags;
};

// Answers that wait for one sync of the undo log.
struct held_answers {
	struct buffer frames;  // each as {u8 type, u32 length, body}
	unsigned int finished; // requests whose last answer is among them
	uint64_t since_ns;
};

struct target {
	struct run run;
	struct memo memo;
	struct channel channel;
	struct pool scanners, hashers; // scanners read directories; hashers run hash_segment()
	struct scratch scratch;	       // of the thread that talks to the source
	pthread_mutex_t lock;	       // guards `todo` while the scanners compare directories
	struct todo todo, again;       // directories to list in this sweep (`todo`), and in the next (`again`)
	unsigned int sweep;	       // from 0. Each sweep lists all of `todo`; then `again` becomes `todo`
	struct hashset made;	       // directories that the target lacked; their metadata are not reported
	struct hashset busy_files;     // inode_key() of files whose contents changed in the final sweep
	struct hashset equal_files;    // equal_key() of large files that the next sweep need not compare
	// One table for each replicated directory (a *part*: ../parts.h), because two file systems may use
	// the same inode number.
	struct links links[1 + PARTS_MAX];
	struct slot slots[WINDOW];
	unsigned int slots_in_use;
	struct held_answers held;
	uint32_t next_number;
	struct file_job *first_job, *last_job; // jobs with bytes still to ask for
	int writes;			       // a copying pass, not only a reporting pass
	int has_changed;		       // before_change() has dealt with `before_path`
	int scanned, committed;		       // the source has sent all its directories; it has committed its memo
	uint64_t probed;		       // bytes received to measure the link's speed
};

// A directory for a scanner thread. `sum` and `names` are the source's digest and number of names. `flags`: enum
// folder_flag.
struct scan_job {
	struct digest sum;
	uint64_t source_inode, names;
	uint8_t flags;
	uint8_t is_equal; // the directory is equal by now and only goes into the memo
	char folder[];
};

// folders.c
int todo_add(struct todo *todo, const char *folder); // 1: added; 0: known already; -1: no memory
void todo_free(struct todo *todo);
// Fails the run with the text "<doing> <folder>/<name> failed: <reason>". Returns -1.
int target_fail(struct target *target, int code, const char *doing, const char *folder, const char *name);
// Queues a directory to be listed in this sweep. -1: the run has failed.
int must_list(struct target *target, const char *folder);
// Empties the file `before_path` (api.h) at the first call; call this before each change. 0, or -1 and errno.
int before_change(struct target *target);
// Calls apply_meta() for `name` in `folder`, open as `fd`. If `fd` is negative, fails the run with the current errno.
int target_set_meta(struct target *target, int fd, const struct meta *meta, const struct buffer *xattrs,
		    const char *folder, const char *name);
struct scan_job *scan_job(const char *folder);
// Queues a directory for a scanner thread, which adds it to the memo before the run ends.
void scan_for_memo(struct target *target, const struct folder *folder);
// Queues a directory for the next sweep, because `name` in it has changed meanwhile; "" is the directory itself. In the
// last sweep that MOST_SWEEPS allows, reports the name as CHECKSUM_CHANGING instead.
int list_in_next_sweep(struct target *target, struct folder *folder, const char *name);
// Does as list_in_next_sweep(), for a file that changed while its contents were compared.
int file_again(struct target *target, const struct file_job *job);
// Frees the directory if it is listed and all its files are done. If it was made equal, queues it for the memo first.
// If it `has_busy`, only the last sweep adds it to the memo, without the files that changed.
void folder_done(struct target *target, struct folder *folder);
// Makes a directory that holds a further name of `inode` wait for that inode's job. The directory then counts as equal
// only when the job for the inode's first name has ended, and has found the file neither changed nor unreadable.
int folder_await(struct target *target, struct folder *folder, const struct linked_inode *inode);
// Calls folder_done() for each directory that holds a name of the file of a job that has ended.
void folders_release(struct target *target, struct file_job *job);

static inline struct digest name_key(struct target *target, const char *name)
{
	return digest_of(&target->run.secret, name, strlen(name));
}

// Returns the undo log of a copying pass; NULL if there is none, and in a reporting pass.
static inline const struct keeper *keeper_of(const struct target *target)
{
	return target->writes ? target->run.options->keeper : NULL;
}

// Returns the offset from which a file's contents may be lost when it gets another size: see resize() in contents.c.
static inline uint64_t resized_from(uint64_t old_size, uint64_t size)
{
	return (old_size < size ? old_size : size) / BLOCK_SIZE * BLOCK_SIZE;
}

// foresee.c: whether this answer, whose `body` follows the request's number, would wait for a sync of the undo log
int foresee(struct target *target, const struct slot *slot, uint8_t type, struct reader body);

// classify.c: compares an entry of the source's list (`wanted`) with the target's entry of that name (`mine`)
struct verdict {
	enum {
		NAME_EQUAL,
		NAME_FOLDER, // a directory on both sides, which is compared when it is listed itself
		NAME_UNREADABLE,
		NAME_CHANGING, // one side could not read it just now
		NAME_LINK,     // must become a hard link to a file that this run has met under another name
		NAME_NEW,      // must be made
		NAME_BLOCKS,   // contents must be compared
		NAME_META      // only the metadata differ
	} is;
	uint32_t finding; // to be reported; 0: none
	int code;	  // errno of an unreadable name
	int shared;	  // the target's file has hard links that the source's file lacks
	int there;	  // the target has an entry with this name, described by `mine`
	struct entry mine;
	int other_meta, with_xattrs; // metadata differ; the extended attributes must be set, too
};
int classify(struct target *target, struct listing *listing, const struct entry_message *wanted,
	     struct verdict *verdict);
struct links *links_of(struct target *target, const struct listing *listing);
// Enters in the table of hard links that the source's inode has this name, and that its copy on the target is `inode`.
// `inode` is 0 if a reporting pass found no copy.
int links_note(struct target *target, const struct listing *listing, const struct entry_message *wanted,
	       uint64_t inode);
int meta_same(const struct meta *a, const struct meta *b); // compares only mode, owner, group and mtime
// Sets `*same` to whether an entry's extended attributes equal the wanted ones. 0, or -1 and errno. `fd` and `name` are
// as for xattrs_read().
int xattrs_same(struct target *target, int fd, const char *name, const struct entry_message *wanted, int *same);

// reconcile.c: makes one name like the source's
int reconcile(struct target *target, struct listing *listing, const struct entry_message *wanted);
int remove_entry(struct target *target, struct listing *listing, const struct entry *mine);

// listing.c: makes a directory like the source's list
struct listing *listing_begin(struct target *target, const char *path);
int listing_entry(struct target *target, struct listing *listing, const struct entry_message *wanted);
// Deletes what the source does not have, and gives the directory its own metadata.
// `error`: why the source could not list the directory, if `flags` say so. Frees `listing` if it returns 0.
int listing_end(struct target *target, struct listing *listing, uint8_t flags, int error);
void listing_free(struct listing *listing);

// contents.c: makes the contents of files equal
// Queues a file to be compared, unless it is in `equal_files`, is not new, and has one name and equal metadata.
// If `mine` is NULL, only counts its bytes.
int job_begin(struct target *target, struct listing *listing, const struct entry_message *wanted,
	      const struct entry *mine, int is_new, int meta_differs);
// Asks for the next segment of the oldest job, in `slot`. 1: the request is sent, or a hasher thread will send it.
// 0: the job has ended without a request. -1: the run has failed.
int job_ask(struct target *target, struct slot *slot);
// Hashes the range of the slot `item`, and sends its request.
void hash_segment(void *context, void *item, struct scratch *scratch);
// These three take FRAME_BLOCKS, FRAME_ZEROS and FRAME_SEGMENT_END. -1: the run has failed.
int contents_blocks(struct target *target, struct slot *slot, struct reader *body);
int contents_zeros(struct target *target, struct slot *slot, struct reader *body);
int contents_end(struct target *target, struct slot *slot, struct reader *body);
void jobs_free(struct target *target);

#endif
