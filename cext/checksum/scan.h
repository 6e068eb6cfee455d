// SPDX-License-Identifier: Apache-2.0
// scan_folder() makes a directory's digest, by which the target compares its directory with the source's. examine()
// reads one entry, for that digest or for the source's list of the directory.
// memo.h explains *memo*, *stamp* and *attempt*.
#ifndef CHECKSUM_SCAN_H
#define CHECKSUM_SCAN_H

#include "message.h"
#include "memo.h"

struct scan {
	struct run *run;
	struct memo *memo;
	const char *folder;
	uint64_t source_inode;	  // for memo_folder()
	struct digest folder_key; // what memo_folder() gave
	int will_write;		  // this side is the target of a copying pass
	// inode_key() of files that scan_stamps() skips; may be NULL
	const struct hashset *left_out;
	// results
	uint64_t inode;	   // of the directory
	struct digest sum; // the digest of names, metadata, attributes, and the contents of small files
	uint64_t names;	   // how many names the directory has, without excluded ones
	// List the directory whatever its digest. It has a large file that the memo does not know, a file with several
	// names, or an entry that is unreadable or changing.
	int needs_listing;
	struct buffer *stamps; // for the memo; the target adds them only if the directory is equal
	// called for each subdirectory of `folder`; may be NULL
	void (*on_child)(void *context, const char *folder, const char *name);
	void *context;
};

static inline struct digest inode_key(const struct run *run, uint64_t inode)
{
	return digest_of(&run->secret, &inode, sizeof(inode));
}

// What is known of one name.
struct examined {
	uint8_t kind;		     // enum content_kind
	unsigned int attempt;	     // the attempt that noted it in the memo (memo.h); 0: none
	struct digest digest, stamp; // with CONTENT_SKIP `digest` is the errno
	char link_text[LINK_BYTES];
	struct buffer *xattrs; // is scratch->more, so the next examine() overwrites it
};

// Reads an entry, but not contents that exceed SMALL_FILE or that the memo proves unchanged. `all`: reads attributes
// and a symlink's text even if the memo proves them unchanged.
// 0, or -1 and errno if the entry is changing: see skip() in scan.c.
int examine(struct scan *scan, int folder, const struct entry *entry, int all, struct scratch *scratch,
	    struct examined *examined);
// Opens a file for reading, with O_NOATIME if that is permitted.
int scan_open(int folder, const char *name);
// Reads the whole directory. 0, or -1 and errno.
int scan_folder(struct scan *scan, int root, struct scratch *scratch);
// Makes only the stamps, for a directory that has just been made equal, except for the files in `left_out`.
int scan_stamps(struct scan *scan, int root, struct scratch *scratch);

#endif
