// SPDX-License-Identifier: Apache-2.0
// The target's main loop: plans the run, asks the source for lists and contents, and takes its answers.
// target.h explains *sweep*; memo.h explains *memo*, *stamp* and *attempt*.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>
#include "../exclude.h"
#include "target.h"

#define LISTINGS 16u // most lists under way
// Answers wait for the undo log until they have this size or age.
#define HELD_BYTES (16u << 20)
#define HELD_NS	   250000000u

// Scans one directory of the target. Adds it to the memo if it equals the source's, and else queues it for listing.
static void scan_one(void *context, void *item, struct scratch *scratch)
{
	struct target *target = context;
	struct scan_job *job = item;
	struct run *run = &target->run;
	struct scan scan = {.run = run, .memo = &target->memo, .folder = job->folder, .stamps = scratch->out};

	scan.will_write = target->writes;
	scan.source_inode = job->source_inode;
	if (job->is_equal) {
		if (!run_stopping(run) && scan_stamps(&scan, run->options->root_fd, scratch) == 0)
			memo_add(&target->memo, scratch->out);
	} else if (run->selection.active) {
		must_list(target, job->folder);
	} else if (!run_stopping(run)) {
		int failed = scan_folder(&scan, run->options->root_fd, scratch);

		if (failed && errno != ENOENT && errno != ENOTDIR && errno != ELOOP && errno != EXDEV &&
		    errno != ECANCELED)
			target_fail(target, errno, "reading", job->folder, "");
		else if (failed || scan.needs_listing || job->flags & FOLDER_MUST_LIST || scan.names != job->names ||
			 !digest_same(scan.sum, job->sum))
			must_list(target, job->folder);
		else
			memo_add(&target->memo, scratch->out);
	}
	free(job);
}

// Handles FRAME_FOLDER: queues the source's digest of a directory for a scanner thread.
static int take_scan(struct target *target, struct reader *body)
{
	char folder[PATH_BYTES];
	struct scan_job *job;

	if (take_folder(body, folder))
		return run_fail(&target->run, EPROTO,
				"the peer sent invalid data: a path outside of the replicated directory");
	if (target->run.options->excluded && exclude_path(target->run.options->excluded, folder))
		return run_fail(&target->run, EPROTO, "the peer sent %s, which is not replicated here", folder);
	job = scan_job(folder);
	if (!job)
		return target_fail(target, ENOMEM, "reading", folder, "");
	job->source_inode = take_u64(body);
	job->names = take_u64(body);
	job->sum = take_digest(body);
	job->flags = take_u8(body);
	if (body->bad || target->scanned) {
		free(job);
		return run_fail(
		    &target->run, EPROTO,
		    "the peer sent invalid data: a directory's checksum that cannot be read, or comes too late");
	}
	if (pool_push(&target->scanners, job)) {
		free(job);
		return target_fail(target, ENOMEM, "reading", folder, "");
	}
	return 0;
}

// Handles FRAME_TROUBLE: reports a name that the source cannot scan.
static int take_trouble(struct target *target, struct reader *body)
{
	char folder[PATH_BYTES], name[NAME_BYTES];
	uint32_t finding = take_u32(body), code = take_u32(body);

	if (take_folder(body, folder) || (take_string(body, name, sizeof(name)) && !name_is_good(name, strlen(name))) ||
	    body->bad || finding != CHECKSUM_UNREADABLE)
		return run_fail(&target->run, EPROTO,
				"the peer sent invalid data: an error report that cannot be read");
	run_report(&target->run, finding, (int)(code & 4095), folder, name);
	return 0;
}

// Returns the slot of the request that an answer names. If there is none, fails the run and returns NULL.
static struct slot *slot_of(struct target *target, struct reader *body)
{
	uint32_t number = take_u32(body);
	struct slot *slot = &target->slots[number % WINDOW];

	if (!body->bad && slot->in_use && slot->number == number && __atomic_load_n(&slot->asked, __ATOMIC_ACQUIRE))
		return slot;
	run_fail(&target->run, EPROTO,
		 "the peer sent invalid data: an answer to a request that this node did not make");
	return NULL;
}

