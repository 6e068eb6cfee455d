// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Guests: containers and virtual machines on a macvlan of a service interface. What they send leaves through that
// interface and reaches every node but this one, and no switch sends this node's answers back to them. So the program
// at the interface's exit turns around what belongs here:
//
//   from a guest   a question for a VIP (ARP, ND)      is answered at once
//                  a packet that this node serves      goes to the stack
//                  its answer to the question below    goes to the stack
//   to a guest     a packet from a VIP                 goes to the guest
//                  a question for its MAC address      goes to the guest, too
//
// Nothing else is turned around: a macvlan keeps its guests away from the host's own address, and that stays so.
// A filter in a driver does not see what is turned around, so lease and bucket are checked here.
#ifndef FARM_GUESTS_H
#define FARM_GUESTS_H

#include <linux/pkt_cls.h>
#include "transport.h"

enum guest_constant {
	GUESTS = 4096,
	GUEST_IS_HERE_NS = 1000000000, // after its last frame. Later it may have migrated, and the wire gets a copy
	ICMP4_ECHO = 8,
	ICMP6_ECHO = 128,
};

// These three are not pinned: a new filter learns them from each guest's next frame.
__u32 has_guests SEC(".data.guests");

// When a guest last sent to a VIP (CLOCK_BOOTTIME), by its MAC address.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, GUESTS);
	__type(key, __u64);
	__type(value, __u64);
} guest_times SEC(".maps");

// A guest's MAC address, by its IP address.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, GUESTS);
	__type(key, struct farm_address);
	__type(value, __u64);
} guest_macs SEC(".maps");

// A copy of a frame's first bytes. A guest's headers need not lie in the first buffer. And before a program that writes
// to frames in place, the kernel would copy every TCP segment that leaves.
struct head {
	__u16 unused; // so that the IP header is aligned
	struct ethernet eth;
	union {
		struct arp arp;
		struct iphdr ipv4;
		struct ipv6hdr ipv6;
	};
	struct nd_solicitation question; // if it is one
	struct nd_source source;
} __attribute__((aligned(8)));

// Fills `h`, which is all zeros, as far as the frame goes. Returns 0 if it is neither ARP nor IP.
static __always_inline int read_head(struct __sk_buff *skb, struct head *h)
{
	if (bpf_skb_load_bytes(skb, 0, &h->eth, sizeof(h->eth) + sizeof(h->arp)))
		return 0;
	if (h->eth.type == bpf_htons(ETH_P_ARP))
		return h->arp.hardware == bpf_htons(ARP_ETHERNET) && h->arp.protocol == bpf_htons(ETH_P_IP);
	if (h->eth.type != bpf_htons(ETH_P_IPV6))
		return h->eth.type == bpf_htons(ETH_P_IP);
	if (bpf_skb_load_bytes(skb, ETH_HLEN, &h->ipv6, sizeof(h->ipv6)))
		return 0;
	if (h->ipv6.nexthdr == IPPROTO_ICMPV6 && h->ipv6.hop_limit == ND_HOP_LIMIT) {
		bpf_skb_load_bytes(skb, ETH_HLEN + sizeof(h->ipv6), &h->question, sizeof(h->question));
		bpf_skb_load_bytes(skb, ETH_HLEN + sizeof(h->ipv6) + sizeof(h->question), &h->source,
				   sizeof(h->source));
	}
	return 1;
}

// Records the MAC address of the guest with this IP `address`, and when that guest last sent.
static __always_inline void note_guest(const struct head *h, struct farm_address address)
{
	__u64 mac = mac_number(h->eth.from), now_ns = bpf_ktime_get_boot_ns();
	__u64 *seen_ns = bpf_map_lookup_elem(&guest_times, &mac);
	__u64 *stored_mac = bpf_map_lookup_elem(&guest_macs, &address);

	if (seen_ns)
		*seen_ns = now_ns;
	else
		bpf_map_update_elem(&guest_times, &mac, &now_ns, BPF_ANY);
	if (!stored_mac || *stored_mac != mac)
		bpf_map_update_elem(&guest_macs, &address, &mac, BPF_ANY);
	if (!has_guests)
		has_guests = 1;
}

// Addresses a frame that is turned around. Its source is nobody's: a bridge above the interface would else look for the
// guest on the wire.
static __always_inline void address_inward(struct __sk_buff *skb, const struct farm_table *t, const void *to)
{
	__u16 addresses[6] = {0, 0, 0, t->marker, t->marker >> 16, t->node};

	copy_mac(addresses, to);
	bpf_skb_store_bytes(skb, 0, addresses, sizeof(addresses), 0);
}

