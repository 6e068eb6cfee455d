// SPDX-License-Identifier: Apache-2.0
// The filter, compiled for this machine, with stand-ins for the kernel's helpers. They keep the promises of the
// kernel's helpers and no others.
#include "maps.h"
#include "harness.h"

// The run that is under way: what the program was given, and what it has asked for so far.
static struct {
	struct node *node;
	const struct request *request;
	struct bpf_sock *socket;    // looked up and not yet released
	struct farm_counts *counts; // of the rule below
	__u32 counted_rule;
	__u32 countings; // how often it asked for a counter
	__u32 meterings;
	__u32 group; // of the last bucket whose state it read
	__u32 bucket;
	struct farm_sample *reserved;
	struct farm_sample told; // the last sample for a tracer; here a trace is always open
	__u32 tellings;		 // how many samples there were
	int explaining;		 // the twin runs (farm_explain), which must change nothing that lasts
	__u32 alarms;		 // how often it told the engine that nobody listens
	struct replay *replay;
	void *listed;	    // the one list that has every client
	const __u8 *hidden; // the whole frame, if the first buffer is empty
} running;

// The filter's variables are those of the node that it runs on.
#define farm_in_use	 (*running.node->active)
#define farm_generations running.node->tables
#define farm_groups	 running.node->bitmaps
#define farm_targets	 running.node->routes
#define farm_neighbours	 (*running.node->macs)

#include "table.h"

// Notes which bucket a packet fell into, for the oracle. The filter reads every bucket's state through this function.
static inline __u8 seen_bucket_state(__u32 group, __u32 bucket)
{
	running.group = group;
	running.bucket = bucket;
	return bucket_state(group, bucket);
}

#define bucket_state seen_bucket_state
#include "farm.bpf.c"
#undef bucket_state

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#if __has_feature(memory_sanitizer)
#include <sanitizer/msan_interface.h>
#define REQUIRE_INITIALIZED(memory, bytes) __msan_check_mem_is_initialized(memory, bytes)
#else
#define REQUIRE_INITIALIZED(memory, bytes) (void)0
#endif

void require(int condition, const char *rule)
{
	if (condition)
		return;
	fprintf(stderr, "the filter broke a rule: %s\n", rule);
	abort();
}

// Begins a run on `node`. Its deadline is copied, because deadline.h reads that before any macro could redirect it.
static void begin_run(struct node *node)
{
	memset(&running, 0, sizeof(running));
	running.node = node;
	farm_deadline = *node->lease;
	farm_deadline_ns = node->lease_ns;
}

static void *new_block(size_t bytes)
{
	void *block = calloc(1, bytes);

	require(block != NULL, "there is memory");
	return block;
}

struct node *node_new(void)
{
	struct node *node = new_block(sizeof(*node));

	node->active = new_block(sizeof(*node->active));
	node->tables = new_block(sizeof(*node->tables) * FARM_GENERATIONS);
	node->bitmaps = new_block(sizeof(*node->bitmaps) * FARM_GROUPS);
	node->routes = new_block(sizeof(*node->routes) * FARM_GROUPS);
	node->macs = new_block(sizeof(*node->macs));
	node->lease = new_block(sizeof(*node->lease));
	node->memory = new_block(sizeof(*node->memory) * MEMORY_SLOTS);
	node->age = 1;
	return node;
}

void node_configure(struct node *node, const struct farm_table *table)
{
	node->active->generation = 1 - node->active->generation;
	node->tables[node->active->generation] = *table;
	node_forget(node);
}

void node_forget(struct node *node)
{
	node->age++;
}

// The slot of a key: the one that it has, else a free one, else that of another key, which is then forgotten.
static struct memory_slot *slot_of(const void *map, const __u64 *key)
{
	struct node *node = running.node;
	__u64 mixed = (key[0] ^ key[1] * 3 ^ key[2] * 5 ^ (__u64)map) * 0x9e3779b97f4a7c15ULL;
	struct memory_slot *slot = NULL;

