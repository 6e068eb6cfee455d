// SPDX-License-Identifier: Apache-2.0
// Reads one directory and makes its digest. memo.h explains *memo*, *stamp* and *attempt*.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <unistd.h>
#include "../exclude.h"
#include "../lostwrite.h"
#include "scan.h"

int scan_open(int folder, const char *name)
{
	int flags = O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC;
	int fd = openat(folder, name, flags | O_NOATIME);

	return fd < 0 && errno == EPERM ? openat(folder, name, flags) : fd;
}

// Marks the entry as unreadable. Returns 0 for a lasting error, and -1 and errno if the entry is only changing.
// ENOENT: the entry has vanished. EAGAIN: it has become a symbolic link, an attribute changed while it was read, or a
// program has a file lease on the file.
static int skip(struct examined *examined, int code)
{
	errno = code == ELOOP ? EAGAIN : code;
	examined->kind = CONTENT_SKIP;
	examined->digest = (struct digest){(uint64_t)errno, 0};
	examined->xattrs->used = 0;
	return errno == ENOENT || errno == EAGAIN ? -1 : 0;
}

// Reads a regular file's attributes, and hashes its contents unless it exceeds SMALL_FILE. Returns as examine() does.
static int examine_regular(struct scan *scan, int folder, const struct entry *entry, struct scratch *scratch,
			   struct examined *examined)
{
	struct run *run = scan->run;
	AUTO_CLOSE int fd = scan_open(folder, entry->name);

	if (fd < 0)
		return skip(examined, errno);
	// After a *lost write* the page cache shows data that the disk failed to store. A copying pass that reads the
	// cache would miss that difference, so it fails. A copying pass with `from_disk` repairs the difference. It
	// still calls lost_a_write(), which clears the file's error: otherwise a later pass would fail on that error.
	if (scan->will_write && lost_a_write(fd) && !run->options->from_disk)
		run_fail(run, EIO, "an earlier write to %s failed: %s", entry->name, strerror(EIO));
	if (run->options->from_disk)
		read_past_cache(fd);
	if (xattrs_read(fd, NULL, examined->xattrs))
		return skip(examined, errno);
	if (entry->meta.size > SMALL_FILE) {
		examined->kind = CONTENT_LARGE;
		return 0;
	}
	examined->kind = CONTENT_HASH;
	run_pace_reading(run, entry->meta.size);
	COUNT(run, bytes_hashed, entry->meta.size);
	// If the file's size changes meanwhile, the digest covers what was read. The file's new ctime shows the change.
	if (file_digest(&run->secret, fd, entry->meta.size, scratch->data, &examined->digest) < 0)
		return skip(examined, errno);
	return 0;
}

// Reads and hashes the text of a symbolic link. Returns as examine() does.
static int examine_symlink(struct scan *scan, int folder, const struct entry *entry, struct examined *examined)
{
	ssize_t length = readlinkat(folder, entry->name, examined->link_text, sizeof(examined->link_text) - 1);

	if (length < 0)
		return skip(examined, errno == EINVAL ? EAGAIN : errno); // EINVAL: it is no longer a symbolic link
	examined->link_text[length] = 0;
	examined->kind = CONTENT_HASH;
	examined->digest = digest_of(&scan->run->secret, examined->link_text, (size_t)length);
	return 0;
}

int examine(struct scan *scan, int folder, const struct entry *entry, int all, struct scratch *scratch,
	    struct examined *examined)
{
	int known;

	examined->xattrs = scratch->more;
	examined->xattrs->used = 0;
	examined->digest = (struct digest){0, 0};
	examined->link_text[0] = 0;
	examined->kind = CONTENT_NONE;
	examined->stamp =
	    entry->stamp.low || entry->stamp.high ? entry->stamp : memo_stamp(scan->memo, scan->folder_key, entry);
	examined->attempt = memo_knows(scan->memo, examined->stamp);
	known = examined->attempt != 0;
	if (entry->local.mount_root)
		return skip(examined, EXDEV);
	if (known && !all) {
		examined->kind = CONTENT_KNOWN;
		return 0;
	}
	if (S_ISREG(entry->meta.mode) && !known)
		return examine_regular(scan, folder, entry, scratch, examined);
	if (S_ISLNK(entry->meta.mode) && examine_symlink(scan, folder, entry, examined))
		return -1;
	if (xattrs_read(folder, *entry->name ? entry->name : NULL, examined->xattrs))
		return skip(examined, errno);
	if (known && examined->kind != CONTENT_SKIP) // A link that cannot be read has no text to send.
		examined->kind = CONTENT_KNOWN;
	return 0;
}

// Returns one entry's share of its directory's digest: a hash of name, metadata, attributes and contents.
static struct digest entry_digest(const struct run *run, const struct entry *entry, const struct examined *examined)
{
	const struct secret *secret = &run->secret;
	const struct meta *m = &entry->meta;
	struct digest xattrs = {0, 0};

