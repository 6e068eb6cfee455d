# SPDX-License-Identifier: Apache-2.0
"""The text of farm.toml: a first one, and one with another member. What people wrote into it stays. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from farmd.config.farm.values import HEALTH_PORT, Delivery
from farmd.config.toml_text import tables
from farmd.findings.catalogue.founding import NO_MEMBER_IN_FILE
from farmd.model.rules import Address, Protocol, ServicePorts, ports_text

_ADDRESSES = re.compile(r"(?ms)^[ \t]*addresses\s*=\s*\[.*?\]")
_VOTERS = re.compile(r"(?ms)^[ \t]*voters\s*=\s*\[.*?\][^\n]*\n")
_MEMBER = re.compile(r"(?m)^[ \t]*\[\[[ \t]*member[ \t]*\]\][^\n]*\n(?:[ \t]*[^\s\[][^\n]*\n)*")
"""Up to an empty line or the next table."""
_FARM = re.compile(r"(?m)^[ \t]*\[[ \t]*farm[ \t]*\][^\n]*\n")
_THIRD_VOTE = re.compile(r"(?m)^[ \t]*third_vote\s*=.*\n")
_GATEWAY = re.compile(r"(?m)^[ \t]*gateway\s*=")
_DELIVERY = re.compile(r"(?m)^[ \t]*delivery\s*=.*\n")
_WITNESS = 'role = "witness"'
_PROFILE = re.compile(r"""(?m)^[ \t]*profile\s*=\s*["'](?:exclusive|available)["']""")


@dataclass(frozen=True, slots=True)
class NewMember:
    """A server that comes in."""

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
) -> str:
    """The farm.toml of a cluster that has only one server so far. `on_host` is for delivery external."""
    router = f'gateway = "{gateway}"' if gateway is not None else '#gateway = "192.0.2.1"'
    served = "" if vip is None else _vip(vip, on_host) + "".join(_rule(vip, one) for one in ports)
    return f"""\
# Written by `farmctl init`. Yours to change: `farmctl diff` names mistakes, `farmctl apply` puts it in force.
# All settings with their defaults: `man farm.toml`.

[farm]
name = {json.dumps(farm)}
key_file = "farm.key"
profile = "exclusive"              # never two servers for one client; "available": two that lost each other both go on
{router}

{served}# The servers. A number is a server's identity, 0 to 63: never give it to another one.
{_table(me)}"""


def _vip(vip: Address, on_host: bool | None) -> str:
    table = f'[[vip]]\naddress = "{vip}"\n'
    if on_host is None:
        about = "The shared address. farmd puts it on every server by itself; do not configure it anywhere else."
        return f"# {about}\n{table}\n"
    meaning = "true: packets arrive with this destination; false: a balancer rewrites it"
    setting = f"on_host = {json.dumps(on_host)}"
    return f"# The address that clients use.\n{table}{setting:<35}# {meaning}\n\n"


def _rule(vip: Address, service: ServicePorts) -> str:
    ports = ports_text(service.ports)
    return f"""\
[[rule]]
name = "{"port" if service.protocol is Protocol.TCP else "udp"}-{ports}"
vip = "{vip}"
protocol = "{service.protocol}"
port = {ports if ports.isdigit() else json.dumps(ports)}
affinity = "client-ip"             # a client's connections go to one server; "client-ip-port" spreads them

"""


def has_member(text: str, name: str) -> bool:
    """Whether this farm.toml names that server."""
    return any(member["name"] == name for member in tables(text).get("member", ()))


def with_member(text: str, member: NewMember) -> str:
    """`text` with one more `[[member]]`."""
    return _with_profile(f"{text.rstrip()}\n\n{_table(member)}")


def without_member(text: str, name: str) -> str:
    """`text` without the `[[member]]` called `name`, which votes no more either and has no weights."""
    text = without_weight(text, name)
    return _with_profile(_VOTERS.sub(partial(_without_voter, name), _change_member(text, name, lambda _: "")))


def without_weight(text: str, name: str) -> str:
    """A farm.toml or module.toml whose `weights` do not name the member `name`."""
    key = rf'(?:{re.escape(name)}|"{re.escape(name)}")\s*=\s*\d+'
    inline = re.compile(rf"(?m)^(weights\s*=\s*\{{.*?)(?:,\s*{key}(?=\s*[,}}])|(?<=[{{\s]){key}\s*,?\s*)")
    lines = re.compile(rf"(?ms)^(\[(?:group\.)?weights\][^\n]*(?:\n(?!\s*\[)[^\n]*)*?)\n\s*{key}[^\n]*")
    return lines.sub(r"\1", inline.sub(r"\1", text))