// Turns the frame around, as if it had come in for `to`. Returns the verdict.
static __always_inline int send_inward(struct __sk_buff *skb, const struct farm_table *t, const void *to)
{
	address_inward(skb, t, to);
	return bpf_redirect(skb->ifindex, BPF_F_INGRESS);
}

// Turns a copy of the frame around, as if it had come in for `to`. The frame itself goes on as it was.
static __always_inline void copy_inward(struct __sk_buff *skb, const struct farm_table *t, const struct head *h,
					const void *to)
{
	address_inward(skb, t, to);
	bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS);
	bpf_skb_store_bytes(skb, 0, &h->eth, 2 * ETH_ALEN, 0);
}

// Classifies a frame that this host sends. Returns the verdict.
__noinline int farm_to_guest(struct __sk_buff *skb)
{
	const struct farm_table *t = active_table();
	struct farm_address asked;
	struct head h = {};
	__u64 *entry, to;

	if (!read_head(skb, &h))
		return TC_ACT_UNSPEC;
	if (h.eth.type == bpf_htons(ETH_P_ARP) || h.question.icmp.type == ICMP6_SOLICITATION) {
		asked = h.question.icmp.type ? address_of_ipv6(&h.question.target)
					     : address_of_ipv4(load_ipv4(h.arp.target));
		entry = bpf_map_lookup_elem(&guest_macs, &asked);
		if (entry)
			copy_inward(skb, t, &h, entry);
		return TC_ACT_UNSPEC;
	}
	if (h.eth.type == bpf_htons(ETH_P_IP) ? !find_ipv4_vip(t, h.ipv4.saddr)
					      : !find_ipv6_vip(t, address_of_ipv6(&h.ipv6.saddr)))
		return TC_ACT_UNSPEC;
	to = mac_number(h.eth.to);
	entry = bpf_map_lookup_elem(&guest_times, &to);
	if (entry && (__s64)(bpf_ktime_get_boot_ns() - *entry) < GUEST_IS_HERE_NS)
		return send_inward(skb, t, h.eth.to);
	if (entry)
		copy_inward(skb, t, &h, h.eth.to);
	return TC_ACT_UNSPEC;
}

// Answers a guest's ARP request for a VIP, and returns the verdict. Without a lease this node leaves a question to the
// other nodes.
static __always_inline int answer_guests_arp(struct __sk_buff *skb, const struct farm_table *t, const struct head *h,
					     const __u8 *announced)
{
	__be32 sender = load_ipv4(h->arp.sender);
	struct arp answer = h->arp;

	if (!find_ipv4_vip(t, load_ipv4(h->arp.target)) || find_ipv4_vip(t, sender) || lease_over())
		return TC_ACT_UNSPEC;
	if (sender)
		note_guest(h, address_of_ipv4(sender));
	answer.operation = bpf_htons(ARP_REPLY);
	__builtin_memcpy(answer.sender_mac, announced, ETH_ALEN);
	__builtin_memcpy(answer.sender, h->arp.target, sizeof(answer.sender));
	__builtin_memcpy(answer.target_mac, h->arp.sender_mac, ETH_ALEN);
	__builtin_memcpy(answer.target, h->arp.sender, sizeof(answer.target));
	bpf_skb_store_bytes(skb, ETH_HLEN, &answer, sizeof(answer), 0);
	return send_inward(skb, t, h->eth.from);
}

// Answers a guest's Neighbour Solicitation for a VIP, and returns the verdict. A question that names the asker's MAC
// address is just as long as its answer. Others are left to the other nodes.
static __always_inline int answer_guests_nd(struct __sk_buff *skb, const struct farm_table *t, const struct head *h,
					    const __u8 *announced)
{
	struct nd_checked checked = {};

	if (h->ipv6.payload_len != bpf_htons(sizeof(checked.message)) || h->source.option != ND_SOURCE_LINK_ADDRESS ||
	    !find_ipv6_vip(t, address_of_ipv6(&h->question.target)) || lease_over())
		return TC_ACT_UNSPEC;
	note_guest(h, address_of_ipv6(&h->ipv6.saddr));
	write_nd(&checked, announced, h->ipv6.saddr, h->question.target, 0);
	bpf_skb_store_bytes(skb, ETH_HLEN + __builtin_offsetof(struct ipv6hdr, saddr), &checked,
			    2 * sizeof(struct in6_addr), 0);
	bpf_skb_store_bytes(skb, ETH_HLEN + sizeof(h->ipv6), &checked.message, sizeof(checked.message), 0);
	return send_inward(skb, t, h->eth.from);
}

