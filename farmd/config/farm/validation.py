# SPDX-License-Identifier: Apache-2.0
"""Checks the entries of `farm.toml` against each other: names exist, numbers are unique, and the cluster can work."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import TypeVar

from farmd.base.phrases import counted, suggestion
from farmd.config.farm.schema import FarmFile, RuleTable
from farmd.config.farm.values import BEATS_PER_LEASE, HEARTBEAT_MS, LEASE_MS, MAX_VOTERS, Delivery, Profile
from farmd.config.positions import EntryPart, Path, ValidationError
from farmd.model.cluster.nodes import MAX_NODES, Role
from farmd.model.network.rules import (
    MAX_GROUPS,
    MAX_SHARED_GROUPS,
    Address,
    Affinity,
    Protocol,
    ports_text,
)

DEFAULT_GROUP = "default"
"""The group that exists in every farm, at index 0."""
SHARED_GROUPS_BY_NODES = {4: 41, 8: 29, 16: 23, MAX_NODES: MAX_SHARED_GROUPS}
"""The most groups that several nodes serve at once, for up to so many nodes. Fewer owners compress better."""

_ANY = {4: IPv4Address(0), 6: IPv6Address(0)}
"""The wildcard address of each IP version."""

_V = TypeVar("_V", bound=Hashable)


def validation_errors(file: FarmFile, host_name: str, single: Collection[str] = ()) -> list[ValidationError]:
    """Return all semantic errors of a farm.toml that has passed the schema.

    `host_name` names this node if `[node]` does not. `single` names the groups that one node serves at a time, whose
    weights may all be 0.
    """
    return [
        *_member_errors(file),
        *_address_errors(file),
        *_local_node_errors(file, host_name),
        *_voter_errors(file),
        *_profile_errors(file),
        *_timing_errors(file),
        *_virtual_mac_errors(file),
        *_vip_errors(file),
        *_group_errors(file, single),
        *_rule_errors(file),
        *_client_limit_errors(file),
        *_health_port_errors(file),
        *_bgp_errors(file, single),
    ]


def traffic_errors(file: FarmFile) -> list[ValidationError]:
    """Return only the errors in the VIPs and rules of `file`, which needs no members for that."""
    return [*_vip_errors(file), *_rule_errors(file)]


def group_names(file: FarmFile) -> list[str]:
    """Return the names of all groups in index order: `default`, then the others as written."""
    return [DEFAULT_GROUP, *(group.name for group in file.group if group.name != DEFAULT_GROUP)]


def voters_of(file: FarmFile) -> list[str]:
    """Return the names of the voters: those that `file` names, or else all members up to `MAX_VOTERS`.

    Witnesses come first, then the nodes with the lowest numbers. A member that is lost never votes.
    """
    ranked = sorted(file.member, key=lambda member: (member.role is not Role.WITNESS, member.number))
    lost = {member.name for member in ranked if member.lost}
    return [name for name in file.farm.voters or [member.name for member in ranked] if name not in lost][:MAX_VOTERS]


def _duplicates(entries: Iterable[tuple[Path, _V, str]]) -> Iterator[tuple[Path, _V, str]]:
    """Yield (path, value, first owner) for each of the (path, value, owner) `entries` whose value occurred before."""
    first: dict[_V, str] = {}
    for path, value, owner in entries:
        if value in first:
            yield path, value, first[value]
        else:
            first[value] = owner


def _unknown_member(path: Path, name: str, known: Sequence[str], part: EntryPart = EntryPart.VALUE) -> ValidationError:
    """Return the error for a node `name` at `path` that is not among the node names `known`, with a suggestion.

    `part` says whether the error points at the key or at the value.
    """
    listed = f"The nodes are {', '.join(known)}."
    return ValidationError(path, f'there is no node "{name}"', suggestion(name, known, listed), part)


def _timing_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield the errors in `timing`, `heartbeat_ms` and `lease_ms`: conflicts, values out of bounds, and a bad ratio."""
    heartbeat_ms, lease_ms, preset = file.farm.heartbeat_ms, file.farm.lease_ms, file.farm.timing
    if preset != "default" and (heartbeat_ms, lease_ms) != (None, None):
        cause = f'"{preset}" sets heartbeat and lease, and so does heartbeat_ms or lease_ms'
        yield ValidationError(("farm", "timing"), cause, "Remove this line, or those.")
    outside = [
        *_out_of_bounds_errors(
            "heartbeat_ms",
            heartbeat_ms,
            HEARTBEAT_MS,
            "the engine's timers are right to a millisecond only, and each heartbeat costs processor time",
            f"the longest lease must hold {BEATS_PER_LEASE[0]} heartbeats",
        ),
        *_out_of_bounds_errors(
            "lease_ms",
            lease_ms,
            LEASE_MS,
            "a node would lose it while it takes a new configuration, or when the kernel delays it for a few ticks",
            "after a boot a voter waits out only a lease of that length",
        ),
    ]
    yield from outside
    if outside or heartbeat_ms is None or lease_ms is None:
        return
    fewest, most = BEATS_PER_LEASE[0], BEATS_PER_LEASE[-1]
    if lease_ms < fewest * heartbeat_ms:
        cause = f"the lease is shorter than {fewest} heartbeats: a renewal may take three, and one may get lost"
        step = f"Set lease_ms to {fewest * heartbeat_ms} or more, or heartbeat_ms to {lease_ms // fewest} or less."
        yield ValidationError(("farm", "lease_ms"), cause, step)
    elif lease_ms > most * heartbeat_ms:
        cause = f"the lease is longer than {most} heartbeats, which costs processor time and speeds no failover up"
        step = f"Set heartbeat_ms to {-(-lease_ms // most)} or more, or lease_ms to {most * heartbeat_ms} or less."
        yield ValidationError(("farm", "lease_ms"), cause, step)


