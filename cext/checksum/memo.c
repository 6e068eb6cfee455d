// SPDX-License-Identifier: Apache-2.0
// Loads and writes memos; memo.h says why they are proof.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <linux/magic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include "../regular.h"
#include "memo.h"

#define FOLD  0x9e3779b97f4a7c15ull
#define MAGIC "farmd record 1\n"
// A memo of more than 67 million names is not loaded: a hostile peer that controls the secondary's confined process
// (../mirror/confine.c) can give the file any size.
#define MOST_BYTES (1ll << 30)
#ifndef XFS_SUPER_MAGIC
#define XFS_SUPER_MAGIC 0x58465342
#endif
#ifndef STATX_MNT_ID_UNIQUE
#define STATX_MNT_ID_UNIQUE 0x00004000U // Linux 6.8: never used again within a boot
#endif
#ifndef STATX_MNT_ID
#define STATX_MNT_ID 0x00001000U
#endif

static const uint64_t TRUSTED[] = {EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC};

struct head {
	char magic[16];
	struct digest id;
	unsigned char key[32];
	char boot[40];
	uint64_t mount_id, device, root_inode;
	int64_t root_btime;
	uint64_t attempts;
};

// Mixes the number of an attempt into a stamp, so that a look-up can tell which attempt stored the stamp.
static struct digest of_attempt(struct digest stamp, unsigned int attempt)
{
	stamp.low += attempt * FOLD;
	return stamp;
}

// Reads the kernel's boot id. 0 or -1.
static int read_boot(char boot[40])
{
	AUTO_CLOSE int fd = open("/proc/sys/kernel/random/boot_id", O_RDONLY | O_CLOEXEC);

	return fd >= 0 && read(fd, boot, 36) == 36 ? 0 : -1;
}

// Mixes the identity of one directory (mount, device, inode, birth time) into `head`. Clears `trusted_system` if the
// directory's file system is not in TRUSTED or has no birth times.
static int describe(struct memo *memo, int fd, struct head *head)
{
	struct statfs fs;
	struct statx s;
	int trusted = 0;

	if (fstatfs(fd, &fs) || statx(fd, "", AT_EMPTY_PATH, STATX_BASIC_STATS | STATX_BTIME | STATX_MNT_ID_UNIQUE, &s))
		return -1;
	for (size_t i = 0; i < sizeof(TRUSTED) / sizeof(TRUSTED[0]); i++)
		trusted |= (uint64_t)fs.f_type == TRUSTED[i] && (s.stx_mask & STATX_BTIME);
	memo->trusted_system &= trusted;
	// Kernels before 6.8 ignore the unknown bit. Their mount numbers are used again, but still show most remounts.
	if (s.stx_mask & (STATX_MNT_ID_UNIQUE | STATX_MNT_ID))
		head->mount_id = head->mount_id * FOLD + s.stx_mnt_id;
	head->device = head->device * FOLD + ((uint64_t)s.stx_dev_major << 32 | s.stx_dev_minor);
	head->root_inode = head->root_inode * FOLD + s.stx_ino;
	head->root_btime = (int64_t)((uint64_t)head->root_btime * FOLD + (uint64_t)s.stx_btime.tv_sec * 1000000000u +
				     s.stx_btime.tv_nsec);
	return 0;
}

// Fills in a memo's header with the identity of this boot and of the replicated directories. 0 or -1.
static int describe_root(struct memo *memo, struct head *head)
{
	const struct parts *parts = &memo->run->parts;
	int error;

	memset(head, 0, sizeof(*head));
	memcpy(head->magic, MAGIC, sizeof(MAGIC));
	memo->trusted_system = 1;
	error = read_boot(head->boot);
	for (int i = parts->count ? 1 : 0; !error && i <= parts->count; i++)
		error = describe(memo, parts->of[i].fd, head);
	if (memo->run->options->memo_scope)
		head->mount_id = memo->run->options->memo_scope;
	return error;
}

