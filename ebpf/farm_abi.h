// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// What the filter shares with user space. Three programs read this file: clang (the filter), the C compiler (the Python
// binding) and cffi, which skips the lines that start with '#'. So it has no macros, only enums and structs.
#ifndef FARM_ABI_H
#define FARM_ABI_H

#include <linux/types.h>

enum farm_limit {
	FARM_ABI_VERSION = 6, // raised whenever a pinned map changes its meaning: then a new filter takes fresh maps
	FARM_BUCKETS = 4096,
	FARM_GROUPS = 128,
	FARM_VIPS = 256,
	FARM_RULES = 1000,
	FARM_INTERFACES = 8,
	FARM_NODES = 64,       // node numbers are below it
	FARM_NOBODY = 255,     // in place of a node's number
	FARM_HOPS = 8,	       // how often a frame may be sent on from node to node
	FARM_GENERATIONS = 2,  // of the table: one is read while the other is written
	FARM_FRAGMENTS = 8192, // datagrams whose first fragment we remember
	FARM_REASONS = 32,
	FARM_COUNTERS = 1001, // index 0: VIP traffic that belongs to no rule; 1..1000: the rules
	// Open addressing: a key lies in its home slot or one of the next three, else the table does not hold it. User
	// space draws seeds until this is so. The tables are three slots longer than the homes, so probing never wraps.
	FARM_PROBES = 4,
	FARM_VIP_SHIFT = 54, // homes are the top bits of a 64-bit product: 1024, for IPv4 and for IPv6
	FARM_VIP_SLOTS = 1027,
	FARM_RULE_ROOM = 1024, // a power of two above FARM_RULES
	// A two-level table maps the ports of a VIP and protocol to rules: 512 pages of 128 ports. Equal pages are
	// shared; a rule adds three at most: where its ports begin, where they end, and all between.
	FARM_SERVICES = 512, // VIP and protocol
	FARM_PAGES = 512,
	FARM_PAGE_PORTS = 128,
	FARM_PAGE_SHIFT = 7,
	FARM_PAGE_ROOM = 4096, // different pages; 3 * FARM_RULES + 1 would do
	FARM_FACTORS = 5,
	// One CPU advances jiffies. If a hypervisor stops that CPU, another one steps in after five ticks. So the value
	// that we read may be late by six ticks. The lease ends that much earlier, and so never late.
	FARM_LEASE_MARGIN_TICKS = 6,
	FARM_SAMPLE_HEAD = 160,	     // of a frame: two tags, IPv6 with extension headers, and TCP with options
	FARM_SAMPLE_BYTES = 0x40000, // of the ring that samples wait in
	FARM_SYN_SLOTS = 8192,	 // SYNs of other nodes' buckets that are kept; 14,900 a second for a takeover of 0.55 s
	FARM_SYN_BYTES = 102,	 // of a frame: two tags, IPv6, and TCP with Linux's options. A longer SYN is not kept
	FARM_NOTES = 65536,	 // places in which it is noted where a SYN is kept
	FARM_ALARM_BYTES = 4096, // of the ring that alarms wait in
	FARM_CONNECTIONS = 16384,   // that other nodes serve, and whose clients can be woken
	FARM_FENCED_CGROUPS = 512,  // see struct farm_fenced
	FARM_PROBE_PORT = 0xff00,   // peers' probes come from this port and above
	FARM_PROBE_PLACE = 0x80000, // as the place of a session, beyond all buckets: it is a probe
	FARM_SESSIONS = 65536,	    // of buckets in transition that are remembered: see struct farm_session_ends
	FARM_SESSION_S =
	    180, // seconds after its last datagram in which a session counts; WireGuard's keys live as long
};

// State of a bucket: one byte of the group's bitmaps, so that a move of a bucket is one store and needs no lock.
enum farm_state {
	FARM_OWN = 1,	// ours: accept
	FARM_HELD = 2,	// moved away, its connections may still live here
	FARM_FRESH = 4, // ours, but a live node still has connections of it; only together with FARM_OWN
	// Beside the others or alone, in every bucket that is not just FARM_OWN, once the farm may be `directed`: what
	// reached this node alone and is not accepted here is sent on to the node that struct farm_routes names.
	FARM_SEND_ON = 8,
	// Beside FARM_HELD or FARM_FRESH: the bucket was ours alone before it moved, so the UDP sessions that were open
	// then are here. At most one node has this bit.
	FARM_FORMER = 16,
	// Beside FARM_FRESH: a dead node may have had connections of the bucket, which no node answers.
	FARM_BEREFT = 32,
};

