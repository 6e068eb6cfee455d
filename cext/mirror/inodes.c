// SPDX-License-Identifier: Apache-2.0
// The inodes that the kernel knows. An inode is found by its file handle, so it stays the same after a rename.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "datapath.h"

// A look-up keeps its inode open only while fewer than this many inodes are open. Other inodes are opened by handle for
// each operation (about 1.5 us). For files that are used often the limit is 50 % higher. Files that lose their name are
// always kept open.
#define OPEN_PATHS 32768

// A file stays open after this many uses (reads, writes, syncs, seeks), if OPEN_PATHS allows it. Before that it is
// closed after each use, because file systems do useful work when a file is closed: ext4 writes out a file that was
// truncated and written again, and XFS frees the space that it reserved.
#define KEEP_AFTER_USES 8

// Returns the bucket of an inode number in fs->table.
static uint64_t slot_of(uint64_t ino)
{
	return (ino * 0x9e3779b97f4a7c15u) >> (64 - INODE_BUCKET_BITS);
}

struct inode *inode_of(struct mirror *fs, uint64_t id)
{
	return id == FUSE_ROOT_ID ? fs->root : (struct inode *)(uintptr_t)id;
}

uint64_t inode_id(const struct mirror *fs, const struct inode *inode)
{
	return inode == fs->root ? FUSE_ROOT_ID : (uintptr_t)inode;
}

pthread_rwlock_t *inode_stripe(struct mirror *fs, const struct inode *inode)
{
	return &fs->stripes[inode->fid % STRIPES];
}

// Returns the inode number that programs see. Inodes of two parts (../parts.h) may have the same number in their own
// file systems, so the part goes into the uppermost bits, which no file system uses.
uint64_t inode_ino(int part, uint64_t ino)
{
	return part > 1 ? ino ^ (uint64_t)(part - 1) << 56 : ino;
}

// Returns the known inode with this number and handle, or NULL. A file with two hard links, one excluded and one
// replicated, gets a struct inode for each. With a shared one, the link that was used first would decide for both, and
// the peer might never get writes through the replicated link.
static struct inode *find(struct mirror *fs, uint64_t ino, const struct mirror_handle *handle, bool excluded)
{
	struct inode *inode = fs->table[slot_of(ino)];

	while (inode &&
	       (inode->ino != ino || inode->excluded != excluded || memcmp(&inode->handle, handle, sizeof(*handle))))
		inode = inode->next;
	return inode;
}

// Allocates an inode with a new fid, and adds it to the table. NULL: no memory.
static struct inode *make(struct mirror *fs, const struct mirror_handle *handle, const struct stat *st)
{
	struct inode *inode = calloc(1, sizeof(*inode));
	struct inode **slot = &fs->table[slot_of(st->st_ino)];

	if (!inode)
		return NULL;
	inode->handle = *handle;
	inode->ino = st->st_ino;
	inode->fid = fs->next_fid++;
	inode->kept_fd = -1;
	inode->mode = st->st_mode;
	inode->next = *slot;
	*slot = inode;
	fs->inode_count++;
	return inode;
}

// Finds or makes an inode, and counts a look-up of it. `*fresh`: the inode was not in the table yet.
static struct inode *find_or_make(struct mirror *fs, const struct mirror_handle *handle, const struct stat *st,
				  bool excluded, bool *fresh)
{
	struct inode *inode;

	HOLD_LOCK(&fs->inodes_lock);
	inode = find(fs, st->st_ino, handle, excluded);
	*fresh = !inode;
	if (*fresh)
		inode = make(fs, handle, st);
	if (inode && *fresh)
		inode->excluded = excluded;
	if (inode)
		inode->lookups++;
	return inode;
}

// Finds or makes the inode of `fd`, counts a look-up, and records `name` if the inode has none. 0 or -errno.
static int look_up(struct mirror *fs, struct inode *parent, const char *name, int fd, struct stat *st, bool *fresh,
		   struct inode **out)
{
	struct mirror_handle handle;
	struct inode *inode;
	bool excluded;
	int error = inode_stat(fd, st), part = part_below(&fs->parts, handle_part(&parent->handle), name);

	if (!error && st->st_dev != fs->parts.of[part].dev)
		error = -EXDEV;
	if (!error)
		error = handle_of(fd, part, &handle);
	if (error)
		return error;
	st->st_ino = inode_ino(part, st->st_ino);
	excluded = parent->excluded || (name && excluded_name(fs, parent, name));
	HOLD_LOCK(&fs->stream_lock);
	inode = find_or_make(fs, &handle, st, excluded, fresh);
	if (inode && name && !inode->name && inode != fs->root)
		tree_name(fs, inode, parent, name);
	*out = inode;
	return inode ? 0 : -ENOMEM;
}

// Makes `fd` the inode's own descriptor. False: the inode already has a descriptor, and keeps it.
static bool adopt(struct mirror *fs, struct inode *inode, int fd)
{
	int none = -1;
	bool adopted = atomic_compare_exchange_strong(&inode->kept_fd, &none, fd);

	if (adopted)
		atomic_fetch_add(&fs->open_paths, 1);
	return adopted;
}

int inode_from_fd(struct mirror *fs, struct inode *parent, const char *name, int fd, struct stat *st,
		  struct inode **out)
{
	bool fresh;

	return look_up(fs, parent, name, fd, st, &fresh, out);
}

