// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The lease: how long this node may serve. It is checked for every packet of a VIP, and ends by itself when nobody
// renews it. jiffies cost next to nothing to read; CLOCK_BOOTTIME, in which deadlines are told, costs 40 ns. So the
// clock is read only in the last ticks, for which jiffies are too coarse: at 100 Hz they are longer than a short lease.
#ifndef FARM_LEASE_H
#define FARM_LEASE_H

#include "deadline.h"
#include "maps.h"
#include "parse.h"

// Returns the first jiffy at which a lease with `left_ns` left may be over; 0: at once. Rounds down and takes off the
// margin for late jiffies.
static __always_inline __u64 deadline_jiffy(__u64 now, __u64 left_ns, __u64 tick_ns)
{
	__u64 ticks = left_ns / tick_ns;

	return ticks > FARM_LEASE_MARGIN_TICKS ? now + ticks - FARM_LEASE_MARGIN_TICKS : 0;
}

// Renews, closes or reads the lease. Run by BPF_PROG_TEST_RUN.
SEC("syscall")
int farm_renew(struct farm_lease_call *call)
{
	volatile __u64 *deadline = &farm_deadline;
	volatile __u64 *deadline_ns = &farm_deadline_ns;
	__u64 tick_ns = call->tick_ns;
	__u64 jiffies = bpf_jiffies64(); // before the clock: what passes between the two makes the jiffy earlier
	__u64 now_ns = bpf_ktime_get_boot_ns();
	__u64 until;

	if (!tick_ns)
		return -1;
	if (call->verb == FARM_LEASE_WRITE) {
		until = call->deadline_ns;
		*deadline = until > now_ns ? deadline_jiffy(jiffies, until - now_ns, tick_ns) : 0;
		*deadline_ns = until;
	}
	until = *deadline_ns;
	call->left_ns = until > now_ns ? until - now_ns : 0;
	return 0;
}

#endif
