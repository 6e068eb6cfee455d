// SPDX-License-Identifier: Apache-2.0
// Makes one directory like the source's list of it: reconciles each name, deletes what the source lacks, and at last
// sets the directory's own metadata. Only a *copying pass* changes anything; a *reporting pass* reports what differs.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "../exclude.h"
#include "target.h"

struct listing *listing_begin(struct target *target, const char *path)
{
	struct listing *listing = calloc(1, sizeof(*listing));

	if (listing)
		listing->fd = -1;
	if (!listing || !(listing->folder = calloc(1, sizeof(*listing->folder))) ||
	    !(listing->folder->path = strdup(path))) {
		target_fail(target, ENOMEM, "listing", path, "");
		listing_free(listing);
		return NULL;
	}
	return listing;
}

void listing_free(struct listing *listing)
{
	if (!listing)
		return;
	if (listing->folder) {
		free(listing->folder->path);
		free(listing->folder);
	}
	if (listing->fd >= 0)
		close(listing->fd);
	hashset_free(&listing->seen);
	free(listing->self_xattrs.data);
	free(listing);
}

// Reports a directory that apply_folder() has made, and remembers it in `made`.
static void folder_was_made(void *context, const char *folder, int replaced)
{
	struct target *target = context;

	run_report(&target->run, replaced ? CHECKSUM_TYPE : CHECKSUM_MISSING, 0, folder, "");
	if (hashset_add(&target->made, name_key(target, folder)) < 0)
		target_fail(target, ENOMEM, "creating", folder, "");
}

// Opens the directory; a copying pass replaces anything else that has its name. So call this only when the source has
// said that the path is still a directory.
// In two cases this returns 0 and leaves `listing->fd` at -1: the path leads onto another mount, or a reporting pass
// finds no directory there.
static int open_folder(struct target *target, struct listing *listing)
{
	const char *path = listing->folder->path;
	int root = target->run.options->root_fd;

	if (listing->fd >= 0)
		return 0;
	listing->fd = tree_open_folder(root, path);
	int is_missing = listing->fd < 0 && (errno == ENOENT || errno == ENOTDIR || errno == ELOOP);

	listing->is_mounted_over = listing->fd < 0 && errno == EXDEV;
	if (is_missing && target->writes && before_change(target) == 0)
		listing->fd = apply_folder(keeper_of(target), root, path, folder_was_made, target);
	if (listing->fd >= 0 || listing->is_mounted_over || (is_missing && !target->writes))
		return 0;
	return target_fail(target, errno, "opening", path, "");
}

// Stores the directory's own metadata from the source's list, and opens the directory.
static int keep_self(struct target *target, struct listing *listing, const struct entry_message *wanted)
{
	if (listing->have_self)
		return run_fail(&target->run, EPROTO, "the peer sent invalid data: the attributes of %s twice",
				listing->folder->path);
	listing->have_self = 1;
	listing->folder->source_inode = wanted->inode;
	listing->self = wanted->meta;
	listing->self_code = skip_code(wanted);
	put(&listing->self_xattrs, wanted->xattrs, wanted->xattrs_length);
	return listing->self_xattrs.failed ? target_fail(target, ENOMEM, "listing", listing->folder->path, "")
					   : open_folder(target, listing);
}

int listing_entry(struct target *target, struct listing *listing, const struct entry_message *wanted)
{
	if (!*wanted->name)
		return keep_self(target, listing, wanted);
	if (exclude_child(target->run.options->excluded, listing->folder->path, wanted->name))
		return run_fail(&target->run, EPROTO, "the peer sent %s%s%s, which is not replicated here",
				listing->folder->path, *listing->folder->path ? "/" : "", wanted->name);
	int added = hashset_add(&listing->seen, name_key(target, wanted->name));

	if (added < 0)
		return target_fail(target, ENOMEM, "listing", listing->folder->path, "");
	if (!added || !listing->have_self)
		return run_fail(&target->run, EPROTO,
				"the peer sent invalid data: its list of %s is out of order or has a name twice",
				*listing->folder->path ? listing->folder->path : "the replicated directory");
	return listing->is_mounted_over ? 0 : reconcile(target, listing, wanted);
}

struct extras {
	struct target *target;
	struct listing *listing;
	struct entry *entries;
	size_t count, room;
};

// Remembers a directory, which delete_extras() deletes later. Deleting it now would overwrite `scratch.names`, which
// tree_names() is still reading.
static int keep_for_later(struct extras *extras, const struct entry *entry)
{
	if (extras->count == extras->room) {
		size_t room = extras->room * 2 + 16;
		struct entry *larger = realloc(extras->entries, room * sizeof(*larger));

		if (!larger)
			return target_fail(extras->target, ENOMEM, "deleting", extras->listing->folder->path,
					   entry->name);
		extras->entries = larger;
		extras->room = room;
	}
	extras->entries[extras->count] = *entry;
	extras->entries[extras->count].name = strdup(entry->name);
	return extras->entries[extras->count++].name
		   ? 0
		   : target_fail(extras->target, ENOMEM, "deleting", extras->listing->folder->path, entry->name);
}

