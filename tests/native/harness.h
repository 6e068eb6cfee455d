// SPDX-License-Identifier: Apache-2.0
// Runs the filter in an ordinary process. A node has what one kernel would remember. A frame lies in a block of exactly
// its size, so that the sanitizers see every read outside of it.
#ifndef NATIVE_HARNESS_H
#define NATIVE_HARNESS_H

#include <linux/types.h>
#include "farm_abi.h"

enum native_limit {
	LONGEST_FRAME = 4096,
	TAILROOM = 256, // bytes by which a frame can grow
	TUPLE_BYTES = 36,
	ANY_TUPLE = 255,
	NO_BUCKET = 0xffff,
};

// The one TCP socket that a node has. Wire format between driver.c and Python.
struct socket_script {
	__u8 state;	  // BPF_TCP_*; 0: there is no socket
	__u8 tuple_bytes; // 12 (IPv4), 36 (IPv6) or ANY_TUPLE
	__u8 tuple[TUPLE_BYTES];
	__u8 unused[2];
	__u32 snt_isn; // what its SYN-ACK was numbered
	__u32 cookie;  // a listener takes an ACK of this number plus one for the return of its cookie
} __attribute__((packed));

// One frame comes in.
struct request {
	__u32 ifindex;
	__u16 bytes;
	__u8 no_room; // the frame cannot grow
	__u8 unused;
	struct socket_script socket;
} __attribute__((packed));

// What became of it.
struct reply {
	__u8 verdict; // enum xdp_action
	__u8 reason;  // enum farm_reason
	__u16 rule;
	__u16 group;  // whose bitmaps were asked last; NO_BUCKET: none were
	__u16 bucket; // for which bucket
	__u16 bytes;  // of the frame that left
	__u16 unused;
} __attribute__((packed));

// An entry of one of the filter's hash maps: first fragments, and UDP sessions.
struct memory_slot {
	const void *map;
	__u64 key[3];
	__u64 value[2];
	__u32 age; // the node's age when it was written. If the node's age is another one now, the slot is free
};

enum memory_slots {
	MEMORY_SLOTS = 16384,
	MEMORY_PROBES = 16,
};

struct node {
	struct farm_active *active;
	struct farm_table *tables;    // FARM_GENERATIONS
	struct farm_bitmaps *bitmaps; // FARM_GROUPS
	struct farm_routes *routes;   // FARM_GROUPS
	struct farm_macs *macs;
	__u64 *lease;
	__u64 lease_ns;
	struct memory_slot *memory;
	__u32 age;
	__u64 jiffies;
	__u64 boot_ns;
};

// A kept SYN is given to the stack, or to the node that has its bucket now.
struct replay {
	__u32 place;
	__u32 ifindex;
	int refused;   // the interface does not take it
	int inward;    // out: it went to our stack
	__u8 head[12]; // out: what was written over the frame's beginning
};

struct node *node_new(void);

// Sets for all rules what the engine writes: bits of enum farm_guard_bit, and whether anybody has listened.
void guard(__u8 bits, int listened);

// Runs the program that gives a kept SYN to the stack. Returns an enum replay_result: 0 if it was given.
int node_replay(struct node *node, struct replay *replay);

// Gives the node this table, in the generation that was not in use. The node forgets fragments and sessions.
void node_configure(struct node *node, const struct farm_table *table);
void node_forget(struct node *node);

// Classifies a frame by the attached program and by its twin, which must agree. `frame` has LONGEST_FRAME + TAILROOM
// bytes and is replaced by what left. Ends the process if the filter breaks a rule of the kernel's.
struct reply node_classify(struct node *node, const struct request *request, __u8 *frame);

// Shows the meter a connection with made-up segments of both sides.
void node_converse(struct node *node, __u64 seed);
// The same for the connections of one client under a limit, and for a block.
void node_limit(struct node *node, __u64 seed);
void node_block(struct node *node, __u64 seed);

// Runs the lease program; its return value.
int node_renew(struct node *node, struct farm_lease_call *call);

// Ends the process unless the condition holds, in the way that sanitizers and fuzzers understand. `rule` says what must
// hold.
void require(int condition, const char *rule);

#endif
