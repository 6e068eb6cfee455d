// SPDX-License-Identifier: Apache-2.0
// The larger payloads. A decoder must be safe for any bytes from the peer. It returns 0, or -1 if they are invalid.
#ifndef CHECKSUM_MESSAGE_H
#define CHECKSUM_MESSAGE_H

#include "tree.h"

enum content_kind {
	CONTENT_NONE = 0,  // nothing to read: device, FIFO, socket, directory
	CONTENT_KNOWN = 1, // the source's memo proves it unchanged since `attempt` (memo.h)
	CONTENT_HASH = 2,  // `digest` is that of the contents, or of a symbolic link's text
	CONTENT_LARGE = 3, // to be compared block by block
	CONTENT_SKIP = 4   // unreadable, changing, or a mount point: the target keeps its entry; see skip_code()
};

// The source's list of one directory may take several frames. The last has ENTRIES_LAST. The other two flags say that
// the directory itself is gone or unreadable.
enum entries_flag {
	ENTRIES_LAST = 1,
	ENTRIES_GONE = 2,
	ENTRIES_UNREADABLE = 4 // a u8 with the errno follows
};
enum folder_flag {
	FOLDER_MUST_LIST = 1 // must be listed, whatever its digest
};
enum segment_flag {
	SEGMENT_COUNT_ONLY = 1, // count what differs, and send no data
	SEGMENT_ZEROS = 2	// the target has zeros there, so it sends no digests
};
enum segment_status {
	SEGMENT_OK = 0,
	SEGMENT_CHANGED = 1,
	SEGMENT_GONE = 2,
	SEGMENT_ERROR = 3
};

// One entry in the source's list of a directory. The first entry has an empty name, and describes the directory itself.
struct entry_message {
	char name[NAME_BYTES];
	uint8_t kind, attempt; // enum content_kind; what memo_knows() says at the source
	struct digest digest;
	struct meta meta;
	uint32_t links;
	uint64_t inode, bytes_allocated;
	// A hash that changes when the source's file changes (source_version()). The target repeats it in each segment
	// request, so the source notices a change since the listing. The target also uses it to skip a large file that
	// it has already made equal in this run (equal_key() in contents.c).
	uint64_t version;
	char link_text[LINK_BYTES];  // of a symbolic link
	const unsigned char *xattrs; // points into the frame; in the format of xattrs_read()
	uint32_t xattrs_length;
};

// Returns the errno for which the source has skipped the entry, or 0. EAGAIN: it may be readable in a moment.
static inline int skip_code(const struct entry_message *m)
{
	return m->kind == CONTENT_SKIP ? (int)(m->digest.low & 4095) : 0;
}

// Asks the source to compare a *segment*: one range of a file.
struct segment_request {
	uint32_t request; // the number that the answers repeat
	uint64_t version;
	uint8_t flags;
	char path[PATH_BYTES];
	uint64_t offset, length;
	const unsigned char *digests; // `count` digests, one for each block of the target's range
	uint32_t count;
};

void put_entry(struct buffer *b, const struct entry *entry, uint8_t kind, unsigned int attempt, struct digest digest,
	       uint64_t version, const char *link_text, const struct buffer *xattrs);
int take_entry(struct reader *r, struct entry_message *m);
void put_segment(struct buffer *b, const struct segment_request *m);
int take_segment(struct reader *r, struct segment_request *m);
int take_folder(struct reader *r, char folder[PATH_BYTES]);

#endif
