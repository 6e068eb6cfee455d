# SPDX-License-Identifier: Apache-2.0
"""The table's part for LVS: a director's file, its real servers, and what clients must get with and without it."""

from __future__ import annotations

from hashlib import md5

from farmd.config.keepalived.claims import Carried, Unneeded
from tests.lab.keepalived.scenarios import block

VIP = "10.77.0.150"
WEIGHTED = 8001
EQUAL = 8002
BY_SOURCE = 8003
PERSISTENT = 8004
DATAGRAMS = 8005
CHECKED = 8009

SHOWS = [
    Carried.VIRTUAL_SERVER, Carried.SERVER_GROUP, Carried.PROTOCOL, Carried.REAL_SERVER, Carried.SERVER_WEIGHT,
    Carried.SOURCE_HASH, Carried.PORT_CHECK, Carried.PAGE_CHECK, Unneeded.DIRECTOR, Unneeded.EQUAL_WEIGHTS,
    Unneeded.MISPLACED, Unneeded.UNKNOWN_VALUE,
]  # fmt: skip


def virtual_server(port, *lines, check="", head=""):
    """node1 has three times the weight of node2, and node3 is no real server."""
    servers = (
        block(f"real_server 10.77.0.{at} {port}", f"weight {weight}", check) for at, weight in ((11, 3), (12, 1))
    )
    return block(f"virtual_server {head or f'{VIP} {port}'}", "lb_kind DR", "delay_loop 1", *lines, *servers)


PAGE = block("url", "path /health", "status_code 200", "regex well")
SAME_PAGE = block(
    "HTTP_GET",
    block("url", "path /health", "virtualhost shop", f"digest {md5(b'well').hexdigest()}"),
    f"connect_port {WEIGHTED}",
)
CONF = (
    block("vrrp_instance director", "interface eth0", "virtual_router_id 51", block("virtual_ipaddress", f"{VIP}/24"))
    + block("virtual_server_group equal", f"{VIP} {EQUAL}")
    + block("virtual_server_group unused", f"{VIP} {CHECKED}")
    + virtual_server(
        WEIGHTED, "lb_algo wrr", "protocol TCP", "virtualhost shop", check=block("HTTP_GET", PAGE, "retry 1")
    )
    + virtual_server(
        EQUAL,
        "lb_algo rr",
        "lb_algo weighted",
        "protocol TCP",
        head="group equal",
        check=block("TCP_CHECK", f"connect_port {CHECKED}", "nb_get_retry 99"),
    )
    + virtual_server(BY_SOURCE, "lb_algo sh", "protocol TCP")
    + virtual_server(PERSISTENT, "lb_algo wlc", "protocol TCP", "persistence_timeout 600")
    + virtual_server(DATAGRAMS, "lb_algo wrr", "protocol UDP", check=SAME_PAGE)
)

REAL_SERVER = f"""
import http.server, pathlib, socket, sys, threading
node, health = sys.argv[1], pathlib.Path(sys.argv[2])
class Page(http.server.BaseHTTPRequestHandler):
    wbufsize = -1
    def do_GET(self):
        is_check = self.path == "/health" and self.headers["Host"].startswith("shop")
        status, text = health.read_text().split() if is_check else (200, node)
        self.send_response_only(int(status))
        self.end_headers()
        self.wfile.write(text.encode())
socket.getfqdn = str
for port in {WEIGHTED, EQUAL, BY_SOURCE, PERSISTENT, CHECKED}:
    threading.Thread(target=http.server.ThreadingHTTPServer(("", port), Page).serve_forever).start()
datagrams = socket.socket(type=socket.SOCK_DGRAM)
datagrams.bind({VIP, DATAGRAMS})
while True:
    datagrams.sendto(node.encode(), datagrams.recvfrom(100)[1])
"""

MUTE = (
    "nft 'add table arp mute; add chain arp mute out { type filter hook output priority 0; };"
    f" add rule arp mute out arp saddr ip {VIP} drop'"
)
"""For the director, as in the guide: it goes on forwarding, but no longer claims the VIP."""
CLOSE = f"""nft 'add table ip shut; add chain ip shut in {{ type filter hook input priority 0; }}
add rule ip shut in tcp dport {CHECKED} reject with tcp reset'"""
USUAL = {WEIGHTED: 0.75, EQUAL: 0.5, DATAGRAMS: 0.75}
STEPS = [
    ("true", USUAL),
    ("echo 302 well >HEALTH", {WEIGHTED: 0, EQUAL: 0.5}),
    (f"echo 200 well >HEALTH; {CLOSE}", USUAL | {EQUAL: 0}),
    ("echo 200 sick >HEALTH; nft delete table ip shut", USUAL | {WEIGHTED: 0, DATAGRAMS: 0}),
    ("echo 200 well >HEALTH", USUAL),
]
"""A command for node1, and by port the share of the connections that node1 must then get. node2 gets all others."""
