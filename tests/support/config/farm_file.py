# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/config/test_farm_file.py` shares with other tests."""

from __future__ import annotations

SMALL = """
[farm]
name = "web"
[[member]]
name = "node1"
number = 0
addresses = ["10.77.0.11"]
"""

FULL = """
[farm]
name = "web"
key_file = "keys/farm.key"
profile = "exclusive"
timing = "fast"
delivery = "flood"
virtual_mac = "02-FA-00-00-00-09"
gateway = "10.77.0.254"
port = 4900
voters = ["node2", "node1", "third"]
drop_without_rule = false
drain_deadline_s = 90
heal_after = "2h"
compare_every = "off"
backed_up_elsewhere = ["shop"]
[node]
name = "node2"
interfaces = ["eth0", "eth1.5"]
attach_mode = "native"
api_socket = "api.sock"
engine_socket = "/run/e.sock"
pin_dir = "/sys/fs/bpf/here"
state_dir = "state"
[[member]]
name = "third"
number = 9
addresses = ["10.77.0.13", "fd78::13"]
role = "witness"
[[member]]
name = "node2"
number = 5
addresses = ["10.77.0.12", "fd78::12"]
weight = 0
[[member]]
name = "node1"
number = 2
addresses = ["10.77.0.11", "fd78::11"]
weight = 255
[[vip]]
address = "10.77.0.100"
[[vip]]
address = "fd77::100"
[[group]]
name = "heavy"
weights = { node2 = 50 }
[[group]]
name = "default"
weights = { node1 = 7 }
[[rule]]
name = "web"
vip = "10.77.0.100"
protocol = "tcp"
port = 80
[[rule]]
name = "dns"
vip = "fd77:0::100"
protocol = "udp"
port = 53
affinity = "client-ip-port"
group = "heavy"
"""


def members(nodes: int, witnesses: int = 0) -> str:
    tables = ""
    for number in range(nodes + witnesses):
        role = "witness" if number >= nodes else "node"
        tables += f"""[[member]]
name = "node{number + 1}"
number = {number}
role = "{role}"
addresses = ["10.77.0.{number + 1}"]
"""
    return '[farm]\nname = "web"\n' + tables
