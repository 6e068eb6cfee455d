// SPDX-License-Identifier: Apache-2.0
// Lets Python open paths below a replicated directory in the way that C does (../beneath.h, ../parts.h).
#define _GNU_SOURCE
#include "api.h"
#include "inode.h"

int mirror_open_below(int root, const char *path, int flags)
{
	// A resync from the log leaves deeper trees to the checksum engine, and knows them by this error.
	if (strlen(path) >= PATH_MAX)
		return -ENAMETOOLONG;
	return or_errno(open_below(root, path, flags | O_NOFOLLOW));
}

int mirror_open_part(int root, const char *name)
{
	return or_errno(part_open(root, name));
}

int mirror_has_parts(int root)
{
	return has_parts(root);
}