	REQUIRE_INITIALIZED(key, sizeof(slot->key));
	for (int i = 0; i < MEMORY_PROBES; i++) {
		slot = &node->memory[((mixed >> 50) + i) % MEMORY_SLOTS];
		if (slot->age != node->age || (slot->map == map && !memcmp(slot->key, key, sizeof(slot->key))))
			break;
	}
	return slot;
}

static void *counts_of(__u32 rule)
{
	if (rule >= FARM_COUNTERS)
		return NULL;
	running.countings++;
	running.counted_rule = rule;
	return running.counts;
}

void *bpf_map_lookup_elem(const void *map, const void *key)
{
	struct memory_slot *slot;
	__u32 index;

	if (map == &farm_fragments || map == &farm_sessions) {
		slot = slot_of(map, key);
		return slot->age == running.node->age && slot->map == map && !memcmp(slot->key, key, sizeof(slot->key))
			   ? slot->value
			   : NULL;
	}
	if (map == &farm_hosts || map == &farm_blocked || map == &farm_exempt)
		return map == running.listed ? running.listed : NULL;
	if (map == &farm_traffic) {
		static struct farm_traffic traffic;

		require(!running.explaining, "the twin measures nothing");
		running.meterings++;
		return &traffic;
	}
	require(map == &farm_counters, "only maps of its own are looked up");
	REQUIRE_INITIALIZED(key, sizeof(index));
	memcpy(&index, key, sizeof(index));
	return counts_of(index);
}

long bpf_map_update_elem(const void *map, const void *key, const void *value, __u64 flags)
{
	size_t bytes = map == &farm_sessions ? sizeof(struct farm_session) : sizeof(struct farm_outcome);
	struct memory_slot *slot;

	require((map == &farm_fragments || map == &farm_sessions) && flags == BPF_ANY, "only these are remembered");
	require(map == &farm_fragments || !running.explaining, "the twin notes no session");
	REQUIRE_INITIALIZED(value, bytes);
	slot = slot_of(map, key);
	slot->map = map;
	memcpy(slot->key, key, sizeof(slot->key));
	memcpy(slot->value, value, bytes);
	slot->age = running.node->age;
	return 0;
}

__u64 bpf_jiffies64(void)
{
	return running.node->jiffies;
}

__u64 bpf_ktime_get_boot_ns(void)
{
	return running.node->boot_ns;
}

__u64 bpf_ktime_get_coarse_ns(void)
{
	return running.node->boot_ns;
}

__u64 bpf_ktime_get_ns(void)
{
	return running.node->boot_ns;
}

void *bpf_ringbuf_reserve(void *map, __u64 bytes, __u64 flags)
{
	static struct farm_alarm alarm;

	if (map == &farm_alarms) {
		require(bytes == sizeof(alarm) && !flags && !running.explaining, "the twin raises no alarm");
		return &alarm;
	}
	require(map == &farm_samples && bytes == sizeof(struct farm_sample) && !flags, "samples go to their ring");
	require(!running.reserved, "every sample is told or discarded");
	running.reserved = new_block(bytes);
	return running.reserved;
}

void bpf_ringbuf_submit(void *record, __u64 flags)
{
	if (record != running.reserved) { // an alarm
		running.alarms++;
		return;
	}
	require(record == running.reserved && !flags, "what is told was reserved");
	REQUIRE_INITIALIZED(record, sizeof(running.told));
	running.told = *running.reserved;
	running.tellings++;
	bpf_ringbuf_discard(record, 0);
}

void bpf_ringbuf_discard(void *record, __u64 flags)
{
	require(record == running.reserved && !flags, "what is discarded was reserved");
	free(running.reserved);
	running.reserved = NULL;
}

static size_t frame_bytes(const struct xdp_md *ctx)
{
	return ctx->data_end - ctx->data;
}

long bpf_xdp_load_bytes(struct xdp_md *ctx, __u32 offset, void *to, __u32 bytes)
{
	const __u8 *frame = running.hidden ? running.hidden : (const __u8 *)ctx->data;
	size_t size = running.hidden ? running.request->bytes : frame_bytes(ctx);

	if (offset > size || bytes > size - offset)
		return -1;
	memcpy(to, frame + offset, bytes);
	return 0;
}

