// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// What live.py loads: two programs that make many frames of one, each from the next client, and the receiver that
// all others are measured against.
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

#define CLIENTS 65536  // as in live.py; a power of two
#define BURST	100    // as in live.py
#define IPV4	0x0008 // ETH_P_IP as it lies in a frame

struct frame {
	__u8 macs[12];
	__u16 protocol;
	__u8 ip_head[10];
	__u16 ip_checksum;
	__u32 client;
	__u32 vip;
	__u8 tcp_head[16];
	__u16 tcp_checksum;
	__u16 urgent;
} __attribute__((packed));

// Written by user space before a run. Sums are those of RFC 1071 over all that does not change, the fields themselves
// and the client left out.
struct load {
	__u32 next;
	__u32 ip_sum;
	__u32 tcp_sum;
	__u32 clients[CLIENTS]; // as they lie in a packet
} farm_load SEC(".data.farm_load");

static __always_inline __u16 checksum(__u32 sum, __u32 client)
{
	sum += (client & 0xffff) + (client >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return ~(sum + (sum >> 16));
}

// Every entry is the same cable, with farm_address as its program.
struct {
	__uint(type, BPF_MAP_TYPE_DEVMAP);
	__uint(key_size, sizeof(__u32));
	__uint(value_size, sizeof(struct bpf_devmap_val));
	__uint(max_entries, BURST);
} farm_copies SEC(".maps");

// Sends a copy of the frame to every entry.
SEC("xdp") int farm_multiply(struct xdp_md *ctx)
{
	struct frame *frame = (void *)(long)ctx->data;

	if ((void *)(frame + 1) > (void *)(long)ctx->data_end || frame->protocol != IPV4)
		return XDP_DROP; // the kernel's own, about multicast groups
	return bpf_redirect_map(&farm_copies, 0, BPF_F_BROADCAST);
}

// Makes a copy the next client's.
SEC("xdp/devmap") int farm_address(struct xdp_md *ctx)
{
	struct frame *frame = (void *)(long)ctx->data;
	__u32 client = farm_load.clients[farm_load.next++ % CLIENTS];

	if ((void *)(frame + 1) > (void *)(long)ctx->data_end)
		return XDP_ABORTED;
	frame->client = client;
	frame->ip_checksum = checksum(farm_load.ip_sum, client);
	frame->tcp_checksum = checksum(farm_load.tcp_sum, client);
	return XDP_PASS;
}

SEC("xdp.frags") int farm_bare_drop(struct xdp_md *ctx)
{
	return XDP_DROP;
}

char licence[] SEC("license") = "Dual BSD/GPL";
