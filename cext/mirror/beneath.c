// SPDX-License-Identifier: Apache-2.0
// Lets Python open paths below a replicated directory, and set metadata there, in the way that C does (../beneath.h,
// ../parts.h, ../regular.h, ../metadata.h).
#define _GNU_SOURCE
#include "../metadata.h"
#include "../regular.h"
#include "api.h"
#include "inode.h"

int mirror_open_below(int root, const char *path, int flags)
{
	// ENAMETOOLONG ends a resync from the log. The checksum engine, which accepts longer paths, then compares
	// the two replicas.
	if (strlen(path) >= PATH_MAX)
		return -ENAMETOOLONG;
	return or_errno(open_below(root, path, flags | O_NOFOLLOW));
}

int mirror_open_folder_by_handle(int root, const struct mirror_handle *handle)
{
	struct parts parts;
	int result = parts_open(&parts, root);

	if (!result)
		result = handle_open(&parts, handle, O_RDONLY | O_DIRECTORY);
	parts_close(&parts);
	return result;
}

int mirror_open_regular(int dir, const char *name, int flags)
{
	return or_errno(open_regular(dir, name, flags));
}

int mirror_open_part(int root, const char *name)
{
	return or_errno(part_open(root, name));
}

int mirror_has_parts(int root)
{
	return has_parts(root);
}

int mirror_give_owner(int fd, uint32_t uid, uint32_t gid)
{
	return or_errno(give_owner(fd, uid, gid));
}

int mirror_give_mode(int fd, uint32_t mode)
{
	return or_errno(give_mode(fd, mode));
}

int mirror_give_mtime(int fd, int64_t seconds, uint32_t nanoseconds)
{
	const struct timespec times[2] = {{.tv_nsec = UTIME_OMIT}, {.tv_sec = seconds, .tv_nsec = nanoseconds}};

	return or_errno(give_times(fd, times));
}

int mirror_give_attribute(int fd, const char *name, const char *value, size_t size)
{
	return or_errno(give_attribute(fd, name, value, size, 0));
}

int mirror_remove_attribute(int fd, const char *name)
{
	return or_errno(remove_attribute(fd, name));
}

int mirror_make_directory(int parent, const char *name)
{
	return or_errno(make_directory(parent, name));
}
