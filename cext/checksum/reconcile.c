// SPDX-License-Identifier: Apache-2.0
// Makes one name like the source's, by the verdict of classify.c: type, links, metadata. Contents follow in contents.c.
//
//   verdict          a copying pass                                    a reporting pass
//   NAME_EQUAL       nothing                                           nothing
//   NAME_FOLDER      nothing (1)                                       the same
//   NAME_UNREADABLE  reports it, and keeps what is here                reports it
//   NAME_CHANGING    keeps what is here, lists the directory again     lists the directory again
//   NAME_LINK        deletes what is here, makes a link                reports it
//   NAME_NEW         deletes what is here, recreates the name          reports it, and all below a directory
//   NAME_BLOCKS      compares the blocks, and writes those that differ  compares the blocks
//   NAME_META        sets owner, mode, time and attributes             reports it
// (1) Both passes list the directory if it lies below a path in `only` (api.h) that ends with a slash.
// A copying pass (CHECKSUM_COPY) also reports the differences that it repairs.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "target.h"

// Gives a name the source's owner, mode and time, and with `with_xattrs` its extended attributes.
static int set_meta(struct target *target, struct listing *listing, const struct entry_message *wanted, int with_xattrs)
{
	struct buffer xattrs = {.data = (unsigned char *)(uintptr_t)wanted->xattrs, .used = wanted->xattrs_length};
	AUTO_CLOSE int fd = openat(listing->fd, wanted->name, O_PATH | O_NOFOLLOW | O_CLOEXEC);

	return target_set_meta(target, fd, &wanted->meta, with_xattrs ? &xattrs : NULL, listing->folder->path,
			       wanted->name);
}

int remove_entry(struct target *target, struct listing *listing, const struct entry *mine)
{
	int is_folder = S_ISDIR(mine->meta.mode);
	const char *path = listing->folder->path;

	if (before_change(target) || apply_delete(&target->run, listing->fd, mine->name, is_folder, &target->scratch))
		return target_fail(target, errno, "deleting", path, mine->name);
	return 0;
}

// Makes a name that is missing. Regular files get their contents afterwards. A reporting pass makes nothing: it only
// counts the bytes of a file, or lists a directory.
static int create(struct target *target, struct listing *listing, const struct entry_message *wanted)
{
	struct entry mine = {0};

	if (target->writes && (before_change(target) || apply_make(keeper_of(target), listing->fd, wanted) ||
			       tree_stat(listing->fd, wanted->name, &mine)))
		return target_fail(target, errno, "creating", listing->folder->path, wanted->name);
	if (S_ISDIR(wanted->meta.mode)) {
		char path[PATH_BYTES];

		// The directory gets its contents and metadata when it is listed itself. Ask for that listing here: the
		// directory may be newer than the source's walk.
		if (path_join(path, listing->folder->path, wanted->name))
			return target_fail(target, ENAMETOOLONG, "creating", listing->folder->path, wanted->name);
		if (hashset_add(&target->made, name_key(target, path)) < 0)
			return target_fail(target, ENOMEM, "creating", path, "");
		return must_list(target, path);
	}
	if (wanted->links > 1 && links_note(target, listing, wanted, mine.local.inode))
		return -1;
	if (S_ISREG(wanted->meta.mode) && wanted->meta.size)
		return job_begin(target, listing, wanted, target->writes ? &mine : NULL, 1, 1);
	return target->writes ? set_meta(target, listing, wanted, 1) : 0;
}

// Makes this name a hard link to the target's copy of the same source inode.
static int make_link(struct target *target, struct listing *listing, const struct entry_message *wanted)
{
	const struct linked_inode *other = links_find(links_of(target, listing), wanted->inode);

	if (!before_change(target) && !keep_name(keeper_of(target), KEEP_NAME, listing->fd, wanted->name) &&
	    !apply_link(target->run.options->root_fd, other->path, other->target, listing->fd, wanted->name))
		return 0;
	if (errno == ESTALE || errno == ENOENT || errno == ELOOP)
		return list_in_next_sweep(target, listing->folder, wanted->name);
	return target_fail(target, errno, "linking", listing->folder->path, wanted->name);
}

