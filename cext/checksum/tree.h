// SPDX-License-Identifier: Apache-2.0
// Reads a directory tree without ever leaving it: every path is opened with openat2(2) beneath the root, through no
// symbolic link, and into no other mount than those of the replicated directories (parts.h).
// In names, `folder` means any directory of the tree, not the mirror's folder.
#ifndef CHECKSUM_TREE_H
#define CHECKSUM_TREE_H

#include <sys/stat.h>
#include <sys/types.h>
#include "bytes.h"
#include "run.h"
#include "pool.h"

// What must be equal on both sides.
struct meta {
	uint32_t mode; // with the type
	uint32_t uid, gid;
	uint32_t major, minor; // of a device
	uint64_t size;	       // of a regular file, else 0
	int64_t mtime_s;
	uint32_t mtime_ns;
};

// Facts of an inode that need not be equal on both sides. No program can set ctime. btime tells an inode from an
// earlier one with the same number.
struct local {
	uint64_t inode;
	int64_t ctime_s, btime_s;
	uint32_t ctime_ns, btime_ns;
	uint32_t links;
	uint64_t bytes_allocated;
	int mount_root; // another file system is mounted here, which is not a part of the mirror (parts.h)
	int has_btime;
};

struct entry {
	const char *name;    // "" is the directory itself
	struct digest stamp; // hash of its path, metadata and ctime (memo.h); zero until scan.c sets it
	size_t name_length;
	struct meta meta;
	struct local local;
};

// Opens a directory for reading. -1 and errno; EXDEV: the path enters another mount or leaves `root`.
// A symbolic link as a component of the path gives ENOTDIR, not ELOOP.
int tree_open_folder(int root, const char *folder);
int tree_open_file(int root, const char *path, int flags);
// Fills in `entry` for `name` in `folder`, without following a symbolic link; "" is `folder` itself. 0, or -1 and
// errno.
int tree_stat(int folder, const char *name, struct entry *entry);
// Returns whether a path from a peer is "", or consists of names that name_is_good() accepts, joined by single slashes.
int folder_is_good(const char *folder, size_t length);

typedef int (*tree_visit)(void *context, int folder, const struct entry *entry, struct scratch *scratch);
// Calls `visit` for every name but "." and "..", in any order. A name that vanishes meanwhile is left out. Returns 0,
// or -1 and errno, or what `visit` returned if that is not 0.
int tree_each(int folder, struct scratch *scratch, tree_visit visit, void *context);
// The callbacks of tree_each_prefetched(), which works as tree_each() does. It calls `prefetch`, if that is not NULL,
// for each entry ahead of its visit, to load what `visit` needs.
struct tree_visitor {
	void (*prefetch)(void *context, struct entry *entry);
	tree_visit visit;
};
int tree_each_prefetched(int folder, struct scratch *scratch, const struct tree_visitor *visitor, void *context);

// Calls `visit` as tree_each() does, but passes only the names, and calls no statx(). So a name may be gone when
// `visit` gets it.
int tree_names(int folder, struct scratch *scratch, int (*visit)(void *context, int folder, const char *name),
	       void *context);
// Writes "folder/name" to `to`; a `folder` or `name` of "" is left out. -1 if it does not fit.
int path_join(char to[PATH_BYTES], const char *folder, const char *name);

// Sets O_DIRECT on a read-only descriptor, because after a failed write the page cache shows data that the disk lacks.
// Does nothing if the file system does not support O_DIRECT.
void read_past_cache(int fd);
// Hashes a file of `size` bytes. Returns 0; 1 if its size has changed meanwhile; -1 and errno. `io` is a buffer of
// IO_SIZE bytes.
int file_digest(const struct secret *secret, int fd, uint64_t size, unsigned char *io, struct digest *digest);

// xattrs.c
// Reads all extended attributes, with ACLs, into `to`, each as {u16 length, name, u32 length, value}. If `name` is
// NULL, reads those of `fd`, which may be O_PATH. Otherwise reads those of `name` in the directory `fd`. 0, or -1 and
// errno.
int xattrs_read(int fd, const char *name, struct buffer *to);
// Returns a digest of the attributes. It does not depend on the order in which the file system lists them.
struct digest xattrs_digest(const struct secret *secret, const struct buffer *xattrs);
// Returns whether bytes from a peer have the format of xattrs_read().
int xattrs_are_good(const unsigned char *data, size_t length);
// Makes the attributes of the inode behind an O_PATH descriptor equal to `wanted`. -1 and errno.
int xattrs_write(int fd, const struct buffer *wanted);

#endif
