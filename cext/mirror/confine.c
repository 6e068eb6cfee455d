// SPDX-License-Identifier: Apache-2.0
// The cage of the process that applies what the peer sends. After mirror_confine() it sees a file system of its own:
// read-only copies of what programs need, a small scratch, and of /proc only what confine.py names. Most of /proc
// would lead to the host's files. The process reaches the replicated directory and its records only through descriptors
// that it already has. Their mounts are nodev, nosuid and noexec, and ".." does not lead out of them. The process keeps
// the capabilities that it needs to create files with any owner, mode and attributes. One of them, CAP_SYS_ADMIN, is
// there for attributes trusted.* and security.*, but allows much more, so a seccomp filter refuses every system call
// that is not on a list. Nothing of this can be undone. The process has its own PID namespace from its start
// (confine.py).
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <linux/audit.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <linux/securebits.h>
#include "../detached.h"
#include "../newcalls.h"
#include "../parts.h"
#include "../scoped.h"
#include "api.h"

#define PLACES	  32
#define NEW_ROOT  "/tmp"
#define SCRATCH	  "size=256m,mode=755"
#define NOT_LINUX 0x40000000u // x86's third ABI: other numbers for the same calls

#if defined(__x86_64__)
#define ARCH AUDIT_ARCH_X86_64
#elif defined(__aarch64__)
#define ARCH AUDIT_ARCH_AARCH64
#else
#error "the receiver's cage is written for x86-64 and arm64"
#endif

// CAP_SYS_RESOURCE overrides quotas. They do not limit the primary's data path, so they must not limit the secondary
// either. A container may lack this capability.
static const int kept_capabilities[] = {CAP_CHOWN,   CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER,
					CAP_FSETID,  CAP_MKNOD,	       CAP_SETUID,	    CAP_SETGID,
					CAP_SETFCAP, CAP_SYS_ADMIN,    CAP_SYS_RESOURCE};

