// SPDX-License-Identifier: Apache-2.0
// For the benches in this folder: makes each repetition of a test run another client's frame, and hands that on.
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

enum {
	CLIENTS = 4096,
	IPV4_SOURCE = 26,
	IPV4_DESTINATION = 30,
	IPV6_SOURCE = 22 + 2, // behind the first 16 bits, so that each client has a /48
	IPV6_DESTINATION = 38 + 2,
	HEADERS = 54,
};

struct {
	__uint(type, BPF_MAP_TYPE_PROG_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} farm_arriving SEC(".maps"), farm_leaving SEC(".maps");

static __u32 turn;

static __always_inline void next_client(__u8 *frame, const __u8 *end, int ipv4_at, int ipv6_at)
{
	__u32 address = (turn++ % CLIENTS + 1) * 2654435761U; // as client_bits() in accepted.py

	if (frame + HEADERS <= end)
		*(__u32 *)(frame + (frame[12] == 0x08 ? ipv4_at : ipv6_at)) = address;
}

SEC("xdp.frags")
int arrive(struct xdp_md *ctx)
{
	next_client((void *)(long)ctx->data, (void *)(long)ctx->data_end, IPV4_SOURCE, IPV6_SOURCE);
	bpf_tail_call(ctx, &farm_arriving, 0);
	return XDP_ABORTED;
}

SEC("xdp.frags")
int bare(void *ctx)
{
	return XDP_PASS;
}

SEC("tc")
int leave(struct __sk_buff *skb)
{
	next_client((void *)(long)skb->data, (void *)(long)skb->data_end, IPV4_DESTINATION, IPV6_DESTINATION);
	bpf_tail_call(skb, &farm_leaving, 0);
	return 0;
}

// Lets the interface receive the frame, so that it meets the real hooks.
SEC("tc")
int inject(struct __sk_buff *skb)
{
	next_client((void *)(long)skb->data, (void *)(long)skb->data_end, IPV4_SOURCE, IPV6_SOURCE);
	return bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS);
}

// Sends the frame out of the interface, to the other end of a veth.
SEC("tc")
int send(struct __sk_buff *skb)
{
	next_client((void *)(long)skb->data, (void *)(long)skb->data_end, IPV4_SOURCE, IPV6_SOURCE);
	return bpf_clone_redirect(skb, skb->ifindex, 0);
}

char licence[] SEC("license") = "Apache-2.0";
