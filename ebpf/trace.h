// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Samples of verdicts for `farmctl debug trace`. The filter itself writes them, so that frames that it drops in a
// driver are seen, too. While nobody traces, this costs one load of a variable.
#ifndef FARM_TRACE_H
#define FARM_TRACE_H

#include "maps.h"
#include "parse.h"

enum trace_limit {
	WINDOW_NS = 100000000,
};

// Returns whether `client` is in the network that the trace watches.
static __always_inline int same_client(struct farm_address client)
{
	return (client.words[0] & farm_watch.client_mask.words[0]) == farm_watch.client.words[0] &&
	       (client.words[1] & farm_watch.client_mask.words[1]) == farm_watch.client.words[1];
}

// Returns whether the trace watches this client and VIP.
static __always_inline int is_wanted(struct farm_address client, struct farm_address vip)
{
	const struct farm_address any = {};

	return same_client(client) && (same_address(farm_watch.vip, any) || same_address(farm_watch.vip, vip));
}

// Returns whether the trace watches a packet between these addresses. An `answer` goes from the VIP to the client.
static __always_inline int is_wanted_either_way(struct farm_address from, struct farm_address to, int answer)
{
	return answer ? is_wanted(to, from) : is_wanted(from, to);
}

static __always_inline struct farm_address ipv4_at(const __u8 *at)
{
	__be32 address;

	__builtin_memcpy(&address, at, sizeof(address));
	return address_of_ipv4(address);
}

static __always_inline struct farm_address ipv6_at(const __u8 *at)
{
	struct farm_address address;

	__builtin_memcpy(&address, at, sizeof(address));
	return address;
}

// Returns whether the packet behind the tags of a copied head is wanted. What is missing of the head is zero, which is
// nobody's address.
static __always_inline int packet_is_wanted(const __u8 *at, __u16 type, int answer)
{
	if (type == ETH_P_ARP)
		return is_wanted_either_way(ipv4_at(at + 14), ipv4_at(at + 24), answer);
	if (type == ETH_P_IP)
		return is_wanted_either_way(ipv4_at(at + 12), ipv4_at(at + 16), answer);
	if (type != ETH_P_IPV6)
		return 0;
	if (is_wanted_either_way(ipv6_at(at + 8), ipv6_at(at + 24), answer))
		return 1;
	// A solicitation goes to a group; the VIP is in its body, in an answer's too.
	return at[6] == IPPROTO_ICMPV6 && is_wanted(answer ? ipv6_at(at + 24) : ipv6_at(at + 8), ipv6_at(at + 48));
}

static __always_inline __u16 type_at(const __u8 *at)
{
	return at[0] << 8 | at[1];
}

static __always_inline int is_tag_at(const __u8 *at)
{
	return is_tag(bpf_htons(type_at(at)));
}

// Returns whether the trace watches the frame whose first bytes are `head`.
static __always_inline int frame_is_wanted(const __u8 *head, int answer)
{
	const __u8 *at = head + 2 * ETH_ALEN;

	for (int i = 0; i < VLAN_TAGS + MORE_TAGS && is_tag_at(at); i++)
		at += sizeof(struct vlan_tag);
	return is_tag_at(at) ||
	       packet_is_wanted(at + 2, type_at(at), answer); // too many tags: nobody knows whose it is
}

// Returns whether the rate limit allows another sample, and counts those that it suppresses. Two CPUs at once may let a
// frame more pass.
static __always_inline int is_allowed(__u64 now_ns)
{
	if (farm_watch.window != now_ns / WINDOW_NS) {
		farm_watch.window = now_ns / WINDOW_NS;
		farm_watch.used = 0;
	}
	if (farm_watch.used < farm_watch.frames_a_window)
		return 1;
	__sync_fetch_and_add(&farm_watch.suppressed, 1);
	return 0;
}

// Copies the frame's length, interface and first bytes into `sample`. Returns 0 if that fails.
static __always_inline int fill_sample(frame_context *ctx, struct farm_sample *sample)
{
	__u64 size = frame_length(ctx);

	sample->length = size;
	if (size > FARM_SAMPLE_HEAD)
		size = FARM_SAMPLE_HEAD;
	asm volatile("" : "+r"(size)); // else clang leaves the check out, which the verifier wants to see
	if (size < sizeof(struct ethernet) || size > FARM_SAMPLE_HEAD)
		return 0;
	sample->captured = size;
	sample->ifindex = arrival_ifindex(ctx);
	__builtin_memset(sample->head, 0, sizeof(sample->head));
	return !copy_frame(ctx, sample->head, size);
}

// Sends user space one frame as it leaves the filter, if it is wanted. Not inlined, so that the path stays short while
// nobody traces.
__noinline int farm_tell(frame_context *ctx, __u32 reason, __u32 rule, __u32 verdict)
{
	__u64 now_ns = bpf_ktime_get_ns();
	struct farm_sample *sample;

	if (now_ns > farm_watch.until_ns) {
		farm_watch.open = 0; // the tracer ended without closing it
		return 0;
	}
	if (!(farm_watch.verdicts & 1U << (verdict & 31)) || !is_allowed(now_ns))
		return 0;
	sample = bpf_ringbuf_reserve(&farm_samples, sizeof(*sample), 0);
	if (!sample)
		return 0;
	sample->at_ns = now_ns;
	sample->reason = reason;
	sample->rule = rule;
	sample->verdict = verdict;
	if (!fill_sample(ctx, sample) ||
	    !frame_is_wanted(sample->head, reason == FARM_ARP_ANSWERED || reason == FARM_ND_ANSWERED)) {
		bpf_ringbuf_discard(sample, 0);
		return 0;
	}
	farm_watch.used++;
	bpf_ringbuf_submit(sample, 0);
	return 0;
}

#endif
