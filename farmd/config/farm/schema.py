# SPDX-License-Identifier: Apache-2.0
"""The shape of `farm.toml` for pydantic: tables, keys, types and ranges, each entry taken by itself.

`farmd.config.farm.reader` imports this when it reads a file, so that commands which read none do not pay for pydantic.
What entries mean to each other is checked in `farmd.config.farm.validation`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import PurePosixPath
from typing import Annotated, Any, TypeVar, get_args

from pydantic import BaseModel, ConfigDict, Field, PlainValidator
from pydantic_core import PydanticCustomError

from farmd.base.errors import BadRequest
from farmd.base.phrases import listed, suggestion
from farmd.base.places import DEFAULT_SOCKET, DEFAULT_STATE_DIR
from farmd.config import spellings
from farmd.config.farm.values import (
    HEALTH_PORT,
    MEMBERSHIP_PORT,
    METRICS_PORT,
    TIMINGS,
    AttachMode,
    Delivery,
    Listen,
    Profile,
)
from farmd.config.mirror.exclusions import MAX_PATTERNS
from farmd.config.module.values import Balance, host_port
from farmd.config.shared_paths import MAX_SHARED, SharedPath
from farmd.config.store_url import check_place
from farmd.model.networks import network_text, pack_network
from farmd.model.nodes import MAX_NODES, MAX_WEIGHT, Role
from farmd.model.refusals import MAX_EXEMPT, ConnectionLimits
from farmd.model.rules import ALL_PORTS, MAX_RULES, MAX_VIPS, Address, Affinity, Protocol

MAX_ADDRESSES = 4
"""Heartbeat networks of one member."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_INTERFACE = re.compile(r"[^\s/:]{1,15}")
_RANGE = re.compile(r"([0-9]{1,5})-([0-9]{1,5})")
_MAIL = re.compile(r"[^\s@,<>]+@[^\s@,<>]+")
_WEBHOOK = re.compile(r"https?://[^\s/]+(/\S*)?")
_MAC = re.compile(r"[0-9A-Fa-f]{2}([:-])[0-9A-Fa-f]{2}(\1[0-9A-Fa-f]{2}){4}")

_T = TypeVar("_T", bound=str)


def refuse(what: str, next_step: str, means: object = None) -> PydanticCustomError:
    """The error of a validator: `what` follows the key's name ("is ..."), `next_step` is a sentence.

    `means`: the value is only another spelling of this one, which the reader then takes (`farmd.config.spellings`).
    """
    return PydanticCustomError("farm", "{what}", {"what": what, "next_step": next_step, "means": means})


def trimmed(value: object) -> str | None:
    """For `refuse`: a text without the spaces around it; None if it has none."""
    return value.strip() if isinstance(value, str) and value != value.strip() != "" else None


def quoted(words: Sequence[str]) -> str:
    """`"a", "b" and "c"`."""
    return listed([f'"{word}"' for word in words])


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise refuse(f"is {shown(value)}, not a string", "Write it in quotes.")
    return value


