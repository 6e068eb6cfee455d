// SPDX-License-Identifier: Apache-2.0
// Reads and makes many small files of one directory in one call, for shared paths. In Python, the work between the
// system calls takes longer than they do.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>
#include "api.h"

// Reads a small regular file with one name and no attributes. The result has the mode 0 for any other file, and for one
// that changes meanwhile.
static struct checksum_file read_plain(int fd, char *contents, uint32_t most_bytes)
{
	const struct checksum_file skipped = {0};
	struct stat before, after;
	ssize_t attribute_bytes;

	if (fstat(fd, &before) || !S_ISREG(before.st_mode) || before.st_size > most_bytes || before.st_nlink != 1)
		return skipped;
	attribute_bytes = flistxattr(fd, NULL, 0);
	if (attribute_bytes > 0 || (attribute_bytes < 0 && errno != EOPNOTSUPP))
		return skipped;
	if (read(fd, contents, most_bytes) != before.st_size || fstat(fd, &after))
		return skipped;
	if (after.st_ctim.tv_sec != before.st_ctim.tv_sec || after.st_ctim.tv_nsec != before.st_ctim.tv_nsec)
		return skipped;
	return (struct checksum_file){
	    .mode = before.st_mode,
	    .uid = before.st_uid,
	    .gid = before.st_gid,
	    .size = (uint32_t)before.st_size,
	    .mtime_s = before.st_mtim.tv_sec,
	    .mtime_ns = before.st_mtim.tv_nsec,
	};
}

void checksum_read_files(int folder, const char *names, struct checksum_file *files, uint32_t count, char *contents,
			 uint32_t most_bytes)
{
	for (uint32_t i = 0; i < count; i++) {
		int fd = openat(folder, names, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_NOATIME | O_CLOEXEC);

		files[i] = (struct checksum_file){0};
		if (fd >= 0) {
			files[i] = read_plain(fd, contents, most_bytes);
			close(fd);
		}
		names += strlen(names) + 1;
		contents += files[i].size;
	}
}

// Writes a new file's contents, and sets its owner, mode and time. 0 or -errno.
static int fill(int fd, const struct checksum_file *file, const char *contents)
{
	const struct timespec times[2] = {{.tv_nsec = UTIME_OMIT}, {file->mtime_s, file->mtime_ns}};
	struct stat made;

	for (uint32_t done = 0; done < file->size;) {
		ssize_t written = write(fd, contents + done, file->size - done);

		if (written < 0)
			return -errno;
		done += (uint32_t)written;
	}
	if (fstat(fd, &made))
		return -errno;
	if ((made.st_uid != file->uid || made.st_gid != file->gid) && fchown(fd, file->uid, file->gid))
		return -errno;
	// After the owner, whose change clears the set-user-ID bit.
	if (made.st_mode != file->mode && fchmod(fd, file->mode & 07777))
		return -errno;
	return futimens(fd, times) ? -errno : 0;
}

int checksum_make_files(int folder, const char *names, const struct checksum_file *files, uint32_t count,
			const char *contents)
{
	for (uint32_t i = 0; i < count; i++) {
		int fd = openat(folder, names, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, files[i].mode & 0777);
		int result;

		if (fd < 0)
			return -errno;
		result = fill(fd, &files[i], contents);
		if (close(fd) && !result)
			result = -errno;
		if (result)
			return result;
		names += strlen(names) + 1;
		contents += files[i].size;
	}
	return 0;
}
