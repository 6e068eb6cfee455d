// SPDX-License-Identifier: Apache-2.0
// The system calls that the receiver may make in its cage (confine.c).
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stddef.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include "../newcalls.h"
#include "callfilter.h"

#define LENGTH(array) (sizeof(array) / sizeof(*(array)))
#define ALLOWED	      SECCOMP_RET_ALLOW
#define REFUSED	      (SECCOMP_RET_ERRNO | EPERM)
#define SOFT_OFFLINE  101	  // MADV_SOFT_OFFLINE, which libc does not name
#define X32_CALLS     0x40000000u // the x32 ABI: other numbers for the same calls

#if defined(__x86_64__)
#define ARCH AUDIT_ARCH_X86_64
#elif defined(__aarch64__)
#define ARCH AUDIT_ARCH_AARCH64
#else
#error "the receiver's cage is written for x86-64 and arm64"
#endif

// The system calls that applying frames needs, and those of Python, libc and OpenSSL beside it. make_filter() allows a
// few more with certain arguments, and answers EPERM for other arguments. All other calls answer ENOSYS, as if the
// kernel did not have them. Two exceptions: calls of the x32 ABI answer EPERM, and a call of another architecture,
// such as i386, kills the process.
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
    SYS_dup,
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
    SYS_pipe,
    SYS_eventfd,
    SYS_poll,
    SYS_select,
    SYS_epoll_wait,
    SYS_time,
    SYS_arch_prctl,
#endif
};

static const uint32_t allowed_ioctls[] = {FIOCLEX, FIONCLEX, FIONBIO, FIONREAD, TCGETS};

// With other commands the process could send signals to any process, or make others wait for its locks and leases.
static const uint32_t allowed_fcntls[] = {F_DUPFD, F_DUPFD_CLOEXEC, F_GETFD, F_SETFD, F_GETFL, F_SETFL};

static const uint32_t allowed_prctls[] = {PR_SET_NAME, PR_GET_NAME, PR_GET_SECUREBITS};

// With CAP_SYS_ADMIN these mark memory as broken, also pages of libraries that the host's programs use.
static const uint32_t refused_advice[] = {MADV_HWPOISON, SOFT_OFFLINE};

#define NAMESPACES                                                                                                     \
	(CLONE_NEWNS | CLONE_NEWUSER | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP)

struct program {
	struct sock_filter code[2 * LENGTH(allowed_calls) + 2 * PARTS_MAX + 128];
	unsigned short length;
};

// Appends one instruction to the seccomp filter. A jump skips `if_true` or `if_false` instructions.
static void emit(struct program *program, uint16_t code, uint8_t if_true, uint8_t if_false, uint32_t value)
{
	program->code[program->length++] = (struct sock_filter){code, if_true, if_false, value};
}

// Appends an instruction that loads the word at `offset` of struct seccomp_data.
static void load(struct program *program, size_t offset)
{
	emit(program, BPF_LD | BPF_W | BPF_ABS, 0, 0, (uint32_t)offset);
}

// Appends an instruction that ends the filter with `result`.
static void verdict(struct program *program, uint32_t result)
{
	emit(program, BPF_RET | BPF_K, 0, 0, result);
}

// Returns the offset in struct seccomp_data of the low half of a system call's argument `number`.
static size_t argument(int number)
{
	return offsetof(struct seccomp_data, args) + 8u * (size_t)number; // little-endian: the low half comes first
}

// Appends a jump that skips the next `count` instructions for any system call but `call`. These instructions must end
// with a verdict.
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
	verdict(program, REFUSED);
	verdict(program, ALLOWED);
}

// Gives this system call the verdict `listed` (ALLOWED or REFUSED) if its argument `number`, counted from 0, is among
// `values`. Otherwise gives it the opposite verdict.
static void by_list(struct program *program, int call, int number, const uint32_t *values, size_t count,
		    uint32_t listed)
{
	for_call(program, call, (int)count + 3);
	load(program, argument(number));
	for (size_t i = 0; i < count; i++)
		emit(program, BPF_JMP | BPF_JEQ | BPF_K, (uint8_t)(count - i), 0, values[i]);
	verdict(program, listed == ALLOWED ? REFUSED : ALLOWED);
	verdict(program, listed);
}