// Returns whether a stored memo was written for this boot, mount and directory.
static int head_is_ours(const struct head *stored, const struct head *now)
{
	return memcmp(stored->magic, now->magic, sizeof(now->magic)) == 0 && stored->root_inode == now->root_inode &&
	       stored->root_btime == now->root_btime && memcmp(stored->boot, now->boot, sizeof(now->boot)) == 0 &&
	       stored->mount_id == now->mount_id && stored->device == now->device;
}

// Reads at most `count` stamps from a memo file into `set`. -1 without memory.
static int load_stamps(struct memo_set *set, int fd, size_t count)
{
	struct digest chunk[1024];
	ssize_t got;

	if (hashset_reserve(&set->stamps, count))
		return -1;
	// An interrupted run may have left part of a stamp at the end. It is left out, or matches nothing.
	for (size_t left = count; left; left -= (size_t)got / sizeof(chunk[0])) {
		got = read(fd, chunk, (left < 1024 ? left : 1024) * sizeof(chunk[0]));
		if (got < (ssize_t)sizeof(chunk[0]) || got % (ssize_t)sizeof(chunk[0]))
			return 0;
		for (size_t i = 0; i < (size_t)got / sizeof(chunk[0]); i++)
			hashset_add(&set->stamps, chunk[i]); // there is room
	}
	return 0;
}

// Writes `memo_path` with `suffix` appended to `path`. -1 if that does not fit.
static int path_of(const struct memo *memo, const char *suffix, char path[PATH_BYTES])
{
	int length = snprintf(path, PATH_BYTES, "%s%s", memo->run->options->memo_path, suffix);

	return length < 0 || (unsigned int)length >= PATH_BYTES ? -1 : 0;
}

// Opens a memo only if it is a regular file: the confined process can put anything into the memos' directory, and the
// agent, which is not confined, opens memos, too. With O_CREAT, a link or special file is replaced. -1 and errno.
static int open_file(const struct memo *memo, const char *suffix, int flags)
{
	char path[PATH_BYTES], above[PATH_BYTES];

	if (path_of(memo, suffix, path))
		return -1;
	const char *name = basename(path);
	AUTO_CLOSE int folder = open(dirname(strcpy(above, path)), O_PATH | O_DIRECTORY | O_CLOEXEC);
	int fd = folder < 0 ? -1 : open_regular(folder, name, flags);

	if (fd >= 0 || errno != EINVAL || !(flags & O_CREAT))
		return fd;
	return unlinkat(folder, name, 0) ? -1 : open_regular(folder, name, flags);
}

// Loads a memo. Leaves `set` empty if the file is missing, too short or too large, or was written for another
// directory, boot, or mount (see `memo_scope` in api.h).
static int load(struct memo *memo, const char *suffix, struct memo_set *set, const struct head *now)
{
	struct head head;
	AUTO_CLOSE int fd = open_file(memo, suffix, O_RDONLY);
	off_t size = fd < 0 ? 0 : lseek(fd, 0, SEEK_END);

	if (size < (off_t)sizeof(head) || size > MOST_BYTES || pread(fd, &head, sizeof(head), 0) != sizeof(head) ||
	    !head_is_ours(&head, now) || lseek(fd, sizeof(head), SEEK_SET) <= 0)
		return 0;
	set->id = head.id;
	set->attempts = head.attempts <= ATTEMPTS_MAX ? (unsigned int)head.attempts : ATTEMPTS_MAX;
	secret_make(&memo->key, head.key, sizeof(head.key));
	return load_stamps(set, fd, (size_t)(size - (off_t)sizeof(head)) / sizeof(struct digest));
}

// Reads the key of the memos' stamps, or makes a new one. Both memo files have one key, so that a stamp is valid in
// both.
static int load_key(struct memo *memo, struct head *now)
{
	AUTO_CLOSE int fd = open_file(memo, ".key", O_RDWR | O_CREAT);

	if (fd < 0)
		return -1;
	if (read(fd, now->key, sizeof(now->key)) == sizeof(now->key))
		return 0;
	return getrandom(now->key, sizeof(now->key), 0) != sizeof(now->key) || ftruncate(fd, 0) ||
		       pwrite(fd, now->key, sizeof(now->key), 0) != sizeof(now->key)
		   ? -1
		   : 0;
}

