// SPDX-License-Identifier: Apache-2.0
// The C half of farmd.cluster.filter._libbpf: what cffi cannot say by itself.
#include <errno.h>
#include <netinet/in.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>
#include <linux/bpf.h>
#include <linux/if_link.h>
#include <linux/magic.h>
#include <linux/membarrier.h>
#include <bpf/bpf.h>
#include <bpf/libbpf.h>
#include "farm_abi.h"
#include "hashkey.h"
#include "bitmaps.h"
#include "census.h"
#include "lists.h"
#include "outcomes.h"
#include "ring.h"
#include "scoped.h"
#include "syns.h"

// libbpf only prints what went wrong. This keeps the end of what it prints, where the cause stands.
static char log_text[65536];
static size_t log_used;
enum {
	LOG_LINE_BYTES = 4096
};

// Appends a message of libbpf to `log_text`, and drops the older half when that is full.
static int keep_log(enum libbpf_print_level level, const char *format, va_list arguments)
{
	AUTO_FREE char *whole = NULL;
	const char *line;
	va_list again;
	int length;

	va_copy(again, arguments);
	length = level == LIBBPF_DEBUG ? 0 : vsnprintf(NULL, 0, format, again);
	va_end(again);
	if (length <= 0 || !(whole = malloc(length + 1)))
		return 0;
	vsnprintf(whole, length + 1, format, arguments);
	line = whole;
	if (length > LOG_LINE_BYTES) { // the verifier's whole log comes in one call
		line += length - LOG_LINE_BYTES;
		length = LOG_LINE_BYTES;
	}
	if (log_used + length >= sizeof(log_text)) {
		memmove(log_text, log_text + sizeof(log_text) / 2, sizeof(log_text) / 2);
		log_used = log_used > sizeof(log_text) / 2 ? log_used - sizeof(log_text) / 2 : 0;
	}
	memcpy(log_text + log_used, line, length);
	log_used += length;
	log_text[log_used] = 0;
	return length;
}

// Empties the log, and starts to capture libbpf's messages.
static void farm_log_start(void)
{
	log_used = 0;
	log_text[0] = 0;
	libbpf_set_print(keep_log);
}

// Returns libbpf's messages since farm_log_start().
static const char *farm_log(void)
{
	return log_text;
}

// Fills `info` with the kernel's description of a BPF object. Returns 0 or -errno.
static int info_of(int fd, void *info, uint32_t size)
{
	memset(info, 0, size);
	return bpf_obj_get_info_by_fd(fd, info, &size) ? -errno : 0;
}

static int farm_map_info(int fd, struct bpf_map_info *info)
{
	return info_of(fd, info, sizeof(*info));
}

static int farm_program_info(int fd, struct bpf_prog_info *info)
{
	return info_of(fd, info, sizeof(*info));
}

// Opens the BPF program `id`. Returns a descriptor, or -errno. Needs CAP_SYS_ADMIN, which farmd and its engine lack.
static int farm_program_by_id(uint32_t id)
{
	int fd = bpf_prog_get_fd_by_id(id);

	return fd < 0 ? -errno : fd;
}

// Linux 6.6 has a hook beside the qdiscs: tcx. The headers that we build with may not know it.
enum {
	TCX_INGRESS = 46,
	TCX_EGRESS = 47,
	LINK_TYPE_TCX = 11,
	TCX_BEFORE = 1 << 3 // BPF_F_BEFORE
};

// Attaches a program to an interface by tcx. Returns the link's descriptor, or -errno. The program runs before all that
// are there, and before the qdisc's filters. -EINVAL: the kernel has no tcx.
static int farm_tcx_link_create(int program_fd, int ifindex, int side)
{
	LIBBPF_OPTS(bpf_link_create_opts, options, .flags = TCX_BEFORE);
	int fd = bpf_link_create(program_fd, ifindex, (enum bpf_attach_type)side, &options);

	return fd < 0 ? -errno : fd;
}

// Attaches an XDP program to an interface. Returns the link's descriptor, or -errno.
static int farm_link_create(int program_fd, int ifindex, uint32_t flags)
{
	LIBBPF_OPTS(bpf_link_create_opts, options, .flags = flags);
	int fd = bpf_link_create(program_fd, ifindex, BPF_XDP, &options);

	return fd < 0 ? -errno : fd;
}

// Reads the program and the interface of a link. Returns 0 or -errno. `ifindex` becomes 0 if the interface of the link
// is gone.
static int farm_link_info(int fd, uint32_t *program_id, uint32_t *ifindex)
{
	struct bpf_link_info info;
	int error = info_of(fd, &info, sizeof(info));

	if (error)
		return error;
	*program_id = info.prog_id;
	// Both kinds have the index in the same place.
	*ifindex = info.type == BPF_LINK_TYPE_XDP || info.type == LINK_TYPE_TCX ? info.xdp.ifindex : 0;
	return 0;
}

