// SPDX-License-Identifier: Apache-2.0
// Runs every change. A change begins only while changes are not frozen (mirror_freeze), and only when the activity log
// names what the change may touch (dirty.c). When the log names that durably, Python calls mirror_confirm().
#include <errno.h>
#include <poll.h>
#include "datapath.h"
#include "pause.h"

static bool is_frozen(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->frozen;
}

static void await_thaw(struct mirror *fs)
{
	HOLD_LOCK(&fs->stream_lock);
	while (fs->frozen)
		pthread_cond_wait(&fs->thaw_wake, &fs->stream_lock);
}

// Returns whether changes of `inode` must fail, because mirror_refuse() was called and the inode is replicated.
static bool is_refused(struct mirror *fs, const struct inode *inode)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->state == MIRROR_REFUSING && !inode->excluded;
}

// Reports a change to the activity log, and then makes it. Returns 0 or -errno. Sets `*op` only if it has called
// plan->make.
static int report_and_make(struct worker *worker, const struct change_plan *plan, struct op **op)
{
	struct mirror *fs = worker->fs;
	int error;

	if (is_refused(fs, plan->inode) || dirty_report(fs, plan->kind, plan->inode, plan->offset, plan->length))
		return -EIO;
	*op = op_new(worker);
	error = *op ? plan->make(worker, plan->inode, *op, plan->context) : -ENOMEM;
	if (plan->kind == MIRROR_EVENT_DATA) // also after an error: a part may be written
		note_written(plan->offset, plan->length);
	return error;
}

// Makes a change as soon as changes are neither frozen nor paused. Waits without changes_lock, because a resync takes
// that lock to attach the peer while changes are frozen.
static int make_when_thawed(struct worker *worker, const struct change_plan *plan, struct op **op)
{
	for (;; await_thaw(worker->fs)) {
		while (is_paused())
			poll(NULL, 0, 1);
		HOLD_READ_LOCK(&worker->fs->changes_lock);
		if (!is_frozen(worker->fs) && !is_paused())
			return report_and_make(worker, plan, op);
	}
}

void mirror_pause(struct mirror *fs, uint32_t ms)
{
	set_pause(ms);
	// Waits for the changes that are under way. Any later one sees the pause.
	if (ms) {
		HOLD_WRITE_LOCK(&fs->changes_lock);
	}
}

bool change_run(struct worker *worker, const struct change_plan *plan)
{
	struct op *op = NULL;
	int error = make_when_thawed(worker, plan, &op);

	if (!op) {
		reply(worker, error, NULL, 0);
		return false;
	}
	if (!error && op->last_step)
		error = op->last_step(worker, op);
	// Python is told of EIO and EROFS, also after a change of names: both mean that the disk fails.
	// A mirror that stops gives the program EIO, too, but its disk is sound.
	op_done(worker->fs, op, error == -ESHUTDOWN ? -EIO : event_after_io(worker->fs, error));
	return true;
}

void change_names(struct worker *worker, change_maker *make, void *context)
{
	struct inode *directory = inode_of(worker->fs, worker->in->nodeid);

	change_run(worker, &(struct change_plan){MIRROR_EVENT_NAMES, directory, 0, 0, make, context});
}
