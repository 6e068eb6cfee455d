// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Ties the tc filter to a pin, so that it ends with farmd's other pins. A filter in a qdisc would else stay for good.
//
// The filter goes on for a moment without its pin, so that no frame passes unfiltered while another takes its place.
#ifndef FARM_TIE_H
#define FARM_TIE_H

#include "hook.h"

#ifdef FARM_TC

enum tie_constant {
	LINGER_NS = 2000000000,
	MONOTONIC = 1,	      // CLOCK_MONOTONIC
	NOBODY_HOLDS_IT = -1, // -EPERM
};

// Every release uses the pinned map again, so this layout must stay.
struct tie {
	struct bpf_timer timer; // never started: the kernel refuses to set one up in a map without pin or descriptor
	__u64 checked_jiffy;
	__u64 unpinned_ns;
	__u64 is_cut;
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct tie);
} farm_tie SEC(".maps");

// Returns whether the tc filter has lost its pin for LINGER_NS, and so lets everything pass. Asks the kernel once in a
// jiffy.
static __always_inline int is_abandoned(void)
{
	__u32 key = 0;
	struct tie *tie = bpf_map_lookup_elem(&farm_tie, &key);
	__u64 jiffy = bpf_jiffies64(), now_ns;

	if (!tie)
		return 0;
	if (likely(tie->checked_jiffy == jiffy) || tie->is_cut)
		return tie->is_cut;
	tie->checked_jiffy = jiffy;
	if (bpf_timer_init(&tie->timer, &farm_tie, MONOTONIC) != NOBODY_HOLDS_IT)
		return 0;
	now_ns = bpf_ktime_get_ns();
	if (!tie->unpinned_ns)
		tie->unpinned_ns = now_ns;
	if (now_ns > tie->unpinned_ns + LINGER_NS)
		tie->is_cut = 1;
	return tie->is_cut;
}

#else

// Returns 0: an XDP link ends with its own pin.
static __always_inline int is_abandoned(void)
{
	return 0;
}

#endif
#endif
