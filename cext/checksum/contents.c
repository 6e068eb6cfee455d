// SPDX-License-Identifier: Apache-2.0
// The target's half of comparing contents: hashes its blocks, sends the digests, writes the blocks that come back. The
// target changes each file in place, and sets the file's time and mode last. A *job* compares one file, and each of
// its requests covers one *segment*, a range of that file. target.h explains *sweep* and *copying pass*.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "../bulk.h"
#include "mapping.h"
#include "target.h"

// One request covers at most so many bytes of zeros, so that progress is seen and other requests get their turn.
// job_begin() lifts this limit for a file with little data.
#define ZEROS_MAX (256ull << 20)

// Returns a key for `equal_files`. It means: when `sweep` begins, the target's `inode` has the contents of this
// `version` of the source's file.
static struct digest equal_key(const struct target *target, uint64_t version, uint64_t inode, unsigned int sweep)
{
	uint64_t words[3] = {version, inode, sweep};

	return digest_of(&target->run.secret, words, sizeof(words));
}

// Lets the next sweep skip this file. That sweep lists the file's directory again if another file in it has changed
// meanwhile. If hashset_add() fails, the file is only compared once more.
static void note_equal(struct target *target, uint64_t version, uint64_t inode)
{
	hashset_add(&target->equal_files, equal_key(target, version, inode, target->sweep + 1));
}

int job_begin(struct target *target, struct listing *listing, const struct entry_message *wanted,
	      const struct entry *mine, int is_new, int meta_differs)
{
	struct run *run = &target->run;
	size_t length = strlen(wanted->name) + 1;
	struct file_job *job;

	if (!mine) { // this run only compares, and the target lacks the file: count all but its holes
		COUNT(run, bytes_differing,
		      wanted->meta.size < wanted->bytes_allocated ? wanted->meta.size : wanted->bytes_allocated);
		return 0;
	}
	if (!is_new && !meta_differs && wanted->links < 2 &&
	    hashset_has(&target->equal_files, equal_key(target, wanted->version, mine->local.inode, target->sweep))) {
		note_equal(target, wanted->version, mine->local.inode);
		return 0;
	}
	job = calloc(1, sizeof(*job) + length);
	if (!job)
		return target_fail(target, ENOMEM, "comparing", listing->folder->path, wanted->name);
	job->folder = listing->folder;
	job->meta = wanted->meta;
	job->version = wanted->version;
	// The source skips its holes. So if its file has little data, one request may cover any length of zeros. With
	// ZEROS_MAX, a file of 16 TiB that is one hole would take 65,536 requests.
	job->most_zeros = wanted->bytes_allocated <= ZEROS_MAX ? UINT64_MAX : ZEROS_MAX;
	job->is_new = is_new;
	job->meta_differs = meta_differs;
	job->inode = mine->local.inode;
	job->fd = job->disk_fd = -1;
	if (wanted->links > 1) { // the caller has called links_note()
		job->links = links_of(target, listing);
		job->source_inode = wanted->inode;
		links_find(job->links, wanted->inode)->job = job;
	}
	memcpy(job->name, wanted->name, length);
	put(&job->xattrs, wanted->xattrs, wanted->xattrs_length);
	if (target->last_job)
		target->last_job->next = job;
	else
		target->first_job = job;
	target->last_job = job;
	job->folder->files++;
	COUNT(run, bytes_to_compare, job->meta.size);
	return job->xattrs.failed ? target_fail(target, ENOMEM, "comparing", listing->folder->path, wanted->name) : 0;
}

static void job_free(struct target *target, struct file_job *job)
{
	if (job->fd >= 0)
		close(job->fd);
	if (job->disk_fd >= 0)
		close(job->disk_fd);
	folders_release(target, job);
	free(job->waiting.data);
	free(job->xattrs.data);
	free(job);
}

// Takes the oldest job off the queue of jobs with bytes still to ask for.
static void dequeue(struct target *target)
{
	struct file_job *job = target->first_job;

	target->first_job = job->next;
	if (!target->first_job)
		target->last_job = NULL;
	job->next = NULL;
}

// Ends a file's comparison: reports differences, sets the metadata or queues a retry, and frees the job.
static int job_finish(struct target *target, struct file_job *job)
{
	int data_differs = job->differing || job->other_size;
	int result = 0;

	if (job->changed)
		result = file_again(target, job);
	else if (target->writes && !job->unreadable && job->meta.size > SMALL_FILE)
		note_equal(target, job->version, job->inode);
	if (!job->is_new && (data_differs || job->meta_differs))
		run_report(&target->run, data_differs ? CHECKSUM_DATA : CHECKSUM_META, 0, job->folder->path, job->name);
	if (target->writes && job->fd >= 0 && !result && (job->is_new || data_differs || job->meta_differs))
		result = target_set_meta(target, job->fd, &job->meta, &job->xattrs, job->folder->path, job->name);
	job_free(target, job);
	return result;
}