int inode_take_path_fd(struct mirror *fs, struct inode *parent, const char *name, int fd, struct stat *st,
		       struct inode **out)
{
	bool fresh = false;
	int error = look_up(fs, parent, name, fd, st, &fresh, out);

	if (error || !fresh || fs->open_paths >= fs->open_limit || !adopt(fs, *out, fd))
		close(fd);
	return error;
}

// Takes an inode out of the table, closes its descriptor and frees it.
static void destroy(struct mirror *fs, struct inode *inode)
{
	struct inode **at = &fs->table[slot_of(inode->ino)];

	HOLD_LOCK(&fs->inodes_lock);
	while (*at != inode)
		at = &(*at)->next;
	*at = inode->next;
	fs->inode_count--;
	if (inode->kept_fd >= 0) {
		close(inode->kept_fd);
		atomic_fetch_sub(&fs->open_paths, 1);
	}
	extents_free(&inode->reported[0].extents);
	extents_free(&inode->reported[1].extents);
	free(inode);
}

uint64_t inode_subtract_lookups(struct mirror *fs, struct inode *inode, uint64_t forgotten)
{
	HOLD_LOCK(&fs->inodes_lock);
	inode->lookups -= forgotten < inode->lookups ? forgotten : inode->lookups;
	return inode->lookups;
}

void inode_retire(struct mirror *fs, struct inode *inode)
{
	while (inode != fs->root && !inode->refs) {
		struct inode *parent = inode->parent;

		// No thread can find the inode after this: look_up() holds stream_lock, too.
		if (inode_subtract_lookups(fs, inode, 0))
			return;
		stream_unbind(fs, inode);
		tree_unname(fs, inode);
		destroy(fs, inode);
		if (!parent)
			return;
		inode = parent; // this child may have held the parent's last reference
	}
}

int inode_get(struct mirror *fs, struct inode *inode)
{
	return inode->kept_fd >= 0 ? inode->kept_fd : handle_open(&fs->parts, &inode->handle, O_PATH);
}

int inode_open(struct mirror *fs, struct inode *inode, bool writes)
{
	bool keep;
	int fd;

	if (atomic_load(&inode->is_open))
		return inode->kept_fd;
	// `open_limit` is at most half of the process's limit, and this keeps up to 1.5 times `open_limit` open. That
	// leaves a quarter of all descriptors for files that are opened for one operation.
	keep = atomic_fetch_add(&inode->uses, 1) >= KEEP_AFTER_USES && fs->open_paths < fs->open_limit / 2 * 3;
	fd = handle_open_data(&fs->parts, &inode->handle, inode->kept_fd, writes || keep ? O_RDWR : O_RDONLY);
	if (fd < 0 && keep && !writes)
		return handle_open_data(&fs->parts, &inode->handle, inode->kept_fd, O_RDONLY);
	if (fd < 0 || !keep)
		return fd;
	if (!adopt(fs, inode, fd)) {
		// dup3() keeps the descriptor's number, so other threads that use it right now can go on.
		if (dup3(fd, inode->kept_fd, O_CLOEXEC) < 0)
			return fd;
		close(fd);
	}
	atomic_store(&inode->is_open, true);
	return inode->kept_fd;
}

void inode_put(struct inode *inode, int fd)
{
	if (fd >= 0 && fd != inode->kept_fd)
		close(fd);
}

void inode_keep_open_by(struct mirror *fs, struct inode *inode, int fd)
{
	if (adopt(fs, inode, fd))
		atomic_store(&inode->is_open, true);
	else
		close(fd);
}

void inode_keep_open(struct mirror *fs, struct inode *inode)
{
	int fd = inode->kept_fd < 0 ? handle_open(&fs->parts, &inode->handle, O_PATH) : -1;

	if (fd >= 0 && !adopt(fs, inode, fd))
		close(fd);
}

int inodes_start(struct mirror *fs)
{
	struct mirror_handle handle;
	struct stat st;
	int error;

	fs->open_limit = inode_open_limit(OPEN_PATHS);
	fs->table = calloc(INODE_BUCKETS, sizeof(*fs->table));
	fs->names = calloc(NAME_BUCKETS, sizeof(*fs->names));
	if (!fs->table || !fs->names)
		return -ENOMEM;
	pthread_mutex_init(&fs->inodes_lock, NULL);
	for (int i = 0; i < STRIPES; i++)
		pthread_rwlock_init(&fs->stripes[i], NULL);
	error = parts_open(&fs->parts, fs->root_fd);
	for (int i = fs->parts.count; !error && i >= 0; i--)
		error = handle_of(fs->parts.of[i].fd, i, &handle);
	if (!error)
		error = inode_stat(fs->root_fd, &st);
	if (error)
		return error;
	fs->next_fid = ROOT_FID;
	fs->root = make(fs, &handle, &st);
	if (!fs->root)
		return -ENOMEM;
	fs->root->lookups = 1;
	fs->root->kept_fd = fs->root_fd;
	return 0;
}

void inodes_free(struct mirror *fs)
{
	for (int i = 0; fs->table && i < INODE_BUCKETS; i++) {
		for (struct inode *inode = fs->table[i], *next; inode; inode = next) {
			next = inode->next;
			if (inode->kept_fd >= 0 && inode != fs->root)
				close(inode->kept_fd);
			free(inode->name);
			extents_free(&inode->reported[0].extents);
			extents_free(&inode->reported[1].extents);
			free(inode);
		}
	}
	free(fs->table);
	parts_close(&fs->parts);
}
