// SPDX-License-Identifier: Apache-2.0
// Changes the target's tree. Every change goes through a file or directory that was opened beneath the root, and
// follows no symbolic link.
#ifndef CHECKSUM_APPLY_H
#define CHECKSUM_APPLY_H

#include "../keep.h"
#include "message.h"

// Opens a directory of the target. Makes the directory and its parents if they are missing, and replaces anything else
// that has their names. Calls `made` for each new directory; `replaced`: something else was there. -1 and errno.
typedef void (*folder_made)(void *context, const char *folder, int replaced);
int apply_folder(const struct keeper *keeper, int root, const char *folder, folder_made made, void *context);
// Deletes `name` and all below it. `folder` is the open directory that holds it. Gives up if the run stops.
// Does not enter other mounts: EBUSY or EXDEV.
int apply_delete(struct run *run, int folder, const char *name, int is_folder, struct scratch *scratch);
// Makes a new entry: an empty file, a directory, symlink, device, FIFO or socket.
int apply_make(const struct keeper *keeper, int folder, const struct entry_message *wanted);
// Sets owner, attributes, mode and time; `fd` may be O_PATH. The owner comes first, because changing the owner clears
// bits of the mode and file capabilities. If `xattrs` is NULL, the attributes are not written.
int apply_meta(int fd, const struct meta *meta, const struct buffer *xattrs);
// Gives the inode at `path` the further name `name` in `folder`. Fails with ESTALE if its number is not `inode`.
int apply_link(int root, const char *path, uint64_t inode, int folder, const char *name);
// Makes [offset, offset + length) read as zeros. With `hole`, makes the range a hole if the file system can do that.
int apply_zeros(int fd, uint64_t offset, uint64_t length, int hole);
int apply_data(int fd, uint64_t offset, const void *data, size_t length);

#endif
