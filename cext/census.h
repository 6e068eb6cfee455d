// SPDX-License-Identifier: Apache-2.0
// Counts the TCP sockets of a sock_diag dump by the state of their buckets (farmd/cluster/engine/socket_counter.py).
#ifndef FARM_CENSUS_H
#define FARM_CENSUS_H

#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include "hashkey.h"

struct farm_census_rule {
	uint8_t vip[16]; // IPv4 as ::ffff:a.b.c.d
	uint16_t first_port, last_port;
	uint8_t group;
	uint8_t by_port, by_network; // the affinity; neither: by the client's address
	uint8_t skips_own;	     // sockets whose peer is the VIP itself do not count
};

// The bitmaps have a bit for each bucket of each group.
struct farm_census {
	const struct farm_hash *hash;
	const struct farm_census_rule *rules; // sorted by VIP and port; they do not overlap
	uint32_t rule_count;
	const uint8_t *own, *held;
	uint8_t *used; // the results, from here on
	uint32_t in_own, in_held, unclaimed;
};

// Returns a socket's address as IPv6; an IPv4 address becomes ::ffff:a.b.c.d.
static struct in6_addr census_address(uint8_t family, const __be32 words[4])
{
	struct in6_addr address = {.s6_addr32 = {0, 0, htonl(0xffff), words[0]}};

	if (family == AF_INET6)
		memcpy(&address, words, sizeof(address));
	return address;
}

// Compares a socket's local address and port with a rule, for bsearch().
static int census_compare(const void *wanted, const void *candidate)
{
	const struct sockaddr_in6 *local = wanted;
	const struct farm_census_rule *rule = candidate;
	int order = memcmp(&local->sin6_addr, rule->vip, sizeof(rule->vip));
	uint16_t port = ntohs(local->sin6_port);

	return order ? order : (port > rule->last_port) - (port < rule->first_port);
}

// Returns a client's bucket under `rule`, as bucket_of() in ebpf/table.h does.
static uint32_t census_bucket(const struct farm_hash *hash, const struct farm_census_rule *rule,
			      const struct in6_addr *client, __be16 port)
{
	__be16 extra = rule->by_port ? port : 0;
	__u64 words[2] = {0, 0};

	if (IN6_IS_ADDR_V4MAPPED(client))
		return farm_bucket_ipv4(hash, client->s6_addr32[3] & htonl(rule->by_network ? ~0xffu : ~0u), extra);
	memcpy(words, client, rule->by_network ? sizeof(words[0]) : sizeof(words));
	return farm_bucket_ipv6(hash, words, extra);
}

// Returns whether the application has closed the socket, and the client has acknowledged all data and the FIN.
static int census_is_finished(const struct inet_diag_msg *socket_info)
{
	return socket_info->idiag_state == TCP_FIN_WAIT2 && !socket_info->idiag_inode;
}

// Marks a socket's bucket as used, and counts an unfinished socket by that bucket's state. Skips one without a rule.
static void census_add(struct farm_census *census, const struct inet_diag_msg *socket_info)
{
	struct in6_addr vip = census_address(socket_info->idiag_family, socket_info->id.idiag_src);
	struct in6_addr client = census_address(socket_info->idiag_family, socket_info->id.idiag_dst);
	struct sockaddr_in6 local = {.sin6_addr = vip, .sin6_port = socket_info->id.idiag_sport};
	const struct farm_census_rule *rule;
	uint32_t place;
	uint8_t bit;

	rule = bsearch(&local, census->rules, census->rule_count, sizeof(*rule), census_compare);
	if (!rule || (rule->skips_own && IN6_ARE_ADDR_EQUAL(&client, &vip)))
		return;
	place = rule->group * FARM_BUCKETS + census_bucket(census->hash, rule, &client, socket_info->id.idiag_dport);
	bit = 1 << place % 8;
	census->used[place / 8] |= bit;
	if (census_is_finished(socket_info))
		return;
	if (census->own[place / 8] & bit)
		census->in_own++;
	else if (census->held[place / 8] & bit)
		census->in_held++;
	else
		census->unclaimed++;
}

// Reads the dump that was requested on the netlink socket `fd`, to its end. Returns 0, or -errno.
static int farm_count_sockets(int fd, struct farm_census *census)
{
	_Alignas(struct nlmsghdr) char buffer[32768]; // the kernel sends no more at once

	for (;;) {
		ssize_t left = recv(fd, buffer, sizeof(buffer), 0);

		if (left < 0 && errno != EINTR)
			return -errno;
		for (struct nlmsghdr *at = (void *)buffer; NLMSG_OK(at, left); at = NLMSG_NEXT(at, left)) {
			if (at->nlmsg_type == NLMSG_DONE || at->nlmsg_type == NLMSG_ERROR)
				return *(const int *)NLMSG_DATA(at);
			census_add(census, NLMSG_DATA(at));
		}
	}
}

#endif
