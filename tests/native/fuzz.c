// SPDX-License-Identifier: Apache-2.0
// Checks what must hold for every frame, whatever is in it. Each frame comes to all nodes of a farm, and each bucket
// belongs to one of them. The first bytes of the input choose the farm, the rest is the frames.
#include <linux/if_ether.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include "harness.h"

enum fuzz_limit {
	NODES = 3,
	SPLITS = 8, // ways of sharing the buckets out; in the odd ones, buckets are in transition
	VARIANTS = 16,
	HEAD_BYTES = 8,
	MAX_FRAMES = 8,
	SPAN = 2047, // of a frame's length
	IFINDEX = 2,
	LISTEN = 10, // BPF_TCP_LISTEN
	VERDICT_DROP = 1,
	VERDICT_PASS = 2,
	VERDICT_TX = 3,
};

// tests/native/build.py writes the tables: a struct farm_table each.
__asm__(".pushsection .rodata\n.balign 8\nvariants:\n.incbin \"" VARIANTS_FILE "\"\nvariants_end:\n.popsection\n");
extern const struct farm_table variants[], variants_end[];

// One farm for each table.
static struct farm {
	struct node *all_own;	// owns every bucket
	struct node *all_fresh; // has just got every bucket
	struct node *closed;	// owns every bucket, but its lease is over
	struct node *nodes[NODES];
	const struct farm_table *table;
} farms[VARIANTS];

static struct farm_bitmaps splits[SPLITS][NODES][FARM_GROUPS];
static struct farm_bitmaps directed_splits[SPLITS][NODES][FARM_GROUPS]; // the same in delivery `directed`
static struct farm_routes routes[SPLITS][NODES][FARM_GROUPS];
static struct farm_macs macs; // the nodes' addresses; that of the last node is not known
static unsigned int farm_count;

static uint32_t draw(uint32_t *state)
{
	*state = *state * 1664525 + 1013904223;
	return *state >> 16;
}

// Tells every node of a directed farm who owns the bucket, and the owner which node holds its older connections.
static void direct(int split, int group, int bucket, uint32_t owner, uint32_t holder)
{
	for (uint32_t node = 0; node < NODES; node++) {
		uint8_t state = splits[split][node][group].state[bucket];
		struct farm_routes *known = &routes[split][node][group];

		directed_splits[split][node][group].state[bucket] = state == FARM_OWN ? state : state | FARM_SEND_ON;
		known->owner[bucket] = owner;
		known->next[bucket] = node == owner ? holder : FARM_NOBODY;
	}
}

// Every bucket has one owner. In transition another node holds its connections.
static void share_out(int split)
{
	uint32_t state = split + 1;

	for (int group = 0; group < FARM_GROUPS; group++) {
		for (int bucket = 0; bucket < FARM_BUCKETS; bucket++) {
			uint32_t owner = draw(&state) % NODES, moving = split & 1 && draw(&state) & 1;
			uint32_t before = (owner + 1 + draw(&state) % (NODES - 1)) % NODES;

			splits[split][owner][group].state[bucket] = moving ? FARM_OWN | FARM_FRESH : FARM_OWN;
			if (moving) {
				splits[split][before][group].state[bucket] = FARM_HELD;
				splits[split][draw(&state) & 1 ? owner : before][group].state[bucket] |= FARM_FORMER;
			}
			direct(split, group, bucket, owner, moving ? before : FARM_NOBODY);
		}
	}
}

static struct node *make_node(const struct farm_table *table, uint8_t state, uint64_t lease)
{
	struct node *node = node_new();

	node_configure(node, table);
	node->jiffies = 1000;
	*node->lease = lease;
	memset(node->bitmaps, state, sizeof(*node->bitmaps) * FARM_GROUPS);
	return node;
}

