// SPDX-License-Identifier: Apache-2.0
// The source: the side whose contents count. It only reads its tree. First it walks the tree, and sends each
// directory's digest unasked (but see start_only()). Then it answers the target's requests, each independently.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "../exclude.h"
#include "hashset.h"
#include "source.h"

struct child {
	struct child *next;
	char name[];
};

struct walk_visit {
	struct source *source;
	struct child *children; // walked only after their parent was sent
};

// Remembers a subdirectory, to be walked after its parent was sent.
static void remember_child(void *context, const char *folder, const char *name)
{
	struct walk_visit *visit = context;
	size_t length = strlen(name) + 1;
	struct child *child = malloc(sizeof(*child) + length);

	(void)folder;
	if (!child) {
		run_fail(&visit->source->run, ENOMEM, "out of memory");
		return;
	}
	memcpy(child->name, name, length);
	child->next = visit->children;
	visit->children = child;
}

// Tells the target that the source cannot scan `name` in `folder`, for the errno `code`.
static void send_trouble(struct source *source, const char *folder, const char *name, int code)
{
	AUTO_BUFFER body = {0};

	COUNT(&source->run, errors, 1);
	put_u32(&body, CHECKSUM_UNREADABLE);
	put_u32(&body, (uint32_t)code);
	put_string(&body, folder, strlen(folder));
	put_string(&body, name, strlen(name));
	channel_send(&source->channel, FRAME_TROUBLE, &body);
}

// Sends a directory's digest to the target.
static void send_folder(struct source *source, const char *folder, const struct scan *scan, struct buffer *body)
{
	body->used = 0;
	put_string(body, folder, strlen(folder));
	put_u64(body, scan->inode);
	put_u64(body, scan->names);
	put_digest(body, scan->sum);
	put_u8(body, scan->needs_listing ? FOLDER_MUST_LIST : 0);
	channel_send_lazily(&source->channel, FRAME_FOLDER, body);
}

// Queues a directory for the walkers, and takes the string `folder` over. NULL fails the run for lack of memory.
static void walk_push(struct source *source, char *folder)
{
	__atomic_fetch_add(&source->walk_left, 1, __ATOMIC_ACQ_REL);
	if (!folder || pool_push(&source->walkers, folder)) {
		free(folder);
		run_fail(&source->run, ENOMEM, "out of memory");
	}
}

// Queues the subdirectories of `folder` for the walkers, and frees the list.
static void push_children(struct source *source, const char *folder, struct child *children)
{
	while (children) {
		struct child *next = children->next;
		char path[PATH_BYTES];

		if (path_join(path, folder, children->name))
			send_trouble(source, folder, children->name, ENAMETOOLONG);
		else if (!run_stopping(&source->run))
			walk_push(source, strdup(path));
		free(children);
		children = next;
	}
}

// Makes the target list the parent of a directory that has vanished: the parent's digest still counts it.
static void send_parent(struct source *source, const char *folder, struct buffer *body)
{
	struct scan to_list = {.needs_listing = 1};
	char parent[PATH_BYTES], *slash;

	memcpy(parent, folder, strlen(folder) + 1);
	slash = strrchr(parent, '/');
	*(slash ? slash : parent) = 0;
	send_folder(source, parent, &to_list, body);
}

// Scans one directory, sends its digest, and queues its subdirectories. Sends FRAME_SCANNED after the last directory.
static void walk_one(void *context, void *item, struct scratch *scratch)
{
	struct source *source = context;
	struct run *run = &source->run;
	char *folder = item;
	struct walk_visit visit = {.source = source};
	struct scan scan = {.run = run,
			    .memo = &source->memo,
			    .folder = folder,
			    .stamps = scratch->out,
			    .on_child = remember_child,
			    .context = &visit};

	if (!run_stopping(run)) {
		if (scan_folder(&scan, run->options->root_fd, scratch) == 0) {
			memo_add(&source->memo, scratch->out);
			send_folder(source, folder, &scan, scratch->out);
		} else if ((errno == ENOENT || errno == ENOTDIR) && *folder) {
			send_parent(source, folder, scratch->out);
		} else if (!run_stopping(run)) {
			send_trouble(source, folder, "", errno);
		}
	}
	push_children(source, folder, visit.children);
	free(folder);
	if (__atomic_sub_fetch(&source->walk_left, 1, __ATOMIC_ACQ_REL) == 0)
		channel_send(&source->channel, FRAME_SCANNED, NULL);
}