int memo_open(struct memo *memo, struct run *run)
{
	struct head now;

	memset(memo, 0, sizeof(*memo));
	memo->run = run;
	memo->fd = -1;
	pthread_mutex_init(&memo->lock, NULL);
	if (!run->options->memo_path)
		return 0;
	if (describe_root(memo, &now))
		return run_fail(run, errno, "the attributes of the replicated directory cannot be read: %s",
				strerror(errno));
	if (!memo->trusted_system)
		return 0;
	if (load(memo, "", &memo->kept, &now) || load(memo, ".partial", &memo->partial, &now))
		return run_fail(run, ENOMEM, "out of memory for the list of files found equal");
	return 0;
}

// Chooses the memo that the plan names as proof, if this side has it.
static void believe(struct memo *memo, const struct memo_plan *plan)
{
	if (!plan->believed.low && !plan->believed.high)
		return;
	if (memo->kept.stamps.room && digest_same(memo->kept.id, plan->believed))
		memo->believed = &memo->kept;
	else if (memo->partial.stamps.room && digest_same(memo->partial.id, plan->believed))
		memo->believed = &memo->partial;
	memo->believed_attempts = plan->believed_attempts;
}

// Opens the partial memo for appending, and writes its header. Empties it first unless the run `continues` it.
static int open_partial(struct memo *memo, struct head *head, int continues)
{
	memo->fd = open_file(memo, ".partial", O_RDWR | O_CREAT | (continues ? 0 : O_TRUNC));
	if (memo->fd < 0 || pwrite(memo->fd, head, sizeof(*head), 0) != sizeof(*head))
		return -1;
	// Cuts off the part of a stamp that an interrupted write may have left: new stamps begin there.
	off_t whole = (lseek(memo->fd, 0, SEEK_END) - (off_t)sizeof(*head)) / 16 * 16 + (off_t)sizeof(*head);

	return ftruncate(memo->fd, whole) || lseek(memo->fd, whole, SEEK_SET) < 0 ? -1 : 0;
}

// Removes the partial memo after a failed write. The run goes on without it.
static void drop_partial(struct memo *memo)
{
	char path[PATH_BYTES];
	HOLD_LOCK(&memo->lock);

	if (memo->fd >= 0)
		close(memo->fd);
	memo->fd = -1;
	if (!path_of(memo, ".partial", path))
		unlink(path);
}

int memo_begin(struct memo *memo, struct memo_plan *plan, int is_source)
{
	struct run *run = memo->run;
	struct timespec clock;
	struct head head;

	if (!run->options->memo_path || !memo->trusted_system)
		return 0;
	int keeps = plan->id.low || plan->id.high; // a reporting pass uses a memo, but writes none

	clock_gettime(CLOCK_REALTIME_COARSE, &clock);
	int64_t now_ns = clock.tv_sec * 1000000000ll + clock.tv_nsec, settled_ns = run->options->settled_ns;

	memo->before_ns = (settled_ns && settled_ns < now_ns ? settled_ns : now_ns) - SLACK_NS;
	if (is_source && keeps && (errno = -parts_sync(&run->parts)))
		return run_fail(run, errno, "the file system to copy from cannot be synced to its disk: %s",
				strerror(errno));
	believe(memo, plan);
	int failed = describe_root(memo, &head) || load_key(memo, &head);

	if (!failed)
		secret_make(&memo->key, head.key, sizeof(head.key));
	if (!keeps)
		return 0;
	head.id = plan->id;
	head.attempts = memo->attempt = plan->attempt;
	if (failed || open_partial(memo, &head, memo->partial.stamps.room && digest_same(memo->partial.id, plan->id))) {
		drop_partial(memo);
		plan->id = (struct digest){0};
	}
	return 0;
}

struct digest memo_folder(const struct memo *memo, const char *folder, uint64_t source_inode)
{
	struct digest key = digest_of(&memo->key, folder, strlen(folder));