// The system calls that applying frames needs, and those of Python, libc and OpenSSL beside it. make_filter() allows a
// few more with certain arguments. All others answer ENOSYS, as if the kernel did not have them.
static const int allowed_calls[] = {
    // files that are open
    SYS_read,
    SYS_write,
    SYS_readv,
    SYS_writev,
    SYS_pread64,
    SYS_pwrite64,
    SYS_preadv,
    SYS_pwritev,
    SYS_preadv2,
    SYS_pwritev2,
    SYS_lseek,
    SYS_close,
    SYS_close_range,
    SYS_dup,
    SYS_dup3,
    SYS_flock,
    SYS_ftruncate,
    SYS_fallocate,
    SYS_copy_file_range,
    SYS_fsync,
    SYS_fdatasync,
    SYS_syncfs,
    SYS_sync_file_range,
    SYS_fadvise64,
    SYS_getdents64,
    SYS_fstat,
    SYS_fstatfs,
    SYS_fchmod,
    SYS_fchown,
    SYS_fchdir,
    SYS_fsetxattr,
    SYS_fgetxattr,
    SYS_flistxattr,
    SYS_fremovexattr,
    // files by name and by handle
    SYS_openat,
    SYS_openat2,
    SYS_newfstatat,
    SYS_statx,
    SYS_statfs,
    SYS_faccessat,
    SYS_faccessat2,
    SYS_readlinkat,
    SYS_getcwd,
    SYS_chdir,
    SYS_mkdirat,
    SYS_mknodat,
    SYS_symlinkat,
    SYS_linkat,
    SYS_unlinkat,
    SYS_renameat,
    SYS_renameat2,
    SYS_fchmodat,
    SYS_fchownat,
    SYS_utimensat,
    SYS_truncate,
    SYS_setxattr,
    SYS_getxattr,
    SYS_listxattr,
    SYS_removexattr,
    SYS_lsetxattr,
    SYS_lgetxattr,
    SYS_llistxattr,
    SYS_lremovexattr,
    SYS_name_to_handle_at,
    SYS_open_by_handle_at,
    SYS_umask,
    SYS_setfsuid,
    SYS_setfsgid,
    SYS_fchmodat2,
    SYS_cachestat,
    // existing connections
    SYS_sendto,
    SYS_recvfrom,
    SYS_sendmsg,
    SYS_recvmsg,
    SYS_shutdown,
    SYS_getsockopt,
    SYS_setsockopt,
    SYS_getsockname,
    SYS_getpeername,
    SYS_pipe2,
    SYS_eventfd2,
    SYS_ppoll,
    SYS_pselect6,
    SYS_epoll_create1,
    SYS_epoll_ctl,
    SYS_epoll_pwait,
    SYS_memfd_create,
    // memory, threads, time
    SYS_mmap,
    SYS_munmap,
    SYS_mprotect,
    SYS_mremap,
    SYS_madvise,
    SYS_brk,
    SYS_futex,
    SYS_set_robust_list,
    SYS_rseq,
    SYS_set_tid_address,
    SYS_rt_sigaction,
    SYS_rt_sigprocmask,
    SYS_rt_sigreturn,
    SYS_sigaltstack,
    SYS_restart_syscall,
    SYS_exit,
    SYS_exit_group,
    SYS_sched_yield,
    SYS_sched_getaffinity,
    SYS_nanosleep,
    SYS_clock_nanosleep,
    SYS_clock_gettime,
    SYS_clock_getres,
    SYS_gettimeofday,
    SYS_getrandom,
    SYS_getrusage,
    SYS_times,
    SYS_sysinfo,
    SYS_uname,
    SYS_getpid,
    SYS_getppid,
    SYS_gettid,
    SYS_getuid,
    SYS_geteuid,
    SYS_getgid,
    SYS_getegid,
    SYS_capget,
    SYS_prctl,
#ifdef __x86_64__ // older forms of the same, which libc still uses there
    SYS_open,
    SYS_stat,
    SYS_lstat,
    SYS_access,
    SYS_readlink,
    SYS_mkdir,
    SYS_rmdir,
    SYS_mknod,
    SYS_symlink,
    SYS_link,
    SYS_unlink,
    SYS_rename,
    SYS_chmod,
    SYS_chown,
    SYS_lchown,
    SYS_dup2,
    SYS_pipe,
    SYS_eventfd,
    SYS_poll,
    SYS_select,
    SYS_epoll_wait,
    SYS_time,
    SYS_arch_prctl,
#endif
};

static const unsigned long allowed_ioctls[] = {FIOCLEX, FIONCLEX, FIONBIO, FIONREAD, TCGETS};

// With these commands the process could make the kernel send any signal to any process when a descriptor becomes
// readable.
static const uint32_t refused_fcntls[] = {F_SETOWN, F_SETSIG, F_SETOWN_EX};

#define NAMESPACES                                                                                                     \
	(CLONE_NEWNS | CLONE_NEWUSER | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP)

struct program {
	struct sock_filter code[512];
	unsigned short length;
};

static void emit(struct program *program, uint16_t code, uint8_t yes, uint8_t no, uint32_t value)
{
	program->code[program->length++] = (struct sock_filter){code, yes, no, value};
}

static void load(struct program *program, size_t offset)
{
	emit(program, BPF_LD | BPF_W | BPF_ABS, 0, 0, (uint32_t)offset);
}

static void verdict(struct program *program, uint32_t result)
{
	emit(program, BPF_RET | BPF_K, 0, 0, result);
}

static size_t argument(int number)
{
	return offsetof(struct seccomp_data, args) + 8u * (size_t)number; // little-endian: the low half comes first
}

// For this system call the next `count` instructions run, which end with an answer; for any other they are skipped.
static void for_call(struct program *program, int call, int count)
{
	emit(program, BPF_JMP | BPF_JEQ | BPF_K, 0, (uint8_t)count, (uint32_t)call);
}

// Allows this system call if an argument is `value` (`test` BPF_JEQ), or has no bit of `value` (BPF_JSET).
static void allow_if(struct program *program, int call, int number, uint16_t test, uint32_t value)
{
	for_call(program, call, 4);
	load(program, argument(number));
	emit(program, BPF_JMP | test | BPF_K, test == BPF_JEQ, test == BPF_JSET, value);
	verdict(program, SECCOMP_RET_ERRNO | EPERM);
	verdict(program, SECCOMP_RET_ALLOW);
}