struct listing {
	struct source *source;
	struct scan scan;
	struct buffer *body;
	uint32_t request;
	struct hashset listed; // the names so far
};

// Starts a new FRAME_ENTRIES in the listing's buffer.
static void begin_entries(struct listing *listing)
{
	listing->body->used = 0;
	put_u32(listing->body, listing->request);
	put_u8(listing->body, 0);
}

// Sends the listing's buffer as a FRAME_ENTRIES with these `flags`.
static int send_entries(struct listing *listing, uint8_t flags)
{
	if (listing->body->used > 4)
		listing->body->data[4] = flags;
	return channel_send(&listing->source->channel, FRAME_ENTRIES, listing->body);
}

// Adds one entry to a directory's list, and sends the frame when it has grown large.
static int list_one(void *context, int folder, const struct entry *entry, struct scratch *scratch)
{
	struct listing *listing = context;
	struct run *run = &listing->source->run;
	struct examined examined;

	if (exclude_child(run->options->excluded, listing->scan.folder, entry->name))
		return 0;
	// The target deletes what the list lacks. So an unreadable name is listed; a vanished name is not.
	if (examine(&listing->scan, folder, entry, 1, scratch, &examined) && errno == ENOENT)
		return *entry->name ? 0 : -1;
	// A directory may return a name twice if a program replaces that name meanwhile. The target refuses such a
	// list.
	int added = hashset_add(&listing->listed, digest_of(&run->secret, entry->name, strlen(entry->name)));

	if (added <= 0)
		return added ? run_fail(run, ENOMEM, "out of memory") : 0;
	put_entry(listing->body, entry, examined.kind, examined.attempt, examined.digest,
		  source_version(&run->secret, entry), examined.link_text, examined.xattrs);
	if (listing->body->used > FRAME_MAX / 4) {
		if (send_entries(listing, 0))
			return -1;
		begin_entries(listing);
	}
	return run_stopping(run) ? -1 : 0;
}

// Adds an entry to a directory's list if the run's selection includes it.
static int list_wanted(void *context, int folder, const struct entry *entry, struct scratch *scratch)
{
	struct listing *listing = context;

	return selection_has(&listing->source->run.selection, listing->scan.folder, entry->name)
		   ? list_one(context, folder, entry, scratch)
		   : 0;
}

// Answers FRAME_LIST with the directory's entries, or with the news that it is gone or unreadable.
static void serve_list(struct source *source, struct request *request, struct scratch *scratch)
{
	struct listing listing = {.source = source,
				  .scan = {.run = &source->run,
					   .memo = &source->memo,
					   .folder = request->folder,
					   .folder_key = memo_folder(&source->memo, request->folder, 0)},
				  .body = scratch->out,
				  .request = request->number};
	AUTO_CLOSE int fd = tree_open_folder(source->run.options->root_fd, request->folder);
	struct entry self;
	uint8_t flags = ENTRIES_LAST;

	begin_entries(&listing);
	if (fd < 0 || tree_stat(fd, "", &self) || list_one(&listing, fd, &self, scratch) ||
	    tree_each(fd, scratch, list_wanted, &listing)) {
		int error = errno;

		flags |= error == ENOENT || error == ENOTDIR ? ENTRIES_GONE : ENTRIES_UNREADABLE;
		begin_entries(&listing);
		if (flags & ENTRIES_UNREADABLE)
			put_u8(listing.body, (uint8_t)error);
	}
	send_entries(&listing, flags);
	hashset_free(&listing.listed);
}