	key.low ^= source_inode; // memo_stamp() hashes it
	return key;
}

struct digest memo_stamp(const struct memo *memo, struct digest folder, const struct entry *entry)
{
	const struct local *l = &entry->local;
	const struct meta *m = &entry->meta;
	uint64_t words[14 + NAME_BYTES / 8] = {
	    folder.low,
	    folder.high,
	    l->inode,
	    (uint64_t)l->ctime_s,
	    (uint64_t)l->btime_s,
	    (uint64_t)l->ctime_ns << 32 | l->btime_ns,
	    l->links,
	    m->size,
	    (uint64_t)m->mtime_s,
	    (uint64_t)m->mtime_ns << 32 | m->mode,
	    (uint64_t)m->uid << 32 | m->gid,
	    (uint64_t)m->major << 32 | m->minor,
	};

	memcpy(words + 12, entry->name, entry->name_length);
	return digest_of(&memo->key, words, 12 * 8 + entry->name_length);
}

// Prefetches the slot that memo_knows() will read for `stamp`. Prefetching helps because the table of stamps may be
// larger than the CPU's cache. A stamp has another slot for each attempt. This fetches only the slot for attempt 1,
// which notes most stamps.
void memo_prefetch(const struct memo *memo, struct digest stamp)
{
	if (memo->believed)
		__builtin_prefetch(hashset_home(&memo->believed->stamps, of_attempt(stamp, 1)));
}

unsigned int memo_knows(const struct memo *memo, struct digest stamp)
{
	for (unsigned int attempt = 1; memo->believed && attempt <= memo->believed_attempts; attempt++)
		if (hashset_has(&memo->believed->stamps, of_attempt(stamp, attempt)))
			return attempt;
	return 0;
}

// Writes the pending stamps to the partial memo. The caller holds the memo's lock, or is its only user.
static void flush_locked(struct memo *memo)
{
	size_t at = 0;

	while (at < memo->pending_used) {
		ssize_t wrote = write(memo->fd, memo->pending + at, memo->pending_used - at);

		if (wrote <= 0)
			break; // the next run reads the files whose stamps are missing or torn
		at += (size_t)wrote;
	}
	memo->pending_used = 0;
}

int memo_may_note(const struct memo *memo, const struct entry *entry)
{
	const struct local *l = &entry->local;

	return memo->fd >= 0 && l->has_btime && l->ctime_s * 1000000000ll + l->ctime_ns < memo->before_ns;
}

void memo_add(struct memo *memo, const struct buffer *stamps)
{
	size_t count = stamps->used / sizeof(struct digest);

	if (memo->fd < 0 || stamps->failed)
		return;
	COUNT(memo->run, added_to_memo, count);
	HOLD_LOCK(&memo->lock);
	for (size_t i = 0; i < count; i++) {
		struct digest stamp;

		memcpy(&stamp, stamps->data + i * sizeof(stamp), sizeof(stamp));
		stamp = of_attempt(stamp, memo->attempt);
		memcpy(memo->pending + memo->pending_used, &stamp, sizeof(stamp));
		memo->pending_used += sizeof(stamp);
		if (memo->pending_used == sizeof(memo->pending))
			flush_locked(memo);
	}
}

int memo_flush(struct memo *memo)
{
	if (memo->fd < 0)
		return 0;
	{
		HOLD_LOCK(&memo->lock);
		flush_locked(memo);
	}
	if (run_failed(memo->run))
		return -1;
	if (fdatasync(memo->fd))
		drop_partial(memo);
	return 0;
}

void memo_commit(struct memo *memo)
{
	char from[PATH_BYTES], to[PATH_BYTES];

	if (memo->fd >= 0 && (path_of(memo, ".partial", from) || path_of(memo, "", to) || rename(from, to)))
		drop_partial(memo);
}

void memo_close(struct memo *memo)
{
	if (memo->fd >= 0) {
		flush_locked(memo);
		close(memo->fd);
	}
	hashset_free(&memo->kept.stamps);
	hashset_free(&memo->partial.stamps);
	pthread_mutex_destroy(&memo->lock);
}