// Reads the ids of an interface's XDP programs, one for each mode. Returns 0 or -errno.
static int farm_xdp_query(int ifindex, uint32_t *native_id, uint32_t *generic_id, uint32_t *offloaded_id)
{
	LIBBPF_OPTS(bpf_xdp_query_opts, attached);
	int error = bpf_xdp_query(ifindex, 0, &attached);

	if (error)
		return error < 0 ? error : -errno;
	*native_id = attached.drv_prog_id;
	*generic_id = attached.skb_prog_id;
	*offloaded_id = attached.hw_prog_id;
	return 0;
}

// By these numbers we find our program (ebpf/fence.h) again among those of others on the same interface.
enum {
	FENCE_HANDLE = 1,
	FENCE_PRIORITY = 4804
};

// Returns whether a fence is in the qdisc at this point. `ingress` shows its one list of filters at both points.
static int is_in_qdisc(int ifindex, enum bpf_tc_attach_point point)
{
	LIBBPF_OPTS(bpf_tc_hook, hook, .ifindex = ifindex, .attach_point = point);
	LIBBPF_OPTS(bpf_tc_opts, options, .handle = FENCE_HANDLE, .priority = FENCE_PRIORITY);

	return !bpf_tc_query(&hook, &options);
}

static int farm_fence_detach(int ifindex)
{
	LIBBPF_OPTS(bpf_tc_hook, hook, .ifindex = ifindex, .attach_point = BPF_TC_EGRESS);
	LIBBPF_OPTS(bpf_tc_opts, options, .handle = FENCE_HANDLE, .priority = FENCE_PRIORITY);

	return bpf_tc_detach(&hook, &options);
}

// Puts a tc program where packets leave an interface, in place of the one that was there. Returns 1, or 0 if the
// interface has the qdisc `ingress`: that takes the place of `clsact`, but has no hook for what leaves.
static int farm_fence_attach(int program_fd, int ifindex, int *made_qdisc)
{
	LIBBPF_OPTS(bpf_tc_hook, hook, .ifindex = ifindex, .attach_point = BPF_TC_EGRESS);
	LIBBPF_OPTS(bpf_tc_opts, options, .handle = FENCE_HANDLE, .priority = FENCE_PRIORITY, .prog_fd = program_fd,
		    .flags = BPF_TC_F_REPLACE);
	int error = bpf_tc_hook_create(&hook);

	if (error && error != -EEXIST)
		return error;
	*made_qdisc = !error;
	error = bpf_tc_attach(&hook, &options);
	if (error)
		return error;
	if (!is_in_qdisc(ifindex, BPF_TC_INGRESS))
		return 1;
	farm_fence_detach(ifindex);
	return 0;
}

// Returns whether a fence in the qdisc sees what leaves the interface.
static int farm_fence_acts(int ifindex)
{
	return is_in_qdisc(ifindex, BPF_TC_EGRESS) && !is_in_qdisc(ifindex, BPF_TC_INGRESS);
}

// The filter's place in the qdisc. No other priority comes before it.
enum {
	INGRESS_HANDLE = 4804,
	INGRESS_PRIORITY = 1
};

// Puts a tc program where packets come in, in place of ours that was there. The qdisc `ingress` serves as well.
static int farm_ingress_attach(int program_fd, int ifindex, int *made_qdisc)
{
	LIBBPF_OPTS(bpf_tc_hook, hook, .ifindex = ifindex, .attach_point = BPF_TC_INGRESS);
	LIBBPF_OPTS(bpf_tc_opts, options, .handle = INGRESS_HANDLE, .priority = INGRESS_PRIORITY, .prog_fd = program_fd,
		    .flags = BPF_TC_F_REPLACE);
	int error = bpf_tc_hook_create(&hook);

	if (error && error != -EEXIST)
		return error;
	*made_qdisc = !error;
	return bpf_tc_attach(&hook, &options);
}

// Returns the id of the program at our handle in the interface's ingress qdisc; 0 if there is none.
static uint32_t farm_ingress_program(int ifindex)
{
	LIBBPF_OPTS(bpf_tc_hook, hook, .ifindex = ifindex, .attach_point = BPF_TC_INGRESS);
	LIBBPF_OPTS(bpf_tc_opts, options, .handle = INGRESS_HANDLE, .priority = INGRESS_PRIORITY);

	return bpf_tc_query(&hook, &options) ? 0 : options.prog_id;
}

static int farm_ingress_detach(int ifindex)
{
	LIBBPF_OPTS(bpf_tc_hook, hook, .ifindex = ifindex, .attach_point = BPF_TC_INGRESS);
	LIBBPF_OPTS(bpf_tc_opts, options, .handle = INGRESS_HANDLE, .priority = INGRESS_PRIORITY);

	return bpf_tc_detach(&hook, &options);
}