// Makes the file a hole from `offset` on, after a write or resize has failed with EIO; for another errno it only
// returns -1. A file may fill only a part of its last disk block. The kernel then reads that block before it writes to
// it or changes the file's size. If the disk cannot read the block, both fail with EIO.
static int drop_bad_end(const struct file_job *job, uint64_t offset)
{
	return errno != EIO || ftruncate(job->fd, (off_t)offset) || ftruncate(job->fd, (off_t)job->meta.size) ? -1 : 0;
}

// Prepares a change to a range of the job's file: calls before_change(), and saves an old file's range in the undo log.
// 0, or -1 and errno.
static int before_range(struct target *target, const struct file_job *job, int kind, uint64_t offset, uint64_t length)
{
	if (before_change(target))
		return -1;
	return job->is_new ? 0 : keep_range(keeper_of(target), kind, job->fd, offset, length);
}

// Gives the file the source's size. If drop_bad_end() must drop the last block for that, the comparison that follows
// finds that the block differs.
static int resize(struct target *target, const struct file_job *job, uint64_t old_size)
{
	uint64_t from = resized_from(old_size, job->meta.size);

	if (before_range(target, job, KEEP_DISCARDED, from, TO_THE_END))
		return -1;
	return ftruncate(job->fd, (off_t)job->meta.size) ? drop_bad_end(job, from) : 0;
}

// Opens the job's file by its name, which the stream may change at any moment. Returns as job_open() does.
static int open_by_name(struct target *target, const struct file_job *job, int flags, int *fd, struct entry *now)
{
	char path[PATH_BYTES];

	if (path_join(path, job->folder->path, job->name))
		return target_fail(target, ENAMETOOLONG, "opening", job->folder->path, job->name);
	*fd = tree_open_file(target->run.options->root_fd, path, flags);
	if (*fd < 0 && (errno == ENOENT || errno == ELOOP || errno == ENOTDIR || errno == EAGAIN))
		return 1;
	if (*fd < 0 || tree_stat(*fd, "", now))
		return target_fail(target, errno, "opening", job->folder->path, job->name);
	if (S_ISREG(now->meta.mode) && now->local.inode == job->inode)
		return 0;
	close(*fd);
	*fd = -1;
	return 1;
}

// Opens the job's file; a copying pass also gives it the source's size. Returns 0; 1 if the target's file was replaced
// or removed meanwhile, or has a file lease on it; -1 if the run has failed.
static int job_open(struct target *target, struct file_job *job)
{
	struct entry now;
	int outcome = open_by_name(target, job, target->writes ? O_RDWR : O_RDONLY, &job->fd, &now);

	if (outcome)
		return outcome;
	if (target->run.options->from_disk) {
		outcome = open_by_name(target, job, O_RDONLY, &job->disk_fd, &now);
		if (outcome) {
			close(job->fd);
			job->fd = -1;
			return outcome;
		}
		read_past_cache(job->disk_fd);
		// After a failed write, ext4 accepts later writes into the same cached pages, but the disk never shows
		// them: the extent stays "unwritten". So drop the cached pages. Writes into new pages do reach the
		// disk.
		posix_fadvise(job->fd, 0, 0, POSIX_FADV_DONTNEED);
	}
	job->other_size = now.meta.size != job->meta.size;
	if (job->other_size && target->writes && resize(target, job, now.meta.size))
		return target_fail(target, errno, "changing the size of", job->folder->path, job->name);
	return 0;
}

// Takes the next segment of the file. If the target has a hole there, it sends no digests, and the source answers with
// all data that it has in that segment.
static void next_segment(struct file_job *job, struct slot *slot)
{
	uint64_t left = job->meta.size - job->at;
	off_t data = lseek(job->fd, (off_t)job->at, SEEK_DATA);
	uint64_t zeros = data < 0 ? (errno == ENXIO ? left : 0) : (uint64_t)data - job->at;

	slot->offset = job->at;
	if (zeros < left)
		zeros = zeros / BLOCK_SIZE * BLOCK_SIZE;
	else
		zeros = left;
	slot->flags = zeros ? SEGMENT_ZEROS : 0;
	slot->length = zeros ? zeros : left < SEGMENT ? left : SEGMENT;
	if (slot->length > job->most_zeros)
		slot->length = job->most_zeros;
	job->at += slot->length;
}