// What of a packet is hashed.
enum farm_affinity {
	FARM_CLIENT_IP,	     // the client's address
	FARM_CLIENT_IP_PORT, // ... and port
	FARM_CLIENT_NETWORK, // the client's /24 (IPv4) or /64 (IPv6)
	FARM_PACKET_ID,	     // the client's address and the packet's identification; IPv4 only
};

// A bit in farm_table.orphans of a VIP's TCP service. That rule then takes all protocols, and its group's owner
// answers neighbours with its own MAC address.
enum farm_vip_flag {
	FARM_FLOATING = 0x8000,
};

// Why a frame is passed, answered, sent on or dropped. The order gives the verdict: not for a VIP, accepted (pass),
// answered or sent on (out through the interface on which it came in), dropped.
enum farm_reason {
	FARM_NOT_VIP,		    // not for a VIP: passed untouched, not counted
	FARM_ACCEPT_OWN,	    // a bucket of ours
	FARM_ACCEPT_FRESH_NEW,	    // a fresh bucket: a new connection, or traffic without connections
	FARM_ACCEPT_FRESH_SOCKET,   // a fresh bucket: the connection's socket, or the UDP session, is here
	FARM_ACCEPT_HELD_SOCKET,    // a bucket that moved away: the connection or UDP session is still here
	FARM_ACCEPT_COOKIE,	    // a bucket in transition: the ACK returns a SYN cookie of ours
	FARM_ACCEPT_CLAIM,	    // somebody else announces a VIP as its own by ARP: farmd says who it is
	FARM_ARP_ANSWERED,	    // an ARP request for a VIP, from a bucket of ours
	FARM_ND_ANSWERED,	    // a Neighbour Solicitation for a VIP, from a bucket of ours
	FARM_SENT_TO_OWNER,	    // directed: a bucket of another node, to which the frame was sent on
	FARM_SENT_TO_PREVIOUS,	    // directed: to another node that had the bucket, and may have the connection
	FARM_ARP_NOT_OWNER,	    // an ARP request for a VIP, from a bucket of another node
	FARM_ND_NOT_OWNER,	    // a Neighbour Solicitation for a VIP, from a bucket of another node
	FARM_ARP_ANNOUNCED,	    // another node of the farm tells neighbours where a VIP is
	FARM_DROP_LEASE_OVER,	    // this node may not serve: its lease is over
	FARM_DROP_NO_RULE,	    // no rule names this protocol and port
	FARM_DROP_NOT_OWNER,	    // a bucket of another node
	FARM_DROP_HELD_NEW,	    // a bucket that moved away: new connection or no connection, the owner takes it
	FARM_DROP_HELD_UNKNOWN,	    // a bucket that moved away: no socket of that connection here
	FARM_DROP_FRESH_UNKNOWN,    // a fresh bucket: the connection lives on the node that had it before
	FARM_DROP_FRAGMENT_UNKNOWN, // a later fragment whose first fragment we have not seen
	FARM_DROP_ICMP_UNKNOWN,	    // an ICMP error about a packet that we did not send, or cannot tell
	FARM_DROP_HEADER_CHAIN,	    // more VLAN tags or IPv6 extension headers than we follow, or hidden headers
	FARM_DROP_MALFORMED,	    // shorter than its headers say, or contradicting itself
	FARM_DROP_NO_INTERFACE,	    // came in on an interface that the tables do not know
	FARM_DROP_NO_ROOM,	    // the frame cannot be made long enough for the answer
	FARM_DROP_HOP_LIMIT,	    // directed: sent on too often already, so the nodes disagree
	FARM_DROP_MAC_UNKNOWN,	    // directed: the node that it belongs to has not told its MAC address yet
	FARM_DROP_NO_LISTENER,	    // a bucket of ours, but nobody listens any more: another node takes it over
	FARM_DROP_BLOCKED,	    // a bucket of ours, but the client is blocked
	FARM_DROP_OVER_LIMIT,	    // a bucket of ours, but the client has too many connections, or opens them too fast
	FARM_UNDECIDED,		    // inside the filter only: go on. Also the number of reasons
	FARM_FIRST_ACCEPT = FARM_ACCEPT_OWN,
	FARM_FIRST_ANSWER = FARM_ARP_ANSWERED,
	FARM_FIRST_SENT = FARM_SENT_TO_OWNER,
	FARM_FIRST_DROP = FARM_ARP_NOT_OWNER,
};