// Puts a frame into a block of its own. Pointers into the old block are stale from here on, as they are in the kernel.
static void replace_frame(struct xdp_md *ctx, const void *bytes, size_t size, size_t kept)
{
	__u8 *block = new_block(size ? size : 1);

	memcpy(block, bytes, kept);
	free((void *)ctx->data);
	ctx->data = (__u64)block;
	ctx->data_end = (__u64)(block + size);
}

long bpf_xdp_adjust_tail(struct xdp_md *ctx, int delta)
{
	size_t before = frame_bytes(ctx);
	long after = (long)before + delta;

	if (after < ETH_HLEN || (delta > 0 && (delta > TAILROOM || running.request->no_room)))
		return -1;
	replace_frame(ctx, (void *)ctx->data, after, (size_t)after < before ? (size_t)after : before);
	return 0;
}

long bpf_skb_store_bytes(struct __sk_buff *skb, __u32 offset, const void *from, __u32 bytes, __u64 flags)
{
	require(skb && !offset && bytes <= sizeof(running.replay->head) && !flags,
		"only the Ethernet header is written");
	REQUIRE_INITIALIZED(from, bytes);
	memcpy(running.replay->head, from, bytes);
	return 0;
}

long bpf_clone_redirect(struct __sk_buff *skb, __u32 ifindex, __u64 flags)
{
	require(skb && ifindex == running.replay->ifindex, "a frame goes to the interface that it came in on");
	running.replay->inward = flags == BPF_F_INGRESS;
	return running.replay->refused ? -1 : 0;
}

// Only guests' frames need these two, which tests/packet/test_guests.py tries with real sockets.
long bpf_skb_load_bytes(const void *skb, __u32 offset, void *to, __u32 bytes)
{
	require(skb && offset <= HEADERS_MASK, "only headers are read");
	memset(to, 0, bytes);
	return -1;
}

long bpf_redirect(__u32 ifindex, __u64 flags)
{
	require(ifindex && flags == BPF_F_INGRESS, "a guest's frame is turned around");
	return TC_ACT_REDIRECT;
}

// Only the fence asks, which tests/packet/test_fence.py tries with real sockets.
__u64 bpf_skb_ancestor_cgroup_id(struct __sk_buff *skb, int level)
{
	require(skb && level > 0, "the root group is nobody's");
	return 0;
}

__u64 bpf_skb_cgroup_id(struct __sk_buff *skb)
{
	return bpf_skb_ancestor_cgroup_id(skb, 1);
}

__s64 bpf_csum_diff(__be32 *from, __u32 from_bytes, __be32 *to, __u32 to_bytes, __u32 seed)
{
	__u64 sum = seed;

	require(!from && !from_bytes && to_bytes % 4 == 0 && to_bytes <= 512, "checksums are taken of whole words");
	for (__u32 i = 0; i < to_bytes / 4; i++)
		sum += to[i];
	sum = (sum & 0xffffffff) + (sum >> 32);
	return (__u32)((sum & 0xffffffff) + (sum >> 32));
}

struct bpf_sock *bpf_skc_lookup_tcp(void *ctx, struct bpf_sock_tuple *tuple, __u32 bytes, __u64 netns, __u64 flags)
{
	const struct socket_script *script = &running.request->socket;

	require(ctx && netns == (__u64)BPF_F_CURRENT_NETNS && !flags, "sockets are looked for in this namespace");
	require(bytes == sizeof(tuple->ipv4) || bytes == sizeof(tuple->ipv6), "a tuple is of IPv4 or of IPv6");
	require(!running.socket, "a socket is released before the next is looked up");
	REQUIRE_INITIALIZED(tuple, bytes);
	if (!script->state)
		return NULL;
	if (script->tuple_bytes != ANY_TUPLE && (script->tuple_bytes != bytes || memcmp(script->tuple, tuple, bytes)))
		return NULL;
	running.socket = new_block(sizeof(*running.socket));
	running.socket->state = script->state;
	return running.socket;
}