def shown(value: object) -> str:
    """`value` as the file would say it, shortened."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        return f'"{value}"' if len(value) <= 60 else f'"{value[:57]}..."'
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, list):
        return "an array"
    return str(value)


def choice(kind: Callable[[str], _T], known: Sequence[str]) -> PlainValidator:
    """Takes one of the words `known`, as a value of `kind`."""

    def check(value: object) -> _T:
        word = _text(value)
        if word not in known:
            choices = f"It can be {quoted(known)}." if len(known) == 1 else f"It is one of {quoted(known)}."
            means = spellings.word(word)
            raise refuse(f"is {shown(word)}", suggestion(word, known, choices), means if means in known else None)
        return kind(word)

    return PlainValidator(check)


def _address(value: object) -> Address:
    text = _text(value)
    try:
        address = ip_address(text)
    except ValueError:
        hint = 'Write one such as "192.0.2.7" or "2001:db8::7".'
        hint = f"Name one host, not a network. {hint}" if "/" in text else hint
        raise refuse(f"is {shown(text)}, not an IP address", hint, spellings.address(text)) from None
    if isinstance(address, IPv6Address) and (address.scope_id or address.ipv4_mapped):
        hint = "Write a plain global or unique local address."
        raise refuse(f"is {shown(text)}, an address with a scope or a mapped IPv4 address", hint)
    if address.is_multicast or address.is_unspecified or address.is_loopback or address == _BROADCAST:
        raise refuse(f"is {text}, which no host on a network can have", "Write a unicast address.")
    return address


_BROADCAST = IPv4Address(0xFFFFFFFF)


def _mac(value: object) -> bytes:
    text = _text(value)
    if not _MAC.fullmatch(text):
        raise refuse(
            f"is {shown(text)}, not a MAC address", 'Write six bytes such as "02:fa:00:00:00:01".', trimmed(text)
        )
    mac = bytes.fromhex(re.sub("[:-]", "", text))
    if not any(mac) or mac == b"\xff" * 6:
        raise refuse(f"is {text}, which no cluster can have", 'Write one such as "02:fa:00:00:00:01".')
    return mac


def _name(value: object) -> str:
    text = _text(value)
    if not _NAME.fullmatch(text):
        hint = "Use up to 63 letters, digits, dots, hyphens and underscores, a letter or digit first."
        raise refuse(f"is {shown(text)}, which cannot be a name", hint, trimmed(text))
    return text


def _interface(value: object) -> str:
    text = _text(value)
    if not _INTERFACE.fullmatch(text) or text in {".", ".."}:
        hint = "See `ip link` for the names on this machine."
        raise refuse(f"is {shown(text)}, which cannot be an interface", hint, trimmed(text))
    return text


def _path(value: object) -> str:
    text = _text(value)
    if not text or "\0" in text:
        raise refuse(f"is {shown(text)}, which cannot be a path", "Write the path of a file, or leave the key out.")
    return text


def _listen(value: object) -> Listen:
    text = _text(value)
    host, _, port = text.rpartition(":")
    hint = 'Write an address and a port, such as "127.0.0.1:4805" or "[::1]:4805".'
    bracketed = host.startswith("[") and host.endswith("]")
    try:
        address = ip_address(host[1:-1] if bracketed else host)
    except ValueError:
        raise refuse(f"is {shown(text)}, not an IP address and a port", hint, trimmed(text)) from None
    if bracketed != (address.version == 6) or address.is_multicast:
        raise refuse(f"is {shown(text)}, not an IP address and a port", hint)
    if not re.fullmatch(r"[0-9]{1,5}", port) or not 1 <= int(port) <= 65535:
        raise refuse(f"is {shown(text)}, which has no port from 1 to 65535", hint, trimmed(text))
    return Listen(address, int(port))


def ports_value(value: object) -> range:
    """A port, a range of ports or "any"."""
    hint = f'Write a port from 1 to {ALL_PORTS[-1]}, a range such as "8000-8099", or "any".'
    if value == "any":
        return ALL_PORTS
    if isinstance(value, int) and not isinstance(value, bool) and 1 <= value <= ALL_PORTS[-1]:
        return range(value, value + 1)
    match = _RANGE.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        raise refuse(f"is {shown(value)}, which names no ports", hint, _ports_meant(value))
    first, last = int(match[1]), int(match[2])
    if not 1 <= first <= last <= ALL_PORTS[-1]:
        raise refuse(
            f"is {shown(value)}, which is not a range of ports from 1 to {ALL_PORTS[-1]}, lower end first", hint
        )
    return range(first, last + 1)


def _ports_meant(value: object) -> object:
    if isinstance(value, str):
        plain = "-".join(part.strip() for part in value.lower().split("-", 1))
        if plain == "any" or _RANGE.fullmatch(plain):
            return plain
    return spellings.whole_number(value)


def _store(value: object) -> str:
    text = _text(value)
    try:
        check_place(text)
    except BadRequest as error:
        raise refuse(f"is {shown(text)}: {error.cause}", f"{error.next_step}.") from None
    return text


Name = Annotated[str, PlainValidator(_name)]
FilePath = Annotated[str, PlainValidator(_path)]
OneAddress = Annotated[Address, PlainValidator(_address)]
Port = Annotated[int, Field(ge=1, le=65535)]
Weight = Annotated[int, Field(ge=0, le=MAX_WEIGHT)]


class Table(BaseModel):
    """A TOML table: unknown keys and values of another type are errors, and nothing changes after reading."""

    model_config = ConfigDict(strict=True, extra="forbid", frozen=True, defer_build=True)


class FarmTable(Table):
    """`[farm]`: what all nodes share."""

    name: Name
    key_file: FilePath = "farm.key"
    profile: Annotated[Profile, choice(Profile, tuple(Profile))] = Profile.EXCLUSIVE
    timing: Annotated[str, choice(str, tuple(TIMINGS))] = "default"
    heartbeat_ms: int | None = None
    lease_ms: int | None = None
    delivery: Annotated[Delivery, choice(Delivery, tuple(Delivery))] = Delivery.FLOOD
    bgp: bool = False
    virtual_mac: Annotated[bytes | None, PlainValidator(_mac)] = None
    gateway: Annotated[Address | None, PlainValidator(_address)] = None
    third_vote: Annotated[str, PlainValidator(_store)] = ""
    port: Port = MEMBERSHIP_PORT
    voters: Annotated[list[Name], Field(min_length=1)] | None = None
    balance: Annotated[Balance, choice(Balance, tuple(Balance))] = Balance.FIXED
    drop_without_rule: bool = True
    drain_deadline_s: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 3600.0


class NodeTable(Table):
    """`[node]`: the only part that differs between the nodes of a farm."""

    name: Annotated[str | None, PlainValidator(_name)] = None
    interfaces: list[Annotated[str, PlainValidator(_interface)]] = []
    attach_mode: Annotated[AttachMode, choice(AttachMode, tuple(AttachMode))] = AttachMode.AUTO
    api_socket: FilePath = str(DEFAULT_SOCKET)
    engine_socket: FilePath = "/run/farmd/engine.sock"
    pin_dir: FilePath = "/sys/fs/bpf/farmd"
    state_dir: FilePath = str(DEFAULT_STATE_DIR)
    routing_socket: FilePath | None = None


class MemberTable(Table):
    """`[[member]]`: one server of the farm."""

    name: Name
    number: Annotated[int, Field(ge=0, lt=MAX_NODES)]
    addresses: Annotated[list[OneAddress], Field(min_length=1, max_length=MAX_ADDRESSES)]
    role: Annotated[Role, choice(Role, tuple(Role))] = Role.NODE
    weight: Weight = 100


class VipTable(Table):
    """`[[vip]]`: an address that all nodes share."""

    address: OneAddress
    on_host: bool | None = None
    """Only with delivery external: whether packets reach the node with the VIP as their destination."""


class GroupTable(Table):
    """`[[group]]`: rules that share one bucket map, with weights of its own where it differs."""

    name: Name
    weights: dict[str, Weight] = {}


def _network(value: object) -> str:
    text = _text(value)
    try:
        return network_text(pack_network(text))
    except ValueError as error:
        hint = 'Write one such as "203.0.113.7" or "2001:db8:7::/48".'
        raise refuse(f"is {shown(text)}, which {error}", hint, trimmed(text)) from None


NetworkText = Annotated[str, PlainValidator(_network)]


class LimitsTable(Table):
    """`client_limits` of a rule or module: what one client may use on each node."""

    connections: Annotated[int, Field(ge=0, le=100_000)] = 0
    connections_per_second: Annotated[int, Field(ge=0, le=100_000)] = 0
    exempt: Annotated[list[NetworkText], Field(max_length=MAX_EXEMPT)] = []
    dry_run: bool = False

    def value(self) -> ConnectionLimits:
        """What it says."""
        return ConnectionLimits(self.connections, self.connections_per_second, tuple(self.exempt), self.dry_run)


class RuleTable(Table):
    """`[[rule]]`: traffic that is shared out, and by what."""

    name: Name
    vip: OneAddress
    protocol: Annotated[Protocol, choice(Protocol, tuple(Protocol))]
    port: Annotated[range, PlainValidator(ports_value)]
    affinity: Annotated[Affinity, choice(Affinity, tuple(Affinity))] = Affinity.CLIENT_IP
    group: Name = "default"
    client_limits: LimitsTable | None = None


class MetricsTable(Table):
    """`[metrics]`: where Prometheus may ask; nowhere without this table."""

    listen: Annotated[Listen, PlainValidator(_listen)] = Listen(IPv4Address("127.0.0.1"), METRICS_PORT)


class HealthTable(Table):
    """`[health]`: where load balancers may ask; nowhere without this table, but for delivery external."""

    listen: Annotated[Listen, PlainValidator(_listen)] = Listen(IPv4Address(0), HEALTH_PORT)


def _mail(value: object) -> str:
    text = _text(value)
    if not _MAIL.fullmatch(text):
        raise refuse(f"is {shown(text)}, not a mail address", 'Write one such as "ops@example.com".', trimmed(text))
    return text


def _server(value: object) -> tuple[str, int]:
    text = _text(value)
    try:
        return host_port(text, 25)
    except ValueError as error:
        raise refuse(str(error), 'Write one such as "mail.example.com:587".') from None


def _webhook(value: object) -> str:
    text = _text(value)
    if not _WEBHOOK.fullmatch(text):
        raise refuse(
            "is not the URL of a webhook", 'Write one such as "https://chat.example.com/hooks/...".', trimmed(text)
        )
    return text


class NotifyTable(Table):
    """`[notify]`: who is notified of failovers."""

    mail: list[Annotated[str, PlainValidator(_mail)]] = []
    smtp: Annotated[tuple[str, int], PlainValidator(_server)] = ("localhost", 25)
    sender: Annotated[str, PlainValidator(_mail)] | None = None
    user: str = ""
    password_file: FilePath | None = None
    webhooks: list[Annotated[str, PlainValidator(_webhook)]] = []


class SharedTable(Table):
    """`[[shared]]`, also in module.toml: a directory that is the same on all nodes."""

    path: FilePath
    exclude: Annotated[list[str], Field(max_length=MAX_PATTERNS)] = []
    validate_command: str = ""
    reload_command: str = ""
    auto: bool = False
    keep: Annotated[int, Field(ge=1, le=1000)] = 10
    certbot: bool = False

    def value(self) -> SharedPath:
        """What it says."""
        path, commands = str(PurePosixPath(self.path)), (self.validate_command, self.reload_command)
        return SharedPath(path, tuple(self.exclude), *commands, self.auto, self.keep, self.certbot)


class FarmFile(Table):
    """All of `farm.toml`."""

    farm: FarmTable
    node: NodeTable = NodeTable()
    member: Annotated[list[MemberTable], Field(min_length=1, max_length=MAX_NODES)]
    vip: Annotated[list[VipTable], Field(max_length=MAX_VIPS)] = []
    group: list[GroupTable] = []
    rule: Annotated[list[RuleTable], Field(max_length=MAX_RULES)] = []
    metrics: MetricsTable | None = None
    health: HealthTable | None = None
    notify: NotifyTable | None = None
    shared: Annotated[list[SharedTable], Field(max_length=MAX_SHARED)] = []


class ServerFile(Table):
    """A `farm.toml` of a server that is in no farm."""

    node: NodeTable = NodeTable()


def tables_of(shape: type[Table]) -> dict[str, type[Table]]:
    """The tables that a file of this shape can have, by name: `[farm]`, `[[rule]]`."""
    found = {name: _table_in(field.annotation) for name, field in shape.model_fields.items()}
    return {name: table for name, table in found.items() if table is not None}


def _table_in(annotation: Any) -> type[Table] | None:
    if isinstance(annotation, type) and issubclass(annotation, Table):
        return annotation
    return next((table for inner in get_args(annotation) if (table := _table_in(inner))), None)


def known_keys(table: str | None, shape: type[Table] = FarmFile) -> tuple[str, ...]:
    """The keys that `table` may have; of the whole file (None), its tables and keys."""
    return tuple((shape if table is None else tables_of(shape)[table]).model_fields)