static void make_filter(struct program *program)
{
	uint32_t no = SECCOMP_RET_ERRNO | EPERM, absent = SECCOMP_RET_ERRNO | ENOSYS, yes = SECCOMP_RET_ALLOW;
	size_t names = sizeof(allowed_ioctls) / sizeof(*allowed_ioctls);
	size_t owners = sizeof(refused_fcntls) / sizeof(*refused_fcntls);

	load(program, offsetof(struct seccomp_data, arch));
	emit(program, BPF_JMP | BPF_JEQ | BPF_K, 1, 0, ARCH);
	verdict(program, SECCOMP_RET_KILL_PROCESS);
	load(program, offsetof(struct seccomp_data, nr));
	emit(program, BPF_JMP | BPF_JGE | BPF_K, 0, 1, NOT_LINUX);
	verdict(program, no);
	for (size_t i = 0; i < sizeof(allowed_calls) / sizeof(*allowed_calls); i++) {
		for_call(program, allowed_calls[i], 1);
		verdict(program, yes);
	}
	// clone3() is refused: its flags are in memory, which a filter cannot read. libc then uses clone().
	allow_if(program, SYS_clone, 0, BPF_JSET, NAMESPACES);
	allow_if(program, SYS_unshare, 0, BPF_JEQ, CLONE_FS);
	allow_if(program, SYS_tgkill, 0, BPF_JEQ, (uint32_t)getpid());
	for_call(program, SYS_ioctl, (int)names + 3);
	load(program, argument(1));
	for (size_t i = 0; i < names; i++)
		emit(program, BPF_JMP | BPF_JEQ | BPF_K, (uint8_t)(names - i), 0, (uint32_t)allowed_ioctls[i]);
	verdict(program, no);
	verdict(program, yes);
	for_call(program, SYS_fcntl, (int)owners + 3);
	load(program, argument(1));
	for (size_t i = 0; i < owners; i++)
		emit(program, BPF_JMP | BPF_JEQ | BPF_K, (uint8_t)(owners - i), 0, refused_fcntls[i]);
	verdict(program, yes);
	verdict(program, no);
	allow_if(program, SYS_prlimit64, 0, BPF_JEQ, 0); // only its own limits
	// A datagram socket, even one of a pair, could send to the host's other programs. SOCK_RAW has this bit, too.
	allow_if(program, SYS_socketpair, 1, BPF_JSET, SOCK_DGRAM);
	verdict(program, absent);
}

static int install_filter(void)
{
	struct program program = {.length = 0};
	struct sock_fprog filter;

	make_filter(&program);
	filter = (struct sock_fprog){program.length, program.code};
	return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter) ? -errno : 0;
}

static int drop_capabilities(void)
{
	struct __user_cap_header_struct head = {.version = _LINUX_CAPABILITY_VERSION_3};
	struct __user_cap_data_struct data[2] = {{0}};
	uint64_t wanted = 0;

	for (size_t i = 0; i < sizeof(kept_capabilities) / sizeof(*kept_capabilities); i++)
		if (kept_capabilities[i] != CAP_SYS_RESOURCE || prctl(PR_CAPBSET_READ, CAP_SYS_RESOURCE) == 1)
			wanted |= 1ull << kept_capabilities[i];
	// The receiver changes its file system user with every frame, and must not lose its capabilities by that.
	if (prctl(PR_SET_SECUREBITS,
		  SECBIT_NO_SETUID_FIXUP | SECBIT_NO_SETUID_FIXUP_LOCKED | SECBIT_NOROOT | SECBIT_NOROOT_LOCKED))
		return -errno;
	for (int cap = 0; prctl(PR_CAPBSET_READ, cap) >= 0; cap++) {
		if (!(wanted >> cap & 1) && prctl(PR_CAPBSET_DROP, cap))
			return -errno;
	}
	if (prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
		return -errno;
	for (int half = 0; half < 2; half++)
		data[half].effective = data[half].permitted = (uint32_t)(wanted >> 32 * half);
	if (syscall(SYS_capset, &head, data))
		return -errno;
	return prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) ? -errno : 0;
}

