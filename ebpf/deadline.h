// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The deadline of the lease, as the filter and the fences read it. lease.h writes it.
#ifndef FARM_DEADLINE_H
#define FARM_DEADLINE_H

#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

// The first jiffy at which the lease may be over, and its exact end by CLOCK_BOOTTIME; both 0: closed.
__u64 farm_deadline SEC(".data.farm_lease");
__u64 farm_deadline_ns SEC(".data.farm_lease");

// Returns whether this node's lease has ended, so that it may not serve.
static __always_inline int lease_over(void)
{
	__u64 until_ns;

	if (__builtin_expect(bpf_jiffies64() < *(volatile __u64 *)&farm_deadline, 1))
		return 0;
	until_ns = *(volatile __u64 *)&farm_deadline_ns;
	return !until_ns || bpf_ktime_get_boot_ns() >= until_ns;
}

#endif