struct bpf_sock *bpf_sk_lookup_udp(void *ctx, struct bpf_sock_tuple *tuple, __u32 bytes, __u64 netns, __u64 flags)
{
	return bpf_skc_lookup_tcp(ctx, tuple, bytes, netns, flags);
}

long bpf_sk_release(void *sk)
{
	require(sk && sk == running.socket, "only a socket that was looked up is released");
	free(sk);
	running.socket = NULL;
	return 0;
}

struct tcp_request_sock *bpf_skc_to_tcp_request_sock(void *sk)
{
	static struct tcp_request_sock half_open;

	require(sk && sk == running.socket, "only a socket in hand is looked into");
	if (running.socket->state != BPF_TCP_NEW_SYN_RECV)
		return NULL;
	half_open.snt_isn = running.request->socket.snt_isn;
	return &half_open;
}

long bpf_tcp_check_syncookie(void *sk, void *ip, __u32 ip_bytes, struct tcphdr *tcp, __u32 tcp_bytes)
{
	struct iphdr ipv4;
	struct tcphdr copy;

	require(sk && sk == running.socket && running.socket->state == BPF_TCP_LISTEN, "a listener checks cookies");
	require(ip_bytes == sizeof(struct iphdr) || ip_bytes == sizeof(struct ipv6hdr), "cookies come by IP");
	require(tcp_bytes >= sizeof(copy), "cookies come by TCP");
	memcpy(&ipv4, ip, sizeof(ipv4));
	memcpy(&copy, (__u8 *)ip + ip_bytes - sizeof(copy), sizeof(copy)); // to be sure that it can be read to its end
	memcpy(&copy, tcp, sizeof(copy));
	require(ipv4.version == (ip_bytes == sizeof(struct iphdr) ? 4 : 6), "an IP header is handed over");
	if (copy.syn || copy.rst || !copy.ack)
		return -1;
	return bpf_ntohl(copy.ack_seq) == running.request->socket.cookie + 1 ? 0 : -1;
}

// Runs one of the two programs on a copy of the frame, and leaves what became of it in *ctx.
static __u32 run(int (*program)(struct xdp_md *), struct node *node, const struct request *request, const __u8 *frame,
		 struct xdp_md *ctx)
{
	static struct farm_counts counts;
	int result;

	memset(&counts, 0, sizeof(counts));
	memset(ctx, 0, sizeof(*ctx));
	begin_run(node);
	running.request = request;
	running.counts = &counts;
	running.explaining = program == farm_explain;
	replace_frame(ctx, frame, request->bytes, request->bytes);
	ctx->ingress_ifindex = request->ifindex;
	running.group = running.bucket = NO_BUCKET;
	farm_watch = (struct farm_watch){.open = 1, .verdicts = ~0U, .until_ns = ~0ULL, .frames_a_window = ~0ULL};
	result = program(ctx);
	require(!running.socket, "every socket is released");
	require(!running.reserved, "every sample is told or discarded");
	return result;
}

// A tracer must get one sample, which says what was done and has the frame as it left.
static void check_sample(const struct xdp_md *ctx, const struct reply *reply)
{
	const struct farm_sample *told = &running.told;
	size_t bytes = frame_bytes(ctx);

	require(running.tellings == 1, "a packet is told once");
	require(told->reason == reply->reason && told->rule == reply->rule && told->verdict == reply->verdict,
		"what is told is what was done");
	require(told->length == bytes && told->captured == (bytes < FARM_SAMPLE_HEAD ? bytes : FARM_SAMPLE_HEAD),
		"a sample has the frame's length");
	require(!memcmp(told->head, (void *)ctx->data, told->captured), "a sample shows the frame");
}

static void check_twin(struct node *node, const struct request *request, const __u8 *frame, const struct xdp_md *out,
		       const struct reply *reply)
{
	struct xdp_md ctx;
	__u32 verdict = run(farm_filter, node, request, frame, &ctx);

	require(running.meterings <= (verdict == XDP_PASS && reply->rule), "only what is accepted is measured, once");
	require(verdict == reply->verdict, "the twin tells the verdict");
	require(frame_bytes(&ctx) == frame_bytes(out) && !memcmp((void *)ctx.data, (void *)out->data, frame_bytes(out)),
		"the twin changes the frame alike");
	if (reply->reason == FARM_NOT_VIP) {
		require(!running.countings && !running.tellings, "what is not for a VIP is not counted");
	} else {
		require(running.countings == 1 && running.counted_rule == reply->rule, "a packet is counted once");
		require(running.counts->packets[reply->reason] == 1, "a packet is counted under its reason");
		check_sample(&ctx, reply);
	}
	free((void *)ctx.data);
}

