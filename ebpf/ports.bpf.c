// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// Keeps an application from binding another application's port. systemd attaches it to the application's units.
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>
#include <bpf/bpf_endian.h>

// Written once by farmd/cluster/filter/ports.py, before the programs are pinned.
struct {
	__u16 first, last; // the ports that farmd gives to applications
	__u16 own;
} farm_ports SEC(".data.farm_ports");

// 1 lets bind() go on, and 0 fails it with EPERM.
static __always_inline int may_bind(const struct bpf_sock_addr *ctx)
{
	__u16 port = bpf_ntohs(ctx->user_port);

	return port < farm_ports.first || port > farm_ports.last || port == farm_ports.own;
}

SEC("cgroup/bind4")
int farm_bind4(struct bpf_sock_addr *ctx)
{
	return may_bind(ctx);
}

SEC("cgroup/bind6")
int farm_bind6(struct bpf_sock_addr *ctx)
{
	return may_bind(ctx);
}

char LICENSE[] SEC("license") = "Dual BSD/GPL";
