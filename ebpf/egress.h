// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The program that is attached where packets leave an interface: the fence, the meter, then the guests.
#ifndef FARM_EGRESS_H
#define FARM_EGRESS_H

#include "fence.h"
#include "guests.h"
#include "meter.h"
#include "proof.h"

SEC("tc")
int farm_fence(struct __sk_buff *skb)
{
	const struct farm_table *t = active_table();

	if (unlikely(skb->mark == FARM_PROOF_MARK))
		return stop_proof(skb);
	if (fence_stops(skb, t))
		return TC_ACT_SHOT;
	if (skb->ifindex != LOOPBACK && !farm_meter.is_off)
		farm_meter_out(skb);
	return serve_guests(skb, t);
}

#endif