// The same frame behind an empty first buffer: it is dropped if the filter would have classified a client by it.
static void check_hidden(struct node *node, const struct request *request, const __u8 *frame, const struct reply *reply)
{
	struct xdp_md ctx = {.data = (__u64)frame, .data_end = (__u64)frame, .ingress_ifindex = request->ifindex};
	int is_client = (reply->reason >= FARM_FIRST_ACCEPT && reply->reason < FARM_ACCEPT_CLAIM) ||
			reply->reason == FARM_DROP_NOT_OWNER;
	__u32 verdict;

	begin_run(node);
	running.request = request;
	running.explaining = 1;
	running.hidden = frame;
	verdict = farm_explain(&ctx) & 0xff;
	running.hidden = NULL;
	require(verdict == XDP_DROP || !is_client, "hidden headers let no client pass");
	require(verdict == XDP_PASS || reply->reason != FARM_NOT_VIP,
		"hidden headers stop nothing that is not for a VIP");
}

struct reply node_classify(struct node *node, const struct request *request, __u8 *frame)
{
	struct reply reply = {};
	struct xdp_md ctx;
	__u32 told = run(farm_explain, node, request, frame, &ctx);

	require(!running.countings && !running.tellings, "the twin counts and tells nothing");
	reply.verdict = told & 0xff;
	reply.reason = told >> 8 & 0xff;
	reply.rule = told >> 16;
	reply.group = running.group;
	reply.bucket = running.bucket;
	reply.bytes = frame_bytes(&ctx);
	require(reply.reason < FARM_UNDECIDED && reply.rule <= FARM_RULES, "every packet has a reason");
	check_hidden(node, request, frame, &reply);
	check_twin(node, request, frame, &ctx, &reply);
	memcpy(frame, (void *)ctx.data, reply.bytes);
	free((void *)ctx.data);
	return reply;
}

static const struct payload spoken[] = {
    {0, .head = ""},
    {80, .head = "GET /"},
    {200, .head = "HTTP/1.1 503"},
    {9, .head = {0, 0, 0, 4, 1}},	// HTTP/2's SETTINGS ACK
    {517, .head = {22, 3, 1, 2, 0, 1}}, // ClientHello
    {80, .head = {20, 3, 3, 0, 1}},	// ChangeCipherSpec and Finished
    {271, .head = {23, 3, 3, 1, 10}},	// a ticket
    {35, .head = {23, 3, 3, 0, 30}},	// a control frame
    {281, .head = {23, 3, 3, 1, 20}},
};

void node_converse(struct node *node, __u64 seed)
{
	static const __u8 flags[16] = {TCP_SYN, TCP_SYN, TCP_FIN, TCP_RST};
	struct metered m = {.whose = whose_of(1, 0, 0), .hash = stir(0, seed & 0xffff)};
	int has_asked = 0;
	__u32 slot;

	begin_run(node);
	slot = find_wait(m.hash);
	if (slot != NO_SLOT)
		wait_at(slot)->key.word = 0;
	for (int i = 0; i < 64; i++) {
		struct farm_traffic traffic = {};
		int answers = 0;

		seed = stir(seed, i);
		node->boot_ns += 1ULL << (seed >> 32) % 36;
		m.flags = flags[seed >> 1 & 15];
		m.data = spoken[m.flags ? 0 : (seed >> 16) % (sizeof(spoken) / sizeof(*spoken))];
		if (seed & 1) {
			m.sequence += m.data.bytes;
			has_asked |= m.data.bytes > 0;
			follow_client(&m);
			continue;
		}
		m.flags |= TCP_ACK;
		farm_follow_server(&m, &traffic, 0);
		for (int step = 0; step < FARM_WAIT_STEPS; step++)
			answers += traffic.answers[step];
		require(answers <= (has_asked && m.data.bytes), "a request has one answer, which is data");
		has_asked -= answers;
	}
}

