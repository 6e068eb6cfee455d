// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// No client waits for a takeover. Every node sees every SYN, so the filter keeps those of other nodes' buckets. When
// one of these buckets becomes ours, the engine gives our stack the SYNs that nobody has answered (cext/syns.h).
//
// A client that sends a further segment of the connection has had an answer: the segment marks its SYN as answered.
#ifndef FARM_REPLAY_H
#define FARM_REPLAY_H

#include "table.h"
#include "lease.h"
#include "forward.h"
#include "fence.h"

enum replay_constant {
	NOTES_MASK = FARM_NOTES - 1,
	SYNS_OF_A_NOTE = 4, // waiting at once; an older one is not found, and may be answered twice
	LAPS_MASK = 63,
	FIRST_HOP = 1, // a trail
	KEPT_HEAD_BYTES = sizeof(struct ethernet) + VLAN_TAGS * sizeof(struct vlan_tag) + sizeof(struct iphdr),
};

// A copy of as much of a kept frame as make_ttl_word() looks at.
struct kept_head {
	__u16 unused; // so that the IP header is aligned
	struct ethernet eth;
	__u8 rest[KEPT_HEAD_BYTES - sizeof(struct ethernet)];
} __attribute__((aligned(4)));

// The program's answers to the engine.
enum replay_result {
	REPLAYED,
	REPLAY_CLOSED,	  // our lease is over
	REPLAY_NOT_OWNER, // the bucket is not ours
	REPLAY_REFUSED,	  // the interface is gone, or does not take it
};

// Returns a bucket's index among the buckets of all groups.
static __always_inline __u32 place_of(__u32 group, __u32 bucket)
{
	return group * FARM_BUCKETS + bucket;
}

// Returns the index in farm_notes for a connection's SYN. A client's connections have one bucket, but different ports.
static __always_inline __u64 note_of(__u32 bucket, __be16 client_port)
{
	__u64 note = bucket << 4 ^ client_port;

	asm volatile("%0 &= %1" : "+r"(note) : "i"(NOTES_MASK)); // in assembly, as in cursor_at()
	return note;
}

// Marks the SYN of the connection `flow` as answered, if we have kept it.
__noinline int farm_mark_answered(__u32 note, __u64 flow)
{
	__u16 *link = &farm_notes.slot[note & NOTES_MASK];

	for (int i = 0; i < SYNS_OF_A_NOTE; i++) {
		__u32 slot = *link;
		struct farm_syn *syn = &farm_syns.slots[(slot - 1) & (FARM_SYN_SLOTS - 1)];

		if (!slot)
			break;
		if (syn->note != (note & NOTES_MASK)) { // the ring has come round
			*link = 0;
			break;
		}
		if (syn->flow == flow) {
			syn->answered = 1;
			*link = syn->earlier;
			break;
		}
		link = &syn->earlier;
	}
	return 0;
}

// Returns CLOCK_BOOTTIME at the first SYN of this tick. Reading the clock for each SYN costs too much.
static __always_inline __u64 tick_time_ns(void)
{
	__u64 jiffy = bpf_jiffies64();

	if (unlikely(*(volatile __u64 *)&farm_syns.jiffy != jiffy)) {
		*(volatile __u64 *)&farm_syns.jiffy_ns = bpf_ktime_get_boot_ns();
		*(volatile __u64 *)&farm_syns.jiffy = jiffy;
	}
	return *(volatile __u64 *)&farm_syns.jiffy_ns;
}