// Sends the source the request for a slot's segment, with the digests of the target's blocks.
static int ask(struct target *target, struct slot *slot, struct buffer *body, const struct digest *digests,
	       uint32_t count)
{
	struct segment_request request = {.request = slot->number,
					  .version = slot->job->version,
					  .flags = slot->flags | (target->writes ? 0 : SEGMENT_COUNT_ONLY),
					  .offset = slot->offset,
					  .length = slot->length,
					  .digests = (const unsigned char *)digests,
					  .count = count};

	if (path_join(request.path, slot->job->folder->path, slot->job->name))
		return target_fail(target, ENAMETOOLONG, "comparing", slot->job->folder->path, slot->job->name);
	body->used = 0;
	put_segment(body, &request);
	// From here on the answer may come, and the slot may then be used for another request.
	__atomic_store_n(&slot->asked, 1, __ATOMIC_RELEASE);
	return channel_send(&target->channel, FRAME_SEGMENT, body);
}

int job_ask(struct target *target, struct slot *slot)
{
	struct file_job *job = target->first_job;
	int opened = job->fd < 0 ? job_open(target, job) : 0;

	if (opened < 0)
		return -1;
	if (opened > 0 || !job->meta.size) {
		dequeue(target);
		job->changed |= opened;
		return job_finish(target, job);
	}
	next_segment(job, slot);
	slot->job = job;
	slot->asked = 0;
	job->requests++;
	if (job->at == job->meta.size)
		dequeue(target);
	if (slot->flags & SEGMENT_ZEROS)
		return ask(target, slot, target->scratch.out, NULL, 0) ? -1 : 1;
	if (pool_push(&target->hashers, slot))
		return target_fail(target, ENOMEM, "comparing", job->folder->path, job->name);
	return 1;
}

// Reads `want` bytes. Bytes past the file's end count as zeros: they will be zeros once the file has its new size.
static int read_or_zeros(int fd, unsigned char *data, size_t want, uint64_t offset)
{
	ssize_t have = read_fully(fd, data, want, offset);

	if (have < 0)
		return -1;
	memset(data + have, 0, want - (size_t)have);
	return 0;
}

// Writes the little-endian digest of each block of `data` to `digests`.
static void digest_blocks(const struct secret *secret, const unsigned char *data, size_t length, struct digest *digests)
{
	for (size_t at = 0; at < length; at += BLOCK_SIZE) {
		struct digest d = digest_of(secret, data + at, length - at < BLOCK_SIZE ? length - at : BLOCK_SIZE);

		*digests++ = (struct digest){htole64(d.low), htole64(d.high)};
	}
}

// Hashes the blocks of a slot's segment: through `mapping` while that is intact, else by reading. 0, or -1 and errno.
static int hash_ranges(struct target *target, struct slot *slot, const struct mapping *mapping, struct digest *digests,
		       unsigned char *data)
{
	const struct secret *secret = &target->run.secret;
	int fd = slot->job->disk_fd < 0 ? slot->job->fd : slot->job->disk_fd;

	for (uint64_t done = 0; done < slot->length;) {
		size_t want = slot->length - done < IO_SIZE ? (size_t)(slot->length - done) : IO_SIZE;

		run_pace_reading(&target->run, want);
		if (mapping_is_intact(mapping))
			digest_blocks(secret, mapping->data + done, want, digests);
		if (!mapping_is_intact(mapping)) {
			// If the disk cannot read this range, all its blocks get the digest 0, which matches no real
			// block. So they differ, and a copying pass writes them again.
			if (!read_or_zeros(fd, data, want, slot->offset + done))
				digest_blocks(secret, data, want, digests);
			else if (errno == EIO)
				memset(digests, 0, (want + BLOCK_SIZE - 1) / BLOCK_SIZE * sizeof(*digests));
			else
				return -1;
		}
		digests += (want + BLOCK_SIZE - 1) / BLOCK_SIZE;
		done += want;
	}
	COUNT(&target->run, bytes_hashed, slot->length);
	return 0;
}

// Maps a slot's segment if that is possible, and hashes its blocks. 0, or -1 and errno.
static int hash_blocks(struct target *target, struct slot *slot, struct digest *digests, struct scratch *scratch)
{
	struct mapping *mapping =
	    slot->job->disk_fd < 0 ? mapping_open(slot->job->fd, slot->offset, (size_t)slot->length) : NULL;
	int result = hash_ranges(target, slot, mapping, digests, scratch->data);

	mapping_close(mapping);
	return result;
}