int LLVMFuzzerInitialize(int *argc, char ***argv)
{
	(void)argc;
	(void)argv;
	farm_count = variants_end - variants;
	require(farm_count && farm_count <= VARIANTS, "there are tables");
	for (int split = 0; split < SPLITS; split++)
		share_out(split);
	for (int node = 0; node < NODES - 1; node++)
		macs.mac[0][node] = 0x0200000002ULL | (uint64_t)(node + 1) << 40;
	macs.mac[0][0] |= 1ULL << 48; // it finds a trail in the TTL; the second node is of an older release
	for (unsigned int i = 0; i < farm_count; i++) {
		farms[i].table = &variants[i];
		farms[i].all_own = make_node(&variants[i], FARM_OWN, 2000);
		farms[i].all_fresh = make_node(&variants[i], FARM_OWN | FARM_FRESH | FARM_BEREFT, 2000);
		farms[i].closed = make_node(&variants[i], FARM_OWN, 1000);
		for (int k = 0; k < NODES; k++) {
			farms[i].nodes[k] = make_node(&variants[i], 0, 1001);
			free(farms[i].nodes[k]->bitmaps); // it has a share instead
			free(farms[i].nodes[k]->routes);
			farms[i].nodes[k]->bitmaps = splits[0][k];
			farms[i].nodes[k]->routes = routes[0][k];
			farms[i].nodes[k]->tables[farms[i].nodes[k]->active->generation].node = k;
			*farms[i].nodes[k]->macs = macs;
		}
	}
	return 0;
}

// Whether a frame has the EtherType and magic number that the filter stamps (ebpf/proof.h).
static int is_proof(const __u8 *frame, size_t bytes)
{
	static const __u8 begin[] = {FARM_PROOF_TYPE >> 8, FARM_PROOF_TYPE & 0xff, 'f', 'a', 'r', 'm'};

	for (size_t at = 12; at <= 20 && at + sizeof(begin) <= bytes; at += 4) {
		if (!memcmp(frame + at, begin, sizeof(begin)))
			return 1;
	}
	return 0;
}

static int served(struct reply reply)
{
	if (reply.verdict == VERDICT_PASS) // each node hears who else claims a VIP
		return reply.reason != FARM_NOT_VIP && reply.reason != FARM_ACCEPT_CLAIM;
	return reply.reason == FARM_ARP_ANSWERED || reply.reason == FARM_ND_ANSWERED;
}

// Under the interface's own address: only the TTL and IPv4's checksum change, and the TTL counts hops.
static void check_unmarked(const uint8_t *in, const uint8_t *out, size_t bytes)
{
	const uint8_t last_hop = 176 - 2 * FARM_HOPS;
	size_t ip = ETH_HLEN, ttl;
	int ipv4;

	while (in[ip - 2] == 0x81 || in[ip - 2] == 0x88)
		ip += 4;
	ipv4 = in[ip - 2] == 0x08;
	ttl = ip + (ipv4 ? 8 : 7);
	require(out[ttl] >= last_hop && out[ttl] < 176, "hops are counted up to the bound");
	require(in[ttl] < last_hop || in[ttl] >= 176 || out[ttl] / 2 < in[ttl] / 2, "each hop counts");
	for (size_t at = 2 * ETH_ALEN; at < bytes; at++)
		require(in[at] == out[at] || at == ttl || (ipv4 && at / 2 == ttl / 2 + 1), "all else is untouched");
}

static void check_marked(const uint8_t *in, const uint8_t *out, size_t bytes, const struct farm_table *table)
{
	require(!memcmp(out + ETH_ALEN, &table->marker, sizeof(table->marker)), "it is marked for an older node");
	require((out[11] & 0x7f) && (out[11] & 0x7f) <= FARM_HOPS, "hops are counted up to the bound");
	require(memcmp(in + ETH_ALEN, &table->marker, sizeof(table->marker)) || (in[11] & 0x7f) < (out[11] & 0x7f),
		"each hop counts");
	require(!memcmp(in + 2 * ETH_ALEN, out + 2 * ETH_ALEN, bytes - 2 * ETH_ALEN), "all else is untouched");
}