// Queues a subdirectory for listing, if the run is limited to named paths and one of them includes it. In such a run
// the source does not walk its tree.
static int enter_folder(struct target *target, struct listing *listing, const char *name)
{
	char path[PATH_BYTES];

	if (!target->run.selection.active)
		return 0;
	if (path_join(path, listing->folder->path, name)) {
		run_report(&target->run, CHECKSUM_UNREADABLE, ENAMETOOLONG, listing->folder->path, name);
		return 0;
	}
	return selection_has_above(&target->run.selection, path) ? must_list(target, path) : 0;
}

// Carries out the verdict on one name: see the table at the top of this file.
static int act(struct target *target, struct listing *listing, const struct entry_message *wanted,
	       const struct verdict *verdict)
{
	int replaces = verdict->there && (verdict->is == NAME_LINK || verdict->is == NAME_NEW);

	if (target->writes && replaces && remove_entry(target, listing, &verdict->mine))
		return -1;
	switch (verdict->is) {
	case NAME_FOLDER:
		return enter_folder(target, listing, wanted->name);
	case NAME_UNREADABLE:
		listing->folder->may_differ = 1;
		return 0;
	case NAME_CHANGING:
		return list_in_next_sweep(target, listing->folder, wanted->name);
	case NAME_LINK:
		return target->writes ? make_link(target, listing, wanted) : 0;
	case NAME_NEW:
		return target->writes || verdict->finding != CHECKSUM_DATA ? create(target, listing, wanted) : 0;
	case NAME_BLOCKS:
		return job_begin(target, listing, wanted, &verdict->mine, 0, verdict->other_meta);
	case NAME_META:
		return target->writes ? set_meta(target, listing, wanted, verdict->with_xattrs) : 0;
	default:
		return 0;
	}
}

// Reports all names of an inode if one of them differs; for a reporting pass. A later run that is limited to the
// reported names needs all of them to restore the hard links. Differing contents of a regular file do not count here.
// job_finish() reports them for the first name only, because a write through that name repairs all names.
static int report_hard_links(struct target *target, struct listing *listing, const struct entry_message *wanted,
			     int differs)
{
	struct linked_inode *inode = links_find(links_of(target, listing), wanted->inode);
	char path[PATH_BYTES];

	if (!inode)
		return 0;
	if (!differs && inode->reported)
		run_report(&target->run, CHECKSUM_LINKS, 0, listing->folder->path, wanted->name);
	if (!differs && !inode->reported)
		return path_join(path, listing->folder->path, wanted->name) || links_keep(inode, path)
			   ? target_fail(target, ENOMEM, "linking", listing->folder->path, wanted->name)
			   : 0;
	inode->reported = 1;
	while (inode->alike) {
		struct link_path *kept = inode->alike;

		run_report(&target->run, CHECKSUM_LINKS, 0, kept->path, "");
		inode->alike = kept->next;
		free(kept);
	}
	return 0;
}

int reconcile(struct target *target, struct listing *listing, const struct entry_message *wanted)
{
	struct verdict verdict = {.is = NAME_EQUAL};

	if (classify(target, listing, wanted, &verdict))
		return -1;
	if (verdict.shared)
		run_report(&target->run, CHECKSUM_LINKS, 0, listing->folder->path, wanted->name);
	if (verdict.finding)
		run_report(&target->run, verdict.finding, verdict.code, listing->folder->path, wanted->name);
	if (act(target, listing, wanted, &verdict))
		return -1;
	if (target->writes || wanted->links < 2 || S_ISDIR(wanted->meta.mode) || verdict.is == NAME_UNREADABLE)
		return 0;
	return report_hard_links(target, listing, wanted, verdict.shared || verdict.finding);
}
