// SPDX-License-Identifier: Apache-2.0
// Mounts the file system and serves its requests from /dev/fuse. It speaks the kernel's protocol without libfuse.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <time.h>
#include <unistd.h>
#include "../bulk.h"
#include "datapath.h"

#define BEFORE_DATA (sizeof(struct fuse_in_header) + sizeof(struct fuse_write_in))

// Write-through: every write(2) comes here before it returns, and the page cache serves reads and mmap().
// FUSE_WRITEBACK_CACHE would acknowledge writes that the peer has not seen.
static const uint32_t wanted = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_DONT_MASK | FUSE_DO_READDIRPLUS |
			       FUSE_READDIRPLUS_AUTO | FUSE_ASYNC_DIO | FUSE_PARALLEL_DIROPS | FUSE_POSIX_ACL |
			       FUSE_ABORT_ERROR | FUSE_MAX_PAGES | FUSE_CACHE_SYMLINKS | FUSE_EXPLICIT_INVAL_DATA |
			       FUSE_HANDLE_KILLPRIV_V2 | FUSE_SETXATTR_EXT;

// Answers the kernel's FUSE_INIT. Returns 0 or -errno; -EPROTO if its protocol is older than 7.33.
static int shake_hands(struct mirror *fs, char *buffer)
{
	ssize_t size = read(fs->device, buffer, REQUEST_BUFFER_BYTES);
	struct fuse_in_header *in = (struct fuse_in_header *)buffer;
	struct fuse_init_in *init = (struct fuse_init_in *)(in + 1);
	struct {
		struct fuse_out_header head;
		struct fuse_init_out init;
	} out = {.head = {.len = sizeof(out)}};

	if (size < (ssize_t)(sizeof(*in) + offsetof(struct fuse_init_in, flags2)))
		return size < 0 ? -errno : -EPROTO;
	if (in->opcode != FUSE_INIT || init->major != FUSE_KERNEL_VERSION || init->minor < 33)
		return -EPROTO;
	out.head.unique = in->unique;
	out.init.major = FUSE_KERNEL_VERSION;
	out.init.minor = FUSE_KERNEL_MINOR_VERSION;
	out.init.max_readahead = init->max_readahead;
	out.init.flags = init->flags & wanted;
	out.init.max_background = 64;
	out.init.congestion_threshold = 48;
	out.init.max_write = MAX_WRITE;
	out.init.max_pages = MAX_WRITE / 4096;
	out.init.time_gran = 1;
	return write(fs->device, &out, sizeof(out)) < 0 ? -errno : 0;
}

// Returns the id of the uppermost mount at `path`, or 0. Does not ask the file system itself, which may no longer
// answer.
static uint64_t mount_at(const char *path)
{
	struct statx stx;

	if (statx(AT_FDCWD, path, AT_STATX_DONT_SYNC | AT_NO_AUTOMOUNT | AT_SYMLINK_NOFOLLOW, STATX_MNT_ID, &stx))
		return 0;
	return stx.stx_mask & STATX_MNT_ID ? stx.stx_mnt_id : 0;
}

int device_unmount(struct mirror *fs, int flags)
{
	if (fs->mount_id && mount_at(fs->mount_point) != fs->mount_id)
		return -EINVAL;
	if (umount2(fs->mount_point, flags | UMOUNT_NOFOLLOW))
		return -errno;
	fs->mount_id = UINT64_MAX; // an id that no mount has, so that a second call unmounts nothing
	return 0;
}

// Mounts the FUSE file system, with `label` as its SELinux context if that is not NULL. Without a context SELinux calls
// every file of a FUSE mount fusefs_t, which confined services may not use.
static int mount_fuse(const struct mirror *fs, const char *label)
{
	AUTO_FREE char *options = NULL;

	// The quotes keep the commas of a label's categories from ending the option.
	if (asprintf(&options, "fd=%d,rootmode=40000,user_id=0,group_id=0,default_permissions,allow_other%s%s%s",
		     fs->device, label ? ",context=\"" : "", label ? label : "", label ? "\"" : "") < 0) {
		options = NULL;
		return -ENOMEM;
	}
	return mount("farmd-mirror", fs->mount_point, "fuse.farmd-mirror", 0, options) ? -errno : 0;
}