def _out_of_bounds_errors(
    key: str, value: int | None, bounds: range, why_not_less: str, why_not_more: str
) -> Iterator[ValidationError]:
    """Yield an error if `value`, the milliseconds of the `[farm]` key `key`, is set and outside `bounds`.

    The error gives `why_not_less` or `why_not_more` as the reason.
    """
    if value is not None and value not in bounds:
        how, why = ("short", why_not_less) if value < bounds.start else ("long", why_not_more)
        yield ValidationError(
            ("farm", key), f"{value} ms is too {how}: {why}", f"Set {key} to {bounds[0]} to {bounds[-1]}."
        )


def _member_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield errors for nodes with the same name or number, and for a cluster of witnesses only."""
    names = ((("member", i, "name"), member.name, "") for i, member in enumerate(file.member))
    for path, name, _ in _duplicates(names):
        yield ValidationError(path, f'two nodes are named "{name}"', "Give each node a name of its own.")
    numbers = ((("member", i, "number"), member.number, member.name) for i, member in enumerate(file.member))
    taken = {member.number for member in file.member}
    free = min(set(range(len(taken) + 1)) - taken)
    for path, number, owner in _duplicates(numbers):
        yield ValidationError(
            path, f'{number} is already the number of "{owner}"', f"Choose a free one, such as {free}."
        )
    if all(member.role is Role.WITNESS for member in file.member):
        yield ValidationError(("member", 0, "role"), "every node is a witness", 'Give at least one the role "node".')


def _address_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield errors for node addresses that are used twice, or whose IP version differs from the first node's."""
    entries = [
        (("member", i, "addresses", j), address, member.name)
        for i, member in enumerate(file.member)
        for j, address in enumerate(member.addresses)
    ]
    for path, address, owner in _duplicates(entries):
        yield ValidationError(
            path, f'{address} is already an address of "{owner}"', "Give each node its own addresses."
        )
    expected = [address.version for address in file.member[0].addresses]
    for path, address, _ in entries:
        place = int(path[3])
        if place < len(expected) and address.version != expected[place]:
            first = file.member[0]
            cause = f'{address} is IPv{address.version}, but "{first.name}" has IPv{expected[place]} in this place'
            yield ValidationError(path, cause, "List the addresses of every node in the same order of networks.")


def _local_node_errors(file: FarmFile, host_name: str) -> Iterator[ValidationError]:
    """Yield errors in `[node]`: this node is no member, is a witness with interfaces, or lists an interface twice."""
    known = [member.name for member in file.member]
    name = file.node.name or host_name
    me = next((member for member in file.member if member.name == name), None)
    if me is None and file.node.name:
        # No "Did you mean": a similar name may be another server's.
        step = f"The nodes are {', '.join(known)}. To rename a node, edit [node] and [[member]] on that node."
        yield ValidationError(("node", "name"), f'there is no node "{name}"', step)
    elif me is None:
        step = f'Add name = "..." to [node]: one of {", ".join(known)}.'
        yield ValidationError(("node",), f'this host is named "{name}", but no node has that name', step, EntryPart.KEY)
    elif me.role is Role.WITNESS and file.node.interfaces:
        step = "Remove interfaces: only nodes filter."
        yield ValidationError(
            ("node", "interfaces"), f'"{name}" is a witness, which has no filter', step, EntryPart.KEY
        )
    for path, interface, _ in _duplicates(
        (("node", "interfaces", i), n, "") for i, n in enumerate(file.node.interfaces)
    ):
        yield ValidationError(path, f'interface "{interface}" is listed twice', "Remove one of the two.")


