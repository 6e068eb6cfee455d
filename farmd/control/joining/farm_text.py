# SPDX-License-Identifier: Apache-2.0
"""Writes the first farm.toml, and edits its members and settings. What people wrote into it stays. Pure."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from farmd.base.findings.catalogue.founding import NO_MEMBER_IN_FILE
from farmd.config.edit import Append, Remove, Set, edit, section_text, values_of
from farmd.config.farm.values import HEALTH_PORT, Delivery
from farmd.config.positions import Path
from farmd.model.network.rules import Address, Affinity, Protocol, ServicePorts, ports_text


@dataclass(frozen=True, slots=True)
class NewMember:
    """A server that joins the cluster."""

    name: str
    number: int
    address: str
    is_witness: bool = False
    """It votes and serves nothing."""


def first(
    farm: str,
    me: NewMember,
    vip: Address | None,
    ports: Sequence[ServicePorts],
    gateway: Address | None,
    *,
    on_host: bool | None = None,
    affinity: Affinity | None = None,
) -> str:
    """Return the text of farm.toml for a new cluster named `farm`, whose only node is `me`.

    If there is a `vip`, each of `ports` gets a rule at it with the `affinity`. `gateway` is the router that the nodes
    watch. `on_host` is only for delivery `external`, and says whether packets arrive with the VIP as their destination.
    """
    router = f'gateway = "{gateway}"' if gateway is not None else '#gateway = "192.0.2.1"'
    served = "" if vip is None else _vip(vip, on_host) + "".join(_rule(vip, service, affinity) for service in ports)
    return f"""\
# Written by `farmctl init`. Yours to change: `farmctl apply --dry-run` names errors, `farmctl apply` puts it in force.
# All settings with their defaults: `man farm.toml`.

[farm]
name = {json.dumps(farm)}
key_file = "farm.key"
profile = "exclusive"              # never two nodes for one client; "available": two that lost each other both go on
balance = "load"                   # a slow or failing node gets fewer clients; "fixed": only weights count
{router}

{served}# The nodes. A number is a node's identity, 0 to 63: never give it to another one.
{edit("", Append(("member",), _table(me)))}"""


def _vip(vip: Address, on_host: bool | None) -> str:
    """Return the TOML text of the `[[vip]]` table for `vip`, with an explaining comment.

    `on_host` says whether packets arrive with the VIP as their destination. With None that key is left out.
    """
    table = f'[[vip]]\naddress = "{vip}"\n'
    if on_host is None:
        about = "The shared address. farmd puts it on every node by itself; do not configure it anywhere else."
        return f"# {about}\n{table}\n"
    meaning = "true: packets arrive with this destination; false: a balancer rewrites it"
    setting = f"on_host = {json.dumps(on_host)}"
    return f"# The address that clients use.\n{table}{setting:<35}# {meaning}\n\n"


def _rule(vip: Address, service: ServicePorts, affinity: Affinity | None) -> str:
    """Return the TOML text of the `[[rule]]` table for the ports `service` at `vip`.

    If `affinity` is None, the default is written as a comment.
    """
    ports = ports_text(service.ports)
    # Only a choice is written: a module that takes the rule over takes that along.
    setting = f'affinity = "{affinity}"' if affinity else f'#affinity = "{Affinity.CLIENT_IP}"'
    return f"""\
[[rule]]
name = "{"port" if service.protocol is Protocol.TCP else "udp"}-{ports}"
vip = "{vip}"
protocol = "{service.protocol}"
port = {ports if ports.isdigit() else json.dumps(ports)}
{setting:<35}# "client-ip": a client's connections go to one node; "client-ip-port" spreads them