int device_mount(struct mirror *fs, char *error, int error_size)
{
	AUTO_FREE char *buffer = malloc(REQUEST_BUFFER_BYTES);
	int code;

	fs->device = open("/dev/fuse", O_RDWR | O_CLOEXEC);
	if (fs->device < 0 || !buffer) {
		code = -errno;
		snprintf(error, (size_t)error_size, "/dev/fuse cannot be opened: %s", strerror(-code));
		return code;
	}
	code = mount_fuse(fs, fs->config.label);
	// SELinux is off and the label is a leftover, or its policy refuses the label: `farmctl doctor` warns of that.
	if (fs->config.label && (code == -EINVAL || code == -EACCES))
		code = mount_fuse(fs, NULL);
	if (code) {
		snprintf(error, (size_t)error_size, "the kernel refused the FUSE mount: %s", strerror(-code));
		return code;
	}
	fs->mount_id = mount_at(fs->mount_point);
	code = shake_hands(fs, buffer);
	if (code) {
		snprintf(error, (size_t)error_size,
			 "the kernel's FUSE is older than protocol 7.33, or did not start: %s", strerror(-code));
		device_unmount(fs, MNT_DETACH);
	}
	return code;
}

// Opens another descriptor of the mount, for one worker. A reply must use the descriptor that delivered the request.
int device_clone(struct mirror *fs)
{
	uint32_t master = (uint32_t)fs->device;
	int fd = open("/dev/fuse", O_RDWR | O_CLOEXEC);

	if (fd >= 0 && ioctl(fd, FUSE_DEV_IOC_CLONE, &master)) {
		close(fd);
		return -errno;
	}
	return fd < 0 ? -errno : fd;
}

void device_abort(struct mirror *fs)
{
	// MNT_FORCE ends all requests that are under way with ECONNABORTED, even if files stay open.
	if (device_unmount(fs, MNT_FORCE))
		device_unmount(fs, MNT_DETACH);
}

static void do_forget(struct worker *worker)
{
	const struct fuse_forget_in *forget = (const void *)worker->body;

	inode_forget(worker->fs, inode_of(worker->fs, worker->in->nodeid), forget->nlookup);
}

static void do_batch_forget(struct worker *worker)
{
	const struct fuse_batch_forget_in *batch = (const void *)worker->body;
	const struct fuse_forget_one *forgets = (const void *)(batch + 1);

	for (uint32_t i = 0; i < batch->count; i++)
		inode_forget(worker->fs, inode_of(worker->fs, forgets[i].nodeid), forgets[i].nlookup);
}

static void do_nothing(struct worker *worker)
{
	(void)worker;
}

static void do_destroy(struct worker *worker)
{
	reply(worker, 0, NULL, 0);
}