// Keeps a SYN. Not inlined, so that other packets' path stays short. In delivery `directed` one that all nodes have got
// is not kept: the client's next segment may reach another node alone, so nobody here would know that it was answered.
__noinline int farm_keep_syn(frame_context *ctx, __u32 place, __u32 note, __u64 flow)
{
	__u64 size = frame_length(ctx);
	const struct farm_table *t = active_table();
	struct farm_syn *syn;
	__u64 number;
	__u32 slot;

	asm volatile("" : "+r"(size)); // else clang leaves the check out, which the verifier wants to see
	if (size < sizeof(struct ethernet) || size > FARM_SYN_BYTES)
		return 0;
	// A client that sends its SYN again needs an answer to the last one only.
	if (farm_notes.slot[note & NOTES_MASK])
		farm_mark_answered(note, flow);
	if (t->directed && !farm_came_alone(ctx))
		return 0;
	number = __sync_fetch_and_add(&farm_syns.next, 1);
	slot = number & (FARM_SYN_SLOTS - 1);
	syn = &farm_syns.slots[slot];
	*(volatile __u64 *)&syn->at_ns = 0; // until the end: copy_syn() in cext/syns.h does not use the slot meanwhile
	syn->flow = flow;
	syn->ifindex = arrival_ifindex(ctx);
	syn->place = place;
	syn->note = note;
	syn->length = size;
	syn->answered = 0;
	syn->was_sent_on = t->directed && farm_trail_of(ctx);
	syn->earlier = farm_notes.slot[note & NOTES_MASK];
	farm_notes.slot[note & NOTES_MASK] = slot + 1;
	// A flood may fill the ring twice in one tick. With the lap, the slot's time still changes.
	if (!copy_frame(ctx, syn->frame, size))
		*(volatile __u64 *)&syn->at_ns = tick_time_ns() + (number / FARM_SYN_SLOTS & LAPS_MASK);
	return 0;
}

// Notes what a takeover will need of a TCP segment that another node serves.
static __always_inline void watch_segment(frame_context *ctx, __u32 group, int fenced, __u32 bucket, __be16 client_port,
					  int is_syn, __u64 flow)
{
	__u64 note = note_of(bucket, client_port);

	if (unlikely(fenced))
		farm_note_connection(ctx, FARM_FENCED_CONNECTION, flow);
	if (unlikely(is_syn))
		farm_keep_syn(ctx, place_of(group, bucket), note, flow);
	else if (unlikely(farm_notes.slot[note]))
		farm_mark_answered(note, flow);
}

// Delivery `directed`: sends a kept frame to the node that has its bucket now, as if the frame had just come in. That
// node has not seen it: the client sent it only to the node that its neighbour entry names.
static __always_inline int send_kept(struct __sk_buff *skb, const struct farm_table *t, __u32 place, __u32 ifindex)
{
	const struct farm_routes *routes = &farm_targets[place / FARM_BUCKETS & (FARM_GROUPS - 1)];
	__u32 node = *(volatile const __u8 *)&routes->owner[place & (FARM_BUCKETS - 1)];
	__u32 slot = slot_of_interface(t, ifindex), offset;
	struct kept_head head = {};
	union ttl_word word = {};
	__u64 neighbour;

	if (node >= FARM_NODES || node == t->node)
		return REPLAY_NOT_OWNER;
	neighbour = slot < FARM_INTERFACES ? neighbour_at(slot, node) : 0;
	if (!(neighbour & MAC_BITS))
		return REPLAY_REFUSED;
	if (neighbour & READS_TTL) {
		if (bpf_skb_load_bytes(skb, 0, &head.eth, KEPT_HEAD_BYTES))
			return REPLAY_REFUSED;
		offset = make_ttl_word(&head.eth, &head + 1, FIRST_HOP, &word);
		bpf_skb_store_bytes(skb, offset, &word, sizeof(word), 0);
	}
	make_addresses(t, slot, neighbour, FIRST_HOP, &head.eth);
	bpf_skb_store_bytes(skb, 0, &head.eth, 2 * ETH_ALEN, 0);
	return bpf_clone_redirect(skb, ifindex, 0) ? REPLAY_REFUSED : REPLAYED;
}

// Gives the stack a kept frame, as if it had just come in. The engine runs this program by BPF_PROG_TEST_RUN. Lease and
// owner are checked here, at the last moment. cb[0]: struct farm_syn's `place`, cb[1]: the interface.
SEC("tc")
int farm_replay(struct __sk_buff *skb)
{
	const struct farm_table *t = active_table();
	__u32 place = skb->cb[0], ifindex = skb->cb[1];
	__u8 state = bucket_state(place / FARM_BUCKETS, place);

	if (t->directed && state & FARM_SEND_ON && !(state & FARM_OWN))
		return send_kept(skb, t, place, ifindex);
	if (lease_over())
		return REPLAY_CLOSED;
	if (!(state & FARM_OWN))
		return REPLAY_NOT_OWNER;
	for (int i = 0; i < FARM_INTERFACES; i++) {
		if (t->interfaces[i].ifindex == ifindex)
			bpf_skb_store_bytes(skb, 0, t->interfaces[i].mac, ETH_ALEN, 0);
	}
	return bpf_clone_redirect(skb, ifindex, BPF_F_INGRESS) ? REPLAY_REFUSED : REPLAYED;
}

#endif