def _voter_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield errors for voters that are unknown, repeated or too many, and for witnesses that do not vote."""
    known = [member.name for member in file.member]
    voters_path: Path = ("farm", "voters")
    if file.member and not voters_of(file):
        yield ValidationError(("member",), "all voters are lost", "Remove `lost` from the nodes that run.")
    if file.farm.voters is None:
        witnesses = sum(member.role is Role.WITNESS for member in file.member)
        if witnesses > MAX_VOTERS:
            yield ValidationError(
                ("member",), f"there are {witnesses} witnesses", f"A cluster has at most {MAX_VOTERS} voters."
            )
        return
    for i, name in enumerate(file.farm.voters):
        if name not in known:
            yield _unknown_member((*voters_path, i), name, known)
    for path, name, _ in _duplicates(((*voters_path, i), name, "") for i, name in enumerate(file.farm.voters)):
        yield ValidationError(path, f'"{name}" is listed twice', "Remove one of the two.")
    if len(file.farm.voters) > MAX_VOTERS:
        cause = f"there are {len(file.farm.voters)} voters, more than {MAX_VOTERS}"
        yield ValidationError(voters_path, cause, "Name an odd number of nodes, or leave voters out.", EntryPart.KEY)
    for i, member in enumerate(file.member):
        if member.role is Role.WITNESS and member.name not in file.farm.voters:
            step = "Add it to voters in [farm], or remove the node."
            yield ValidationError(
                ("member", i, "role"), f'"{member.name}" is a witness but not a voter, so it does nothing', step
            )


def _profile_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield errors if the profile `available` is chosen without exactly two nodes and a gateway.

    A witness or a tiebreaker is an error with that profile, too.
    """
    if file.farm.profile is not Profile.AVAILABLE:
        return
    profile_path: Path = ("farm", "profile")
    if file.farm.third_vote:
        step = 'Use profile = "exclusive": the tiebreaker says who goes on.'
        yield ValidationError(profile_path, 'profile "available" does without a tiebreaker, but there is one', step)
    nodes = sum(member.role is Role.NODE for member in file.member)
    witnesses = len(file.member) - nodes
    if nodes != 2 or witnesses:
        count = counted(nodes, "node")
        count += f" and {counted(witnesses, 'witness', 'witnesses')}" if witnesses else ""
        step = 'Use profile = "exclusive": with three or more voters, a majority goes on when a node fails.'
        step = 'Add the second node, or use profile = "exclusive".' if len(file.member) < 2 else step
        yield ValidationError(
            profile_path, f'profile "available" is for exactly two nodes and no witness, not {count}', step
        )
    if file.farm.gateway is None:
        step = 'Add gateway = "...", the router that clients\' packets come through.'
        yield ValidationError(
            profile_path,
            'profile "available" needs a gateway so that a node can tell whether it is cut off or its peer is dead',
            step,
        )


def _virtual_mac_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield an error if the configured `virtual_mac` does not fit the forwarding mode."""
    mac, delivery = file.farm.virtual_mac, file.farm.delivery
    if mac is None:
        return
    mac_path: Path = ("farm", "virtual_mac")
    text, group = mac.hex(":"), bool(mac[0] & 1)
    if delivery is Delivery.MULTICAST and not group:
        step = f"Take one whose first byte is odd, such as {mac[0] | 1:02x}."
        yield ValidationError(mac_path, f'{text} is not a group address, which delivery "multicast" needs', step)
    elif delivery is Delivery.FLOOD and group:
        step = f'Take one whose first byte is even, such as {mac[0] & 0xFE:02x}, or delivery = "multicast".'
        yield ValidationError(mac_path, f'{text} is a group address, and delivery "flood" needs a unicast one', step)
    elif delivery is Delivery.DIRECTED:
        step = "Remove it: VIPs resolve to the nodes' own addresses."
        yield ValidationError(mac_path, 'delivery "directed" has no virtual MAC', step, EntryPart.KEY)


def _vip_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield errors for VIPs that are repeated, link-local, or the address of a node or of the gateway.

    Also reports `on_host` without delivery `external`, and a gateway that is a node.
    """
    entries = [(("vip", i, "address"), vip.address, "") for i, vip in enumerate(file.vip)]
    for path, address, _ in _duplicates(entries):
        yield ValidationError(path, f"VIP {address} is listed twice", "Remove one of the two.")
    owners = {address: member.name for member in file.member for address in member.addresses}
    for path, address, _ in entries:
        if address in owners and file.farm.delivery is not Delivery.EXTERNAL:
            step = "A VIP is an address that no host has by itself."
            yield ValidationError(path, f'VIP {address} is an address of node "{owners[address]}"', step)
        if address.is_link_local:
            yield ValidationError(path, f"VIP {address} is link-local", "Take an address that clients can route to.")
        if address == file.farm.gateway:
            yield ValidationError(path, f"VIP {address} is the gateway's address", "Take an address that no host has.")
    for i, vip in enumerate(file.vip):
        if vip.on_host is not None and file.farm.delivery is not Delivery.EXTERNAL:
            cause = f'"on_host" is for delivery "external"; with "{file.farm.delivery}" a VIP is on every node'
            yield ValidationError(
                ("vip", i, "on_host"), cause, 'Remove it, or set delivery = "external".', EntryPart.KEY
            )
    if file.farm.gateway in owners:
        step = "Name the router that clients' packets come through."
        cause = f'the gateway is node "{owners[file.farm.gateway]}"'
        yield ValidationError(("farm", "gateway"), cause, step)


