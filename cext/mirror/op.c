// SPDX-License-Identifier: Apache-2.0
// Replies to the kernel: at once, or when everything for which an operation waits has happened.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>
#include "datapath.h"

// Writes a reply to the kernel. 0 or -errno. ENOENT: the kernel no longer waits for this reply. If the reply names an
// inode, the kernel has then counted no look-up of that inode.
static int answer(int device, uint64_t unique, int error, const void *data, size_t size)
{
	struct fuse_out_header head = {.unique = unique, .error = error};
	struct iovec parts[2] = {{&head, sizeof(head)}, {(void *)data, size}};

	head.len = (uint32_t)(sizeof(head) + (error ? 0 : size));
	return writev(device, parts, error || !size ? 1 : 2) < 0 ? -errno : 0;
}

void reply(struct worker *worker, int error, const void *data, size_t size)
{
	answer(worker->device, worker->in->unique, error, data, size);
}

struct op *op_new(struct worker *worker)
{
	struct op *op = calloc(1, sizeof(*op));

	if (!op)
		return NULL;
	op->unique = worker->in->unique;
	op->device = worker->device;
	op->steps_left = 1;
	op->started_ns = steady_ns();
	return op;
}

void op_done(struct mirror *fs, struct op *op, int error)
{
	int none = 0;

	if (error)
		atomic_compare_exchange_strong(&op->error, &none, error);
	if (atomic_fetch_sub(&op->steps_left, 1) != 1)
		return;
	atomic_fetch_add(op->sync ? &fs->syncs_ns : &fs->changes_ns, steady_ns() - op->started_ns);
	atomic_fetch_add(op->sync ? &fs->syncs_answered : &fs->changes_answered, 1);
	if ((answer(op->device, op->unique, op->error, op->reply, op->size) || op->error) && op->entry)
		inode_forget(fs, op->entry, 1);
	free(op);
}
