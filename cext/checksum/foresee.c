// SPDX-License-Identifier: Apache-2.0
// Has the undo log keep what an answer of the source will probably change, so that many answers share one sync.
// Only speed depends on this: each change asks the log again, and reports its errors.
#define _GNU_SOURCE
#include <fcntl.h>
#include "target.h"

// Saves in the undo log what reconciling one entry will probably change. Returns whether the log then needs a sync.
static int foresee_entry(const struct keeper *keeper, int folder, const struct entry_message *wanted)
{
	struct entry mine;

	if (tree_stat(folder, wanted->name, &mine))
		return !keep_ahead(keeper, KEEP_FOLDER, folder, "", 0, 0);
	if (meta_same(&mine.meta, &wanted->meta) && mine.meta.size == wanted->meta.size)
		return 0;
	if (!*wanted->name)
		return !keep_ahead(keeper, KEEP_FOLDER, folder, "", 0, 0);
	if (!S_ISREG(mine.meta.mode) || !S_ISREG(wanted->meta.mode) || wanted->kind == CONTENT_SKIP)
		return 0;
	AUTO_CLOSE int fd = scan_open(folder, wanted->name);
	uint64_t from =
	    mine.meta.size == wanted->meta.size ? mine.meta.size : resized_from(mine.meta.size, wanted->meta.size);

	return fd >= 0 && !keep_ahead(keeper, KEEP_DISCARDED, fd, "", from, TO_THE_END);
}

// Calls foresee_entry() for each entry of a FRAME_ENTRIES. Returns whether the undo log then needs a sync.
static int foresee_entries(struct target *target, const struct listing *listing, struct reader body)
{
	AUTO_CLOSE int folder = tree_open_folder(target->run.options->root_fd, listing->folder->path);
	struct entry_message wanted;
	int needs_sync = 0;

	if (folder < 0 || take_u8(&body) & ENTRIES_UNREADABLE)
		return 0;
	while (!body.bad && body.at < body.end && !take_entry(&body, &wanted))
		needs_sync |= foresee_entry(keeper_of(target), folder, &wanted);
	return needs_sync;
}

int foresee(struct target *target, const struct slot *slot, uint8_t type, struct reader body)
{
	if (type == FRAME_ENTRIES && slot->listing)
		return foresee_entries(target, slot->listing, body);
	if (!slot->job || slot->job->is_new || (type != FRAME_BLOCKS && type != FRAME_ZEROS))
		return 0;
	uint64_t offset = take_u64(&body);
	uint64_t length = type == FRAME_ZEROS ? take_u64(&body) : (uint64_t)(body.end - body.at);
	int kind = type == FRAME_ZEROS ? KEEP_DISCARDED : KEEP_OVERWRITTEN;

	return !body.bad && !keep_ahead(keeper_of(target), kind, slot->job->fd, "", offset, length);
}