// Runs a tc program on a frame, as if it had come in on `ifindex`.
static int farm_run_tc(int program_fd, uint32_t ifindex, const void *frame, uint32_t size, void *out,
		       uint32_t *out_size, uint32_t repeat, uint32_t *result)
{
	struct __sk_buff context = {.ifindex = ifindex};
	LIBBPF_OPTS(bpf_test_run_opts, options, .data_in = frame, .data_size_in = size, .data_out = out,
		    .data_size_out = *out_size, .repeat = repeat, .ctx_in = &context, .ctx_size_in = sizeof(context));

	if (bpf_prog_test_run_opts(program_fd, &options))
		return -errno;
	*out_size = options.data_size_out;
	*result = options.retval;
	return 0;
}

// Runs an XDP program on a frame, as if it had come in on `ifindex` (0: on lo).
static int farm_run_xdp(int program_fd, uint32_t ifindex, const void *frame, uint32_t size, void *out,
			uint32_t *out_size, uint32_t repeat, uint32_t *result)
{
	struct xdp_md context = {.data_end = size, .ingress_ifindex = ifindex};
	LIBBPF_OPTS(bpf_test_run_opts, options, .data_in = frame, .data_size_in = size, .data_out = out,
		    .data_size_out = *out_size, .repeat = repeat);

	if (ifindex) {
		options.ctx_in = &context;
		options.ctx_size_in = sizeof(context);
	}
	if (bpf_prog_test_run_opts(program_fd, &options))
		return -errno;
	*out_size = options.data_size_out;
	*result = options.retval;
	return 0;
}

// Runs a BPF program of the type `syscall` on `context`. Returns 0 or -errno.
static int farm_run_syscall(int program_fd, void *context, uint32_t size, uint32_t *result)
{
	LIBBPF_OPTS(bpf_test_run_opts, options, .ctx_in = context, .ctx_size_in = size);

	if (bpf_prog_test_run_opts(program_fd, &options))
		return -errno;
	*result = options.retval;
	return 0;
}

static int farm_mount_bpffs(const char *path)
{
	return mount("bpf", path, "bpf", 0, "mode=0700") ? -errno : 0;
}

static int farm_is_bpffs(const char *path)
{
	struct statfs fs;

	if (statfs(path, &fs))
		return -errno;
	return fs.f_type == BPF_FS_MAGIC;
}

// Waits until every run of an XDP program that has begun already has ended: the kernel defines this command as an RCU
// grace period.
static int farm_rcu_barrier(void)
{
	return syscall(SYS_membarrier, MEMBARRIER_CMD_GLOBAL, 0, 0) ? -errno : 0;
}

// Returns the processor's time-stamp counter; 0 where there is none. See farmd/cluster/engine/pauses.py.
static uint64_t farm_cycles(void)
{
#ifdef __x86_64__
	__builtin_ia32_lfence();
	return __builtin_ia32_rdtsc();
#else
	return 0;
#endif
}

// Switches the filter to the tables that were written before. Pairs with active_table() in ebpf/table.h: a packet that
// reads the new `value` also reads these tables.
static void farm_publish(uint32_t *at, uint32_t value)
{
	__atomic_store_n(at, value, __ATOMIC_RELEASE);
}

// Lists the buckets of the UDP sessions that live here and were heard at `since_ns` or later, as group * FARM_BUCKETS +
// bucket. `places` has room for FARM_SESSIONS. Returns their number, or -errno.
static int farm_sessions_since(int map_fd, uint64_t since_ns, uint32_t *places)
{
	enum {
		BATCH = 4096
	};
	AUTO_FREE struct farm_session_ends *ends = calloc(BATCH, sizeof(*ends));
	AUTO_FREE struct farm_session *sessions = calloc(BATCH, sizeof(*sessions));
	uint32_t at = 0, following = 0, count;
	int listed = ends && sessions ? 0 : -ENOMEM, error = 0;

	for (int first = 1; listed >= 0 && !error; first = 0, at = following) {
		count = BATCH;
		error = bpf_map_lookup_batch(map_fd, first ? NULL : &at, &following, ends, sessions, &count, NULL);
		if (error && errno != ENOENT) // ENOENT: this was the last batch
			return -errno;
		for (uint32_t i = 0; i < count && listed < FARM_SESSIONS; i++) {
			if (sessions[i].here && sessions[i].here != FARM_ELSEWHERE && ends[i].client_port &&
			    sessions[i].seen_ns >= since_ns)
				places[listed++] = sessions[i].place;
		}
	}
	return listed;
}

static void farm_prepare_hash(const uint64_t key[2], struct farm_hash *hash)
{
	const __u64 words[2] = {key[0], key[1]};

	*hash = farm_hash_of(words);
}

// Returns an IPv4 client's bucket. Takes `address` and `extra` (a port or an identification) as they lie in a packet.
static uint32_t farm_bucket_of_ipv4(const struct farm_hash *hash, uint32_t address, uint16_t extra)
{
	return farm_bucket_ipv4(hash, address, extra);
}

static uint32_t farm_bucket_of_ipv6(const struct farm_hash *hash, const uint64_t address[2], uint16_t extra)
{
	const __u64 client[2] = {address[0], address[1]};

	return farm_bucket_ipv6(hash, client, extra);
}