// An address in two words, as it lies in memory. IPv4 addresses are in the form ::ffff:a.b.c.d.
struct farm_address {
	__u64 words[2];
};

// A free slot is all zeros, which no key is: so one comparison tells a hit.
struct farm_ipv4_slot {
	__u32 address; // network order
	__u32 vip;     // 1..FARM_VIPS; 0: the slot is free
};

struct farm_ipv6_slot {
	struct farm_address address;
	__u32 vip;
	__u32 unused[3]; // 32 bytes: to find a slot is a shift then
};

struct farm_rule {
	__u16 number; // 1..FARM_RULES; 0: there is no such rule
	__u8 group : 7;
	__u8 fenced : 1; // the group belongs to one node, and only that one may answer (fence.h)
	__u8 affinity;	 // enum farm_affinity
};

// The number of each port's rule; 0: none.
struct farm_page {
	__u16 rules[FARM_PAGE_PORTS];
};

// A VIP and protocol: the page of every 128 ports.
struct farm_service {
	__u16 pages[FARM_PAGES];
};

struct farm_interface {
	__u32 ifindex; // 0: free
	__u8 mac[6];
	__u8 announced[6]; // where ARP and ND answers say that VIPs are: the virtual MAC, or (directed) its own
};

// What siphash.h makes of the cluster's key: SipHash's state, as far into the first round as it gets without a message,
// and the factors that shorten IPv6 addresses.
struct farm_hash {
	__u64 v0, v1, v2, v3;
	__u64 v1_turned;
	__u64 factors[FARM_FACTORS];
};

// Everything that farm.toml decides. Written whole into the generation that is not in use, then switched to.
struct farm_table {
	struct farm_hash hash;
	__u64 ipv4_seed;
	__u64 ipv6_seed;
	__u64 config_id; // for user space, which tells the generations apart by it
	__u32 marker;	 // the first 4 bytes of the source address of frames that were sent on, as they lie in memory
	__u8 node;	 // our number
	__u8 directed;
	__u8 accept_without_rule;
	__u8 fenced; // whether any rule is
	struct farm_interface interfaces[FARM_INTERFACES];
	struct farm_ipv4_slot ipv4_vips[FARM_VIP_SLOTS];
	struct farm_ipv6_slot ipv6_vips[FARM_VIP_SLOTS];
	struct farm_rule rules[FARM_RULE_ROOM]; // by number; 0 is all zeros
	struct farm_service services[FARM_SERVICES];
	__u16 orphans[FARM_SERVICES]; // the rule of later fragments, which have no ports; 0: their ports decide
	struct farm_page pages[FARM_PAGE_ROOM];
};

struct farm_active {
	__u32 generation;
	__u32 abi; // FARM_ABI_VERSION of who made the maps
};

struct farm_bitmaps {
	__u8 state[FARM_BUCKETS]; // bits of enum farm_state
};

// Delivery `directed`: which node takes what this one does not.
struct farm_routes {
	__u8 owner[FARM_BUCKETS]; // FARM_NOBODY: there is none
	__u8 next[FARM_BUCKETS];  // the holder after us, for a connection that lives on a holder
};

// MAC addresses of the nodes, by our interface: in the first 6 bytes of a word, so that each is read whole. 0: unknown.
struct farm_macs {
	__u64 mac[FARM_INTERFACES][FARM_NODES];
};

struct farm_counts {
	__u64 packets[FARM_REASONS]; // by enum farm_reason
};

// A reason, the node that the frame is sent on to, and the rule that it is counted under (0: none).
struct farm_outcome {
	__u8 reason; // enum farm_reason
	__u8 node;
	__u16 rule;
};

struct farm_fragment {
	struct farm_address client;
	__u32 id;
	__u16 vip;
	__u16 protocol;
};

// The ends of what is noted for a bucket in transition: a UDP session, a TCP connection that NAT passes on, or a TCP
// connection that perhaps no node answers.
struct farm_session_ends {
	struct farm_address client;
	__u16 vip; // its address, folded: see find_session()
	__u16 client_port;
	__u16 vip_port; // both as they lie in the packet
	__u16 protocol;
};

