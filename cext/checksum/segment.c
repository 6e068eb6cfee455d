// SPDX-License-Identifier: Apache-2.0
// The source's half of comparing contents: reads and hashes its blocks, and sends those that differ from the target's.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <unistd.h>
#include "../bulk.h"
#include "mapping.h"
#include "source.h"

uint64_t source_version(const struct secret *secret, const struct entry *entry)
{
	const struct local *l = &entry->local;
	uint64_t words[4] = {l->inode, (uint64_t)l->ctime_s, l->ctime_ns, entry->meta.size};

	return digest_of(secret, words, sizeof(words)).low;
}

struct job {
	struct source *source;
	const struct segment_request *wanted;
	struct buffer *body;
	int fd;
	uint64_t differing;
};

static int is_hole(int fd, uint64_t offset, size_t length)
{
	off_t data = lseek(fd, (off_t)offset, SEEK_DATA);

	return data < 0 ? errno == ENXIO : (uint64_t)data >= offset + length;
}

// Counts adjacent blocks that differ from the target's, and sends them in one frame, unless the request has
// SEGMENT_COUNT_ONLY. `zeros`: the blocks hold only zeros, so the frame names their range and carries no data.
static int send_neighbours(struct job *job, uint64_t offset, const unsigned char *data, size_t length, int zeros)
{
	job->differing += length;
	if (job->wanted->flags & SEGMENT_COUNT_ONLY || !length)
		return 0;
	job->body->used = 0;
	put_u32(job->body, job->wanted->request);
	put_u64(job->body, offset);
	if (zeros) {
		put_u64(job->body, length);
		put_u8(job->body, (uint8_t)is_hole(job->fd, offset, length));
		return channel_send(&job->source->channel, FRAME_ZEROS, job->body);
	}
	run_pace_sending(&job->source->run, length);
	return channel_send_with(&job->source->channel, FRAME_BLOCKS, job->body, data, length);
}

// Returns whether a block of the source differs from the target's. `zeros`: the block holds only zeros.
static int block_differs(struct job *job, uint64_t offset, const unsigned char *block, size_t length, int zeros)
{
	const struct secret *secret = &job->source->run.secret;
	struct reader r;

	if (job->wanted->flags & SEGMENT_ZEROS)
		return !zeros;
	r.at = job->wanted->digests + (offset - job->wanted->offset) / BLOCK_SIZE * sizeof(struct digest);
	r.end = r.at + sizeof(struct digest);
	r.bad = 0;
	return !digest_same(take_digest(&r), digest_of(secret, block, length));
}

// Compares one buffer of data, and gathers neighbouring blocks that differ into one frame.
static int send_differing_blocks(struct job *job, uint64_t offset, const unsigned char *data, size_t length)
{
	size_t from = 0, at = 0;
	int open = 0, open_zeros = 0;

	COUNT(&job->source->run, bytes_hashed, length);
	run_pace_reading(&job->source->run, length);
	for (; at < length; at += BLOCK_SIZE) {
		size_t size = length - at < BLOCK_SIZE ? length - at : BLOCK_SIZE;
		// If the target has zeros here, a block differs unless it is all zeros. Otherwise the digests decide,
		// and only a block that differs is tested for zeros.
		int zeros = job->wanted->flags & SEGMENT_ZEROS ? block_is_zero(data + at, size) : 0;
		int differs = block_differs(job, offset + at, data + at, size, zeros);

		if (differs)
			zeros = block_is_zero(data + at, size);
		if (open && (!differs || zeros != open_zeros)) {
			if (send_neighbours(job, offset + from, data + from, at - from, open_zeros))
				return -1;
			open = 0;
		}
		if (differs && !open) {
			open = 1;
			open_zeros = zeros;
			from = at;
		}
	}
	return open ? send_neighbours(job, offset + from, data + from, length - from, open_zeros) : 0;
}

// Returns whether the target has all of these blocks.
static int all_same(struct job *job, uint64_t offset, const unsigned char *data, size_t length)
{
	for (size_t at = 0; at < length; at += BLOCK_SIZE) {
		size_t size = length - at < BLOCK_SIZE ? length - at : BLOCK_SIZE;

		if (block_differs(job, offset + at, data + at, size, 0))
			return 0;
	}
	return 1;
}

// Reads and compares one buffer. 0, 1 if the file ends too early, -1 and errno.
static int compare_by_reading(struct job *job, uint64_t offset, size_t want, struct scratch *scratch)
{
	ssize_t have = read_fully(job->fd, scratch->data, want, offset);

	if (have < 0)
		return -1;
	if ((size_t)have < want)
		return 1;
	if (!send_differing_blocks(job, offset, scratch->data, want))
		return 0;
	errno = ECANCELED;
	return -1;
}