void hash_segment(void *context, void *item, struct scratch *scratch)
{
	struct target *target = context;
	struct slot *slot = item;
	struct digest digests[SEGMENT / BLOCK_SIZE];

	if (run_stopping(&target->run))
		return;
	if (hash_blocks(target, slot, digests, scratch))
		target_fail(target, errno, "reading", slot->job->folder->path, slot->job->name);
	else
		ask(target, slot, scratch->out, digests, (uint32_t)((slot->length + BLOCK_SIZE - 1) / BLOCK_SIZE));
}

// Fails the run, because the source has sent contents that were not asked for.
static int bad_range(struct target *target)
{
	return run_fail(&target->run, EPROTO, "the peer sent invalid data: contents that this node did not ask for");
}

// Returns whether the source may send this range: in a copying pass, not empty, and within the slot's segment.
static int range_fits(const struct target *target, const struct slot *slot, uint64_t offset, uint64_t length)
{
	return target->writes && length && length <= slot->length && offset >= slot->offset &&
	       offset - slot->offset <= slot->length - length;
}

// Writes data to the job's file. If its last block fails with EIO, drops that block and tries again.
static int write_range(const struct file_job *job, uint64_t offset, const void *data, size_t length)
{
	if (!apply_data(job->fd, offset, data, length))
		return 0;
	if (offset + length != job->meta.size || drop_bad_end(job, offset))
		return -1;
	return apply_data(job->fd, offset, data, length);
}

// Zeroes a range of the job's file. If its last block fails with EIO, drops that block and tries again.
static int zero_range(const struct file_job *job, uint64_t offset, uint64_t length, int hole)
{
	if (!apply_zeros(job->fd, offset, length, hole))
		return 0;
	if (offset + length != job->meta.size || drop_bad_end(job, offset))
		return -1;
	return apply_zeros(job->fd, offset, length, hole);
}

int contents_blocks(struct target *target, struct slot *slot, struct reader *body)
{
	uint64_t offset = take_u64(body);
	size_t length = (size_t)(body->end - body->at);

	if (body->bad || !range_fits(target, slot, offset, length))
		return bad_range(target);
	if (before_range(target, slot->job, KEEP_OVERWRITTEN, offset, length) ||
	    write_range(slot->job, offset, body->at, length))
		return target_fail(target, errno, "writing", slot->job->folder->path, slot->job->name);
	// Starts the write to the disk now, so that less is left for the sync at the end.
	if (!slot->job->is_new && slot->job->meta.size > SMALL_FILE)
		sync_file_range(slot->job->fd, (off_t)offset, (off_t)length, SYNC_FILE_RANGE_WRITE);
	return 0;
}

int contents_zeros(struct target *target, struct slot *slot, struct reader *body)
{
	uint64_t offset = take_u64(body), length = take_u64(body);
	uint8_t hole = take_u8(body);

	if (body->bad || !range_fits(target, slot, offset, length))
		return bad_range(target);
	if (before_range(target, slot->job, KEEP_DISCARDED, offset, length) ||
	    zero_range(slot->job, offset, length, hole))
		return target_fail(target, errno, "writing", slot->job->folder->path, slot->job->name);
	return 0;
}

int contents_end(struct target *target, struct slot *slot, struct reader *body)
{
	struct file_job *job = slot->job;
	struct run *run = &target->run;
	uint8_t status = take_u8(body);
	uint32_t code = take_u32(body);
	uint64_t differing = take_u64(body);

	if (body->bad || status > SEGMENT_ERROR || differing > slot->length)
		return bad_range(target);
	COUNT(run, bytes_compared, slot->length);
	COUNT(run, bytes_differing, differing);
	job->differing += differing;
	if (status == SEGMENT_CHANGED || status == SEGMENT_GONE)
		job->changed = 1;
	if (status == SEGMENT_ERROR) {
		job->unreadable = 1;
		run_report(run, CHECKSUM_UNREADABLE, (int)(code & 4095), job->folder->path, job->name);
	}
	slot->in_use = 0;
	slot->job = NULL;
	target->slots_in_use--;
	job->requests--;
	return job->requests || job->at < job->meta.size ? 0 : job_finish(target, job);
}

void jobs_free(struct target *target)
{
	// A job with requests under way is in one or more slots, and may also be in the queue.
	for (unsigned int i = 0; i < WINDOW; i++) {
		struct file_job *job = target->slots[i].job;

		if (job && --job->requests == 0 && job->at == job->meta.size)
			job_free(target, job);
	}
	while (target->first_job) {
		struct file_job *job = target->first_job;

		dequeue(target);
		job_free(target, job);
	}
}
