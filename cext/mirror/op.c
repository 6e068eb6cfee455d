// SPDX-License-Identifier: Apache-2.0
// Replies to the kernel: at once, or when everything for which an operation waits has happened.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>
#include "datapath.h"

// 0 or -errno. ENOENT: the caller is gone, and the kernel did not count a look-up of the inode in the reply.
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
	op->waits = 1;
	op->started_ns = steady_ns();
	return op;
}

// A moving average: each new value has a weight of 1/16. If two threads update it at once, one value may be lost, which
// hardly changes the average.
static void average(_Atomic uint64_t *of, uint64_t ns)
{
	uint64_t old = atomic_load_explicit(of, memory_order_relaxed);

	atomic_store_explicit(of, old ? old - old / 16 + ns / 16 : ns, memory_order_relaxed);
}

void op_done(struct mirror *fs, struct op *op, int error)
{
	int none = 0;

	if (error)
		atomic_compare_exchange_strong(&op->error, &none, error);
	if (atomic_fetch_sub(&op->waits, 1) != 1)
		return;
	average(op->sync ? &fs->sync_ns : &fs->write_ns, steady_ns() - op->started_ns);
	if ((answer(op->device, op->unique, op->error, op->reply, op->size) || op->error) && op->entry)
		inode_forget(fs, op->entry, 1);
	free(op);
}
