// SPDX-License-Identifier: Apache-2.0
// Compares one name of the source's list with the target's entry of that name. Changes nothing in the tree.
// target.h explains *reporting pass*.
#include <errno.h>
#include <string.h>
#include <unistd.h>
#include "target.h"

// Returns the table of hard links for the part (parts.h) in which this directory lies. No hard link joins two parts.
struct links *links_of(struct target *target, const struct listing *listing)
{
	const struct parts *parts = &target->run.parts;
	const char *path = listing->folder->path;
	char name[PART_NAME_BYTES];
	size_t length = strcspn(path, "/");

	if (!parts->count || length >= sizeof(name))
		return &target->links[0];
	memcpy(name, path, length);
	name[length] = 0;
	return &target->links[part_below(parts, 0, name)];
}

int links_note(struct target *target, const struct listing *listing, const struct entry_message *wanted, uint64_t inode)
{
	char path[PATH_BYTES];

	if (path_join(path, listing->folder->path, wanted->name) ||
	    links_set(links_of(target, listing), wanted->inode, inode, path))
		return target_fail(target, ENOMEM, "linking", listing->folder->path, wanted->name);
	return 0;
}

int meta_same(const struct meta *a, const struct meta *b)
{
	return a->mode == b->mode && a->uid == b->uid && a->gid == b->gid && a->mtime_s == b->mtime_s &&
	       a->mtime_ns == b->mtime_ns;
}

int xattrs_same(struct target *target, int fd, const char *name, const struct entry_message *wanted, int *same)
{
	struct buffer theirs = {.data = (unsigned char *)(uintptr_t)wanted->xattrs, .used = wanted->xattrs_length};

	*same = 0;
	if (xattrs_read(fd, name, target->scratch.more))
		return errno == E2BIG ? 0 : -1; // E2BIG: this side has more than the source may send
	*same = digest_same(xattrs_digest(&target->run.secret, target->scratch.more),
			    xattrs_digest(&target->run.secret, &theirs));
	return 0;
}

enum data_result {
	DATA_ERROR = -1, // errno says why
	DATA_DIFFERENT,
	DATA_SAME,
	DATA_COMPARE_BLOCKS // regular files of the same size that are not known to be equal
};

// Compares the text of a symbolic link, the numbers of a device, or the size and digest of a regular file.
static enum data_result classify_data(struct target *target, struct listing *listing,
				      const struct entry_message *wanted, const struct entry *mine)
{
	struct digest digest;
	char text[LINK_BYTES];

	if (S_ISLNK(mine->meta.mode)) {
		ssize_t length = readlinkat(listing->fd, mine->name, text, sizeof(text) - 1);

		if (length < 0)
			return DATA_ERROR;
		if ((size_t)length != strlen(wanted->link_text))
			return DATA_DIFFERENT;
		return memcmp(text, wanted->link_text, (size_t)length) ? DATA_DIFFERENT : DATA_SAME;
	}
	if (!S_ISREG(mine->meta.mode))
		return mine->meta.major == wanted->meta.major && mine->meta.minor == wanted->meta.minor
			   ? DATA_SAME
			   : DATA_DIFFERENT;
	if (mine->meta.size != wanted->meta.size)
		return DATA_DIFFERENT;
	if (!mine->meta.size)
		return DATA_SAME;
	if (wanted->kind != CONTENT_HASH)
		return DATA_COMPARE_BLOCKS;
	AUTO_CLOSE int fd = scan_open(listing->fd, mine->name);

	if (fd < 0)
		return DATA_ERROR;
	if (target->run.options->from_disk)
		read_past_cache(fd);
	run_pace_reading(&target->run, mine->meta.size);
	int result = file_digest(&target->run.secret, fd, mine->meta.size, target->scratch.data, &digest);

	COUNT(&target->run, bytes_hashed, mine->meta.size);
	if (result < 0 && errno != EIO)
		return DATA_ERROR;
	// If the digests differ, or the disk cannot read the whole file, most blocks may still be equal.
	return result == 0 && digest_same(digest, wanted->digest) ? DATA_SAME : DATA_COMPARE_BLOCKS;
}

// Returns whether the target's inode has hard links that the source's inode lacks. A write to it would change those
// files, too.
static int is_shared(struct target *target, const struct listing *listing, const struct entry_message *wanted,
		     const struct entry *mine)
{
	uint64_t owner = links_owner(links_of(target, listing), mine->local.inode);

	if (mine->local.links < 2)
		return 0;
	return mine->local.links > wanted->links || (owner && owner != wanted->inode);
}

// Returns the target's file to which this name must be a hard link. NULL: the table of hard links has no other name for
// the source's inode.
static struct linked_inode *other_name(struct target *target, struct listing *listing,
				       const struct entry_message *wanted)
{
	struct linked_inode *first = links_find(links_of(target, listing), wanted->inode);
	char path[PATH_BYTES];

	if (!first || path_join(path, listing->folder->path, wanted->name) || strcmp(first->path, path) == 0)
		return NULL;
	return first;
}

