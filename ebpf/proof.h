// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Frames by which farmd proves that filter and fence act (farmd/cluster/filter/proof.py). That a program is attached
// proves little: another filter may end a frame's way before the fence, and a driver may hide frames from XDP.
#ifndef FARM_PROOF_H
#define FARM_PROOF_H

#include <linux/pkt_cls.h>
#include "table.h"

// Stamps a proof frame if the filter could also have classified a client's frame: it sees the headers and knows the
// interface. Lets the frame pass.
static __always_inline int stamp_proof(frame_context *ctx, const struct farm_proof *proof)
{
	const struct farm_proof stamped = {FARM_PROOF_MAGIC, 1};

	if ((void *)(proof + 1) <= (void *)(long)ctx->data_end && proof->magic == FARM_PROOF_MAGIC &&
	    interface_slot(active_table(), ctx) < FARM_INTERFACES)
		write_frame(ctx, (const void *)proof - (void *)(long)ctx->data, &stamped, sizeof(stamped));
	return XDP_PASS;
}

// Drops an outgoing frame with FARM_PROOF_MARK, which its sender learns. A proof frame for the filter comes back in.
static __always_inline int stop_proof(struct __sk_buff *skb)
{
	if (skb->protocol == bpf_htons(FARM_PROOF_TYPE))
		bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS);
	return TC_ACT_SHOT;
}

#endif
