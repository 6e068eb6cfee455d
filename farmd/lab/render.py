# SPDX-License-Identifier: Apache-2.0
"""The texts that make a lab: farm.toml and nginx.conf of a node, batches for `ip`, rules for `nft`. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from itertools import permutations
from pathlib import Path

from farmd.base.findings.catalogue.lab import HOST_IN_TWO_GROUPS
from farmd.config.farm.values import HEALTH_PORT, Delivery, Profile
from farmd.lab.plan import (
    FIRST_CLIENT_PORT,
    GATEWAY,
    POOL_GROUP,
    POOL_PORT,
    POOL_TLS_PORT,
    SERVICE_PORTS,
    VIP,
    VIP6,
    Cable,
    Host,
    HostKind,
    LabPlan,
)
from farmd.lab.pool import ACCESS_LOG
from farmd.model.network.rules import Affinity

GATEWAY_NAME = "gateway"
"""How cuts and splits name the gateway, which lives on the switch."""
TABLE = "bridge farmlab"
_POOL_RULE = f"""
[[group]]
name = "{POOL_GROUP}"

[[rule]]
name = "pool"
vip = "{VIP}"
protocol = "tcp"
port = {POOL_PORT}
affinity = "client-ip-port"
group = "{POOL_GROUP}"
"""


def farm_toml(plan: LabPlan, host: Host) -> str:
    """Return the text of farm.toml for the member `host`. Only its [node] part differs between members."""
    home = plan.home(host)
    lines = [
        "[farm]",
        f"name = {_quote(plan.name)}",
        'key_file = "farm.key"',
        f"profile = {_quote(plan.profile.value)}",
        f"timing = {_quote(plan.timing)}",
        f"delivery = {_quote(plan.delivery.value)}",
    ]
    if plan.virtual_mac is not None:
        lines.append(f"virtual_mac = {_quote(plan.virtual_mac.hex(':'))}")
    if plan.profile is Profile.AVAILABLE:
        lines.append(f"gateway = {_quote(str(GATEWAY))}")
    if plan.balance:
        lines.append('balance = "load"')
    lines += ["", "[node]", f"name = {_quote(host.name)}"]
    if host.kind is HostKind.NODE:
        lines += ['interfaces = ["eth0"]', f"attach_mode = {_quote(plan.attach_mode.value)}"]
    lines += [
        f"api_socket = {_quote(str(home / 'api.sock'))}",
        f"engine_socket = {_quote(str(home / 'engine.sock'))}",
        f"pin_dir = {_quote(str(plan.pins / host.name))}",
        f"state_dir = {_quote(str(home / 'state'))}",
    ]
    for member in plan.members:
        lines += _member(member)
    for vip in (VIP, VIP6):
        lines += ["", "[[vip]]", f"address = {_quote(str(vip))}"]
        if plan.delivery is Delivery.EXTERNAL and not plan.balancer:
            lines.append("on_host = true")
    for vip in (VIP, VIP6):
        for port, affinity in SERVICE_PORTS.items():
            lines += [
                "",
                "[[rule]]",
                f"name = {_quote(f'web{vip.version}-{port}')}",
                f"vip = {_quote(str(vip))}",
                'protocol = "tcp"',
                f"port = {port}",
                f"affinity = {_quote(affinity.value)}",
            ]
    return "\n".join(lines) + "\n" + (_POOL_RULE if plan.pool else "")


def pool_module_toml(home: Path) -> str:
    """Return the module.toml for the worker-pool application's TLS port, on the node whose files are in `home`."""
    return f"""balance = "load"
access_log = {_quote(str(home / ACCESS_LOG))}

[[vip]]
address = "{VIP}"

[[rule]]
port = {POOL_TLS_PORT}
affinity = "client-ip-port"
"""