// Answers FRAME_PROBE with the requested amount of filler data.
static void serve_probe(struct source *source, struct request *request, struct scratch *scratch)
{
	memset(scratch->data, 0x5a, IO_SIZE);
	for (uint64_t left = request->probe_bytes; left;) {
		size_t step = left < IO_SIZE ? (size_t)left : IO_SIZE;

		run_pace_sending(&source->run, step);
		if (channel_send_with(&source->channel, FRAME_PROBE_DATA, NULL, scratch->data, step))
			return;
		left -= step;
	}
}

// Answers one queued request of the target, and frees it.
static void serve(void *context, void *item, struct scratch *scratch)
{
	struct source *source = context;
	struct request *request = item;

	__atomic_fetch_sub(&source->requests, 1, __ATOMIC_RELAXED);
	if (!run_stopping(&source->run)) {
		if (request->type == FRAME_LIST)
			serve_list(source, request, scratch);
		else if (request->type == FRAME_PROBE)
			serve_probe(source, request, scratch);
		else
			serve_segment(source, request, scratch);
	}
	free(request->digests);
	free(request);
}

// Fails the run if the target asks for an excluded path: such files must not leave this node.
static int check_path(struct source *source, const char *path)
{
	const char *excluded = source->run.options->excluded;

	if (!excluded || !exclude_path(excluded, path))
		return 0;
	return run_fail(&source->run, EPROTO, "the peer asked for %s, which is not replicated here", path);
}

// Decodes and checks a request of the target. -1 if it is invalid or memory is short.
static int take_request(struct source *source, struct frame *frame, struct request *request)
{
	request->type = frame->type;
	if (frame->type == FRAME_LIST) {
		request->number = take_u32(&frame->body);
		return take_folder(&frame->body, request->folder) ? -1 : check_path(source, request->folder);
	}
	if (frame->type == FRAME_PROBE) {
		request->probe_bytes = take_u32(&frame->body);
		return frame->body.bad || request->probe_bytes > 1u << 30 ? -1 : 0;
	}
	if (take_segment(&frame->body, &request->segment) || check_path(source, request->segment.path))
		return -1;
	size_t size = request->segment.count * sizeof(struct digest);

	request->digests = malloc(size + 1);
	if (!request->digests)
		return run_fail(&source->run, ENOMEM, "out of memory");
	if (size)
		memcpy(request->digests, request->segment.digests, size);
	request->segment.digests = request->digests;
	return 0;
}

// Queues a request, and never waits for room in the queue. A source that waited here would not read the connection. If
// the target were blocked in a send, it would not read either, and both would hang. An honest target has at most WINDOW
// requests under way, so the run fails if more than twice as many are queued.
static int accept_request(struct source *source, struct frame *frame)
{
	struct request *request = calloc(1, sizeof(*request));

	if (!request)
		return run_fail(&source->run, ENOMEM, "out of memory");
	if (__atomic_add_fetch(&source->requests, 1, __ATOMIC_RELAXED) > 2 * WINDOW ||
	    take_request(source, frame, request)) {
		free(request->digests);
		free(request);
		return run_fail(&source->run, EPROTO,
				"the peer sent invalid data: a request that cannot be read, or too many requests");
	}
	if (pool_push(&source->servers, request)) {
		free(request->digests);
		free(request);
		return run_fail(&source->run, ENOMEM, "out of memory");
	}
	return 0;
}

// Makes the target list `folder`, whatever its digest.
static int ask_to_list(void *context, const char *folder)
{
	struct source *source = context;
	AUTO_BUFFER body = {0};
	struct scan to_list = {.needs_listing = 1};

	send_folder(source, folder, &to_list, &body);
	return run_stopping(&source->run) ? -1 : 0;
}

