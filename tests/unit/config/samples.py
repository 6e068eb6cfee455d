# SPDX-License-Identifier: Apache-2.0
"""A clean file of each format, and the ways in which editors save one."""

FARM = """\
# The shop's servers, in Zürich
[farm]
name = "shop"
drain_deadline_s = 1800
drop_without_rule = false
voters = ["north"]

[[member]]
name = "north"
number = 0
addresses = ["198.51.100.1"]  # eth0

[[member]]
name = "south"
number = 1
addresses = ["198.51.100.2"]
weight = 50

[[vip]]
address = "198.51.100.80"

[[rule]]
name = "web"
vip = "198.51.100.80"
protocol = "tcp"
port = 443
affinity = "client-ip-port"

[node]
name = "north"
"""
MODULE = """\
mode = "light"
services = ["shop"]
boot_delay = "1m30s"
max_loop = 5

[environment]
GREETING = "Grüezi"

[[vip]]
address = "2001:db8::80"

[[rule]]
port = "8000-8099"

[[check]]
http = "http://[2001:db8::80]:8000/"
interval = "5s"
"""
MIRROR = """\
name = "data"
mirror = "0123456789abcdef0123456789abcdef"
node = 1
listen = "198.51.100.1:7800"
peer = "198.51.100.2:7800"
hold_s = 60

[[directory]]
path = "/srv/données"
"""
USERCONFIG = """\
<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE safe>
<safe>
  <service mode="farm" boot="on" boot_delay="1m">
    <vip>
      <interface_list><interface><virtual_interface>
        <virtual_addr addr="198.51.100.80"/>
      </virtual_interface></interface></interface_list>
      <loadbalancing_list><group><rule port="443" proto="tcp" filter="on_addr"/></group></loadbalancing_list>
    </vip>
    <user><var name="PRICE" value="5 € l\u2019an"/></user>
    <check><tcp ident="web"><to addr="127.0.0.1" port="443"/></tcp></check>
  </service>
</safe>
"""

SAVED = {
    "utf-8": lambda text: text.encode(),
    "utf-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "notepad's unicode": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16 big-endian": lambda text: f"\ufeff{text}".encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "crlf twice": lambda text: text.replace("\n", "\r\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.rstrip().encode(),
    "indented": lambda text: text.replace("\n", " \n\t").encode(),
}