// Opening and closing have no handler: the answer ENOSYS tells the kernel that it need not ask again.
// FUSE_SYNCFS has none, because the kernel sends it only to mounts of the types fuseblk and virtiofs.
static handler *const handlers[] = {
    [FUSE_LOOKUP] = do_lookup,
    [FUSE_FORGET] = do_forget,
    [FUSE_BATCH_FORGET] = do_batch_forget,
    [FUSE_INTERRUPT] = do_nothing, // ignored: a change that has begun is not taken back
    [FUSE_DESTROY] = do_destroy,
    [FUSE_GETATTR] = do_getattr,
    [FUSE_SETATTR] = do_setattr,
    [FUSE_READLINK] = do_readlink,
    [FUSE_SYMLINK] = do_symlink,
    [FUSE_MKNOD] = do_mknod,
    [FUSE_MKDIR] = do_mkdir,
    [FUSE_UNLINK] = do_unlink,
    [FUSE_RMDIR] = do_rmdir,
    [FUSE_RENAME] = do_rename,
    [FUSE_RENAME2] = do_rename2,
    [FUSE_LINK] = do_link,
    [FUSE_CREATE] = do_create,
    [FUSE_TMPFILE] = do_tmpfile,
    [FUSE_READ] = do_read,
    [FUSE_WRITE] = do_write,
    [FUSE_FSYNC] = do_fsync,
    [FUSE_FALLOCATE] = do_fallocate,
    [FUSE_LSEEK] = do_lseek,
    [FUSE_COPY_FILE_RANGE] = do_copy,
    [FUSE_STATFS] = do_statfs,
    [FUSE_GETXATTR] = do_getxattr,
    [FUSE_SETXATTR] = do_setxattr,
    [FUSE_LISTXATTR] = do_listxattr,
    [FUSE_REMOVEXATTR] = do_removexattr,
    [FUSE_READDIR] = do_readdir,
    [FUSE_READDIRPLUS] = do_readdirplus,
    [FUSE_FSYNCDIR] = do_fsyncdir,
};

// Calls the handler of the worker's request, or replies ENOSYS.
static void serve(struct worker *worker)
{
	uint32_t opcode = worker->in->opcode;

	__atomic_fetch_add(&worker->fs->stats.requests, 1, __ATOMIC_RELAXED);
	if (opcode < sizeof(handlers) / sizeof(*handlers) && handlers[opcode])
		handlers[opcode](worker);
	else
		reply(worker, -ENOSYS, NULL, 0);
}

// Points the worker at a request that it has read, and serves that request.
static void dispatch(struct worker *worker, char *request, size_t size)
{
	worker->in = (struct fuse_in_header *)request;
	worker->body = request + sizeof(*worker->in);
	// Request and reply share one buffer. The reply begins behind any names in the request, so a handler can
	// still read those while it builds the reply. The reply may overwrite the data of a write request.
	worker->reply_buffer = worker->memory + 3 * PAGE;
	request[size] = 0;
	serve(worker);
}

// Handles WAKE_SIGNAL by doing nothing: the signal only has to interrupt read().
static void wake(int number)
{
	(void)number;
}

void device_stop_workers(struct mirror *fs)
{
	struct sigaction action = {.sa_handler = wake}; // without SA_RESTART, so that the worker's read() returns
	struct timespec pause = {0, 1000000};

	sigaction(WAKE_SIGNAL, &action, NULL);
	atomic_store(&fs->threads_must_end, true);
	// Repeat the signal. Else: 1. A worker gets it after testing the flag, but before read(). 2. read() blocks.
	for (int i = 0; i < fs->workers; i++)
		while (pthread_tryjoin_np(fs->threads[i], NULL) == EBUSY) {
			pthread_kill(fs->threads[i], WAKE_SIGNAL);
			nanosleep(&pause, NULL);
		}
}

// Reads and serves FUSE requests until the mount ends or the threads must end. The body of a worker thread.
void *device_worker(void *context)
{
	struct worker *worker = context;
	struct mirror *fs = worker->fs;
	char *request = worker->memory + PAGE - BEFORE_DATA;
	int error;

	prctl(PR_SET_NAME, "mirror-fuse");
	error = fs->worker_error = inode_thread_start();
	sem_post(&fs->worker_ready);
	while (!error && !atomic_load(&fs->threads_must_end)) {
		ssize_t size = read(worker->device, request, REQUEST_BUFFER_BYTES - PAGE);

		if (size >= (ssize_t)sizeof(struct fuse_in_header))
			dispatch(worker, request, (size_t)size);
		else if (size >= 0 || (errno != EINTR && errno != EAGAIN && errno != ENOENT))
			break; // unmounted or aborted
	}
	atomic_fetch_sub(&fs->alive, 1);
	free(worker->memory);
	free(worker);
	return NULL;
}