def _group_errors(file: FarmFile, single: Collection[str]) -> Iterator[ValidationError]:
    """Yield errors for repeated or too many groups, and for weights that name no serving node or are all 0.

    `single` names the groups that one node serves at a time, whose weights may all be 0.
    """
    names = ((("group", i, "name"), group.name, "") for i, group in enumerate(file.group))
    for path, name, _ in _duplicates(names):
        yield ValidationError(path, f'two groups are named "{name}"', "Give each group a name of its own.")
    groups = group_names(file)
    shared = sum(name not in single for name in groups)
    last: Path = ("group", len(file.group) - 1)
    node_count = sum(member.role is Role.NODE for member in file.member)
    limits = (limit for most_nodes, limit in SHARED_GROUPS_BY_NODES.items() if node_count <= most_nodes)
    if shared > (limit := next(limits, MAX_SHARED_GROUPS)):
        cause = f'more than {limit} groups exist, counting "{DEFAULT_GROUP}", applications and modules of mode "farm"'
        step = f"That is the limit for {node_count} nodes. Let rules that move together share a group or a module."
        yield ValidationError(last, cause, step)
    elif len(groups) > MAX_GROUPS:
        cause = f'more than {MAX_GROUPS} groups exist, counting each module that has clients or is of mode "light"'
        yield ValidationError(last, cause, "Run some of them in a second cluster.")
    nodes = {member.name: member.weight for member in file.member if member.role is Role.NODE}
    witnesses = {member.name for member in file.member if member.role is Role.WITNESS}
    for i, group in enumerate(file.group):
        for name in group.weights:
            weight_path: Path = ("group", i, "weights", name)
            if name in witnesses:
                yield ValidationError(
                    weight_path, f'"{name}" is a witness, which has no weight', "Remove it here.", EntryPart.KEY
                )
            elif name not in nodes:
                yield _unknown_member(weight_path, name, list(nodes), EntryPart.KEY)
        if nodes and group.name not in single and not any((nodes | group.weights).get(name) for name in nodes):
            step = "Give at least one node a weight above 0."
            yield ValidationError(
                ("group", i, "weights"), f'every weight in group "{group.name}" is 0', step, EntryPart.KEY
            )
    if nodes and not any(nodes.values()):
        step = "Give at least one node a weight above 0."
        yield ValidationError(("member", 0, "weight"), "every node's weight is 0, so nobody would serve", step)


