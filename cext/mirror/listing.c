// SPDX-License-Identifier: Apache-2.0
// Reads directories. The kernel opens and closes them without a request. Each request to read carries the offset at
// which to go on; on ext4, XFS and Btrfs that offset stays valid while names change. The kernel caches a complete
// listing until a name in the directory changes.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
#include "datapath.h"

struct entry { // as getdents64 gives it
	uint64_t ino;
	int64_t next;
	uint16_t size;
	uint8_t type;
	char name[];
};

static void fill_dirent(struct fuse_dirent *out, int part, const struct entry *entry, size_t len)
{
	out->ino = inode_ino(part, entry->ino);
	out->off = (uint64_t)entry->next;
	out->namelen = (uint32_t)len;
	out->type = entry->type;
	memcpy(out->name, entry->name, len);
}

// Writes an entry with its attributes, which spares the kernel a look-up. If the attributes cannot be read, the kernel
// looks the name up later.
static void fill_plus(struct worker *worker, struct fuse_direntplus *out, int fd, const struct entry *entry, size_t len)
{
	struct inode *parent = inode_of(worker->fs, worker->in->nodeid), *inode = NULL;
	bool dots = entry->name[0] == '.' && (len == 1 || (len == 2 && entry->name[1] == '.'));
	int part = handle_part(&parent->handle);
	int path = dots ? -1 : inode_enter(&worker->fs->parts, part, fd, entry->name);
	struct stat st;

	memset(out, 0, sizeof(*out));
	if (path >= 0 && !inode_take_path_fd(worker->fs, parent, entry->name, path, &st, &inode))
		fill_entry(worker->fs, &out->entry_out, inode, &st);
	fill_dirent(&out->dirent, part, entry, len);
}

// Writes directory entries to `out`. Returns the number of bytes, or -errno. The kernel takes 0 for the end of the
// directory, and remembers that end.
static ssize_t fill(struct worker *worker, int dir, bool plus, char *out, size_t room)
{
	int part = handle_part(&inode_of(worker->fs, worker->in->nodeid)->handle);
	char entries[8192];
	size_t used = 0;

	for (;;) {
		long got = syscall(SYS_getdents64, dir, entries, sizeof(entries));

		if (got <= 0)
			return used || !got ? (ssize_t)used : -errno;
		for (long at = 0; at < got;) {
			struct entry *entry = (struct entry *)(entries + at);
			size_t len = strlen(entry->name);
			size_t size = FUSE_DIRENT_ALIGN(len + (plus ? FUSE_NAME_OFFSET_DIRENTPLUS : FUSE_NAME_OFFSET));

			if (used + size > room)
				return (ssize_t)used;
			memset(out + used, 0, size);
			if (plus)
				fill_plus(worker, (void *)(out + used), dir, entry, len);
			else
				fill_dirent((void *)(out + used), part, entry, len);
			used += size;
			at += entry->size;
		}
	}
}

// Answers a request to read a directory; with `plus`, each entry has its attributes.
static void list(struct worker *worker, bool plus)
{
	const struct fuse_read_in *in = (const void *)worker->body;
	struct inode *inode = inode_of(worker->fs, worker->in->nodeid);
	AUTO_CLOSE int dir = handle_open(&worker->fs->parts, &inode->handle, O_RDONLY | O_DIRECTORY);
	size_t room = in->size < 65536 ? in->size : 65536;
	ssize_t used = dir;

	if (dir >= 0 && lseek(dir, (off_t)in->offset, SEEK_SET) < 0)
		used = -errno;
	else if (dir >= 0)
		used = fill(worker, dir, plus, worker->reply_buffer, room);
	reply(worker, used < 0 ? event_after_io(worker->fs, (int)used) : 0, worker->reply_buffer,
	      used < 0 ? 0 : (size_t)used);
}

void do_readdir(struct worker *worker)
{
	list(worker, false);
}

void do_readdirplus(struct worker *worker)
{
	list(worker, true);
}
