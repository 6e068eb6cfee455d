// SPDX-License-Identifier: Apache-2.0
// Saves the old state in the undo log before a change to a replica (keeper.h). `keeper` may be NULL.
#ifndef FARM_KEEP_H
#define FARM_KEEP_H

#include <errno.h>
#include "keeper.h"

#define TO_THE_END ((uint64_t)INT64_MAX)

// Returns whether an undo log is recording.
static inline int is_keeping(const struct keeper *keeper)
{
	return keeper && __atomic_load_n(&keeper->is_active, __ATOMIC_RELAXED);
}

// Saves the old state in the undo log, without a sync. Returns the result of `keeper->keep`, or 1 if no log records.
static inline int keep_ahead(const struct keeper *keeper, int kind, int fd, const char *name, uint64_t offset,
			     uint64_t length)
{
	return is_keeping(keeper) ? keeper->keep(keeper->context, kind, fd, name, offset, length) : 1;
}

// Syncs the undo log if `result`, from keep_ahead(), asks for it. 0: the change may be made. Else -1 and errno.
static inline int keep_finish(const struct keeper *keeper, int result)
{
	if (result > 0 || (result == 0 && keep_ahead(keeper, KEEP_SYNC, -1, "", 0, 0) > 0))
		return 0;
	errno = ECANCELED;
	return -1;
}

// Saves a range of `fd` durably in the undo log. Returns as keep_finish() does.
static inline int keep_range(const struct keeper *keeper, int kind, int fd, uint64_t offset, uint64_t length)
{
	return keep_finish(keeper, keep_ahead(keeper, kind, fd, "", offset, length));
}

// Saves the entry `name` of the directory `fd` durably in the undo log. Returns as keep_finish() does.
static inline int keep_name(const struct keeper *keeper, int kind, int fd, const char *name)
{
	return keep_finish(keeper, keep_ahead(keeper, kind, fd, name, 0, 0));
}

// Saves the attributes of `fd` durably in the undo log. Returns as keep_finish() does.
static inline int keep_attributes(const struct keeper *keeper, int fd)
{
	return keep_name(keeper, KEEP_ATTRIBUTES, fd, "");
}

#endif