// Makes `fd` refer to the same directory in a detached copy of its mount.
static int replace_with_copy(int fd)
{
	int copy = copy_mount(fd, "", 0, HARMLESS);
	AUTO_CLOSE int opened = copy < 0 ? copy : openat(copy, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);

	if (copy < 0)
		return copy;
	// `copy` stays open: closing it would end the mount.
	return opened < 0 || dup3(opened, fd, O_CLOEXEC) < 0 ? -errno : 0;
}

struct place {
	char path[4096];
	char link[4096]; // where it leads to if it is a symbolic link
	int fd;
};

static int take_place(struct place *place)
{
	ssize_t length = readlink(place->path, place->link, sizeof(place->link) - 1);

	place->link[length < 0 ? 0 : length] = 0;
	place->fd = length < 0 ? copy_mount(AT_FDCWD, place->path, 0, MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID) : -1;
	return place->fd < 0 && length < 0 && place->fd != -ENOENT ? place->fd : 0;
}

// Makes the folders above `path` in the new root, and with `last_too` also `path`.
static int make_path(const char *path, bool last_too)
{
	char at[4200];

	snprintf(at, sizeof(at), NEW_ROOT "%s", path);
	for (char *c = at + strlen(NEW_ROOT) + 1; *c; c++) {
		if (*c != '/')
			continue;
		*c = 0;
		if (mkdir(at, 0755) && errno != EEXIST)
			return -errno;
		*c = '/';
	}
	return last_too && mkdir(at, 0755) && errno != EEXIST ? -errno : 0;
}

static int put_place(const struct place *place)
{
	char at[4200];
	int error = make_path(place->path, !*place->link);

	snprintf(at, sizeof(at), NEW_ROOT "%s", place->path);
	if (!error && *place->link)
		return symlink(place->link, at) && errno != EEXIST ? -errno : 0;
	return error ? error : put_mount(place->fd, at);
}

static int enter_root(void)
{
	if (mkdir(NEW_ROOT "/tmp", 0700) && errno != EEXIST)
		return -errno;
	if (chdir(NEW_ROOT) || syscall(SYS_pivot_root, ".", ".") || umount2(".", MNT_DETACH) || chdir("/"))
		return -errno;
	return 0;
}

// `readable`: absolute paths, one a line; missing ones are left out.
static int new_root(const char *readable)
{
	AUTO_FREE struct place *places = calloc(PLACES, sizeof(*places));
	int count = 0, error = places ? 0 : -ENOMEM;

	for (const char *line = readable; !error && *line; line += strcspn(line, "\n"), line += *line == '\n') {
		size_t length = strcspn(line, "\n");

		if (count == PLACES || length >= sizeof(places->path))
			error = -E2BIG;
		else if (length) {
			memcpy(places[count].path, line, length);
			error = take_place(&places[count++]);
		}
	}
	if (!error && mount("farmd", NEW_ROOT, "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, SCRATCH))
		error = -errno;
	for (int i = 0; !error && i < count; i++)
		error = places[i].fd < 0 && !*places[i].link ? 0 : put_place(&places[i]);
	for (int i = 0; i < count; i++)
		if (places[i].fd > 0)
			close(places[i].fd);
	return error ? error : enter_root();
}

int mirror_confine(const struct confine_config *config, char *error, int error_size)
{
	const char *doing = "copying the mount of the directory";
	// A root over several directories already consists of such copies.
	int code = has_parts(config->root) ? 0 : replace_with_copy(config->root);

	if (!code && config->records >= 0)
		code = replace_with_copy(config->records);
	if (!code) {
		doing = "making a mount namespace";
		code = leave_mount_namespace();
	}
	if (!code) {
		doing = "making a root of its own";
		code = new_root(config->readable);
	}
	if (!code) {
		doing = "dropping capabilities";
		code = drop_capabilities();
	}
	if (!code) {
		doing = "installing the filter of system calls";
		code = install_filter();
	}
	if (code)
		snprintf(error, (size_t)error_size, "%s failed: %s", doing, strerror(-code));
	return code;
}
