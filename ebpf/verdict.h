// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// How a run of the program ends: the frame's address, the count, the sample, the verdict.
#ifndef FARM_VERDICT_H
#define FARM_VERDICT_H

#include "table.h"
#include "trace.h"

// Which program runs: farm_filter() acts and counts, farm_explain() only reports the reason.
enum entry {
	ACT,
	EXPLAIN,
};

enum reason_constant {
	REASONS_MASK = FARM_REASONS - 1,
};

// Bounds the reason that a __noinline function returned. The verifier checks such a function apart from its callers, so
// for them it could be any number.
static __always_inline enum farm_reason bounded_reason(__u64 reason)
{
	asm volatile("%0 &= %1" : "+r"(reason) : "i"(REASONS_MASK)); // in assembly, as in cursor_at()
	return reason;
}

// Packs an outcome into one number: the reason in the low half, the rule in the high half.
static __always_inline __u32 pack(struct farm_outcome result)
{
	return result.reason | (__u32)result.rule << 16;
}

static __always_inline enum xdp_action verdict_of(enum farm_reason reason)
{
	if (reason < FARM_FIRST_ANSWER)
		return XDP_PASS;
	return reason < FARM_FIRST_DROP ? XDP_TX : XDP_DROP;
}

// Puts the interface's own MAC into a frame that is not dropped: as destination of an accepted one, because the stack
// takes no other; as source of an answer, so that no switch ever learns the virtual MAC. 0 if we do not know it.
static __always_inline int address_frame(frame_context *ctx, enum farm_reason reason)
{
	const __u8 *mac = interface_mac(active_table(), ctx);

	if (!mac)
		return 0;
	return !(reason < FARM_FIRST_ANSWER ? address_to_host(ctx, mac) : write_ethernet(ctx, ETH_ALEN, mac, ETH_ALEN));
}

// Ends a run of the program. Inlined where the reason is known, so that the compiler can leave out what does not apply.
static __always_inline int end(frame_context *ctx, enum entry entry, enum farm_reason reason, __u32 rule)
{
	if (reason >= FARM_FIRST_ACCEPT && reason < FARM_FIRST_SENT && !address_frame(ctx, reason)) {
		reason = FARM_DROP_NO_INTERFACE;
		rule = 0;
	}
	if (entry == EXPLAIN)
		return verdict_of(reason) | reason << 8 | rule << 16;
	if (reason != FARM_NOT_VIP) {
		count(reason, rule);
		if (unlikely(farm_watch.open))
			farm_tell(ctx, reason, rule, verdict_of(reason));
	}
	return verdict_of(reason);
}

// Calls end() with an outcome that pack() has made.
static __always_inline int end_packed(frame_context *ctx, enum entry entry, __u32 result)
{
	return end(ctx, entry, bounded_reason(result & 0xffff), result >> 16);
}

#endif