// Handles FRAME_ENTRIES: reconciles each entry, and finishes the listing at its last frame.
static int take_entries(struct target *target, struct slot *slot, struct reader *body)
{
	struct entry_message wanted;
	uint8_t flags = take_u8(body);
	int error = flags & ENTRIES_UNREADABLE ? take_u8(body) : 0;

	while (!body->bad && body->at < body->end) {
		if (take_entry(body, &wanted))
			return run_fail(&target->run, EPROTO,
					"the peer sent invalid data: a directory entry that cannot be read");
		if (listing_entry(target, slot->listing, &wanted))
			return -1;
	}
	if (body->bad)
		return run_fail(&target->run, EPROTO,
				"the peer sent invalid data: a list of names that cannot be read");
	if (!(flags & ENTRIES_LAST))
		return 0;
	struct listing *listing = slot->listing;

	if (listing_end(target, listing, flags, error))
		return -1;
	slot->listing = NULL;
	slot->in_use = 0;
	target->slots_in_use--;
	return 0;
}

// Hands an answer of the source to the listing or the job that has asked for it.
static int take_answer(struct target *target, struct frame *frame)
{
	struct slot *slot = slot_of(target, &frame->body);

	if (!slot)
		return -1;
	if (frame->type == FRAME_ENTRIES && slot->listing)
		return take_entries(target, slot, &frame->body);
	if (slot->job && frame->type == FRAME_BLOCKS)
		return contents_blocks(target, slot, &frame->body);
	if (slot->job && frame->type == FRAME_ZEROS)
		return contents_zeros(target, slot, &frame->body);
	if (slot->job && frame->type == FRAME_SEGMENT_END)
		return contents_end(target, slot, &frame->body);
	return run_fail(&target->run, EPROTO, "the peer sent invalid data: an answer that does not fit the request");
}

// Handles the answers that were held back for the undo log, in their order.
static int take_held(struct target *target)
{
	struct reader all = read_buffer(&target->held.frames);

	target->held.frames.used = 0;
	target->held.finished = 0;
	while (all.at < all.end) {
		struct frame frame = {.type = take_u8(&all)};
		uint32_t length = take_u32(&all);
		const unsigned char *body = take(&all, length);

		frame.body = (struct reader){body, body + length, 0};
		if (take_answer(target, &frame))
			return -1;
	}
	return 0;
}

// Holds back an answer that would wait for the undo log, and those behind it, while more answers are sure to come.
static int take_or_hold(struct target *target, struct frame *frame)
{
	struct held_answers *held = &target->held;
	struct reader body = frame->body;
	size_t length = (size_t)(body.end - body.at);
	const struct slot *slot = slot_of(target, &body);

	if (!slot)
		return -1;
	int needs_sync = is_keeping(keeper_of(target)) && foresee(target, slot, frame->type, body);

	if (!held->frames.used) {
		if (!needs_sync)
			return take_answer(target, frame);
		held->since_ns = steady_ns();
	}
	put_u8(&held->frames, frame->type);
	put_u32(&held->frames, (uint32_t)length);
	put(&held->frames, frame->body.at, length);
	if (held->frames.failed)
		return run_fail(&target->run, ENOMEM, "out of memory");
	held->finished +=
	    frame->type == FRAME_SEGMENT_END || (frame->type == FRAME_ENTRIES && take_u8(&body) & ENTRIES_LAST);
	if (held->finished < target->slots_in_use && held->frames.used < HELD_BYTES &&
	    steady_ns() - held->since_ns < HELD_NS)
		return 0;
	return take_held(target);
}

// Waits for the source's next frame, and handles it. -1: the run has failed.
static int take_frame(struct target *target)
{
	struct frame frame;

	if (channel_receive(&target->channel, &frame))
		return -1;
	switch (frame.type) {
	case FRAME_FOLDER:
		return take_scan(target, &frame.body);
	case FRAME_SCANNED:
		target->scanned = 1;
		return 0;
	case FRAME_TROUBLE:
		return take_trouble(target, &frame.body);
	case FRAME_PROBE_DATA:
		target->probed += (uint64_t)(frame.body.end - frame.body.at);
		return 0;
	case FRAME_COMMITTED:
		target->committed = 1;
		return 0;
	default:
		return take_or_hold(target, &frame);
	}
}

// Returns whether the peer has a memo with this `id`. The id 0 means no memo.
static int peer_has_id(struct digest id, const struct digest theirs[2])
{
	return (id.low || id.high) && (digest_same(id, theirs[0]) || digest_same(id, theirs[1]));
}