	// The memo knows the entry, so only its name and attempt are hashed. If the peer's memo does not know it from
	// the same attempt, the two digests differ.
	if (examined->kind == CONTENT_KNOWN) {
		unsigned char known[NAME_BYTES + 8] = {CONTENT_KNOWN, (unsigned char)examined->attempt};

		memcpy(known + 8, entry->name, entry->name_length);
		return digest_of(secret, known, 8 + entry->name_length);
	}
	uint64_t words[12 + NAME_BYTES / 8] = {
	    (uint64_t)m->mode << 32 | m->uid,
	    (uint64_t)m->gid << 32 | m->mtime_ns,
	    (uint64_t)m->mtime_s,
	    m->size,
	    (uint64_t)m->major << 32 | m->minor,
	    (uint64_t)examined->kind << 32 | examined->attempt,
	    examined->digest.low,
	    examined->digest.high,
	};

	if (examined->xattrs->used)
		xattrs = xattrs_digest(secret, examined->xattrs);
	words[8] = xattrs.low;
	words[9] = xattrs.high;
	memcpy(words + 10, entry->name, entry->name_length);
	return digest_of(secret, words, 10 * 8 + entry->name_length);
}

static void stamp_and_prefetch(void *context, struct entry *entry)
{
	struct scan *scan = context;

	entry->stamp = memo_stamp(scan->memo, scan->folder_key, entry);
	memo_prefetch(scan->memo, entry->stamp);
}

// Adds one entry to the directory's digest, and its stamp to the scan's stamps.
static int visit(void *context, int folder, const struct entry *entry, struct scratch *scratch)
{
	struct scan *scan = context;
	struct examined examined;

	if (run_stopping(scan->run)) {
		errno = ECANCELED;
		return -1;
	}
	if (exclude_child(scan->run->options->excluded, scan->folder, entry->name))
		return 0;
	if (*entry->name) {
		scan->names++;
		COUNT(scan->run, files_seen, 1);
	}
	if (S_ISDIR(entry->meta.mode) && *entry->name && !entry->local.mount_root) {
		// The metadata of a directory are in its own digest. Here only its name counts.
		digest_add(&scan->sum, digest_of(&scan->run->secret, entry->name, entry->name_length));
		if (scan->on_child)
			scan->on_child(scan->context, scan->folder, entry->name);
		return 0;
	}
	if (examine(scan, folder, entry, 0, scratch, &examined)) {
		scan->needs_listing = 1; // it is changing at this moment: list the directory later
		return 0;
	}
	if (examined.kind == CONTENT_LARGE || examined.kind == CONTENT_SKIP || (*entry->name && entry->local.links > 1))
		scan->needs_listing = 1;
	digest_add(&scan->sum, entry_digest(scan->run, entry, &examined));
	if (memo_may_note(scan->memo, entry))
		put(scan->stamps, &examined.stamp, sizeof(examined.stamp));
	return 0;
}

// Adds one entry's stamp to the scan's stamps, if the entry may go into the memo.
static int visit_stamp(void *context, int folder, const struct entry *entry, struct scratch *scratch)
{
	struct scan *scan = context;

	(void)folder;
	(void)scratch;
	if (scan->left_out && hashset_has(scan->left_out, inode_key(scan->run, entry->local.inode)))
		return 0;
	if (memo_may_note(scan->memo, entry) &&
	    !exclude_child(scan->run->options->excluded, scan->folder, entry->name) &&
	    !(S_ISDIR(entry->meta.mode) && *entry->name)) {
		put(scan->stamps, &entry->stamp, sizeof(entry->stamp));
	}
	return 0;
}

// Calls `visit` for the scan's directory itself, and then for each of its entries. 0, or -1 and errno.
static int scan_with(struct scan *scan, int root, struct scratch *scratch, tree_visit visit)
{
	struct tree_visitor visitor = {stamp_and_prefetch, visit};
	struct entry self;
	AUTO_CLOSE int fd = tree_open_folder(root, scan->folder);
	int result;

	scan->folder_key = memo_folder(scan->memo, scan->folder, scan->source_inode);
	scan->stamps->used = 0;
	if (fd < 0 || tree_stat(fd, "", &self))
		return -1;
	scan->inode = self.local.inode;
	stamp_and_prefetch(scan, &self);
	result = visitor.visit(scan, fd, &self, scratch);
	return result ? result : tree_each_prefetched(fd, scratch, &visitor, scan);
}

int scan_folder(struct scan *scan, int root, struct scratch *scratch)
{
	return scan_with(scan, root, scratch, visit);
}

int scan_stamps(struct scan *scan, int root, struct scratch *scratch)
{
	return scan_with(scan, root, scratch, visit_stamp);
}