// Anybody can forge a SYN, so a SYN only raises a question. The client's next segment answers it: see nat_claims().
enum farm_whereabouts {
	FARM_HERE = 1,
	FARM_ELSEWHERE = 2, // the client's TCP connection is at another node; what NAT knows here of its port is over
	FARM_SYN_HERE = 3,  // our stack got a SYN, and had no connection of these ports
	FARM_SYN_ELSEWHERE = 4, // the owner got a SYN, though a connection of these ports is here
};

// See farm_is_half_open_elsewhere().
enum farm_half_open_constant {
	FARM_HALF_OPEN_PLACE = 0x80001, // as the place of a session, beyond all buckets
	FARM_HALF_OPEN_S = 4,		// the other node sends its SYN-ACK again after 1 and 3 s
};

struct farm_session {
	__u64 seen_ns;	// CLOCK_BOOTTIME of its last datagram, or of the first time that the segment below came
	__u32 place;	// group * FARM_BUCKETS + bucket
	__u32 sequence; // number of the segment that the client sends again and again; for QUIC see sessions.h
	__u32 syn;	// sequence number of the SYN, for FARM_SYN_HERE and FARM_SYN_ELSEWHERE
	__u16 here;	// enum farm_whereabouts; 0: not here, as far as we know
	__u16 repeats;	// how often the client has sent `sequence` again: see farm_is_unanswered()
};

// A SYN that was dropped because its bucket is another node's.
struct farm_syn {
	__u64 at_ns; // CLOCK_BOOTTIME, early by less than a tick; 0 while it is being written
	__u64 flow;  // the client's address, and both ports
	__u32 ifindex;
	__u32 place; // group * FARM_BUCKETS + bucket
	__u16 note;  // its place in struct farm_notes
	__u8 length;
	__u8 answered; // another segment of the connection came, or we gave the SYN to our stack
	__u8 frame[FARM_SYN_BYTES];
	__u16 earlier;	  // slot + 1 of another client's SYN that waits under the same note; 0: none
	__u8 was_sent_on; // by another node, which has kept it too
};

// A ring: the newest is at next - 1.
struct farm_syns {
	__u64 next;
	__u64 jiffy, jiffy_ns; // the last tick that had a SYN, and CLOCK_BOOTTIME at its first
	__u64 unused[13];      // CPUs write `next` all the time: the slots have cache lines of their own
	struct farm_syn slots[FARM_SYN_SLOTS];
};

// Finds the SYN that a segment follows: slot + 1 of the newest by bucket and client port; 0: none waits there.
struct farm_notes {
	__u16 slot[FARM_NOTES];
};

enum farm_connection_kind {
	FARM_FENCED_CONNECTION = 1,
	FARM_SHARED_CONNECTION = 2, // of any other group; it never takes the slot of a fenced one
};

// A connection that another node serves.
struct farm_connection {
	__u64 flow; // both ends as one number
	struct farm_address client;
	union {
		struct farm_address vip;
		__u32 last_sequence; // once it is over: the number of the client's FIN or RST
	};
	__u16 client_port; // as they lie in the packet
	__u16 vip_port;
	__u32 is_open; // enum farm_connection_kind; 0: it is over
};

struct farm_connections {
	struct farm_connection slots[FARM_CONNECTIONS];
};

// What the fence (fence.h) knows of this server's programs. Control groups are named by id; 0 is none.
struct farm_fenced {
	__u64 cgroups[FARM_FENCED_CGROUPS]; // these may send nothing without a lease; the first 0 ends the list
	__u64 daemon;			    // farmd's own; while it is 0, no client on this server is fenced
	__u64 checks[FARM_GROUPS];	    // by group, that of the scripts that check its application
	__u8 starts[FARM_GROUPS];	    // by group: its application cannot have buckets yet, so the lease is enough
};

// What the filter does with a SYN in a bucket of ours if nobody listens on its port any more. Bits.
enum farm_guard_bit {
	FARM_GUARD_WATCH = 1, // look for a listener at each SYN
	FARM_GUARD_TELL = 2,  // tell the engine, and clear this bit
	FARM_GUARD_HOLD = 4,  // drop the SYN, so that the client is not refused: another node can serve it
};