def _without_voter(name: str, found: re.Match[str]) -> str:
    names = tables(found[0])["voters"]
    if name not in names:
        return found[0]
    rest = ", ".join(json.dumps(one) for one in names if one != name)
    return f"voters = [{rest}]\n" if rest else ""


def with_servers_of(text: str, now: str) -> str:
    """The older farm.toml `text`, with the table from `now` of each member that is new or has another number."""
    old, new = _members(text), _members(now)
    for name, table in old.items():
        if name in new and _number(table) != _number(new[name]):
            text = text.replace(table, new[name])
    for name, table in new.items():
        if name not in old:
            text = _with_profile(f"{text.rstrip()}\n\n{table}")
    return text


def gone(text: str, now: str) -> set[str]:
    """Members of `text`, which is older, that `now` has not."""
    return _members(text).keys() - _members(now).keys()


def _members(text: str) -> dict[str, str]:
    """The tables of all members, by name."""
    return {str(tables(table)["member"][0].get("name")): table for table in _MEMBER.findall(text)}


def _number(table: str) -> object:
    return tables(table)["member"][0].get("number")


def with_address(text: str, name: str, address: str) -> str:
    """`text` with the member `name` at another address, its only one."""
    return _change_member(text, name, lambda table: _ADDRESSES.sub(f'addresses = ["{address}"]', table))


def with_third_vote(text: str, place: str) -> str:
    """`text` with the store `place` as the third vote of two servers; "": without one."""
    text = _THIRD_VOTE.sub("", text)
    if place:
        text = _in_farm(text, f"third_vote = {json.dumps(place)}")
    return _with_profile(text)


def with_delivery(text: str, delivery: Delivery) -> str:
    """`text` with another way of clients' packets to the servers."""
    return _in_farm(_DELIVERY.sub("", text), f'delivery = "{delivery}"')


def with_health_on_ipv6(text: str) -> str:
    """The text of `first` with health URLs for a server that others reach by IPv6."""
    return _FARM.sub(lambda found: f'[health]\nlisten = "[::]:{HEALTH_PORT}"\n\n{found[0]}', text, count=1)


def without_gateway(text: str) -> str:
    """`text` with its `gateway` as a comment, and the profile that fits then."""
    return _with_profile(_GATEWAY.sub(lambda found: f"#{found[0]}", text))


def with_timing(text: str, timing: str) -> str:
    """The text of `first` with one of `TIMINGS`."""
    return text if timing == "default" else _in_farm(text, f'timing = "{timing}"')


def _in_farm(text: str, line: str) -> str:
    """`text` with one more line in the table `[farm]`."""
    return _FARM.sub(lambda found: f"{found[0]}{line}\n", text, count=1)


def _with_profile(text: str) -> str:
    """`text` with the profile that fits its members.

    Two servers have no majority without each other. With a gateway and no third vote they get "available": a server
    that reaches the gateway goes on alone. Every other cluster gets "exclusive".
    """
    members = _MEMBER.findall(text)
    are_two = len(members) == 2 and not any(tables(member)["member"][0].get("role") == "witness" for member in members)
    alone = are_two and _GATEWAY.search(text) and not _THIRD_VOTE.search(text)
    return _PROFILE.sub(f'profile = "{"available" if alone else "exclusive"}"', text)


def _change_member(text: str, name: str, change: Callable[[str], str]) -> str:
    """NotFound without such a member."""
    for found in _MEMBER.finditer(text):
        if tables(found[0])["member"][0].get("name") == name:
            table, rest = change(found[0]), text[found.end() :]
            return (text[: found.start()] + table + (rest if table else rest.lstrip("\n"))).rstrip() + "\n"
    raise NO_MEMBER_IN_FILE.error(name=name)


def _table(member: NewMember) -> str:
    role = f"{_WITNESS}\n" if member.is_witness else ""
    head = f"[[member]]\nname = {json.dumps(member.name)}\nnumber = {member.number}\n{role}"
    return f'{head}addresses = ["{member.address}"]\n'