"""


def has_member(text: str, name: str) -> bool:
    """Return whether the farm.toml `text` has a `[[member]]` called `name`."""
    return name in _members(text)


def with_member(text: str, member: NewMember) -> str:
    """Return the farm.toml `text` with a `[[member]]` table for `member`, and the profile that fits then."""
    return _with_profile(edit(text, Append(("member",), _table(member))))


def without_member(text: str, name: str) -> str:
    """Return the farm.toml `text` without the member `name`, its vote and weights, and with the profile that fits.

    Raises NotFound if there is no such member.
    """
    edits = [Remove(_member_path(text, name))]
    voters = values_of(text).get("farm", {}).get("voters", [])
    if voters in ([name], name):
        edits.append(Remove(("farm", "voters")))
    else:
        edits += [Remove(("farm", "voters", i)) for i, voter in enumerate(voters) if voter == name]
    return _with_profile(edit(without_weight(text, name), *reversed(edits)))


def without_weight(text: str, name: str, file: str = "farm.toml") -> str:
    """Return `text`, a farm.toml or module.toml, with the member `name` removed from all its `weights`.

    `file` is the file's name for error messages.
    """
    groups = enumerate(values_of(text).get("group", ()))
    edits = [Remove(("group", i, "weights", name)) for i, group in groups if name in group.get("weights", ())]
    return edit(text, Remove(("weights", name)), *edits, file=file)


def with_servers_of(text: str, now: str) -> str:
    """Return the older farm.toml `text`, updated with members from the current farm.toml `now`.

    Members that `text` lacks are added, and those whose number has changed are replaced. None is removed, and
    those are `lost` that are so now.
    """
    old = _members(text)
    for name, table in _members(now).items():
        if name not in old:
            written = section_text(now, _member_path(now, name))
            text = _with_profile(edit(text, Append(("member",), table, written)))
        elif table.get("number") != old[name].get("number"):
            text = edit(text, Set(_member_path(text, name), table))
    return with_lost(text, {name for name, table in _members(now).items() if table.get("lost")})


def with_lost(text: str, lost: Collection[str]) -> str:
    """Return the farm.toml `text` in which just the members called `lost` are marked as that."""
    paths = {name: (*_member_path(text, name), "lost") for name in _members(text)}
    return edit(text, *(Set(path, True) if name in lost else Remove(path) for name, path in paths.items()))


def gone(text: str, now: str) -> set[str]:
    """Return the names of the members that the older farm.toml `text` has, and the current one, `now`, lacks."""
    return _members(text).keys() - _members(now).keys()


def with_address(text: str, name: str, address: str) -> str:
    """Return the farm.toml `text` with `address` as the only address of the member `name`. Raises NotFound."""
    return edit(text, Set((*_member_path(text, name), "addresses"), [address]))


def with_tiebreaker(text: str, place: str) -> str:
    """Return the farm.toml `text` with the store `place` as its tiebreaker, and the profile that fits then.

    An empty `place` removes the tiebreaker.
    """
    path = ("farm", "third_vote")
    return _with_profile(edit(text, Set(path, place) if place else Remove(path)))


def with_delivery(text: str, delivery: Delivery) -> str:
    """Return the farm.toml `text` with its forwarding mode set to `delivery`."""
    return edit(text, Set(("farm", "delivery"), delivery))


def with_health_on_ipv6(text: str) -> str:
    """Return the farm.toml `text` with the health URLs listening on `[::]`, for a server reached by IPv6."""
    return edit(text, Set(("health", "listen"), f"[::]:{HEALTH_PORT}"))


def without_gateway(text: str) -> str:
    """Return `text` with its `gateway` as a comment, and the profile that fits then."""
    return _with_profile(edit(text, Remove(("farm", "gateway"), as_comment=True)))


def with_timing(text: str, timing: str) -> str:
    """Return the farm.toml `text` with its `timing` set, or unchanged for "default"."""
    return text if timing == "default" else edit(text, Set(("farm", "timing"), timing))


def _with_profile(text: str) -> str:
    """Return the farm.toml `text` with the profile that fits its members, if it names one.

    Two servers have no majority without each other. With a gateway and no tiebreaker they get "available": a server
    that reaches the gateway goes on alone. Every other cluster gets "exclusive".
    """
    farm = values_of(text).get("farm", {})
    if farm.get("profile") not in ("exclusive", "available"):
        return text
    members = _members(text).values()
    are_two = len(members) == 2 and not any(member.get("role") == "witness" for member in members)
    alone = are_two and "gateway" in farm and "third_vote" not in farm
    return edit(text, Set(("farm", "profile"), "available" if alone else "exclusive"))


def _members(text: str) -> dict[str, dict[str, Any]]:
    return {member.get("name"): member for member in values_of(text).get("member", ())}


def _member_path(text: str, name: str) -> Path:
    """Return the key path, ("member", index), of the member `name` in the farm.toml `text`. Raises NotFound."""
    for index, member in enumerate(values_of(text).get("member", ())):
        if member.get("name") == name:
            return ("member", index)
    raise NO_MEMBER_IN_FILE.error(name=name)


def _table(member: NewMember) -> dict[str, object]:
    role = {"role": "witness"} if member.is_witness else {}
    return {"name": member.name, "number": member.number, **role, "addresses": [member.address]}
