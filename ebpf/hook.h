// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The filter is compiled for XDP, with and without FARM_PULL, and with FARM_TC for tc ingress. This file has all that
// the builds differ in.
//
// Frames are read through pointers, but written only by the functions here, after which all pointers are stale. Before
// a tc program that writes through a pointer, the kernel copies the headers of every shared packet, whoever it is for.
#ifndef FARM_HOOK_H
#define FARM_HOOK_H

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/pkt_cls.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define likely(condition)   __builtin_expect(!!(condition), 1) // the usual way then runs without a jump
#define unlikely(condition) __builtin_expect(!!(condition), 0)

enum hook_limit {
	HEADERS_MASK = 1023, // no header begins further in than this
	PLAIN_BYTES = 54,    // Ethernet, IPv4 and TCP. No frame from a wire is shorter
	PULLED_BYTES = 256,  // as many as mlx5 itself would copy into the first buffer
};

#ifdef FARM_TC

#define FILTER_SECTION "tc"
typedef struct __sk_buff frame_context;

enum tc_limit {
	PLAIN_IPV6_BYTES = 74,
	LONG_WAY_BYTES = HEADERS_MASK + 65, // the longest header that is read whole is shorter than the difference
	MACS_BYTES = 2 * ETH_ALEN,
	TAG_BYTES = 4,
	LARGEST_IP_LENGTH = 0xffff,
};

static __always_inline __u32 arrival_ifindex(const frame_context *ctx)
{
	return ctx->ifindex;
}

static __always_inline __u32 frame_length(const frame_context *ctx)
{
	return ctx->len + (ctx->vlan_present ? TAG_BYTES : 0);
}

static __always_inline __u32 untagged_length(const frame_context *ctx)
{
	return ctx->len;
}

// Returns the value of an IP header's length field. Segments that GRO has joined beyond 64 KiB (BIG TCP) have 0 as
// their length.
static __always_inline __u32 ip_length(const frame_context *ctx, __be16 length_field)
{
	return !length_field && ctx->len > LARGEST_IP_LENGTH ? LARGEST_IP_LENGTH : bpf_ntohs(length_field);
}

static __always_inline long read_frame(frame_context *ctx, __u32 offset, void *to, __u32 bytes)
{
	return bpf_skb_load_bytes(ctx, offset, to, bytes);
}

// Copies the frame's first `bytes`, and puts back the outer VLAN tag that Linux has moved out of the frame.
static __always_inline long copy_frame(frame_context *ctx, __u8 *to, __u64 bytes)
{
	__be16 tag[2] = {ctx->vlan_proto, bpf_htons(ctx->vlan_tci)};
	__u64 rest = bytes - MACS_BYTES - TAG_BYTES;

	if (!ctx->vlan_present)
		return read_frame(ctx, 0, to, bytes);
	asm volatile("" : "+r"(rest)); // else clang checks `bytes`, which tells the verifier nothing of `rest`
	if ((__s64)rest <= 0)
		return -1;
	__builtin_memcpy(to + MACS_BYTES, tag, sizeof(tag));
	return read_frame(ctx, 0, to, MACS_BYTES) ?: read_frame(ctx, MACS_BYTES, to + MACS_BYTES + TAG_BYTES, rest);
}

static __always_inline long write_ethernet(frame_context *ctx, __u32 offset, const void *from, __u32 bytes)
{
	return bpf_skb_store_bytes(ctx, offset, from, bytes, 0);
}

// Writes behind the Ethernet header, and updates the checksum that a card may have computed over those bytes.
static __always_inline long write_frame(frame_context *ctx, __u64 offset, const void *from, __u32 bytes)
{
	return bpf_skb_store_bytes(ctx, offset, from, bytes, BPF_F_RECOMPUTE_CSUM);
}

static __always_inline long resize_frame(frame_context *ctx, __u32 bytes)
{
	return bytes == ctx->len ? 0 : bpf_skb_change_tail(ctx, bytes, 0);
}

// Addresses the frame to this host's `mac`. Also sets the packet type, which Linux has derived from the old address.
static __always_inline long address_to_host(frame_context *ctx, const void *mac)
{
	if (ctx->pkt_type != PACKET_HOST)
		bpf_skb_change_type(ctx, PACKET_HOST);
	return write_ethernet(ctx, 0, mac, ETH_ALEN);
}

// Pulls up to `bytes` into the frame's first buffer, if that has fewer than `needed`. Returns 0 on success.
static __always_inline long pull(frame_context *ctx, __u32 needed, __u32 bytes)
{
	void *data = (void *)(long)ctx->data, *end = (void *)(long)ctx->data_end;
	__u32 length;

	if (likely(data + needed <= end))
		return 0;
	length = ctx->len;
	return end - data < length ? bpf_skb_pull_data(ctx, length < bytes ? length : bytes) : 0;
}

// Makes the fast lane's headers readable, and asks for no more: the first buffer of a large segment often ends with its
// headers, and a pull would copy.
static __always_inline long pull_headers(frame_context *ctx)
{
	if (likely(ctx->protocol == bpf_htons(ETH_P_IP)))
		return pull(ctx, PLAIN_BYTES, PULLED_BYTES);
	if (ctx->protocol == bpf_htons(ETH_P_IPV6))
		return pull(ctx, PLAIN_IPV6_BYTES, PULLED_BYTES);
	return pull(ctx, PULLED_BYTES, PULLED_BYTES);
}