// Chooses the memo to use as proof, which both sides must have under one id, and the memo to write: a new one, or
// an interrupted one to continue.
static int make_plan(struct target *target, const struct digest theirs[2], struct memo_plan *plan)
{
	const struct checksum_options *o = target->run.options;
	const struct memo *memo = &target->memo;
	const struct memo_set *believed = NULL;

	memset(plan, 0, sizeof(*plan));
	plan->attempt = 1;
	if (target->writes && getrandom(&plan->id, sizeof(plan->id), 0) != sizeof(plan->id))
		return run_fail(&target->run, errno, "the kernel gives no random numbers: %s", strerror(errno));
	if (o->resume && peer_has_id(memo->partial.id, theirs)) {
		believed = &memo->partial;
		if (digest_same(believed->id, theirs[1]) && believed->attempts < ATTEMPTS_MAX && target->writes) {
			plan->id = believed->id;
			plan->attempt = (uint8_t)(believed->attempts + 1);
		}
	} else if (o->reads == CHECKSUM_QUICK) {
		if (peer_has_id(memo->kept.id, theirs))
			believed = &memo->kept;
		else if (peer_has_id(memo->partial.id, theirs))
			believed = &memo->partial;
	}
	if (believed) {
		plan->believed = believed->id;
		plan->believed_attempts = (uint8_t)believed->attempts;
	}
	return 0;
}

// Starts the run, and compares the digests of all directories. Those that may differ go into `todo`.
static int compare_folders(struct target *target, const struct digest theirs[2])
{
	struct memo_plan plan;
	AUTO_BUFFER body = {0};

	target->run.progress->phase = CHECKSUM_PHASE_DIRECTORIES;
	// The target begins its memo first: the attempt's number must be in that file before the source uses it.
	if (make_plan(target, theirs, &plan) || memo_begin(&target->memo, &plan, 0))
		return -1;
	put_u8(&body, (uint8_t)target->run.options->reads);
	put_digest(&body, plan.id);
	put_digest(&body, plan.believed);
	put_u8(&body, plan.attempt);
	put_u8(&body, plan.believed_attempts);
	int failed = channel_send(&target->channel, FRAME_START, &body);

	while (!failed && !target->scanned)
		failed = take_frame(target);
	pool_wait(&target->scanners);
	return failed || run_stopping(&target->run) ? -1 : 0;
}

// Returns an unused slot with a new request number, or NULL.
static struct slot *vacant_slot(struct target *target)
{
	for (unsigned int i = 0; i < WINDOW; i++) {
		struct slot *slot = &target->slots[i];

		if (!slot->in_use) {
			slot->number = target->next_number++ * WINDOW + i;
			return slot;
		}
	}
	return NULL;
}

// Asks the source, in `slot`, for the list of the next directory in `todo`.
static int ask_list(struct target *target, struct slot *slot)
{
	struct todo *todo = &target->todo;
	char *folder = todo->folders[todo->next++];
	struct buffer *body = target->scratch.out;

	slot->listing = listing_begin(target, folder);
	free(folder);
	if (!slot->listing)
		return -1;
	slot->asked = 1;
	body->used = 0;
	put_u32(body, slot->number);
	put_string(body, slot->listing->folder->path, strlen(slot->listing->folder->path));
	return channel_send(&target->channel, FRAME_LIST, body);
}

// Returns how many requests for lists are under way.
static unsigned int listings(const struct target *target)
{
	unsigned int count = 0;

	for (unsigned int i = 0; i < WINDOW; i++)
		count += target->slots[i].listing != NULL;
	return count;
}

// Keeps up to WINDOW requests under way. Contents are asked for before further lists, so that few files wait.
static int ask_more(struct target *target)
{
	while (target->slots_in_use < WINDOW) {
		struct slot *slot = vacant_slot(target);
		int asked = 1;

		if (target->first_job)
			asked = job_ask(target, slot);
		else if (target->todo.next < target->todo.count && listings(target) < LISTINGS)
			asked = ask_list(target, slot) ? -1 : 1;
		else
			return 0;
		if (asked < 0)
			return -1;
		slot->in_use = asked;
		target->slots_in_use += (unsigned int)asked;
	}
	return 0;
}

// Lists and reconciles all directories in `todo`, in up to MOST_SWEEPS sweeps.
static int reconcile_folders(struct target *target)
{
	target->run.progress->phase = CHECKSUM_PHASE_CONTENTS;
	// Files that this run writes have a ctime after the run began. They may go into the memo anyway, because
	// make_durable() waits for SLACK_NS (memo.h) at the end: a later change then gets another ctime.
	target->memo.before_ns = INT64_MAX;
	for (target->sweep = 0; target->sweep < MOST_SWEEPS; target->sweep++) {
		do {
			if (ask_more(target) || (target->slots_in_use && take_frame(target)))
				return -1;
		} while (target->slots_in_use || target->first_job || target->todo.next < target->todo.count);
		todo_free(&target->todo);
		target->todo = target->again;
		memset(&target->again, 0, sizeof(target->again));
		// Finish the jobs of scan_for_memo() now. Otherwise a scanner could add a file to the memo while the
		// next sweep overwrites that file.
		pool_wait(&target->scanners);
	}
	return 0;
}