void node_limit(struct node *node, __u64 seed)
{
	static const __u8 flags[8] = {TCP_SYN, TCP_SYN, TCP_FIN | TCP_ACK, TCP_RST, TCP_ACK, TCP_ACK, TCP_ACK, TCP_ACK};
	struct farm_client_limit *limit = &farm_limits.by_rule[node->active->generation][1];
	struct metered m = {.whose = whose_of(1, 0, 0), .client = address_of_ipv4(1)};
	struct farm_client *client = NULL;

	begin_run(node);
	*limit = (struct farm_client_limit){2, seed % 3, seed & 4 ? BURST_NS : 0, seed % 7 == 0};
	for (int i = 0; i < 128; i++) {
		__u32 before, counted = 0;

		seed = stir(seed, i);
		node->boot_ns += 1ULL << (seed >> 32) % 38;
		before = client ? open_connections(client, tick_now()) : 0;
		m.hash = (seed >> 8) % (WAYS + 1) << 48; // one connection more than their slots
		m.flags = flags[seed >> 1 & 7];
		m.data.bytes = seed >> 4 & 1;
		m.server_sequence = seed & 1 ? seed >> 5 & 1 : 0;
		running.listed = seed >> 20 & 15 ? NULL : &farm_exempt;
		if (!(seed & 1))
			farm_limit_server(&m);
		else if (is_refused_by_limit(&m, 1, 1))
			require(!limit->is_dry_run && !running.listed, "a dry run and an exemption refuse nobody");
		for (int way = 0; way < WAYS; way++) {
			union tracked known = tracked_at(&farm_limits.tracked[way]);

			counted += known.state == COUNTED && period_of(tick_now()) - period_of(known.tick) <= 1;
		}
		client = find_client(&m, 0);
		require(counted == (client ? open_connections(client, tick_now()) : 0),
			"a client's count does not drift");
		if (seed & 1 && counted > before)
			require(m.server_sequence == 1 &&
				    (limit->is_dry_run || !limit->connections || counted <= limit->connections),
				"only the right ACK opens a connection, and none beyond the limit");
	}
	memset(limit, 0, sizeof(*limit));
	memset(farm_limits.tracked, 0, WAYS * sizeof(*farm_limits.tracked));
	if (client)
		memset(client, 0, sizeof(*client));
}

void node_block(struct node *node, __u64 seed)
{
	struct farm_address client = seed & 1 ? address_of_ipv4(seed) : (struct farm_address){{stir(seed, 1), seed}};
	__u32 hint = is_ipv4(client) ? prefix_hint(client) : site_hint(client);
	__u64 *bits = seed & 2 ? &farm_hints.hosts[host_hint(client).word] : &farm_hints.networks[hint / 64];

	begin_run(node);
	farm_hints.has_hosts = farm_hints.has_networks = 1;
	*bits = ~0ULL;
	require(!is_blocked(client), "a hint alone blocks nobody");
	running.listed = seed & 2 ? (void *)&farm_hosts : &farm_blocked;
	require(is_blocked(client), "a listed client is blocked");
	*bits = farm_hints.has_hosts = farm_hints.has_networks = 0;
}

int node_renew(struct node *node, struct farm_lease_call *call)
{
	int result;

	begin_run(node);
	result = farm_renew(call);
	*node->lease = farm_deadline;
	node->lease_ns = farm_deadline_ns;
	return result;
}

void guard(__u8 bits, int listened)
{
	memset(farm_guard.watch, bits, sizeof(farm_guard.watch));
	memset(farm_guard.listened, listened, sizeof(farm_guard.listened));
}

int node_replay(struct node *node, struct replay *replay)
{
	struct __sk_buff skb = {.cb = {replay->place, replay->ifindex}};

	begin_run(node);
	running.replay = replay;
	return farm_replay(&skb);
}