// Reports `name` if the source's list lacks it. A copying pass deletes it, or remembers a directory for later.
static int find_extra(void *context, int folder, const char *name)
{
	struct extras *extras = context;
	struct target *target = extras->target;
	const char *path = extras->listing->folder->path;
	struct entry entry;

	if (hashset_has(&extras->listing->seen, name_key(target, name)) ||
	    !selection_has(&target->run.selection, path, name) ||
	    exclude_child(target->run.options->excluded, path, name))
		return 0;
	if (tree_stat(folder, name, &entry))
		return errno == ENOENT ? 0 : -1;
	if (entry.local.mount_root) {
		extras->listing->folder->may_differ = 1;
		run_report(&target->run, CHECKSUM_UNREADABLE, EXDEV, path, name);
		return 0;
	}
	run_report(&target->run, CHECKSUM_EXTRA, 0, path, name);
	if (!target->writes)
		return 0;
	return S_ISDIR(entry.meta.mode) ? keep_for_later(extras, &entry)
					: remove_entry(target, extras->listing, &entry);
}

// Reports the names that the source's list lacks; a copying pass also deletes them.
static int delete_extras(struct target *target, struct listing *listing)
{
	struct extras extras = {.target = target, .listing = listing};
	// Open the directory again, so that getdents64 starts at its first entry.
	AUTO_CLOSE int fd = openat(listing->fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	int result = fd < 0 ? -1 : tree_names(fd, &target->scratch, find_extra, &extras);

	if (result)
		target_fail(target, errno, "reading", listing->folder->path, ""); // only a run's first failure counts
	for (size_t i = 0; i < extras.count; i++) {
		if (!result && extras.entries[i].name)
			result = remove_entry(target, listing, &extras.entries[i]);
		free((void *)(uintptr_t)extras.entries[i].name);
	}
	free(extras.entries);
	return result;
}

// Compares the directory's own metadata with the source's; a copying pass also sets them.
static int reconcile_self(struct target *target, struct listing *listing)
{
	struct entry mine;
	int same = 0;
	struct entry_message wanted = {.xattrs = listing->self_xattrs.data,
				       .xattrs_length = (uint32_t)listing->self_xattrs.used};

	if (listing->self_code == EAGAIN)
		return list_in_next_sweep(target, listing->folder, "");
	if (listing->self_code) {
		listing->folder->may_differ = 1;
		run_report(&target->run, CHECKSUM_UNREADABLE, listing->self_code, listing->folder->path, "");
		return 0;
	}
	if (tree_stat(listing->fd, "", &mine) || xattrs_same(target, listing->fd, NULL, &wanted, &same))
		return errno == EAGAIN ? list_in_next_sweep(target, listing->folder, "")
				       : target_fail(target, errno, "reading", listing->folder->path, "");
	if (same && meta_same(&listing->self, &mine.meta))
		return 0;
	// A copying pass itself changes a directory's mtime when it changes names in it. So it reports no directory
	// that differs only in its mtime.
	if (!hashset_has(&target->made, name_key(target, listing->folder->path)) &&
	    (!target->writes || !same || mine.meta.mode != listing->self.mode || mine.meta.uid != listing->self.uid ||
	     mine.meta.gid != listing->self.gid))
		run_report(&target->run, CHECKSUM_META, 0, listing->folder->path, "");
	return target->writes ? target_set_meta(target, listing->fd, &listing->self, &listing->self_xattrs,
						listing->folder->path, "")
			      : 0;
}

int listing_end(struct target *target, struct listing *listing, uint8_t flags, int error)
{
	struct folder *folder = listing->folder;
	int result = 0;

	if (flags & ENTRIES_GONE) { // list the parent again: that listing deletes this directory
		char *slash = strrchr(folder->path, '/');

		if (!*folder->path)
			return run_fail(&target->run, ENOENT, "the directory to copy from is gone");
		*(slash ? slash : folder->path) = 0;
		result = list_in_next_sweep(target, folder, "");
	} else if (flags & ENTRIES_UNREADABLE || listing->is_mounted_over) {
		folder->may_differ = 1;
		run_report(&target->run, CHECKSUM_UNREADABLE, listing->is_mounted_over ? EXDEV : error, folder->path,
			   "");
	} else if (!listing->have_self) {
		return run_fail(&target->run, EPROTO,
				"the peer sent invalid data: a list of names without its directory");
	} else if (listing->fd >= 0) {
		result = delete_extras(target, listing) || reconcile_self(target, listing) ? -1 : 0;
	}
	if (result)
		return -1;
	folder->listed = 1;
	COUNT(&target->run, dirs_listed, 1);
	listing->folder = NULL;
	listing_free(listing);
	folder_done(target, folder);
	return 0;
}