// Measures how long the source takes to send `probe_bytes`.
static int probe(struct target *target)
{
	AUTO_BUFFER body = {0};
	uint64_t since = steady_ns();

	put_u32(&body, target->run.options->probe_bytes);
	int failed = channel_send(&target->channel, FRAME_PROBE, &body);

	while (!failed && target->probed < target->run.options->probe_bytes)
		failed = take_frame(target);
	target->run.progress->probe_ns = steady_ns() - since;
	return failed;
}

// Waits until SLACK_NS have passed since `since`.
static void wait_for_slack(uint64_t since)
{
	uint64_t passed = steady_ns() - since;

	if (passed < SLACK_NS)
		nanosleep(&(struct timespec){.tv_nsec = (long)(SLACK_NS - passed)}, NULL);
}

// Syncs the target's disk. Then both sides commit their memos, unless a name was unreadable. If the run has listed a
// directory, it may have changed files. The target then commits no sooner than SLACK_NS after this call began. So a
// change after the run cannot get the same ctime as the run's last change.
static int make_durable(struct target *target)
{
	struct run *run = &target->run;
	uint64_t since = steady_ns();

	run->progress->phase = CHECKSUM_PHASE_SYNC;
	int code = run->options->unsynced && !run->options->memo_path ? 0 : -parts_sync(&run->parts);

	if (code)
		return target_fail(target, code, "syncing", "", "");
	if (run->progress->errors)
		return 0;
	if (channel_send(&target->channel, FRAME_COMMIT, NULL) || memo_flush(&target->memo))
		return -1;
	while (!target->committed)
		if (take_frame(target))
			return -1;
	// Wait even if a failed write has closed the partial memo. drop_partial() may have failed to remove that file,
	// and the next run may then trust its stamps.
	if (target->memo.attempt && run->progress->dirs_done)
		wait_for_slack(since);
	memo_commit(&target->memo);
	return 0;
}

// Leads a run through its phases, after the greeting. -1: the run has failed.
static int carry_out(struct target *target, const struct digest theirs[2])
{
	const struct checksum_options *o = target->run.options;
	unsigned int threads = o->threads ? o->threads : 1;

	if (scratch_make(&target->scratch) || pool_start(&target->scanners, threads, 256, 0, scan_one, target) ||
	    pool_start(&target->hashers, threads, 0, 0, hash_segment, target))
		return run_fail(&target->run, EAGAIN, "threads cannot be started");
	if (compare_folders(target, theirs) || reconcile_folders(target))
		return -1;
	if (o->mode == CHECKSUM_DIFF && o->probe_bytes && probe(target))
		return -1;
	if (target->writes && make_durable(target))
		return -1;
	target->run.progress->phase = CHECKSUM_PHASE_DONE;
	return channel_send(&target->channel, FRAME_BYE, NULL);
}

// Ends the target's threads, closes its channel and memo, and frees its tables.
static void clean_up(struct target *target)
{
	pool_stop(&target->scanners);
	pool_stop(&target->hashers);
	jobs_free(target);
	buffer_free(&target->held.frames);
	for (unsigned int i = 0; i < WINDOW; i++)
		listing_free(target->slots[i].listing);
	todo_free(&target->todo);
	todo_free(&target->again);
	for (int i = 0; i <= PARTS_MAX; i++)
		links_free(&target->links[i]);
	hashset_free(&target->made);
	hashset_free(&target->busy_files);
	hashset_free(&target->equal_files);
	channel_close(&target->channel);
	memo_close(&target->memo);
	scratch_free(&target->scratch);
	pthread_mutex_destroy(&target->lock);
}

int checksum_run_target(const struct checksum_options *options, struct checksum_progress *progress,
			struct checksum_error *error)
{
	struct target *target = calloc(1, sizeof(*target));
	struct digest theirs[2];

	if (!target) {
		*error = (struct checksum_error){.code = ENOMEM, .text = "out of memory"};
		return -1;
	}
	run_open(&target->run, options, progress, error);
	pthread_mutex_init(&target->lock, NULL);
	target->writes = options->mode == CHECKSUM_COPY;
	if (memo_open(&target->memo, &target->run) == 0) {
		struct digest ids[2] = {target->memo.kept.id, target->memo.partial.id};

		if (channel_open(&target->channel, &target->run, 0, ids, theirs) == 0)
			carry_out(target, theirs);
	}
	clean_up(target);
	int result = run_failed(&target->run) ? -1 : 0;

	run_close(&target->run);
	free(target);
	return result;
}