// Compares the range in pieces of IO_SIZE, through `mapping`. Reads a piece that seems to differ, because nothing may
// be sent from a mapping (mapping.h). Without an intact mapping, reads every piece.
static int compare_buffers(struct job *job, uint64_t offset, uint64_t length, const struct mapping *mapping,
			   struct scratch *scratch)
{
	for (uint64_t done = 0; done < length;) {
		size_t want = length - done < IO_SIZE ? (size_t)(length - done) : IO_SIZE;
		int result = 0;

		if (run_stopping(&job->source->run)) {
			errno = ECANCELED;
			return -1;
		}
		if (mapping_is_intact(mapping) && all_same(job, offset + done, mapping->data + done, want) &&
		    mapping_is_intact(mapping)) {
			COUNT(&job->source->run, bytes_hashed, want);
			run_pace_reading(&job->source->run, want);
		} else {
			result = compare_by_reading(job, offset + done, want, scratch);
		}
		if (result)
			return result;
		done += want;
	}
	return 0;
}

// Maps a range if that is worthwhile, and compares it. Returns as compare_by_reading() does.
static int compare_range(struct job *job, uint64_t offset, uint64_t length, struct scratch *scratch)
{
	// Where the target has zeros, nearly all data will be sent, so it must be read anyway.
	int may_map = !(job->wanted->flags & SEGMENT_ZEROS);
	struct mapping *mapping =
	    may_map && !job->source->run.options->from_disk ? mapping_open(job->fd, offset, (size_t)length) : NULL;
	int result = compare_buffers(job, offset, length, mapping, scratch);

	mapping_close(mapping);
	return result;
}

// Compares a segment in which the target has zeros. Skips the holes of the source's file, because those are equal.
static int compare_with_zeros(struct job *job, struct scratch *scratch)
{
	uint64_t at = job->wanted->offset, end = at + job->wanted->length;

	while (at < end) {
		off_t data = lseek(job->fd, (off_t)at, SEEK_DATA);

		if (data < 0 && errno == ENXIO)
			return 0;
		if (data < 0 && errno != EINVAL)
			return -1;
		uint64_t from = data < 0 ? at : (uint64_t)data / BLOCK_SIZE * BLOCK_SIZE;
		off_t hole = data < 0 ? -1 : lseek(job->fd, data, SEEK_HOLE);
		uint64_t to = hole < 0 ? end : ((uint64_t)hole + BLOCK_SIZE - 1) / BLOCK_SIZE * BLOCK_SIZE;

		if (from >= end)
			return 0;
		from = from < at ? at : from;
		to = to > end ? end : to;
		int result = compare_range(job, from, to - from, scratch);

		if (result)
			return result;
		at = to;
	}
	return 0;
}

// Opens the requested file, and sends the segment's blocks that differ. Returns an enum segment_status; for
// SEGMENT_ERROR, `*code` is the errno.
static uint8_t compare(struct job *job, struct scratch *scratch, int *code)
{
	const struct segment_request *wanted = job->wanted;
	struct entry entry;

	job->fd = tree_open_file(job->source->run.options->root_fd, wanted->path, O_RDONLY);
	if (job->fd < 0) {
		*code = errno;
		if (errno == EAGAIN) // a program has taken a file lease on it since the listing
			return SEGMENT_CHANGED;
		return errno == ENOENT || errno == ENOTDIR || errno == ELOOP ? SEGMENT_GONE : SEGMENT_ERROR;
	}
	if (job->source->run.options->from_disk)
		read_past_cache(job->fd);
	if (tree_stat(job->fd, "", &entry) || !S_ISREG(entry.meta.mode))
		return SEGMENT_GONE;
	if (wanted->offset + wanted->length > entry.meta.size)
		return SEGMENT_CHANGED;
	int result = wanted->flags & SEGMENT_ZEROS ? compare_with_zeros(job, scratch)
						   : compare_range(job, wanted->offset, wanted->length, scratch);
	*code = errno;
	if (result < 0)
		return SEGMENT_ERROR;
	// Checks the file's version after reading, so that a change during the reading is noticed.
	if (result > 0 || tree_stat(job->fd, "", &entry) ||
	    source_version(&job->source->run.secret, &entry) != wanted->version)
		return SEGMENT_CHANGED;
	*code = 0;
	return SEGMENT_OK;
}

void serve_segment(struct source *source, struct request *request, struct scratch *scratch)
{
	struct job job = {.source = source, .wanted = &request->segment, .body = scratch->out, .fd = -1};
	int code = 0;
	uint8_t status = compare(&job, scratch, &code);

	if (job.fd >= 0)
		close(job.fd);
	COUNT(&source->run, bytes_compared, request->segment.length);
	COUNT(&source->run, bytes_differing, job.differing);
	job.body->used = 0;
	put_u32(job.body, request->segment.request);
	put_u8(job.body, status);
	put_u32(job.body, (uint32_t)code);
	put_u64(job.body, job.differing);
	channel_send(&source->channel, FRAME_SEGMENT_END, job.body);
}