// What a frame may become: untouched; or readdressed to the interface; or an answer that comes from the interface.
static void check_frame(const struct reply *reply, const struct request *request, const uint8_t *in, const uint8_t *out,
			const struct farm_table *table)
{
	const uint8_t *mac = table->interfaces[0].mac;
	const uint8_t all_nodes[] = {0x33, 0x33, 0, 0, 0, 1};

	if (reply->reason == FARM_SENT_TO_OWNER || reply->reason == FARM_SENT_TO_PREVIOUS) {
		require(reply->verdict == VERDICT_TX && table->directed, "only directed farms send on");
		require(reply->bytes == request->bytes, "the length stays");
		if (!memcmp(out, &macs.mac[0][0], ETH_ALEN)) {
			require(!memcmp(out + ETH_ALEN, mac, ETH_ALEN), "it comes from the interface");
			check_unmarked(in, out, reply->bytes);
		} else {
			check_marked(in, out, reply->bytes, table);
		}
		require(request->ifindex == IFINDEX, "nothing is sent on by a foreign interface");
		return;
	}
	if (reply->verdict == VERDICT_TX) {
		require(reply->reason == FARM_ARP_ANSWERED || reply->reason == FARM_ND_ANSWERED, "only answers leave");
		require(!memcmp(out + ETH_ALEN, mac, ETH_ALEN), "an answer comes from the interface");
		require(!memcmp(out, in + ETH_ALEN, ETH_ALEN) || !memcmp(out, all_nodes, ETH_ALEN) ||
			    (!memcmp(in + ETH_ALEN, &table->marker, sizeof(table->marker)) && !(out[0] & 1)),
			"an answer goes to who asked");
		require(request->ifindex == IFINDEX, "no answer on a foreign interface");
		return;
	}
	if (reply->verdict == VERDICT_PASS)
		require(reply->bytes == request->bytes, "the length stays");
	if (reply->reason == FARM_NOT_VIP) {
		require(reply->verdict == VERDICT_PASS, "other traffic passes");
		require(!memcmp(in, out, reply->bytes) || is_proof(in, reply->bytes), "other traffic is untouched");
	} else if (reply->verdict == VERDICT_PASS) {
		require(reply->reason < FARM_FIRST_ANSWER, "only an accepted frame passes");
		require(!memcmp(out, mac, ETH_ALEN), "an accepted frame is for the interface");
		require(!memcmp(in + ETH_ALEN, out + ETH_ALEN, reply->bytes - ETH_ALEN), "all else is untouched");
	} else {
		require(reply->verdict == VERDICT_DROP && reply->reason >= FARM_FIRST_DROP, "the rest is dropped");
	}
}

static struct reply classify(struct node *node, const struct request *request, const uint8_t *frame)
{
	static uint8_t out[LONGEST_FRAME + TAILROOM];
	struct reply reply;

	memcpy(out, frame, request->bytes);
	reply = node_classify(node, request, out);
	check_frame(&reply, request, frame, out, &node->tables[node->active->generation]);
	return reply;
}

// Gives a frame to all nodes: one must serve it, or none. `socket_at`: the node that has a socket for it; NODES: none
// has.
static void check_farm(struct farm *farm, int settled, struct request request, const uint8_t *frame, int socket_at)
{
	const struct socket_script script = request.socket, none = {};
	struct reply own, fresh, closed;
	int answers = 0;

	request.socket = none;
	own = classify(farm->all_own, &request, frame);
	fresh = classify(farm->all_fresh, &request, frame);
	closed = classify(farm->closed, &request, frame);
	require((own.reason == FARM_NOT_VIP) == (closed.reason == FARM_NOT_VIP),
		"the lease does not say what a VIP is");
	require(!served(closed), "nothing is served after the lease");
	for (int k = 0; k < NODES; k++) {
		request.socket = k == socket_at ? script : none;
		answers += served(classify(farm->nodes[k], &request, frame));
	}
	if (farm->table->directed && own.verdict == VERDICT_TX &&
	    !memcmp(frame, farm->table->interfaces[0].mac, ETH_ALEN)) {
		require(answers, "a question to one node is answered"); // here all nodes have that address
		return;
	}
	if (settled) {
		require(answers == served(own), "exactly one node serves what the farm serves");
		return;
	}
	if (socket_at < NODES && fresh.reason == FARM_ACCEPT_FRESH_NEW)
		return; // a SYN on the ports of a stale connection goes to both
	require(answers <= 1, "never do two nodes serve a frame");
	if (served(fresh))
		require(answers == 1, "what opens is served, also while its bucket moves");
}

// A node that looks for listeners decides as one that does not, or leaves the client to other nodes.
static void check_guard(struct farm *farm, const struct request *request, const uint8_t *frame)
{
	struct reply plain = classify(farm->all_own, request, frame), guarded;

	for (int listened = 0; listened < 2; listened++) {
		for (int bits = FARM_GUARD_WATCH; bits < 8; bits += 2) {
			guard(bits, listened);
			guarded = classify(farm->all_own, request, frame);
			require(guarded.reason == plain.reason ||
				    (listened && bits & FARM_GUARD_HOLD && guarded.reason == FARM_DROP_NO_LISTENER),
				"only where somebody has listened is a client left to others");
		}
	}
	guard(0, 0);
}