// Reads a packet's IP header; of IPv6's extensions only that of fragments. p->vip stays 0 if it is not for a VIP.
static __always_inline void read_guests_ip(struct __sk_buff *skb, const struct farm_table *t, const struct head *h,
					   struct packet *p)
{
	struct ipv6_fragment fragment = {};

	if (h->eth.type == bpf_htons(ETH_P_IP)) {
		p->vip = find_ipv4_vip(t, h->ipv4.daddr);
		p->vip_address = address_of_ipv4(h->ipv4.daddr);
		p->client = address_of_ipv4(h->ipv4.saddr);
		p->protocol = h->ipv4.protocol;
		p->fragment_id = h->ipv4.id;
		p->fragment = h->ipv4.frag_off & bpf_htons(0x1fff) ? LATER_FRAGMENT : WHOLE;
		p->transport_at = ETH_HLEN + h->ipv4.ihl * 4;
		return;
	}
	p->ipv6 = 1;
	p->vip_address = address_of_ipv6(&h->ipv6.daddr);
	p->vip = find_ipv6_vip(t, p->vip_address);
	p->client = address_of_ipv6(&h->ipv6.saddr);
	p->protocol = h->ipv6.nexthdr;
	p->transport_at = ETH_HLEN + sizeof(h->ipv6);
	if (p->protocol == IPPROTO_FRAGMENT && !bpf_skb_load_bytes(skb, p->transport_at, &fragment, sizeof(fragment))) {
		p->protocol = fragment.next;
		p->fragment = fragment.offset & bpf_htons(0xfff8) ? LATER_FRAGMENT : WHOLE;
		p->transport_at += sizeof(fragment);
	}
}

// Returns whether a TCP connection lives here: as a socket, or as one that NAT passes on.
__noinline int farm_has_connection(struct __sk_buff *skb, const struct packet *p, __u32 flags)
{
	struct farm_session_ends ends = {};
	const struct farm_session *noted;
	struct bpf_sock *sk;
	__u32 state = BPF_TCP_LISTEN;

	if (!p)
		return 0;
	sk = find_socket(skb, p);
	if (sk) {
		state = sk->state;
		bpf_sk_release(sk);
	}
	if (state != BPF_TCP_LISTEN)
		return state != BPF_TCP_TIME_WAIT || flags & TCP_FIN;
	noted = find_session(p, &ends);
	return noted && noted->here && noted->here != FARM_ELSEWHERE;
}

// Readdresses a guest's packet that this node does not serve, so that it reaches the node that does. A guest hears no
// announcement of a VIP, so the address that it knows may be outdated.
static __always_inline void steer(struct __sk_buff *skb, const struct farm_table *t, __u32 place, __u32 group,
				  __u32 bucket)
{
	const struct farm_routes *routes = &farm_targets[group & (FARM_GROUPS - 1)];
	__u64 to = mac_number(t->interfaces[bounded_place(place)].announced);
	__u8 node;

	if (t->directed) {
		node = *(volatile const __u8 *)&routes->owner[bucket & (FARM_BUCKETS - 1)];
		if (node == t->node)
			node = *(volatile const __u8 *)&routes->next[bucket & (FARM_BUCKETS - 1)];
		to = node < FARM_NODES ? neighbour_at(place, node) : 0;
	}
	if (to)
		bpf_skb_store_bytes(skb, 0, &to, ETH_ALEN, 0);
}