// By rule.
struct farm_guard {
	__u8 watch[FARM_RULE_ROOM];    // bits of enum farm_guard_bit
	__u8 listened[FARM_RULE_ROOM]; // not 0: somebody has listened here. Of UDP it tells in which jiffy, see guard.h
};

// Nobody listens any more on a port of this rule.
struct farm_alarm {
	__u64 rule;
};

// See meter.h. Deadlines and steps are those of farmd/model/measured/traffic.py.
enum farm_meter_limit {
	FARM_WAITS = 32768,
	FARM_STRIPES = 512, // parts of the waits, of which a sample reads only those that are due
	FARM_STRIPE_WAITS = FARM_WAITS / FARM_STRIPES,
	FARM_PLACES = FARM_GROUPS * FARM_BUCKETS,
	FARM_WORD_BUCKETS = 4, // whose outcomes share a word
	FARM_WAIT_STEPS = 15,
	FARM_DEADLINES = 7,
	FARM_FIRST_DEADLINE_US = 32000,
	FARM_PAUSE_US = 900000,	   // a client that sends again after so long without an answer is streaming
	FARM_WATCHED_US = 2300000, // the last deadline, and time for a sample to see it pass
	FARM_EXPIRY_US = 600000000,
};

// The numbers of a bucket's bits in farm_meter.outcomes. The first two begin a bit for each deadline.
enum farm_outcome_bit {
	FARM_IN_TIME = 0,
	FARM_LATE = FARM_DEADLINES,
	FARM_SERVED = 2 * FARM_DEADLINES,
	FARM_FAILED,
	FARM_OUTCOMES,
};

// Before FARM_DOUBTFUL a slot only remembers its connection until another one needs it.
enum farm_wait_state {
	FARM_IDLE,
	FARM_GREETED,	// the server has answered TLS's ClientHello
	FARM_UNSEEN,	// the client got a SYN-ACK that did not pass the egress program
	FARM_STREAMING, // the two ends do not take turns, as on a WebSocket. That lasts as long as the connection
	FARM_MAY_WAIT,	// the same, and the client has spoken last
	FARM_DOUBTFUL,	// what the server has sent is probably not the answer
	FARM_WAITS_SYN,
	FARM_WAITS_HELLO,
	FARM_WAITS_ANSWER,
	FARM_FIRST_WAITING = FARM_WAITS_SYN,
};

// Read and written as one word, so that no connection gets another one's time.
union farm_wait_key {
	__u64 word;
	struct {
		__u32 since_us; // CLOCK_BOOTTIME; it wraps long after FARM_EXPIRY_US
		__u16 tag;	// of the connection's hash; never 0
		__u8 state;	// enum farm_wait_state
		__u8 greeting;	// from a TLS handshake to the first answer: 1 to 3, or the last ticket's size in blocks
	};
};

struct farm_wait {
	union farm_wait_key key;
	__u32 sequence; // where the client's data ends
	__u32 whose;	// rule * FARM_PLACES + group * FARM_BUCKETS + bucket
};

struct farm_meter {
	struct farm_wait waits[FARM_WAITS];
	__u64 outcomes[FARM_PLACES / FARM_WORD_BUCKETS]; // since the previous sample
	__u8 has_outcomes[FARM_GROUPS];
	__u8 is_active[FARM_GROUPS];	// a client has connected or sent data
	__u8 is_due[FARM_STRIPES];	// a wait in it may have a deadline to pass
	__u8 is_unseen[FARM_RULE_ROOM]; // by rule: nothing has left since a connection was FARM_UNSEEN
	__u64 sampled_us;		// from here on only user space writes
	__u32 overdue[FARM_GROUPS];	// requests that have passed the last deadline since the previous sample
	__u32 samples;
	__u32 is_off;
};

// See RuleTraffic in farmd/model/measured/traffic.py.
struct farm_traffic {
	__u64 connections;
	__u64 bytes_in;
	__u64 bytes_out;
	__u64 resets;
	__u64 statuses;
	__u64 errors;
	__u64 waited_us;
	__u64 answers[FARM_WAIT_STEPS];
};