def _rule_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield errors for rules with a repeated name, overlapping ports, an unfit affinity, or an unknown VIP or group."""
    for path, name, _ in _duplicates((("rule", i, "name"), rule.name, "") for i, rule in enumerate(file.rule)):
        yield ValidationError(path, f'two rules are named "{name}"', "Give each rule a name of its own.")
    yield from _port_overlap_errors(file)
    yield from _affinity_errors(file)
    addresses = {vip.address for vip in file.vip}
    groups = group_names(file)
    for i, rule in enumerate(file.rule):
        if rule.vip not in addresses:
            vips = [str(vip.address) for vip in file.vip]
            step = f'Add a [[vip]] with address = "{rule.vip}".'
            yield ValidationError(
                ("rule", i, "vip"), f"there is no VIP {rule.vip}", suggestion(str(rule.vip), vips, step)
            )
        if rule.group not in groups:
            step = f'Add a [[group]] with name = "{rule.group}".'
            cause = f'there is no group "{rule.group}"'
            yield ValidationError(("rule", i, "group"), cause, suggestion(rule.group, groups, step))


def _client_limit_errors(file: FarmFile) -> Iterator[ValidationError]:
    """Yield errors for `client_limits` that cannot work: on a UDP rule, or with delivery `external`."""
    for i, rule in enumerate(file.rule):
        if rule.client_limits is None:
            continue
        place = ("rule", i, "client_limits")
        if file.farm.delivery is Delivery.EXTERNAL:
            cause = '"client_limits" need the filter, and delivery "external" has none'
            yield ValidationError(place, cause, "Remove them, and set limits in the load balancer or the web server.")
        elif rule.protocol is Protocol.UDP:
            yield ValidationError(place, '"client_limits" count TCP connections, and this is UDP', "Remove them.")


def _port_overlap_errors(file: FarmFile) -> Iterator[ValidationError]:
    earlier_rules: dict[tuple[Address, Protocol], list[RuleTable]] = {}
    for i, rule in enumerate(file.rule):
        others = earlier_rules.setdefault((rule.vip, rule.protocol), [])
        for other in others:
            if rule.port.start < other.port.stop and other.port.start < rule.port.stop:
                named = f"port{'s' * (len(other.port) > 1)} {ports_text(other.port)}"
                cause = f'rule "{other.name}" already names {rule.protocol} {named} of {rule.vip}'
                yield ValidationError(("rule", i, "port"), cause, "Remove one of the two, or change its port.")
                break
        others.append(rule)


def _affinity_errors(file: FarmFile) -> Iterator[ValidationError]:
    for i, rule in enumerate(file.rule):
        if rule.affinity is not Affinity.PACKET_ID:
            continue
        affinity_path: Path = ("rule", i, "affinity")
        step = 'Use "client-ip-port", which places each connection on its own.'
        if rule.protocol is Protocol.TCP:
            cause = '"packet-id" is for UDP: it would send the packets of one TCP connection to different nodes'
            yield ValidationError(affinity_path, cause, step)
        elif rule.vip.version == 6:
            yield ValidationError(affinity_path, '"packet-id" is for IPv4: IPv6 packets have no id', step)


def _health_port_errors(file: FarmFile) -> Iterator[ValidationError]:
    if file.health is None:
        return
    listen, listen_path = file.health.listen, ("health", "listen")
    if file.metrics is not None and file.metrics.listen.port == listen.port:
        addresses = {file.metrics.listen.address, listen.address}
        if len(addresses) == 1 or any(address.is_unspecified for address in addresses):
            step = "Give one of the two another port."
            yield ValidationError(listen_path, f"[metrics] uses port {listen.port} already", step)
    for rule in file.rule:
        if (
            rule.protocol is Protocol.TCP
            and listen.port in rule.port
            and listen.address in (rule.vip, _ANY[rule.vip.version])
        ):
            yield ValidationError(
                listen_path, f'rule "{rule.name}" uses port {listen.port} already', "Choose a port that no rule has."
            )


def _bgp_errors(file: FarmFile, single: Collection[str]) -> Iterator[ValidationError]:
    """Yield errors for settings that conflict with `bgp`: the forwarding mode, `on_host = false`, or a split VIP.

    With delivery `external`, two of the one-node groups in `single` cannot share a VIP.
    """
    if not file.farm.bgp:
        return
    delivery = file.farm.delivery
    if delivery not in (Delivery.DIRECTED, Delivery.EXTERNAL):
        cause = f'a router sends each packet to one node, and with delivery "{delivery}" no node passes it on'
        step = 'Set delivery = "directed" if the nodes share a subnet, and else "external".'
        yield ValidationError(("farm", "bgp"), cause, step, EntryPart.KEY)
    for i in (i for i, vip in enumerate(file.vip) if vip.on_host is False):
        cause = "with BGP, packets reach the nodes with the VIP as their destination"
        yield ValidationError(("vip", i, "on_host"), cause, "Remove this line.", EntryPart.KEY)
    owners: dict[Address, str] = {}
    for i, rule in enumerate(file.rule if delivery is Delivery.EXTERNAL else ()):
        if rule.group in single and owners.setdefault(rule.vip, rule.group) != rule.group:
            both = f'"{owners[rule.vip]}" and "{rule.group}"'
            cause = f"modules {both} may run on different nodes, but BGP brings all of VIP {rule.vip} to one"
            yield ValidationError(("rule", i, "vip"), cause, "Give each of them a VIP of its own.")
