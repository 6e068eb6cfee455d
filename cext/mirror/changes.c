// SPDX-License-Identifier: Apache-2.0
// Begins and ends every change. A change begins only while changes are not frozen (mirror_freeze), and only when the
// activity log names what the change may touch (dirty.c; Python says so by mirror_confirm).
#include <errno.h>
#include "datapath.h"

// Lets this change begin as soon as changes are not frozen.
static void lock_changes(struct mirror *fs)
{
	for (;;) {
		pthread_rwlock_rdlock(&fs->changes_lock);
		HOLD_LOCK(&fs->stream_lock);
		if (!fs->frozen)
			return;
		pthread_rwlock_unlock(&fs->changes_lock);
		while (fs->frozen)
			pthread_cond_wait(&fs->thaw_wake, &fs->stream_lock);
	}
}

static bool is_refused(struct mirror *fs, const struct inode *inode)
{
	HOLD_LOCK(&fs->stream_lock);
	return fs->state == MIRROR_REFUSING && !inode->excluded;
}

struct op *change_begin(struct worker *worker, int kind, struct inode *inode, uint64_t offset, uint64_t length)
{
	struct mirror *fs = worker->fs;
	struct op *op = NULL;
	bool refused;

	lock_changes(fs);
	refused = is_refused(fs, inode);
	if (!refused)
		dirty_report(fs, kind, inode, offset, length);
	// When the mirror stops, no thread writes the activity log any more, so nothing may change.
	refused |= atomic_load(&fs->stopping);
	if (!refused)
		op = op_new(worker);
	if (!op) {
		pthread_rwlock_unlock(&fs->changes_lock);
		reply(worker, refused ? -EIO : -ENOMEM, NULL, 0);
	}
	return op;
}

void change_end(struct mirror *fs, struct op *op, int error)
{
	pthread_rwlock_unlock(&fs->changes_lock);
	op_done(fs, op, event_after_io(fs, error)); // EROFS may also come from a change of names
}