// See blocks.h and client_limits.h.
enum farm_refusal_limit {
	FARM_LISTED = 0x100000, // networks in a trie, which takes memory only for those that it has
	FARM_BLOCKED_HOSTS = 0x40000,
	FARM_HOST_HINT_WORDS = 0x8000,
	FARM_HINT_BITS = 22,
	FARM_HINT_WORDS = 0x10000, // 2^FARM_HINT_BITS / 64
	FARM_TRACKED = 0x20000,	   // connections under a limit
	FARM_CLIENTS = 0x8000,
	FARM_TICK_SHIFT = 30,  // from nanoseconds of CLOCK_MONOTONIC to ticks of about a second
	FARM_PERIOD_SHIFT = 7, // from ticks to periods of 137 s
};

// Any higher number is the id of a limit, and lists the clients that are exempt from it.
enum farm_list {
	FARM_LIST_BLOCKED,
	FARM_LIST_NODES,
};

// A key of a trie: see network_key().
struct farm_network {
	__u32 prefix_bits;
	__u32 list;
	struct farm_address address;
};

// A client whose bits are 0 is not blocked.
struct farm_hints {
	__u32 has_hosts;
	__u32 has_networks;
	__u64 hosts[FARM_HOST_HINT_WORDS]; // a Bloom filter
	__u64 networks[FARM_HINT_WORDS];
};

struct farm_client_limit {
	__u32 id;	   // rules with the same id count together; 0: the rule has no limit
	__u32 connections; // 0: any number
	__u32 interval_ns; // between new connections, in the long run
	__u32 is_dry_run;
};

// How often clients have tried to exceed a limit.
struct farm_excess {
	__u64 connections;
	__u64 rate;
};

struct farm_client {
	__u64 key;     // a hash of `address` and `limit`; 0: the slot is free
	__u64 open[2]; // for even and odd periods: period << 32 | connections on which the server has last sent in it
	__u64 paid_until_ns; // each new connection adds its limit's interval
	__u64 address;	     // the first word of an IPv6 address, or the second of an IPv4 address
	__u32 limit;
	__u32 excess;
};

struct farm_limits {
	struct farm_client_limit by_rule[FARM_GENERATIONS][FARM_RULE_ROOM]; // written with each table
	struct farm_excess excess[FARM_RULE_ROOM];
	__u64 tracked[FARM_TRACKED];
	struct farm_client clients[FARM_CLIENTS];
};

// See proof.h.
enum farm_proof_constant {
	FARM_PROOF_TYPE = 0x88b6,      // IEEE's second EtherType for local use
	FARM_PROOF_MAGIC = 0x6d726166, // "farm"
	FARM_PROOF_MARK = 0x4804fa12,  // SO_MARK of frames that are meant for the fence
};

// What follows the Ethernet header of a frame of FARM_PROOF_TYPE.
struct farm_proof {
	__u32 magic;
	__u32 stamped; // 0 as it is sent
};

enum farm_lease_verb {
	FARM_LEASE_READ,
	FARM_LEASE_WRITE,
};

// The argument of the lease program, handed over by BPF_PROG_TEST_RUN and given back with left_ns filled in.
struct farm_lease_call {
	__u64 deadline_ns; // CLOCK_BOOTTIME; 0 closes at once
	__u64 tick_ns;	   // length of a jiffy
	__s64 left_ns;	   // what is left of the lease; 0 or less: over
	__u64 verb;	   // enum farm_lease_verb
};

// What `farmctl debug trace` wants to see. The tracer writes `open` last. After until_ns the filter closes it by
// itself.
struct farm_watch {
	__u32 open;	// 0: nobody looks
	__u32 verdicts; // those that are wanted: bit N for number N of the kernel's enum xdp_action
	__u64 until_ns; // CLOCK_MONOTONIC
	struct farm_address client_mask;
	struct farm_address client; // under the mask
	struct farm_address vip;    // zero: any
	__u64 frames_a_window;	    // at most so many in a tenth of a second
	__u64 window;		    // which tenth of a second `used` counts; from here on only the filter writes
	__u64 used;
	__u64 suppressed; // frames that came when no more were allowed
};

// One frame as it left the filter.
struct farm_sample {
	__u64 at_ns;	// CLOCK_MONOTONIC
	__u32 reason;	// enum farm_reason
	__u32 rule;	// 0: none
	__u32 verdict;	// enum xdp_action
	__u32 length;	// without what lies in further buffers of a jumbo frame
	__u32 captured; // bytes of it in `head`
	__u32 ifindex;
	__u8 head[FARM_SAMPLE_HEAD];
};

#endif
