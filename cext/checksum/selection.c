// SPDX-License-Identifier: Apache-2.0
// Paths to which a run is limited.
#include <string.h>
#include "selection.h"
#include "tree.h"

// Returns the key of a path in the selection. This hash needs no secret: at worst, a collision makes the run compare a
// path that is not in the list.
static struct digest key_of(const char *path, size_t length)
{
	XXH128_hash_t hash = XXH3_128bits(path, length);

	return (struct digest){hash.low64, hash.high64};
}

int selection_load(struct selection *selection, const struct checksum_options *options)
{
	const char *path = options->only, *end;

	memset(selection, 0, sizeof(*selection));
	selection->active = path != NULL;
	if (!path)
		return 0;
	for (end = path + options->only_bytes; path < end; path += strlen(path) + 1) {
		selection->everything |= strcmp(path, "/") == 0;
		if (hashset_add(&selection->paths, key_of(path, strlen(path))) < 0)
			return -1;
	}
	return 0;
}

void selection_free(struct selection *selection)
{
	hashset_free(&selection->paths);
}

int selection_has_above(const struct selection *selection, const char *path)
{
	for (size_t at = 0; selection->active && path[at]; at++)
		if (path[at] == '/' && hashset_has(&selection->paths, key_of(path, at + 1)))
			return 1;
	return selection->everything;
}

int selection_has(const struct selection *selection, const char *folder, const char *name)
{
	char path[PATH_BYTES];

	if (!selection->active || selection->everything || !*name)
		return 1;
	if (path_join(path, folder, name))
		return 1; // The path is too long for a look-up. A skipped name would pass for equal.
	return hashset_has(&selection->paths, key_of(path, strlen(path))) || selection_has_above(selection, path);
}

int selection_folders(const struct checksum_options *options, int (*visit)(void *context, const char *folder),
		      void *context)
{
	const char *path = options->only, *end = path + options->only_bytes;
	char folder[PATH_BYTES];

	for (; path < end; path += strlen(path) + 1) {
		// "a/b/" gives "a/b", the directory itself; "a/b" gives "a".
		const char *slash = strrchr(path, '/');
		size_t length = slash ? (size_t)(slash - path) : 0;

		if (length >= PATH_BYTES)
			continue;
		memcpy(folder, path, length);
		folder[length] = 0;
		if (visit(context, folder))
			return -1;
	}
	return 0;
}
