// SPDX-License-Identifier: Apache-2.0
// The target's directories: which must still be listed, and what happens when one is done.
// target.h explains *sweep*; memo.h explains *memo*.
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "target.h"

int todo_add(struct todo *todo, const char *folder)
{
	int added = hashset_add(&todo->known, (struct digest){XXH3_64bits(folder, strlen(folder)),
							      XXH3_64bits_withSeed(folder, strlen(folder), 1) | 1});

	if (added <= 0)
		return added;
	if (todo->count == todo->room) {
		size_t room = todo->room ? todo->room * 2 : 64;
		char **larger = realloc(todo->folders, room * sizeof(*larger));

		if (!larger)
			return -1;
		todo->folders = larger;
		todo->room = room;
	}
	todo->folders[todo->count] = strdup(folder);
	if (!todo->folders[todo->count])
		return -1;
	todo->count++;
	return 1;
}

void todo_free(struct todo *todo)
{
	for (size_t i = todo->next; i < todo->count; i++)
		free(todo->folders[i]);
	free(todo->folders);
	hashset_free(&todo->known);
	memset(todo, 0, sizeof(*todo));
}

int target_fail(struct target *target, int code, const char *doing, const char *folder, const char *name)
{
	const int shown = 100; // bytes of the folder, and of the name: the reason must fit into the text, too
	const char *cut = strlen(folder) > (size_t)shown ? "..." : "";

	return run_fail(&target->run, code, "%s %.*s%s%s%.*s%s failed: %s", doing, shown, folder, cut,
			*folder && *name ? "/" : "", shown, *folder || *name ? name : "the replicated directory",
			strlen(name) > (size_t)shown ? "..." : "", strerror(code));
}

int must_list(struct target *target, const char *folder)
{
	HOLD_LOCK(&target->lock);
	int added = todo_add(&target->todo, folder);

	COUNT(&target->run, dirs_differing, added > 0);
	return added < 0 ? target_fail(target, ENOMEM, "listing", folder, "") : 0;
}

int before_change(struct target *target)
{
	const char *path = target->run.options->before_path;

	if (target->has_changed || !path)
		return 0;
	AUTO_CLOSE int fd = open(path, O_WRONLY | O_TRUNC | O_CLOEXEC);

	if (fd < 0 ? errno != ENOENT : fsync(fd))
		return -1;
	target->has_changed = 1;
	return 0;
}

int target_set_meta(struct target *target, int fd, const struct meta *meta, const struct buffer *xattrs,
		    const char *folder, const char *name)
{
	if (fd >= 0 && !before_change(target) && !keep_attributes(keeper_of(target), fd) &&
	    !apply_meta(fd, meta, xattrs))
		return 0;
	return target_fail(target, errno, "setting owner, mode, time or attributes of", folder, name);
}

struct scan_job *scan_job(const char *folder)
{
	struct scan_job *job = calloc(1, sizeof(*job) + strlen(folder) + 1);

	if (job)
		memcpy(job->folder, folder, strlen(folder) + 1);
	return job;
}

// Queues an equal directory for a scanner thread, which adds it to the memo. If memory is short, the directory stays
// out of the memo. That only makes the next run read it again.
void scan_for_memo(struct target *target, const struct folder *folder)
{
	struct scan_job *job = scan_job(folder->path);

	if (!job)
		return;
	job->source_inode = folder->source_inode;
	job->is_equal = 1;
	if (pool_push(&target->scanners, job))
		free(job);
}

static int is_last_sweep(const struct target *target)
{
	return target->sweep + 1 >= MOST_SWEEPS;
}

// Queues a directory for the next sweep. In the last sweep, reports `name` as CHECKSUM_CHANGING instead.
static int list_again(struct target *target, const struct folder *folder, const char *name)
{
	if (is_last_sweep(target)) {
		run_report(&target->run, CHECKSUM_CHANGING, 0, folder->path, name);
		return 0;
	}
	return todo_add(&target->again, folder->path) < 0 ? target_fail(target, ENOMEM, "listing", folder->path, "")
							  : 0;
}

int list_in_next_sweep(struct target *target, struct folder *folder, const char *name)
{
	folder->may_differ = 1;
	return list_again(target, folder, name);
}

int file_again(struct target *target, const struct file_job *job)
{
	job->folder->has_busy = 1;
	if (job->fd < 0 ||
	    (is_last_sweep(target) && hashset_add(&target->busy_files, inode_key(&target->run, job->inode)) < 0))
		job->folder->may_differ = 1;
	return list_again(target, job->folder, job->name);
}

// Adds a directory to the memo, except its *busy* files: those that changed while they were compared. Otherwise one
// busy file would make each later run read all of its neighbours. A scanner thread must not do this, because the
// calling thread adds to `busy_files` without a lock.
static void note_unchanged_files(struct target *target, const struct folder *folder)
{
	struct scan scan = {.run = &target->run,
			    .memo = &target->memo,
			    .folder = folder->path,
			    .source_inode = folder->source_inode,
			    .left_out = &target->busy_files,
			    .stamps = target->scratch.out};

	if (scan_stamps(&scan, target->run.options->root_fd, &target->scratch) == 0)
		memo_add(&target->memo, scan.stamps);
}

void folder_done(struct target *target, struct folder *folder)
{
	struct run *run = &target->run;

	if (!folder->listed || folder->files)
		return;
	if (target->writes && !folder->may_differ && !run_failed(run) && target->memo.fd >= 0) {
		if (!folder->has_busy)
			scan_for_memo(target, folder);
		else if (is_last_sweep(target))
			note_unchanged_files(target, folder);
	}
	COUNT(run, dirs_done, 1);
	free(folder->path);
	free(folder);
}

int folder_await(struct target *target, struct folder *folder, const struct linked_inode *inode)
{
	if (!inode->job) {
		folder->may_differ |= inode->may_differ;
		return 0;
	}
	put(&inode->job->waiting, &folder, sizeof(folder));
	if (inode->job->waiting.failed)
		return target_fail(target, ENOMEM, "linking", folder->path, "");
	folder->files++;
	return 0;
}

// Counts one of a directory's files as done, and finishes the directory if that was its last.
static void release(struct target *target, struct folder *folder, int may_differ)
{
	folder->may_differ |= may_differ;
	folder->files--;
	folder_done(target, folder);
}

void folders_release(struct target *target, struct file_job *job)
{
	struct linked_inode *inode = job->links ? links_find(job->links, job->source_inode) : NULL;
	int may_differ = job->changed || job->unreadable;
	struct folder *folder;

	if (inode) {
		inode->job = NULL;
		inode->may_differ = may_differ;
	}
	for (size_t at = 0; at < job->waiting.used; at += sizeof(folder)) {
		memcpy(&folder, job->waiting.data + at, sizeof(folder));
		release(target, folder, may_differ);
	}
	release(target, job->folder, job->unreadable); // if the file changed, file_again() has marked the folder
}
