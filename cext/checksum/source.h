// SPDX-License-Identifier: Apache-2.0
// The source of a run: source.c and segment.c.
#ifndef CHECKSUM_SOURCE_H
#define CHECKSUM_SOURCE_H

#include "channel.h"
#include "scan.h"

struct request {
	uint8_t type;	 // FRAME_LIST, FRAME_SEGMENT or FRAME_PROBE
	uint32_t number; // of a FRAME_LIST; the answers repeat it
	uint32_t probe_bytes;
	unsigned char *digests; // owns the memory of segment.digests
	char folder[PATH_BYTES];
	struct segment_request segment;
};

struct source {
	struct run run;
	struct memo memo;
	struct channel channel;
	struct pool walkers, servers; // walkers scan the tree; servers answer requests
	// Directories still to be walked. The thread that lowers it to 0 sends FRAME_SCANNED. That decrement pairs with
	// the other walkers' decrements, so FRAME_SCANNED follows all their frames.
	uint64_t walk_left;
	uint32_t requests; // counts the requests in the queue of `servers`; no other access depends on it
	int started;	   // FRAME_START has come
};

// Returns a hash of the entry's inode number, ctime and size.
uint64_t source_version(const struct secret *secret, const struct entry *entry);
// Compares one part of a file with the target's digests and sends the blocks that differ.
void serve_segment(struct source *source, struct request *request, struct scratch *scratch);

#endif