// open_by_handle_at() can open any file of the file system that its descriptor is on. So the filter accepts only the
// descriptors in `allowed`, which are on the replicated directory. A descriptor of the receiver's folder or of /usr
// would usually open the server's whole root file system. The process cannot put another file behind the allowed
// numbers: it may not close them, and may not call dup2(), dup3() or close_range().
static void limit_handles(struct program *program, const struct parts *allowed)
{
	uint32_t fds[1 + PARTS_MAX];
	size_t count = (size_t)allowed->count + 1;

	for (size_t i = 0; i < count; i++)
		fds[i] = (uint32_t)allowed->of[i].fd;
	by_list(program, SYS_open_by_handle_at, 0, fds, count, ALLOWED);
	by_list(program, SYS_close, 0, fds, count, REFUSED);
}

// Allows socketpair() only for AF_UNIX, and not for datagrams. Another address family would make the kernel load its
// module. A datagram socket, even one of a pair, could send to the host's other programs. SOCK_RAW has the bit of
// SOCK_DGRAM, too.
static void limit_socket_pairs(struct program *program)
{
	for_call(program, SYS_socketpair, 6);
	load(program, argument(0));
	emit(program, BPF_JMP | BPF_JEQ | BPF_K, 0, 2, AF_UNIX);
	load(program, argument(1));
	emit(program, BPF_JMP | BPF_JSET | BPF_K, 0, 1, SOCK_DGRAM);
	verdict(program, REFUSED);
	verdict(program, ALLOWED);
}

// Builds the receiver's whole seccomp filter. `copy` has the descriptors that may open files by handle.
static void make_filter(struct program *program, const struct parts *copy)
{
	load(program, offsetof(struct seccomp_data, arch));
	emit(program, BPF_JMP | BPF_JEQ | BPF_K, 1, 0, ARCH);
	verdict(program, SECCOMP_RET_KILL_PROCESS);
	load(program, offsetof(struct seccomp_data, nr));
	emit(program, BPF_JMP | BPF_JGE | BPF_K, 0, 1, X32_CALLS);
	verdict(program, REFUSED);
	// Calls with checked arguments come first, for speed: the kernel runs the filter at each of these calls. For a
	// call that is always allowed it caches the verdict.
	limit_handles(program, copy);
	limit_socket_pairs(program);
	// clone3() gets ENOSYS: its flags are in memory, which a filter cannot read. libc then uses clone().
	allow_if(program, SYS_clone, 0, BPF_JSET, NAMESPACES);
	allow_if(program, SYS_unshare, 0, BPF_JEQ, CLONE_FS);
	allow_if(program, SYS_tgkill, 0, BPF_JEQ, (uint32_t)getpid());
	allow_if(program, SYS_prlimit64, 0, BPF_JEQ, 0); // only its own limits
	by_list(program, SYS_ioctl, 1, allowed_ioctls, LENGTH(allowed_ioctls), ALLOWED);
	by_list(program, SYS_fcntl, 1, allowed_fcntls, LENGTH(allowed_fcntls), ALLOWED);
	by_list(program, SYS_prctl, 0, allowed_prctls, LENGTH(allowed_prctls), ALLOWED);
	by_list(program, SYS_madvise, 2, refused_advice, LENGTH(refused_advice), REFUSED);
	for (size_t i = 0; i < LENGTH(allowed_calls); i++) {
		for_call(program, allowed_calls[i], 1);
		verdict(program, ALLOWED);
	}
	verdict(program, SECCOMP_RET_ERRNO | ENOSYS);
}

int callfilter_install(const struct parts *copy)
{
	struct program program = {.length = 0};
	struct sock_fprog filter;

	make_filter(&program, copy);
	filter = (struct sock_fprog){program.length, program.code};
	return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter) ? -errno : 0;
}
