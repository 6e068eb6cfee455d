# SPDX-License-Identifier: Apache-2.0
"""Sets this host up for its VIPs, and keeps it so.

Other programs change the host too, so farmd polls each second, and when netlink reports a change. It repairs VIPs,
their local routes, ARP and a missing link-local address, without which Linux asks for no IPv6 neighbour. It adds no
route back. A default route from a router advertisement, which any host can send, counts only after it has outlived its
first lifetime by five minutes, or if farm.toml names an IPv6 gateway.
"""
