// SPDX-License-Identifier: Apache-2.0
// What engine_prototype.py adds to a copy of the checksum engine. It trusts its input, so it is not fit for the
// product.
#ifndef ENGINE_PROTOTYPE_H
#define ENGINE_PROTOTYPE_H

#include <string.h>
#include "tree.h"

// A part of the file whose path is number `path` in `only`. The list is sorted, and ends with a `path` of UINT64_MAX.
struct logged_range {
	uint64_t path, offset, length;
};

extern const struct logged_range *logged_ranges;

// The name of `path` if it lies in `folder`, or NULL.
static inline const char *name_in(const char *folder, const char *path)
{
	size_t length = strlen(folder);

	if (length && (strncmp(path, folder, length) || path[length++] != '/'))
		return NULL;
	return strchr(path + length, '/') ? NULL : path + length;
}

// The first range of a file, or NULL if all of it must be compared.
static inline const struct logged_range *first_range(const struct checksum_options *options, const char *folder,
						     const char *name)
{
	const char *path = options->only, *found;
	uint64_t number = 0;

	for (const struct logged_range *range = logged_ranges; range->path != UINT64_MAX; range++) {
		for (; number < range->path; number++)
			path += strlen(path) + 1;
		if ((found = name_in(folder, path)) && !strcmp(found, name))
			return range;
	}
	return NULL;
}

// As tree_names(), but visits only the named paths in `folder`, and does not read the directory.
static inline int each_named(const struct checksum_options *options, const char *folder, int fd,
			     int (*visit)(void *context, int fd, const char *name), void *context)
{
	const char *name;

	for (const char *path = options->only; path < options->only + options->only_bytes; path += strlen(path) + 1)
		if ((name = name_in(folder, path)) && visit(context, fd, name))
			return -1;
	return 0;
}

#endif
