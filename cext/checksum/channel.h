// SPDX-License-Identifier: Apache-2.0
// Frames over a stream of bytes. A frame is {u32 length, u8 type, u8[3] 0, u64 check, payload}. The check is a keyed
// hash of the frame's type, its number in the stream, and its payload. So a damaged, lost, repeated or moved frame ends
// the run. The greeting has a fixed key; the keys of later frames are new for each run.
#ifndef CHECKSUM_CHANNEL_H
#define CHECKSUM_CHANNEL_H

#include <sys/uio.h>
#include "bytes.h"
#include "run.h"

#define PROTOCOL_VERSION  2u
#define CHANNEL_MAGIC	  0x314b48434d524146ull // "FARMCHK1"
#define READ_BUFFER_BYTES (2u * FRAME_MAX)

enum frame_type {
	FRAME_HELLO = 1,
	FRAME_PING, // keep-alive, without a payload
	FRAME_FAIL, // u32 errno, string: why the sender ends the run
	// target to source
	FRAME_START,   // u8 enum checksum_reads, then the fields of struct memo_plan
	FRAME_LIST,    // u32 request, string folder
	FRAME_SEGMENT, // see message.h
	FRAME_PROBE,   // u32 bytes: asks for that much FRAME_PROBE_DATA, to measure the link's speed
	FRAME_COMMIT,  // all that the target has made equal is on its disk, so the source commits its memo
	FRAME_BYE,
	// source to target
	FRAME_FOLDER,	   // string folder, u64 inode, u64 names, digest sum, u8 flags
	FRAME_SCANNED,	   // all folders were sent
	FRAME_ENTRIES,	   // u32 request, u8 enum entries_flag, then entries or an errno (message.h)
	FRAME_BLOCKS,	   // u32 request, u64 offset, data
	FRAME_ZEROS,	   // u32 request, u64 offset, u64 length, u8 hole
	FRAME_SEGMENT_END, // u32 request, u8 status, u32 errno, u64 bytes that differ
	FRAME_PROBE_DATA,
	FRAME_COMMITTED,
	FRAME_TROUBLE, // u32 finding, u32 errno, string folder, string name: the source cannot scan it
	FRAME_TYPES
};

struct frame {
	uint8_t type;
	struct reader body;
};

struct channel {
	struct run *run;
	int in, out;
	int in_flags, out_flags; // file status flags of `in` and `out`, which channel_close() restores
	pthread_mutex_t lock;	 // guards all that is sent
	struct buffer waiting;	 // small frames that wait to be sent together
	uint64_t send_key, send_number, last_sent_ns;
	uint64_t give_up_ns; // when a failed run stops waiting for room; 0: it has not waited yet
	int is_torn;	     // a frame was not sent in full, so the peer could not parse any later frame
	// The peer has sent FRAME_FAIL, and reads no more. The receiving thread sets this, sending threads read it.
	int peer_has_failed;
	uint64_t receive_key, receive_number;
	uint64_t
	    last_heard_ns; // the receiving thread writes it, and sending threads read it; no other access depends on it
	unsigned char *data; // received, not yet taken
	size_t first, count; // where those bytes begin in `data`, and how many they are
	pthread_t pinger;
	int pinging, closing;
	pthread_cond_t closed; // wakes `pinger` when `closing` is set
};

// Greets the peer. `ids` are those of this side's kept and partial memo (memo.h); `theirs` gets the peer's.
int channel_open(struct channel *channel, struct run *run, int is_source, const struct digest ids[2],
		 struct digest theirs[2]);
void channel_close(struct channel *channel);
int channel_send(struct channel *channel, uint8_t type, const struct buffer *body);
// Sends a frame, but lets it wait until more follow: a system call and a wake-up cost more than a small frame.
int channel_send_lazily(struct channel *channel, uint8_t type, const struct buffer *body);
// Sends `body` and then `data`, without a copy. The two must be split as fields_of() in channel.c expects.
int channel_send_with(struct channel *channel, uint8_t type, const struct buffer *body, const void *data,
		      size_t length);
// Waits for the next frame. Its body is valid until the next call. -1: the run has failed.
int channel_receive(struct channel *channel, struct frame *frame);
// Checks the frame at `data`. Returns its size, 0 if it is not complete yet, -1 if it is wrong.
int64_t frame_parse(const unsigned char *data, size_t length, uint64_t key, uint64_t number, struct frame *frame);
// Returns the check of the frame at place `number` in the stream, whose payload is `fields` and then `data`.
uint64_t frame_check(uint64_t key, uint64_t number, uint8_t type, const void *fields, size_t fields_length,
		     const void *data, size_t data_length);

#endif