// Starts a run that is limited to named paths. Does not walk the tree, but makes the target list the directories that
// hold those paths.
static int start_only(struct source *source)
{
	if (selection_folders(source->run.options, ask_to_list, source))
		return -1;
	return channel_send(&source->channel, FRAME_SCANNED, NULL);
}

// Handles FRAME_START: begins the memo as the target has planned, and starts the walk.
static int start(struct source *source, struct frame *frame)
{
	struct memo_plan plan;

	take_u8(&frame->body); // enum checksum_reads, unused here: `believed` says which memo to trust (memo.h)
	plan.id = take_digest(&frame->body);
	plan.believed = take_digest(&frame->body);
	plan.attempt = take_u8(&frame->body);
	plan.believed_attempts = take_u8(&frame->body);
	if (frame->body.bad || source->started || !plan.attempt || plan.attempt > ATTEMPTS_MAX ||
	    plan.believed_attempts > ATTEMPTS_MAX)
		return run_fail(&source->run, EPROTO,
				"the peer sent invalid data: settings of the comparison that cannot be read");
	source->started = 1;
	source->run.progress->phase = CHECKSUM_PHASE_DIRECTORIES;
	if (memo_begin(&source->memo, &plan, 1))
		return -1;
	if (source->run.selection.active)
		return start_only(source);
	walk_push(source, strdup(""));
	return 0;
}

// Handles the target's frames until FRAME_BYE. -1: the run has failed.
static int converse(struct source *source)
{
	struct frame frame;

	for (;;) {
		if (channel_receive(&source->channel, &frame))
			return -1;
		switch (frame.type) {
		case FRAME_START:
			if (start(source, &frame))
				return -1;
			break;
		case FRAME_LIST:
		case FRAME_SEGMENT:
		case FRAME_PROBE:
			source->run.progress->phase = CHECKSUM_PHASE_CONTENTS;
			if (!source->started || accept_request(source, &frame))
				return run_fail(
				    &source->run, EPROTO,
				    "the peer sent invalid data: a request before the comparison had started");
			break;
		case FRAME_COMMIT:
			source->run.progress->phase = CHECKSUM_PHASE_SYNC;
			if (memo_flush(&source->memo))
				return -1;
			memo_commit(&source->memo);
			if (channel_send(&source->channel, FRAME_COMMITTED, NULL))
				return -1;
			break;
		case FRAME_BYE:
			source->run.progress->phase = CHECKSUM_PHASE_DONE;
			return 0;
		default:
			return run_fail(
			    &source->run, EPROTO,
			    "the peer sent invalid data: a message that the node to copy from does not expect");
		}
	}
}

int checksum_run_source(const struct checksum_options *options, struct checksum_progress *progress,
			struct checksum_error *error)
{
	struct source *source = calloc(1, sizeof(*source));
	struct digest theirs[2];
	unsigned int threads = options->threads ? options->threads : 1;

	if (!source) {
		*error = (struct checksum_error){.code = ENOMEM, .text = "out of memory"};
		return -1;
	}
	run_open(&source->run, options, progress, error);
	if (memo_open(&source->memo, &source->run) == 0) {
		struct digest ids[2] = {source->memo.kept.id, source->memo.partial.id};

		if (channel_open(&source->channel, &source->run, 1, ids, theirs) == 0) {
			if (pool_start(&source->walkers, threads, 0, 1, walk_one, source) ||
			    pool_start(&source->servers, threads, 0, 0, serve, source))
				run_fail(&source->run, EAGAIN, "threads cannot be started");
			else
				converse(source);
		}
		pool_stop(&source->walkers);
		pool_stop(&source->servers);
		channel_close(&source->channel);
	}
	memo_close(&source->memo);
	int result = run_failed(&source->run) ? -1 : 0;

	run_close(&source->run);
	free(source);
	return result;
}
