# SPDX-License-Identifier: Apache-2.0
"""The networks of a stack's standby drill: bridges of the engine, which a table of nftables cuts off.

An engine's `internal` network would still reach the node's services, and would not tell whether a container has tried
to reach another host. Its functions raise OSError.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, ip_network

from farmd.base import programs
from farmd.config import stacks
from farmd.modules.compose import drill_config
from farmd.modules.compose.drill_config import DrillNetwork
from farmd.modules.compose.engine import PROJECT_LABEL, ContainerEngine, Described

_SPARE = IPv4Network("198.18.0.0/15")
"""Reserved for benchmarks, so no engine chooses it and no host of the Internet has it."""
_NFT_S = 10.0


def make(
    engine: ContainerEngine, name: str, keys: Sequence[str], reserved: Sequence[IPv4Network]
) -> dict[str, DrillNetwork]:
    """Make a network for each of `keys` for the drill of the stack `name`, and cut them off.

    `reserved` are the fixed subnets of this node's stacks. The engine does not know them, and a takeover would fail if
    it gave the drill one of them.
    """
    project = drill_config.project(name)
    spare_subnets = _spare_subnets(engine, reserved)
    networks, subnets = {}, []
    for key in keys:
        settings: dict[str, object] = {
            "Name": f"{project}_{key}",
            "Driver": "bridge",
            "Labels": {PROJECT_LABEL: project},
            "Options": {"com.docker.network.bridge.name": stacks.bridge(project, key)},
        }
        if reserved:
            settings["IPAM"] = {"Config": [{"Subnet": str(next(spare_subnets))}]}
        with engine.stream("/networks/create", "POST", {}, body=json.dumps(settings).encode()) as answer:
            created = json.load(answer)
        subnet = _subnets(engine.ask(f"/networks/{created['Id']}"))[0]
        # Docker passes a query on from the container, so the node can refuse it. Podman's resolver runs on the node, at
        # the subnet's first address, and passes it on from there.
        networks[key] = DrillNetwork(f"{project}_{key}", str(subnet[-2 if engine.name == "podman" else 1]))
        subnets.append(subnet)
    _nft(table_text(name, subnets, has_resolver=engine.name == "podman"))
    return networks


def table_text(name: str, subnets: Sequence[IPv4Network], *, has_resolver: bool) -> str:
    """Return the table that lets the drill's containers in `subnets` reach only each other, and answer the node.

    With `has_resolver` they may also ask the engine's resolver at the first address of a subnet.
    """
    bridges = f'"{stacks.bridge(drill_config.project(name))}*"'
    to_resolver, from_resolver, to_elsewhere = [], [], []
    if subnets:
        own = ", ".join(map(str, subnets))
        to_elsewhere = [f"iifname {bridges} meta pkttype host ip daddr != {{ {own} }} counter name in_vain"]
    for subnet in subnets if has_resolver else ():
        to_resolver.append(f"ip daddr {subnet[1]} meta l4proto {{ tcp, udp }} th dport 53 accept")
        from_resolver.append(f"ip daddr {subnet[-2]} counter name in_vain reject")
    chains = {
        # Without a route, a packet would not come as far as `forward`.
        "prerouting": to_elsewhere,
        "input": [
            f"iifname != {bridges} accept",
            "ct state established,related accept",
            *to_resolver,
            "meta nfproto ipv4 meta pkttype host counter name in_vain reject",
            "drop",
        ],
        # An engine has the frames within a bridge pass this hook, too.
        "forward": [
            f"iifname {bridges} oifname {bridges} accept",
            f"iifname {bridges} reject",
            f"oifname {bridges} drop",
        ],
        "output": from_resolver,
    }
    lines = [f"table {_table(name)} {{", "counter in_vain {", "}"]
    for hook, rules in chains.items():
        lines += [f"chain {hook} {{", f"type filter hook {hook} priority mangle;", *rules, "}"]
    return "\n".join([*lines, "}\n"])


def has_called_in_vain(name: str) -> bool:
    """Return whether a container has tried to reach another host or the node. Raises OSError if the table is gone."""
    end = programs.run(["nft", "--json", "list", "counter", *_table(name).split(), "in_vain"], _NFT_S)
    if end.status:
        raise OSError("the rules that cut it off are gone, as after a reload of the firewall")
    return any(item["counter"]["packets"] for item in json.loads(end.output)["nftables"] if "counter" in item)


def remove_table(name: str) -> None:
    """Remove the table of the drill of the stack `name`, if it exists."""
    _nft(f"add table {_table(name)}\ndelete table {_table(name)}\n")


def _table(name: str) -> str:
    return f"inet farmd-drill-{name}"


def _nft(text: str) -> None:
    programs.run(["nft", "--file", "-"], _NFT_S, stdin=text.encode()).checked()


def _spare_subnets(engine: ContainerEngine, reserved: Sequence[IPv4Network]) -> Iterator[IPv4Network]:
    """Yield subnets that are not `reserved`, and that neither a route of this node nor a network of `engine` has."""
    routes = json.loads(programs.run(["ip", "-json", "-4", "route"]).checked())
    taken = [*reserved, *(IPv4Network(route["dst"]) for route in routes if route["dst"] != "default")]
    taken += [subnet for network in engine.ask("/networks") for subnet in _subnets(network)]
    narrow = [subnet for subnet in taken if subnet.prefixlen >= _SPARE.prefixlen]  # A VPN routes whole halves.
    yield from (subnet for subnet in _SPARE.subnets(new_prefix=24) if not any(map(subnet.overlaps, narrow)))
    raise OSError(f"no subnet of {_SPARE} is free for it")


def _subnets(network: Described) -> list[IPv4Network]:
    subnets = (ip_network(pool["Subnet"], strict=False) for pool in network["IPAM"].get("Config") or ())
    return [subnet for subnet in subnets if isinstance(subnet, IPv4Network)]
