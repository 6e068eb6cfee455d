// SPDX-License-Identifier: Apache-2.0
// The format of the replication stream: frames from the primary, acknowledgements from the secondary. Little-endian.
//
// A frame names an inode by its `fid`, a number that the primary chose. Fid 1 is the replicated directory, or the
// common root of several (../parts.h). The secondary learns any other fid from the frame that creates the inode, or
// from BIND (directory and name). It remembers fids for one stream.
#ifndef FARM_MIRROR_WIRE_H
#define FARM_MIRROR_WIRE_H

#include <stdint.h>
#include <stddef.h>
#include <time.h>

#define WIRE_MAGIC   0x324d5246u // "FRM2"
#define ACK_MAGIC    0x31414d46u
#define ROOT_FID     1
#define WIRE_CHUNK   (128 * 1024) // data of one frame: small enough to be still in the CPU's cache when it is applied
#define WIRE_PAYLOAD (WIRE_CHUNK + 1024)

enum wire_op {
	WIRE_PING = 1, // changes nothing; its ack shows the primary that the secondary is alive
	WIRE_BIND,     // gives the fid `other` to the inode that has the payload's name in directory `fid`
	WIRE_UNBIND,   // `fid` is not used again
	WIRE_CREATE,   // makes the regular file `other` in directory `fid`; uses name, mode, umask, uid, gid
	WIRE_MKDIR,
	WIRE_MKNOD,   // as WIRE_CREATE, but also uses rdev
	WIRE_SYMLINK, // the payload's second name: where the link leads
	WIRE_TMPFILE, // as WIRE_CREATE, but the file gets no name
	WIRE_LINK,    // inode `other` gets a name in `fid`
	WIRE_UNLINK,
	WIRE_RMDIR,
	WIRE_RENAME, // the payload's first name, in `fid`, moves to its second, in `other`; mode: RENAME_*
	// The operations from here on change or sync the inode `fid`, and no name. apply_frame() relies on that.
	WIRE_WRITE,    // data at offset
	WIRE_TRUNCATE, // to length
	WIRE_ALLOCATE, // fallocate: mode, offset, length
	WIRE_COPY,     // copies `length` bytes from position `source` in `other` to position `offset` in `fid`
	WIRE_MODE,
	WIRE_OWNER,
	WIRE_TIMES,
	WIRE_SETXATTR, // name, value; mode = XATTR_* flags
	WIRE_DELXATTR,
	WIRE_SYNC,   // fsync; flag WIRE_DATA_ONLY: fdatasync
	WIRE_SYNCFS, // the whole file system
	WIRE_OPS
};

enum wire_flag {
	WIRE_WANT_ACK = 1, // the primary waits for the ack of this frame
	WIRE_DATA_ONLY = 2,
	WIRE_SET_ATIME = 4,
	WIRE_SET_MTIME = 8,
	WIRE_HAS_NAME = 16 // the inode `fid` has a name after all earlier frames, so the peer must have it
};

struct frame {
	uint32_t magic;
	uint16_t op;
	uint16_t flags;
	uint64_t seq;	// 1, 2, 3, ... in one stream
	uint64_t epoch; // of the primary's generation; wire_check() refuses any other
	uint64_t fid;
	uint64_t other; // a second fid: see enum wire_op
	uint64_t offset;
	uint64_t length;
	uint64_t source;
	uint64_t atime_ns; // since FIRST_S
	uint64_t mtime_ns;
	uint32_t mode;
	uint32_t umask;
	uint32_t uid;
	uint32_t gid;
	uint32_t rdev;
	uint32_t size;	   // bytes of the payload: first name, second name, data
	uint32_t name_len; // first name
	uint32_t second_len;
	uint64_t unused; // fills the header up to 128 bytes: bulk.h says what copies to odd addresses cost
	uint64_t sum;	 // XXH3-64 of header and payload, seeded with the stream's id: see wire_frame_sum()
};

enum ack_kind {
	ACK_APPLIED = 1, // everything up to seq is in the secondary's file system
	ACK_DURABLE,	 // the same, and the sync that is frame seq is on the secondary's disk
	ACK_ERROR,	 // frame seq failed with `code`, and the primary must end the stream
	ACK_ALIVE	 // nothing new, but the secondary is alive. With a `code`: it waits for room on its disk
};

// Times are nanoseconds since 1901-12-13, the earliest time that ext4 and XFS know. 64 bits reach to the year 2486.
#define FIRST_S (-(1ll << 31))
#define LAST_S	(FIRST_S + (int64_t)(UINT64_MAX / 1000000000) - 1)

// Converts a time to a frame's nanoseconds since FIRST_S.
static inline uint64_t wire_time(const struct timespec *time)
{
	return (uint64_t)(time->tv_sec - FIRST_S) * 1000000000u + (uint64_t)time->tv_nsec;
}

struct ack {
	uint32_t magic;
	uint16_t kind;
	uint16_t op;
	int32_t code; // a positive errno, or 0
	uint32_t unused;
	uint64_t seq;
	uint64_t sum;
};

uint64_t wire_hash(uint64_t stream_id, const void *data, size_t size);
// Returns a frame's checksum: the hash of its header, in which `sum` holds the hash of the payload.
uint64_t wire_frame_sum(uint64_t stream_id, const struct frame *frame, uint64_t payload_hash);
uint64_t wire_ack_sum(uint64_t stream_id, const struct ack *ack);

// Returns what is wrong with a frame's header, or NULL. To be called before the payload is read.
const char *wire_check(const struct frame *frame, uint64_t seq, uint64_t epoch);
// Returns what is wrong with a frame's payload, or with the checksum of header and payload; else NULL.
const char *wire_check_payload(const struct frame *frame, const char *payload, uint64_t stream_id);
const char *wire_op_text(int op); // words for an error message, to follow "could not"

#endif