// Makes all headers readable that the long way may parse.
static __always_inline long pull_all_headers(frame_context *ctx)
{
	return pull(ctx, LONG_WAY_BYTES, LONG_WAY_BYTES);
}

// Translates an XDP verdict for tc. A frame that passes goes on to the interface's other tc filters.
static __always_inline int hook_verdict(frame_context *ctx, enum xdp_action verdict)
{
	if (likely(verdict == XDP_PASS))
		return TC_ACT_UNSPEC;
	return verdict == XDP_TX ? bpf_redirect(ctx->ifindex, 0) : TC_ACT_SHOT;
}

#else

#define FILTER_SECTION "xdp.frags"
typedef struct xdp_md frame_context;

// Returns the index of the interface on which the frame came in.
static __always_inline __u32 arrival_ifindex(const frame_context *ctx)
{
	return ctx->ingress_ifindex;
}

// Returns the frame's length, without the further buffers of a jumbo frame.
static __always_inline __u32 frame_length(const frame_context *ctx)
{
	return ctx->data_end - ctx->data;
}

// Returns frame_length() without a VLAN tag that Linux has moved out of the frame. In XDP there is no such tag.
static __always_inline __u32 untagged_length(const frame_context *ctx)
{
	return frame_length(ctx);
}

// Returns the value of an IP header's length field.
static __always_inline __u32 ip_length(const frame_context *ctx, __be16 length_field)
{
	(void)ctx;
	return bpf_ntohs(length_field);
}

// Copies `bytes` at `offset` out of the frame. Returns 0 on success, as do the copy, write and pull functions below.
static __always_inline long read_frame(frame_context *ctx, __u32 offset, void *to, __u32 bytes)
{
	return bpf_xdp_load_bytes(ctx, offset, to, bytes);
}

// Copies the first `bytes` of frame_length().
static __always_inline long copy_frame(frame_context *ctx, __u8 *to, __u64 bytes)
{
	return read_frame(ctx, 0, to, bytes);
}

// Writes into the Ethernet header. `from` and `offset` are even: that halves the stores.
static __always_inline long write_ethernet(frame_context *ctx, __u32 offset, const void *from, __u32 bytes)
{
	void *data = (void *)(long)ctx->data;

	if (data + ETH_HLEN > (void *)(long)ctx->data_end)
		return -1;
	__builtin_memcpy((__u16 *)(data + offset), (const __u16 *)from, bytes);
	return 0;
}

// Writes behind the Ethernet header.
static __always_inline long write_frame(frame_context *ctx, __u64 offset, const void *from, __u32 bytes)
{
	void *at;

	asm volatile("%0 &= %1" : "+r"(offset) : "i"(HEADERS_MASK)); // in assembly, as in cursor_at()
	at = (void *)(long)ctx->data + offset;
	asm volatile("" : "+r"(at)); // as in take()
	if (at + bytes > (void *)(long)ctx->data_end)
		return -1;
	__builtin_memcpy(at, from, bytes);
	return 0;
}

static __always_inline long resize_frame(frame_context *ctx, __u32 bytes)
{
	int growth = bytes - frame_length(ctx);

	return growth ? bpf_xdp_adjust_tail(ctx, growth) : 0;
}

// Addresses the frame to this host, whose interface has the address `mac`.
static __always_inline long address_to_host(frame_context *ctx, const void *mac)
{
	return write_ethernet(ctx, 0, mac, ETH_ALEN);
}

#ifdef FARM_PULL

// Linux 6.18 has this function. A build must name nothing that its kernel lacks, not even weakly: libbpf 1.1 would
// search the kernel's modules for it, and fail without CAP_SYS_ADMIN.
extern int bpf_xdp_pull_data(struct xdp_md *ctx, __u32 bytes) __ksym;

// Pulls the fast lane's headers into the first buffer. A driver may put the whole frame into further buffers, where our
// parsers do not look.
static __always_inline long pull_headers(frame_context *ctx)
{
	__u64 bytes;

	if (likely((void *)(long)ctx->data + PLAIN_BYTES <= (void *)(long)ctx->data_end))
		return 0;
	bytes = bpf_xdp_get_buff_len(ctx);
	bpf_xdp_pull_data(ctx, bytes < PULLED_BYTES ? bytes : PULLED_BYTES);
	return 0;
}

#else

// Does nothing without FARM_PULL. Headers in further buffers stay hidden, and farm_classify_hidden() decides.
static __always_inline long pull_headers(frame_context *ctx)
{
	(void)ctx;
	return 0;
}

#endif

// Does nothing in XDP: a driver's first buffer has all headers that the long way may parse.
static __always_inline long pull_all_headers(frame_context *ctx)
{
	(void)ctx;
	return 0;
}

// Returns the program's result for a verdict: in XDP, the verdict itself.
static __always_inline int hook_verdict(frame_context *ctx, enum xdp_action verdict)
{
	(void)ctx;
	return verdict;
}

#endif
#endif
