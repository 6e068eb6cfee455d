// SPDX-License-Identifier: Apache-2.0
// Checksums and checks of frames and acknowledgements.
#include <string.h>
#include <xxhash.h>
#if defined(__x86_64__)
#include <xxh_x86dispatch.h> // the fastest variant of this processor, chosen at run time
#endif
#include "../beneath.h"
#include "wire.h"

uint64_t wire_hash(uint64_t stream_id, const void *data, size_t size)
{
	return XXH3_64bits_withSeed(size ? data : "", size, stream_id);
}

uint64_t wire_frame_sum(uint64_t stream_id, const struct frame *frame, uint64_t payload_hash)
{
	struct frame copy = *frame;

	copy.sum = payload_hash;
	return wire_hash(stream_id, &copy, sizeof(copy));
}

uint64_t wire_ack_sum(uint64_t stream_id, const struct ack *ack)
{
	return wire_hash(stream_id, ack, offsetof(struct ack, sum));
}

// Returns whether the payload of the wire operation `op` begins with a file name.
static int op_has_name(int op)
{
	return op == WIRE_BIND || (op >= WIRE_CREATE && op <= WIRE_SYMLINK) || (op >= WIRE_LINK && op <= WIRE_RENAME);
}

const char *wire_check(const struct frame *frame, uint64_t seq, uint64_t epoch)
{
	if (frame->magic != WIRE_MAGIC)
		return "it is not a mirror's stream of changes";
	if (frame->op < WIRE_PING || frame->op >= WIRE_OPS)
		return "an operation that this version of farmd does not know";
	if (frame->size > WIRE_PAYLOAD)
		return "a change is longer than allowed";
	if ((uint64_t)frame->name_len + frame->second_len > frame->size)
		return "a file name is longer than the change that carries it";
	// The receiver writes `size` bytes from behind the names. With a name it would read beyond the frame.
	if (frame->op == WIRE_WRITE && (frame->name_len || frame->second_len))
		return "a write has a file name";
	if (frame->epoch != epoch)
		return "it belongs to another generation";
	if (frame->seq != seq)
		return "a change is missing or came twice";
	return NULL;
}

const char *wire_check_payload(const struct frame *frame, const char *payload, uint64_t stream_id)
{
	uint64_t hash = wire_hash(stream_id, payload, frame->size);

	if (frame->sum != wire_frame_sum(stream_id, frame, hash))
		return "its checksum is wrong";
	if (op_has_name(frame->op) && !name_is_good(payload, frame->name_len))
		return "an invalid file name";
	if (frame->op == WIRE_RENAME && !name_is_good(payload + frame->name_len, frame->second_len))
		return "an invalid new name in a rename";
	if ((frame->op == WIRE_SETXATTR || frame->op == WIRE_DELXATTR || frame->op == WIRE_SYMLINK) &&
	    memchr(payload, 0, (size_t)frame->name_len + frame->second_len))
		return "a zero byte in a symbolic link or in an attribute's name";
	return NULL;
}

const char *wire_op_text(int op)
{
	static const char *const names[WIRE_OPS] = {
	    [WIRE_PING] = "answer a ping",
	    [WIRE_BIND] = "find a file that has changed",
	    [WIRE_UNBIND] = "forget a file",
	    [WIRE_CREATE] = "create a file",
	    [WIRE_MKDIR] = "create a directory",
	    [WIRE_MKNOD] = "create a special file",
	    [WIRE_SYMLINK] = "create a symbolic link",
	    [WIRE_TMPFILE] = "create a temporary file",
	    [WIRE_LINK] = "create a hard link",
	    [WIRE_UNLINK] = "remove a file",
	    [WIRE_RMDIR] = "remove a directory",
	    [WIRE_RENAME] = "rename a file",
	    [WIRE_WRITE] = "write to a file",
	    [WIRE_TRUNCATE] = "change the size of a file",
	    [WIRE_ALLOCATE] = "allocate or free space in a file",
	    [WIRE_COPY] = "copy data between files",
	    [WIRE_MODE] = "change the mode of a file",
	    [WIRE_OWNER] = "change the owner of a file",
	    [WIRE_TIMES] = "set the times of a file",
	    [WIRE_SETXATTR] = "set an extended attribute",
	    [WIRE_DELXATTR] = "remove an extended attribute",
	    [WIRE_SYNC] = "sync a file to its disk",
	    [WIRE_SYNCFS] = "sync its file system",
	};

	return op > 0 && op < WIRE_OPS && names[op] ? names[op] : "apply a change";
}