// A kept SYN reaches our stack only if the bucket is ours at this moment.
static void check_replay(struct farm *farm, struct node *node, const uint8_t *head, int directed)
{
	struct replay replay = {.place = head[4] | head[5] << 8, .ifindex = head[2] & 1 ? 99 : IFINDEX};
	const uint8_t state = node->bitmaps[replay.place / FARM_BUCKETS].state[replay.place % FARM_BUCKETS];
	const int open = *node->lease > node->jiffies;
	int done;

	replay.refused = head[2] >> 2 & 1;
	done = !node_replay(node, &replay);
	require(!done || !replay.refused, "what the interface refuses is not done");
	if (done && replay.inward)
		require(open && state & FARM_OWN, "only what is ours is given to our stack");
	if (done && !replay.inward)
		require(directed && state & FARM_SEND_ON && !(state & FARM_OWN) &&
			    !memcmp(replay.head + ETH_ALEN, &farm->table->marker, sizeof(farm->table->marker)),
			"only in a directed farm is it sent on, and marked");
	require(done || replay.refused || !open || !(state & FARM_OWN), "what is ours is answered");
}

// A lease never ends late, and the lease program says truly how much of it is left.
static void check_lease(struct node *node, const uint8_t *head)
{
	static const uint64_t ticks[] = {1000000, 4000000, 10000000, 3333333};
	struct farm_lease_call call = {.verb = FARM_LEASE_WRITE, .tick_ns = ticks[head[0] & 3]};
	uint64_t given, left;

	memcpy(&node->boot_ns, head, 6);
	memcpy(&call.deadline_ns, head + 1, 6);
	given = call.deadline_ns > node->boot_ns ? call.deadline_ns - node->boot_ns : 0;
	require(!node_renew(node, &call), "the lease can be written");
	left = *node->lease > node->jiffies ? *node->lease - node->jiffies : 0;
	require(!left || (left + FARM_LEASE_MARGIN_TICKS) * call.tick_ns <= given, "the jiffy is early, never late");
	require(left + FARM_LEASE_MARGIN_TICKS + 1 > given / call.tick_ns, "the clock is read only in the margin");
	require(call.left_ns == (int64_t)given, "what is left is told");
	require(node->lease_ns == call.deadline_ns, "the exact end is kept");
}

static void run_frames(struct farm *farm, const uint8_t *head, const uint8_t *data, size_t size, int socket_at)
{
	const int split = head[1] % SPLITS;

	node_forget(farm->all_own);
	node_forget(farm->all_fresh);
	node_forget(farm->closed);
	for (int k = 0; k < NODES; k++) {
		node_forget(farm->nodes[k]);
		farm->nodes[k]->bitmaps = farm->table->directed ? directed_splits[split][k] : splits[split][k];
		farm->nodes[k]->routes = routes[split][k];
	}
	for (int i = 0; i < MAX_FRAMES && size > 2; i++) {
		struct request request = {.ifindex = head[2] & 1 ? 99 : IFINDEX, .no_room = head[2] >> 1 & 1};
		size_t length = (data[0] | data[1] << 8) & SPAN;

		data += 2;
		size -= 2;
		request.bytes = length < size ? length : size;
		if (request.bytes >= ETH_HLEN) { // the kernel hands over no less
			request.socket.state = head[3] % 14;
			request.socket.tuple_bytes = ANY_TUPLE;
			memcpy(&request.socket.snt_isn, head + 4, 3); // the last byte says where the socket is
			request.socket.cookie = request.socket.snt_isn;
			check_farm(farm, !(split & 1), request, data, socket_at);
			check_guard(farm, &request, data);
		}
		data += request.bytes;
		size -= request.bytes;
	}
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
	struct farm *farm;

	if (size < HEAD_BYTES)
		return 0;
	farm = &farms[data[0] % farm_count];
	run_frames(farm, data, data + HEAD_BYTES, size - HEAD_BYTES, NODES);
	run_frames(farm, data, data + HEAD_BYTES, size - HEAD_BYTES, data[7] % NODES);
	for (int k = 0; k < NODES; k++)
		check_replay(farm, farm->nodes[k], data, farm->table->directed);
	check_replay(farm, farm->closed, data, farm->table->directed);
	node_converse(farm->closed, size << 16 | data[size / 2] << 8 | data[size - 1]);
	node_limit(farm->closed, size << 16 | data[size / 2] << 8 | data[size - 1]);
	node_block(farm->closed, size << 8 | data[size - 1]);
	check_lease(farm->closed, data);
	*farm->closed->lease = farm->closed->jiffies;
	farm->closed->lease_ns = farm->closed->boot_ns; // both clocks have just reached the end
	return 0;
}