def nginx_conf(host: Host) -> str:
    """Return the whole nginx.conf of the node `host`."""
    temporary = "\n".join(
        f"    {kind}_temp_path tmp/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    return f"""worker_processes 1;
daemon off;
pid nginx.pid;
error_log error.log warn;
events {{ worker_connections 8192; }}
http {{
{temporary}
{nginx_site(host, "stream.txt")}}}
"""


def nginx_site(host: Host, stream: str) -> str:
    """Return an nginx `server` block that answers with the name of `host`, and sends the file `stream` very slowly."""
    listens = "\n".join(f"    listen {port};\n    listen [::]:{port};" for port in SERVICE_PORTS)
    return f"""server {{
{listens}
    access_log off;
    default_type text/plain;
    keepalive_timeout 1h;
    keepalive_requests 1000000000;
    tcp_nodelay on;
    add_header Farm-Node {host.name};
    add_header Farm-Connection {host.name}/$connection/$connection_requests;
    location / {{ return 200 "{host.name}\\n"; }}
    location = /stream {{
        limit_rate 256;
        alias {stream};
    }}
}}
"""


def haproxy_cfg(plan: LabPlan) -> str:
    """Return the lab's haproxy.cfg, which checks each rule's health URL twice a second and acts on
    two equal results.
    """
    home = plan.home(plan.balancers[0])
    lines = [
        "global",
        f"    stats socket {home / 'haproxy.sock'} mode 600 level admin",
        "defaults",
        "    timeout connect 1s",
        "    timeout client 1h",
        "    timeout server 1h",
        "    timeout check 2s",
        "    retries 3",
        "    option redispatch 1",
        f"    default-server check port {HEALTH_PORT} inter 500ms fall 2 rise 2",
    ]
    for port, affinity in SERVICE_PORTS.items():
        lines += [
            f"listen web-{port}",
            "    mode tcp",
            *(f"    bind {f'[{vip}]' if vip.version == 6 else vip}:{port}" for vip in (VIP, VIP6)),
            f"    balance {'source' if affinity is Affinity.CLIENT_IP else 'roundrobin'}",
            "    option httpchk",
            f"    http-check send meth GET uri /health/rule/web4-{port} ver HTTP/1.1 hdr Host farm",
            "    http-check expect status 200",
        ]
        lines += [f"    server {host.name} {host.addresses[0].ip}:{port}" for host in plan.serving]
    return "\n".join(lines) + "\n"


def switch_batch(plan: LabPlan) -> str:
    """Return the `ip -batch` commands that create the switch's bridges.

    In delivery `multicast` the switch snoops IGMP and asks, as switches do where multicast is used.
    """
    lines = ["link set lo up"]
    snooping = "mcast_snooping 1 mcast_querier 1" if plan.delivery is Delivery.MULTICAST else "mcast_snooping 0"
    for number, bridge in enumerate(plan.bridges):
        # The switch is also a router. Without an address of its own it would borrow a port's, and change it with them.
        mac = f"02:fb:00:00:00:{number:02x}"
        lines.append(f"link add {bridge} address {mac} type bridge stp_state 0 forward_delay 0 {snooping}")
        lines.append(f"link set {bridge} up")
    if not plan.is_routed:
        lines.append(f"addr add {GATEWAY}/24 dev {plan.bridges[0]}")
    return "\n".join(lines) + "\n"


def cable_batch(plan: LabPlan, hosts: Sequence[Host]) -> str:
    """Return the switch's `ip -batch` commands that lay a veth cable for each link of `hosts`."""
    lines = []
    for host in hosts:
        for link in host.links:
            lines.append(
                f"link add {link.port} type veth peer name {link.device} address {link.mac_text} netns {host.namespace}"
            )
            lines.append(f"link set {link.port} master {link.bridge} up")
            if plan.delivery is Delivery.MULTICAST and host.kind is HostKind.NODE:
                # Once a querier is about, a bridge that snoops keeps IP packets from ports where no router is heard.
                lines.append(f"link set {link.port} type bridge_slave mcast_router 2")
    return "\n".join(lines) + "\n"


def port_batch(plan: LabPlan, hosts: Sequence[Host]) -> str:
    """Return the `bridge -batch` commands that flood no unknown unicast to `hosts`; "" if the lab needs flooding."""
    if plan.delivery is Delivery.FLOOD and not plan.strict_switch:
        return ""
    return "".join(f"link set dev {link.port} flood off\n" for host in hosts for link in host.links)


def host_batch(host: Host) -> str:
    """Return the `ip -batch` commands that give `host` its own addresses and routes. farmd sets the nodes' VIPs."""
    lines = ["link set lo up"]
    for link in host.links:
        lines.append(f"link set {link.device} up")
        for address in link.addresses:
            nodad = " nodad" if address.version == 6 else ""
            lines.append(f"addr add {address} dev {link.device}{nodad}")
        for gateway in link.gateways:
            onlink = " onlink" if gateway.version == 4 and gateway not in link.addresses[0].network else ""
            lines.append(f"route add default via {gateway} dev {link.device}{onlink}")
    if host.kind is HostKind.BALANCER:
        device = host.links[0].device
        lines += [f"addr add {VIP}/32 dev {device}", f"addr add {VIP6}/128 dev {device} nodad"]
    return "\n".join(lines) + "\n"


def sysctls(host: Host | None) -> dict[str, str]:
    """Return the sysctl values for the namespace of `host` (None: the switch's), by path below /proc/sys."""
    if host is None:
        return {"net/ipv6/conf/all/disable_ipv6": "1", "net/ipv6/conf/default/disable_ipv6": "1"}
    common = {"net/ipv6/conf/all/accept_ra": "0", "net/ipv6/conf/default/accept_ra": "0"}
    common |= {"net/ipv6/conf/default/accept_dad": "0", "net/ipv6/conf/default/router_solicitations": "0"}
    if host.kind is HostKind.CLIENT:
        common["net/ipv4/ip_local_port_range"] = f"{FIRST_CLIENT_PORT} 60999"
    return common


def switch_rules() -> str:
    """Return the switch's nft table, whose sets of cut port pairs and of ports cut from the gateway begin empty."""
    return f"""table {TABLE} {{
    set cuts {{ type ifname . ifname; }}
    set to_gateway {{ type ifname; }}
    set from_gateway {{ type ifname; }}
    chain forward {{ type filter hook forward priority 0; iifname . oifname @cuts drop; }}
    chain input {{ type filter hook input priority 0; iifname @to_gateway drop; }}
    chain output {{ type filter hook output priority 0; oifname @from_gateway drop; }}
}}
"""


def cut_rules(plan: LabPlan, pairs: Iterable[tuple[str, str]]) -> str:
    """Return the nft commands that drop everything from the first host of each pair to the second, on every network."""
    elements: dict[str, list[str]] = {"cuts": [], "to_gateway": [], "from_gateway": []}
    for source, target in pairs:
        if GATEWAY_NAME in (source, target):
            name = "from_gateway" if source == GATEWAY_NAME else "to_gateway"
            other = plan.host(target if source == GATEWAY_NAME else source)
            elements[name] += [f'"{link.port}"' for link in other.links[:1]]
            continue
        for link, other_link in zip(plan.host(source).links, plan.host(target).links, strict=False):
            elements["cuts"].append(f'"{link.port}" . "{other_link.port}"')
    return "".join(
        f"add element {TABLE} {name} {{ {', '.join(items)} }}\n" for name, items in elements.items() if items
    )


def split_pairs(plan: LabPlan, groups: Sequence[Sequence[str]]) -> list[tuple[str, str]]:
    """Return every directed pair of hosts from different `groups`. Unnamed hosts and the gateway belong to the first.

    The router of a routed lab serves all groups, unless one names it.
    """
    side: dict[str, int] = {}
    for index, group in enumerate(groups):
        for name in group:
            full = name if name == GATEWAY_NAME else plan.host(name).name
            if side.setdefault(full, index) != index:
                raise HOST_IN_TWO_GROUPS.error(host=name)
    everybody = [host.name for host in plan.hosts]
    if GATEWAY_NAME in side or not plan.is_routed:
        everybody.append(GATEWAY_NAME)
    return [pair for pair in permutations(everybody, 2) if side.get(pair[0], 0) != side.get(pair[1], 0)]


HEAL_RULES = "".join(f"flush set {TABLE} {name}\n" for name in ("cuts", "to_gateway", "from_gateway"))


def link_command(link: Cable, *, up: bool) -> str:
    """Return the `ip -batch` command that plugs in (`up`) or pulls the cable `link` at the switch."""
    return f"link set {link.port} {'up' if up else 'down'}\n"


def _member(member: Host) -> list[str]:
    addresses = ", ".join(_quote(str(link.addresses[0].ip)) for link in member.links)
    lines = [
        "",
        "[[member]]",
        f"name = {_quote(member.name)}",
        f"number = {member.number}",
        f"addresses = [{addresses}]",
    ]
    if member.kind is HostKind.WITNESS:
        lines.append('role = "witness"')
    return lines


def _quote(text: str) -> str:
    return json.dumps(text)
