// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Keeps a virtual machine off the network unless this node owns its module. It is attached where the guest's frames
// come in through its tap, so it covers all protocols, and needs no daemon.
//
// The lease alone would not do: it returns with a pulled cable, while the old guest still runs. But the group has one
// owner at every instant, and after a gap in its lease an engine opens it only when farmd has asked the register.
#include <linux/bpf.h>
#include <linux/pkt_cls.h>
#include <bpf/bpf_helpers.h>
#include "farm_abi.h"
#include "deadline.h"

// The filter's own map: see maps.h.
struct farm_bitmaps farm_groups[FARM_GROUPS] SEC(".data.farm_planes");

// The index of the module's group. Written by farmd/cluster/filter/taps.py.
__u32 farm_tap_group SEC(".data.farm_tap_group");

SEC("tc")
int farm_tap_fence(struct __sk_buff *skb __attribute__((unused)))
{
	__u32 group = *(volatile __u32 *)&farm_tap_group & (FARM_GROUPS - 1);
	// The owner has all buckets, so any one stands for the group.
	__u8 state = *(volatile __u8 *)&farm_groups[group].state[0];

	return state & FARM_OWN && !lease_over() ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

char LICENSE[] SEC("license") = "Dual BSD/GPL";
