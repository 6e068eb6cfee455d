// SPDX-License-Identifier: Apache-2.0
// Opens files where a hostile receiver can write, such as those in the receiver's folder. Needs _GNU_SOURCE.
#ifndef FARM_REGULAR_H
#define FARM_REGULAR_H

#include <sys/stat.h>
#include "beneath.h"
#include "procpath.h"

// Opens a regular file in a folder that a hostile process can write. Whatever else is there is not opened (EINVAL): a
// device would lead out of the folder, and a FIFO would block. O_CREAT makes a missing file, for its owner alone.
// Returns a descriptor, or -1 and errno: EXDEV if something is mounted at the name.
// `name` is one name, not a path. So this needs no openat2, which RestrictSUIDSGID in farmd.service forbids.
static inline int open_regular(int dir, const char *name, int flags)
{
	struct statx st;

	if (!name_is_good(name, strlen(name))) {
		errno = EINVAL;
		return -1;
	}
	if (flags & O_CREAT && mknodat(dir, name, S_IFREG | 0600, 0) && errno != EEXIST)
		return -1;
	AUTO_CLOSE int path_fd = openat(dir, name, O_PATH | O_NOFOLLOW | O_CLOEXEC);

	if (path_fd < 0 || statx(path_fd, "", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, STATX_TYPE, &st))
		return -1;
	if (st.stx_attributes & STATX_ATTR_MOUNT_ROOT) {
		errno = EXDEV;
		return -1;
	}
	if (S_ISREG(st.stx_mode))
		return open(proc_path(path_fd).text, (flags & ~O_CREAT) | O_CLOEXEC);
	errno = EINVAL;
	return -1;
}

#endif
