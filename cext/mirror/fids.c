// SPDX-License-Identifier: Apache-2.0
// The secondary's table of inodes. Its key is the fid: the number by which the primary's frames name an inode.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>
#include "receiver.h"

// Returns the head of the hash chain for `fid`.
static struct bound_inode **slot(struct receiver *receiver, uint64_t fid)
{
	return &receiver->table[fid % FID_BUCKETS];
}

struct bound_inode *fid_find(struct receiver *receiver, uint64_t fid)
{
	struct bound_inode *inode = *slot(receiver, fid);

	while (inode && inode->fid != fid)
		inode = inode->next;
	return inode;
}

void fid_close(struct receiver *receiver, struct bound_inode *inode)
{
	if (inode->fd < 0)
		return;
	close(inode->fd);
	inode->fd = -1;
	inode->writable = false;
	receiver->open_files--;
}

static void free_inode(struct receiver *receiver, struct bound_inode *inode)
{
	fid_close(receiver, inode);
	free(inode->path);
	free(inode);
}

void fid_drop(struct receiver *receiver, uint64_t fid)
{
	struct bound_inode **at = slot(receiver, fid), *inode;

	while (*at && (*at)->fid != fid)
		at = &(*at)->next;
	inode = *at;
	if (!inode || fid == ROOT_FID)
		return;
	*at = inode->next;
	free_inode(receiver, inode);
}

int fid_add(struct receiver *receiver, uint64_t fid, int part, int fd, bool writable)
{
	struct bound_inode *inode = calloc(1, sizeof(*inode));
	struct stat st;
	int error = inode ? inode_stat(fd, &st) : -ENOMEM;

	if (!error && st.st_dev != receiver->parts.of[part].dev)
		error = -EXDEV;
	if (!error)
		error = handle_of(fd, part, &inode->handle);
	if (!error && fid_find(receiver, fid))
		error = -EEXIST;
	if (error) {
		free(inode);
		close(fd);
		return error;
	}
	inode->fid = fid;
	inode->type = st.st_mode & S_IFMT;
	inode->fd = -1;
	// Keeps up to `open_limit` descriptors open. Such a file survives its unlink, which matters if a program on the
	// primary still has it open. The limit is 50 % higher for a file that has no name now (O_TMPFILE), because
	// closing that file would delete it at once.
	if (receiver->open_files < receiver->open_limit + (st.st_nlink ? 0 : receiver->open_limit / 2)) {
		inode->fd = fd;
		inode->writable = writable;
		receiver->open_files++;
	} else {
		close(fd);
	}
	inode->next = *slot(receiver, fid);
	*slot(receiver, fid) = inode;
	return 0;
}

int fid_get(struct receiver *receiver, struct bound_inode *inode)
{
	return inode->fd >= 0 ? inode->fd : handle_open(&receiver->parts, &inode->handle, O_PATH);
}

int fid_get_data(struct receiver *receiver, struct bound_inode *inode)
{
	int fd;

	// Opening a device would reach beyond the directory, and a FIFO would block.
	if (inode->type != S_IFREG)
		return -EINVAL;
	if (inode->writable)
		return inode->fd;
	fd = handle_open(&receiver->parts, &inode->handle, O_RDWR);
	if (fd >= 0 && inode->fd >= 0) {
		close(inode->fd);
		inode->fd = fd;
		inode->writable = true;
	}
	return fd;
}

void fid_put(struct bound_inode *inode, int fd)
{
	if (fd >= 0 && fd != inode->fd)
		close(fd);
}

int fids_start(struct receiver *receiver)
{
	int error;

	receiver->root = fcntl(receiver->config->backing, F_DUPFD_CLOEXEC, 3); // fids_free() closes it
	receiver->table = calloc(FID_BUCKETS, sizeof(*receiver->table));
	if (receiver->root < 0 || !receiver->table)
		return receiver->root < 0 ? -EBADF : -ENOMEM;
	receiver->open_limit = inode_open_limit(OPEN_FILES);
	error = parts_open(&receiver->parts, receiver->root);
	return error ? error : fid_add(receiver, ROOT_FID, 0, fcntl(receiver->root, F_DUPFD_CLOEXEC, 3), false);
}

void fids_free(struct receiver *receiver)
{
	for (int i = 0; receiver->table && i < FID_BUCKETS; i++) {
		for (struct bound_inode *inode = receiver->table[i], *next; inode; inode = next) {
			next = inode->next;
			free_inode(receiver, inode);
		}
	}
	free(receiver->table);
	parts_close(&receiver->parts);
	if (receiver->root >= 0)
		close(receiver->root);
}
