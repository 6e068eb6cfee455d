// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The pinned maps. For most packets no hash map is asked: one look-up costs as much as everything else.
#ifndef FARM_MAPS_H
#define FARM_MAPS_H

#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>
#include "farm_abi.h"
#include "deadline.h"

// Nearly all are variables, each in a section and so in a map of its own: their addresses are known when the filter is
// loaded. That saves the look-up, and user space maps their memory. User space may write at any time. So the filter
// reads through `volatile` each value that may change, once, and decides by what it has read.

// Which generation of the table is in use. Written by the daemon after the table itself: farm_publish() in
// cext/libbpf.c, which pairs with active_table().
struct farm_active farm_in_use SEC(".data.farm_active") = {.abi = FARM_ABI_VERSION};

// VIPs, rules, interfaces and the hash key, by generation. Written by the daemon.
struct farm_table farm_generations[FARM_GENERATIONS] SEC(".data.farm_tables");

// The state of every bucket, by group. Written by the engine (farm_write_bitmaps() in cext/libbpf.c). A bucket is one
// byte, so a packet sees its old state or its new one, never a mixture.
// The section names the pin, which the next release must find.
struct farm_bitmaps farm_groups[FARM_GROUPS] SEC(".data.farm_planes");

// Delivery `directed`: where frames are sent on to, and by which MAC address. Written by the engine; else unused.
struct farm_routes farm_targets[FARM_GROUPS] SEC(".data.farm_routes");
struct farm_macs farm_neighbours SEC(".data.farm_macs");

// SYNs that may have to be answered here after a takeover. Written by the filter, and marked by the engine.
struct farm_syns farm_syns SEC(".data.farm_syns");
struct farm_notes farm_notes SEC(".data.farm_notes");

// Whom to wake after a takeover. Written by the filter, read by the daemon.
struct farm_connections farm_connections SEC(".data.farm_connections");

// The applications of modules with data. Written by the daemon.
struct farm_fenced farm_fenced SEC(".data.farm_fenced");

// Whether somebody listens behind our buckets. Written by the engine and, as to who has listened, by the filter.
struct farm_guard farm_guard SEC(".data.farm_guard");

// Tells the engine of a rule behind which nobody listens any more.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, FARM_ALARM_BYTES);
} farm_alarms SEC(".maps");

// Packets by rule and reason. Per CPU: XDP runs with bottom halves off, so no atomic operation is needed.
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, FARM_COUNTERS);
	__type(key, __u32);
	__type(value, struct farm_counts);
} farm_counters SEC(".maps");

// Requests that wait, and how the clients of each bucket have fared. A variable; the daemon reads and clears it.
struct farm_meter farm_meter SEC(".data.farm_meter");

// The meter's counters, by rule. The egress program, too, runs with bottom halves off.
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, FARM_COUNTERS);
	__type(key, __u32);
	__type(value, struct farm_traffic);
} farm_traffic SEC(".maps");

// The networks that are refused, and those that never are. Written by the daemon.
struct {
	__uint(type, BPF_MAP_TYPE_LPM_TRIE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, FARM_LISTED);
	__type(key, struct farm_network);
	__type(value, __u8);
} farm_blocked SEC(".maps"), farm_exempt SEC(".maps");

// Blocked single addresses, of which long lists consist. A hash finds them several times faster than a trie.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, FARM_BLOCKED_HOSTS);
	__type(key, struct farm_network);
	__type(value, __u8);
} farm_hosts SEC(".maps");

struct farm_hints farm_hints SEC(".data.farm_hints");

// The limits of each rule, and what each client has used of them.
struct farm_limits farm_limits SEC(".data.farm_limits");

// What became of a fragmented datagram's first fragment: only that one has ports. Touched by fragments alone.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, FARM_FRAGMENTS);
	__type(key, struct farm_fragment);
	__type(value, struct farm_outcome);
} farm_fragments SEC(".maps");

// What is noted of clients in buckets in transition, where no socket here tells whose they are: see struct
// farm_session_ends. Touched for no other bucket.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, FARM_SESSIONS);
	__type(key, struct farm_session_ends);
	__type(value, struct farm_session);
} farm_sessions SEC(".maps");

// Which frames `farmctl debug trace` wants to see. Written by it; a variable, too.
struct farm_watch farm_watch SEC(".data.farm_watch");

// The frames that it gets.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, FARM_SAMPLE_BYTES);
} farm_samples SEC(".maps");

#endif