// Compares contents and metadata of a name that has the same file type on both sides.
static int classify_contents(struct target *target, struct listing *listing, const struct entry_message *wanted,
			     struct verdict *verdict)
{
	const struct entry *mine = &verdict->mine;
	struct digest key = memo_folder(&target->memo, listing->folder->path, listing->folder->source_inode);
	unsigned int attempt = memo_knows(&target->memo, memo_stamp(&target->memo, key, mine));
	int trusted = wanted->kind == CONTENT_KNOWN && attempt && attempt == wanted->attempt;
	int same_xattrs = 1;
	enum data_result data = DATA_SAME;

	if (!trusted) {
		data = classify_data(target, listing, wanted, mine);
		if (data == DATA_ERROR || xattrs_same(target, listing->fd, mine->name, wanted, &same_xattrs)) {
			if (errno == EAGAIN) { // a program has a file lease on it, or an attribute has just changed
				verdict->is = NAME_CHANGING;
				return 0;
			}
			if (errno != ENOENT)
				return target_fail(target, errno, "reading", listing->folder->path, mine->name);
			verdict->there = 0; // it was deleted after classify() had found it
			verdict->is = NAME_NEW;
			verdict->finding = CHECKSUM_MISSING;
			return 0;
		}
	}
	// Enter the file in the table of hard links only now that it could be read: classify() does not compare the
	// further names of a file in that table.
	if (wanted->links > 1 && links_note(target, listing, wanted, mine->local.inode))
		return -1;
	verdict->with_xattrs = !same_xattrs || !trusted;
	verdict->other_meta = !meta_same(&wanted->meta, &mine->meta) || !same_xattrs;
	if (S_ISREG(mine->meta.mode) && data != DATA_SAME) {
		verdict->is = NAME_BLOCKS;
	} else if (data == DATA_DIFFERENT) {
		verdict->is = NAME_NEW; // a symbolic link or device cannot be changed in place
		verdict->finding = CHECKSUM_DATA;
	} else if (verdict->other_meta) {
		verdict->is = NAME_META;
		verdict->finding = CHECKSUM_META;
	}
	return 0;
}

// Returns the errno for which this name cannot be compared, or 0.
static int obstacle(const struct listing *listing, const struct entry_message *wanted, const struct verdict *verdict)
{
	char path[PATH_BYTES];

	if (wanted->kind == CONTENT_SKIP)
		return skip_code(wanted);
	if (verdict->there && verdict->mine.local.mount_root)
		return EXDEV;
	// The table of hard links holds whole paths.
	if (wanted->links > 1 && !S_ISDIR(wanted->meta.mode) && path_join(path, listing->folder->path, wanted->name))
		return ENAMETOOLONG;
	return 0;
}

int classify(struct target *target, struct listing *listing, const struct entry_message *wanted,
	     struct verdict *verdict)
{
	struct entry *mine = &verdict->mine;
	struct linked_inode *other;
	int exists = listing->fd >= 0 && tree_stat(listing->fd, wanted->name, mine) == 0;

	// Count only a name that the target lacks: scan.c counts the names in each directory that it scans.
	COUNT(&target->run, files_seen, !exists);
	if (listing->fd >= 0 && !exists && errno != ENOENT)
		return target_fail(target, errno, "reading the attributes of", listing->folder->path, wanted->name);
	verdict->there = exists;
	verdict->code = obstacle(listing, wanted, verdict);
	if (verdict->code == EAGAIN) {
		verdict->is = NAME_CHANGING;
		return 0;
	}
	if (wanted->kind == CONTENT_SKIP || verdict->code) {
		verdict->is = NAME_UNREADABLE;
		verdict->finding = CHECKSUM_UNREADABLE;
		return 0;
	}
	if (exists && S_ISDIR(wanted->meta.mode) && S_ISDIR(mine->meta.mode)) {
		verdict->is = NAME_FOLDER;
		return 0;
	}
	if (!exists || (mine->meta.mode & S_IFMT) != (wanted->meta.mode & S_IFMT)) {
		verdict->is = NAME_NEW;
		verdict->finding = exists ? CHECKSUM_TYPE : CHECKSUM_MISSING;
	}
	other = wanted->links > 1 && !S_ISDIR(wanted->meta.mode) ? other_name(target, listing, wanted) : NULL;
	if (other && folder_await(target, listing->folder, other))
		return -1;
	if (other && verdict->is != NAME_NEW && mine->local.inode == other->target)
		return 0;
	if (other) {
		verdict->finding = verdict->is == NAME_NEW ? verdict->finding : CHECKSUM_LINKS;
		verdict->is = NAME_LINK;
		return 0;
	}
	if (verdict->is == NAME_NEW)
		return 0;
	verdict->shared = is_shared(target, listing, wanted, mine);
	if (!verdict->shared || !target->writes) // a reporting pass looks at the contents of a shared file as well
		return classify_contents(target, listing, wanted, verdict);
	verdict->is = NAME_NEW;
	return 0;
}