// Classifies a guest's packet for a VIP: decide() in farm.bpf.c, but a UDP session goes to its bucket's owner.
__noinline int farm_classify_guests_packet(struct __sk_buff *skb, const struct head *h, struct packet *p, __u32 place)
{
	const struct farm_table *t = active_table();
	const struct farm_rule *rule = &t->rules[0];
	struct tcphdr tcp = {}; // of UDP the ports, of ICMP the type
	__u32 bucket;
	__u8 state;

	if (!h || !p || place >= FARM_INTERFACES)
		return TC_ACT_UNSPEC;
	if (bpf_skb_load_bytes(skb, p->transport_at, &tcp, sizeof(tcp)))
		bpf_skb_load_bytes(skb, p->transport_at, &tcp, sizeof(struct udphdr));
	// An ICMP error or a later fragment means nothing to a stack that lacks its connection or its first fragment.
	if (p->fragment == LATER_FRAGMENT || (is_icmp(p) && *(__u8 *)&tcp != (p->ipv6 ? ICMP6_ECHO : ICMP4_ECHO))) {
		if (!lease_over())
			copy_inward(skb, t, h, t->interfaces[bounded_place(place)].mac);
		if (!is_icmp(p))
			rule = find_fragment_rule(t, p->vip, p->protocol);
		steer(skb, t, place, rule->group, bucket_of(t, p, rule->affinity));
		return TC_ACT_UNSPEC;
	}
	if (p->protocol == IPPROTO_TCP || p->protocol == IPPROTO_UDP) {
		p->client_port = tcp.source;
		p->vip_port = tcp.dest;
		rule = find_rule(t, p->vip, p->protocol, p->vip_port);
	}
	if (!rule->number && !is_icmp(p) && !t->accept_without_rule)
		return TC_ACT_UNSPEC;
	bucket = bucket_of(t, p, rule->affinity);
	state = lease_over() ? 0 : bucket_state(rule->group, bucket) & ~FARM_SEND_ON;
	if (state == FARM_OWN ||
	    (p->protocol == IPPROTO_TCP && !is_opening(&tcp) ? state && farm_has_connection(skb, p, tcp_flags(&tcp))
							     : state & FARM_OWN))
		return send_inward(skb, t, t->interfaces[bounded_place(place)].mac);
	steer(skb, t, place, rule->group, bucket);
	return TC_ACT_UNSPEC;
}

// Returns whether a frame is sent to the farm. One that a guest sends to its router must pass that router's firewall.
__noinline int farm_is_farms_mac(__u64 mac, __u32 place)
{
	const struct farm_table *t = active_table();

	if (place >= FARM_INTERFACES)
		return 0;
	if (!((mac ^ mac_number(t->interfaces[bounded_place(place)].announced)) & ~SPARE_BIT) ||
	    mac == mac_number(t->interfaces[bounded_place(place)].mac))
		return 1;
	return is_node_at(place, mac);
}

// Classifies a frame that leaves interface `place` and is not this host's own. Returns the verdict.
__noinline int farm_from_guest(struct __sk_buff *skb, __u32 place)
{
	const struct farm_table *t = active_table();
	const struct farm_interface *interface;
	struct packet p = {};
	struct head h = {};
	__u64 from;

	if (place >= FARM_INTERFACES || !read_head(skb, &h))
		return TC_ACT_UNSPEC;
	interface = &t->interfaces[bounded_place(place)];
	if (h.eth.type == bpf_htons(ETH_P_ARP) && h.arp.operation == bpf_htons(ARP_REQUEST))
		return answer_guests_arp(skb, t, &h, interface->announced);
	if (h.question.icmp.type == ICMP6_SOLICITATION)
		return answer_guests_nd(skb, t, &h, interface->announced);
	if (h.eth.type == bpf_htons(ETH_P_ARP) || h.question.icmp.type == ICMP6_ADVERTISEMENT) {
		from = mac_number(h.eth.from);
		if (mac_number(h.eth.to) == mac_number(interface->mac) && bpf_map_lookup_elem(&guest_times, &from))
			return send_inward(skb, t, interface->mac);
		return TC_ACT_UNSPEC;
	}
	read_guests_ip(skb, t, &h, &p);
	if (!p.vip || same_address(p.client, p.vip_address) || !farm_is_farms_mac(mac_number(h.eth.to), place))
		return TC_ACT_UNSPEC;
	note_guest(&h, p.client);
	return farm_classify_guests_packet(skb, &h, &p, place);
}

// Turns around an outgoing frame between this host and a guest, if it needs that. Returns the tc verdict.
static __always_inline int serve_guests(struct __sk_buff *skb, const struct farm_table *t)
{
	const struct ethernet *eth = (void *)(long)skb->data;
	__u32 place = slot_of_interface(t, skb->ifindex);

	if (place >= FARM_INTERFACES || (void *)(eth + 1) > (void *)(long)skb->data_end)
		return TC_ACT_UNSPEC;
	if (likely(mac_number(eth->from) == mac_number(t->interfaces[place].mac)))
		return unlikely(has_guests) ? farm_to_guest(skb) : TC_ACT_UNSPEC;
	return load_32(eth->from) == t->marker ? TC_ACT_UNSPEC : farm_from_guest(skb, place);
}

#endif
