# SPDX-License-Identifier: Apache-2.0
"""The shape of `farm.toml` for pydantic: tables, keys, types and ranges, each entry taken by itself.

`farmd.config.farm.reader` imports this when it reads a file, so that commands which read none do not pay for pydantic.
What entries mean to each other is checked in `farmd.config.farm.validation`.
The docstrings of the keys are the reference: see `farmd.config.keys`.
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
from farmd.config.durations import parse_seconds
from farmd.config.farm.values import (
    COMPARE_EVERY_S,
    HEAL_AFTER_S,
    HEALTH_PORT,
    MEMBERSHIP_PORT,
    METRICS_PORT,
    TIMINGS,
    AttachMode,
    Delivery,
    Listen,
    Profile,
)
from farmd.config.keys import Key, read_attributes
from farmd.config.mirror.exclusions import MAX_PATTERNS
from farmd.config.module.values import Balance, host_port
from farmd.config.shared_paths import MAX_SHARED, SharedPath
from farmd.config.store_url import check_place
from farmd.model.cluster.nodes import MAX_NODES, MAX_WEIGHT, Role
from farmd.model.network.networks import network_text, pack_network
from farmd.model.network.rules import ALL_PORTS, MAX_RULES, MAX_VIPS, Address, Affinity, Protocol
from farmd.model.refusals import MAX_EXEMPT, ConnectionLimits

MAX_ADDRESSES = 4
"""Heartbeat networks of one member."""
_LEAST_DURATION_S = 10
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_INTERFACE = re.compile(r"[^\s/:]{1,15}")
_RANGE = re.compile(r"([0-9]{1,5})-([0-9]{1,5})")
_MAIL = re.compile(r"[^\s@,<>]+@[^\s@,<>]+")
_WEBHOOK = re.compile(r"https?://[^\s/]+(/\S*)?")
_MAC = re.compile(r"[0-9A-Fa-f]{2}([:-])[0-9A-Fa-f]{2}(\1[0-9A-Fa-f]{2}){4}")

_T = TypeVar("_T", bound=str)


def refuse(what: str, next_step: str, means: object = None) -> PydanticCustomError:
    """Build the error that a validator raises. `what` follows the key's name ("is ..."), and `next_step` is a sentence.

    `means` is the canonical spelling of the refused value, if it has one. The reader then takes that instead
    (`farmd.config.spellings`).
    """
    return PydanticCustomError("farm", "{what}", {"what": what, "next_step": next_step, "means": means})


def trimmed(value: object) -> str | None:
    """Return the string `value` without surrounding spaces, as the spelling that `refuse` offers instead.

    Returns None if `value` is no string, has no such spaces, or is blank.
    """
    return value.strip() if isinstance(value, str) and value != value.strip() != "" else None


def quoted(words: Sequence[str]) -> str:
    """Return `words` quoted and joined as in a sentence: `"a", "b" and "c"`."""
    return listed([f'"{word}"' for word in words])


def _require_string(value: object) -> str:
    """Return `value` if it is a string, and otherwise raise a validation error."""
    if not isinstance(value, str):
        raise refuse(f"is {shown(value)}, not a string", "Write it in quotes.")
    return value


def shown(value: object) -> str:
    """Format the TOML `value` for an error message: as the file would have it, but shortened."""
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
    """Return a pydantic validator that accepts only the words in `known`, and converts them with `kind`."""

    def check(value: object) -> _T:
        """Convert `value` if it is a known word, and otherwise raise a validation error that suggests one."""
        word = _require_string(value)
        if word not in known:
            choices = f"It can be {quoted(known)}." if len(known) == 1 else f"It is one of {quoted(known)}."
            means = spellings.word(word)
            raise refuse(f"is {shown(word)}", suggestion(word, known, choices), means if means in known else None)
        return kind(word)

    return PlainValidator(check)


def _parse_unicast_address(value: object) -> Address:
    """Parse `value` as an IP address that a host on a network can have, or raise a validation error."""
    text = _require_string(value)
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


def _parse_mac(value: object) -> bytes:
    """Parse `value` as a MAC address other than all zeros or broadcast, or raise a validation error."""
    text = _require_string(value)
    if not _MAC.fullmatch(text):
        raise refuse(
            f"is {shown(text)}, not a MAC address", 'Write six bytes such as "02:fa:00:00:00:01".', trimmed(text)
        )
    mac = bytes.fromhex(re.sub("[:-]", "", text))
    if not any(mac) or mac == b"\xff" * 6:
        raise refuse(f"is {text}, which no cluster can have", 'Write one such as "02:fa:00:00:00:01".')
    return mac


def _validate_name(value: object) -> str:
    """Return `value` if it can name a cluster, node, group or rule, and otherwise raise a validation error."""
    text = _require_string(value)
    if not _NAME.fullmatch(text):
        hint = "Use up to 63 letters, digits, dots, hyphens and underscores, a letter or digit first."
        raise refuse(f"is {shown(text)}, which cannot be a name", hint, trimmed(text))
    return text


def _validate_interface(value: object) -> str:
    """Return `value` if it can name a network interface, and otherwise raise a validation error."""
    text = _require_string(value)
    if not _INTERFACE.fullmatch(text) or text in {".", ".."}:
        hint = "See `ip link` for the names on this machine."
        raise refuse(f"is {shown(text)}, which cannot be an interface", hint, trimmed(text))
    return text


def _validate_path(value: object) -> str:
    """Return `value` if it is a non-empty string without NUL, and otherwise raise a validation error."""
    text = _require_string(value)
    if not text or "\0" in text:
        raise refuse(f"is {shown(text)}, which cannot be a path", "Write the path of a file, or leave the key out.")
    return text


def _parse_listen(value: object) -> Listen:
    """Parse `value` as `ADDRESS:PORT`, with brackets around an IPv6 address, or raise a validation error."""
    text = _require_string(value)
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
    """Parse a port, a range such as "8000-8099" or "any" into a range of ports, or raise a validation error."""
    hint = f'Write a port from 1 to {ALL_PORTS[-1]}, a range such as "8000-8099", or "any".'
    if value == "any":
        return ALL_PORTS
    if isinstance(value, int) and not isinstance(value, bool) and 1 <= value <= ALL_PORTS[-1]:
        return range(value, value + 1)
    match = _RANGE.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        raise refuse(f"is {shown(value)}, which names no ports", hint, _canonical_ports(value))
    first, last = int(match[1]), int(match[2])
    if not 1 <= first <= last <= ALL_PORTS[-1]:
        raise refuse(
            f"is {shown(value)}, which is not a range of ports from 1 to {ALL_PORTS[-1]}, lower end first", hint
        )
    return range(first, last + 1)


def _canonical_ports(value: object) -> object:
    """Return the canonical spelling of a port `value` such as `"80"`, `"ANY"` or `"1 - 9"`; None if it has none."""
    if isinstance(value, str):
        plain = "-".join(part.strip() for part in value.lower().split("-", 1))
        if plain == "any" or _RANGE.fullmatch(plain):
            return plain
    return spellings.whole_number(value)


def _validate_store(value: object) -> str:
    """Return `value` if it is the URL of a tiebreaker's store, and otherwise raise a validation error."""
    text = _require_string(value)
    try:
        check_place(text)
    except BadRequest as error:
        raise refuse(f"is {shown(text)}: {error.cause}", f"{error.next_step}.") from None
    return text


def _parse_duration_or_off(value: object) -> float | None:
    """Parse `value` as a duration in seconds, or "off" as None, or raise a validation error."""
    hint = f'Write a duration of at least "{_LEAST_DURATION_S}s", such as "30m", or "off".'
    if not isinstance(value, str) or value.strip().isdecimal():
        raise refuse(f"is {shown(value)}, not a duration with its unit", hint)
    if value == "off":
        return None
    try:
        wait_s = parse_seconds(value)
    except ValueError as error:
        raise refuse(str(error), hint, "off" if spellings.word(value) == "off" else spellings.duration(value)) from None
    if wait_s < _LEAST_DURATION_S:
        raise refuse(f"is {shown(value)}, which is too short", hint)
    return wait_s


Name = Annotated[str, PlainValidator(_validate_name)]
FilePath = Annotated[str, PlainValidator(_validate_path)]
OneAddress = Annotated[Address, PlainValidator(_parse_unicast_address)]
Port = Annotated[int, Field(ge=1, le=65535)]
Weight = Annotated[int, Field(ge=0, le=MAX_WEIGHT)]


class Table(BaseModel):
    """A TOML table: unknown keys and values of another type are errors, and nothing changes after reading."""

    model_config = ConfigDict(strict=True, extra="forbid", frozen=True, defer_build=True)


class FarmTable(Table):
    """`[farm]`: what all nodes share."""

    name: Name
    """The cluster's name. The virtual MAC address is derived from it, so clusters on one network need different names.
    It cannot change while the cluster serves."""
    key_file: FilePath = "farm.key"
    """The file with the cluster's key; mode 0600."""
    profile: Annotated[Profile, choice(Profile, tuple(Profile))] = Profile.EXCLUSIVE
    """What a node does without quorum. `"exclusive"`: it serves nobody. `"available"`, for two nodes without a
    tiebreaker: it serves on while it reaches the `gateway`. Default: `farmctl join` writes `"available"` for two such
    nodes; otherwise `"exclusive"`."""
    timing: Annotated[str, choice(str, tuple(TIMINGS))] = "default"
    """`"default"`; `"fast"` for quicker failover on a quiet network; `"fastest"` for nodes that never pause; `"slow"`,
    with a failover in about five seconds, for guests that pause now and then. See [Choose a
    timing](timing.md)."""
    heartbeat_ms: int | None = None
    """Milliseconds between heartbeats, 5 to 1000, instead of a `timing`. Default: by `timing`, or a fifth of
    `lease_ms`."""
    lease_ms: int | None = None
    """Milliseconds until a silent node is given up, 50 to 5000 and 5 to 20 heartbeats, instead of a `timing`. Default:
    by `timing`, or five heartbeats."""
    delivery: Annotated[Delivery, choice(Delivery, tuple(Delivery))] = Delivery.FLOOD
    """The forwarding mode: `"flood"`, `"multicast"`, `"directed"` or `"external"`. A change to or from `"external"`
    resets all connections."""
    bgp: bool = False
    """Have FRR or BIRD on each node announce the VIPs. It needs `"directed"` or `"external"`; `farmctl node bgp` prints
    their configuration."""
    virtual_mac: Annotated[bytes | None, PlainValidator(_parse_mac)] = None
    """The MAC address of the VIPs with `flood` and `multicast`. For `multicast` its first byte must be odd. Default:
    derived from `name`."""
    gateway: Annotated[Address | None, PlainValidator(_parse_unicast_address)] = None
    """The address of a router. A node probes it to tell its own broken link from a dead peer. Default: `farmctl
    init` writes the default router."""
    third_vote: Annotated[str, PlainValidator(_validate_store)] = ""
    """The tiebreaker of two nodes: `https://HOST/BUCKET`, `etcd://HOST:2379` or `file:/DIRECTORY`. Set it with `farmctl
    cluster tiebreaker`."""
    port: Port = MEMBERSHIP_PORT
    """The UDP port of the heartbeats. A new port takes effect when all nodes answer on it."""
    voters: Annotated[list[Name], Field(min_length=1)] | None = None
    """The nodes that count for quorum. Of more than seven nodes, the witnesses and the lowest numbers vote by default.
    Default: all, up to 7."""
    balance: Annotated[Balance, choice(Balance, tuple(Balance))] = Balance.FIXED
    """For the rules of this file; each module has its own setting. `"load"`: a node that is clearly slower than its
    peers, or fails its clients, gets less than its weight. `"fixed"`: only weights count. It has no effect
    with delivery `"external"`. Default: `farmctl init` writes `"load"`; without the key, `"fixed"`."""
    drop_without_rule: bool = True
    """Drop packets for a VIP that no rule covers."""
    drain_deadline_s: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 3600.0
    """How many seconds a connection may stay on a drained node. Other moves have no deadline. A shorter value also
    applies to drains under way."""
    heal_after: Annotated[float | None, PlainValidator(_parse_duration_or_off)] = HEAL_AFTER_S
    """How long a node must have been gone until its mirrors get [another
    standby](../how-to/change-database.md#keep-a-spare), or `"off"`. A drained node does not count as gone.
    Default: `"30m"`."""
    compare_every: Annotated[float | None, PlainValidator(_parse_duration_or_off)] = COMPARE_EVERY_S
    """How often the replicas of each mirror are [compared](../how-to/test-failover.md#compare-the-replicas), or
    `"off"`. Default: `"7d"`."""
    backed_up_elsewhere: list[Name] = []
    """The modules and applications whose data you back up by other means, so that `status` has no note on them."""


class NodeTable(Table):
    """`[node]`: the only part that differs between the nodes of a farm."""

    name: Annotated[str | None, PlainValidator(_validate_name)] = None
    """Which `[[member]]` this node is. Default: the host's name."""
    interfaces: list[Annotated[str, PlainValidator(_validate_interface)]] = []
    """The interfaces that get the filter; a bridge or bond stands for its ports. With `directed`, list them in the same
    order on every node. Default: the one with the node's first address."""
    attach_mode: Annotated[AttachMode, choice(AttachMode, tuple(AttachMode))] = AttachMode.AUTO
    """`"auto"` takes the driver's XDP where that works and keeps its offloads, else tc ingress, else generic XDP;
    `"native"`, `"tc"` and `"generic"` insist. Run `farmctl node leave` before you change it."""
    api_socket: FilePath = str(DEFAULT_SOCKET)
    """The Unix socket of the local API."""
    engine_socket: FilePath = "/run/farmd/engine.sock"
    """The Unix socket of the engine. Run `farmctl node leave` before you change it."""
    pin_dir: FilePath = "/sys/fs/bpf/farmd"
    """Where the filter and its maps are pinned. Run `farmctl node leave` before you change it."""
    state_dir: FilePath = str(DEFAULT_STATE_DIR)
    """Where the node keeps its state. With the package, leave it as it is."""
    routing_socket: FilePath | None = None
    """With `bgp`: the routing daemon's control socket. A name that ends in `.vty` is FRR's. Default:
    `/run/frr/bgpd.vty` or `/run/bird/bird.ctl`."""


class MemberTable(Table):
    """`[[member]]`: one server of the farm."""

    name: Name
    """The node's name."""
    number: Annotated[int, Field(ge=0, lt=MAX_NODES)]
    """Its identity. Never give a number to another node, except by `farmctl node replace`. A change resets the node's
    connections."""
    addresses: Annotated[list[OneAddress], Field(min_length=1, max_length=MAX_ADDRESSES)]
    """Its address on the clients' network, then one for each further heartbeat network, in the same order for every
    node."""
    role: Annotated[Role, choice(Role, tuple(Role))] = Role.NODE
    """`"node"`, or `"witness"` for a node that only votes. A change resets the node's connections."""
    weight: Weight = 100
    """Its share of new clients, relative to the others. With 0 it gets none."""
    lost: bool = False
    """farmd writes this for a node that the cluster [does without](votes.md#a-node-that-is-gone), and
    removes it when the node is back. Such a node does not vote."""


class VipTable(Table):
    """`[[vip]]`: an address that all nodes share."""

    address: OneAddress
    """An IPv4 or IPv6 address, without a prefix length."""
    on_host: bool | None = None
    """Only with `external`: put the VIP on this host, because packets arrive with it as their destination. Default:
    `false`; `true` with `bgp`."""


class GroupTable(Table):
    """`[[group]]`: rules that share one bucket map, with weights of its own where it differs."""

    name: Name
    """The group's name."""
    weights: dict[str, Weight] = {}
    """Weights for this group, such as `{ node1 = 50 }`. Default: the nodes' own."""


def _parse_network(value: object) -> str:
    """Return the address or network `value` in its canonical form, or raise a validation error."""
    text = _require_string(value)
    try:
        return network_text(pack_network(text))
    except ValueError as error:
        hint = 'Write one such as "203.0.113.7" or "2001:db8:7::/48".'
        raise refuse(f"is {shown(text)}, which {error}", hint, trimmed(text)) from None


NetworkText = Annotated[str, PlainValidator(_parse_network)]


class LimitsTable(Table):
    """`client_limits` of a rule or module: what one client may use on each node."""

    connections: Annotated[int, Field(ge=0, le=100_000)] = 0
    """Open connections. 0 means any number."""
    connections_per_second: Annotated[int, Field(ge=0, le=100_000)] = 0
    """New connections a second, which may come at once. 0 means any number."""
    exempt: Annotated[list[NetworkText], Field(max_length=MAX_EXEMPT)] = []
    """Up to 1,000 addresses or networks without limits, such as proxies. `status` does not call them greedy."""
    dry_run: bool = False
    """Refuse nobody, and only count for `farmctl debug counters` and the metrics."""

    def value(self) -> ConnectionLimits:
        """Return the table as a frozen value."""
        return ConnectionLimits(**read_attributes(self, ConnectionLimits))


class RuleTable(Table):
    """`[[rule]]`: traffic that is shared out, and by what."""

    name: Name
    """The rule's name, for `status`, metrics and health URLs."""
    vip: OneAddress
    """One of the VIPs."""
    protocol: Annotated[Protocol, choice(Protocol, tuple(Protocol))]
    """`"tcp"` or `"udp"`."""
    port: Annotated[range, PlainValidator(ports_value)]
    """A port, a range such as `"8000-8099"`, or `"any"`. Clients move away only when nothing listens on any of them."""
    affinity: Annotated[Affinity, choice(Affinity, tuple(Affinity))] = Affinity.CLIENT_IP
    """What stays on one node: `"client-ip"`; `"client-network"` (a /24 or /64); `"client-ip-port"` (each connection);
    or `"packet-id"` (each datagram, for UDP over IPv4)."""
    group: Name = "default"
    """The group that it belongs to."""
    client_limits: LimitsTable | None = None
    """[Limits for each client](../how-to/block-clients.md#limit-every-client), such as `{ connections = 20 }`, with the
    keys of a module's."""
    disposable: bool = False
    """The port is a database's, but each node has only a cache there. Else [such a
    rule](databases.md#a-database-on-all-nodes) is refused."""
    replicated: bool = False
    """The port is a database's, and all nodes serve the same data there: it is a multi-primary database, read replicas,
    or a proxy."""


class MetricsTable(Table):
    """`[metrics]`: where Prometheus may ask; nowhere without this table."""

    listen: Annotated[Listen, PlainValidator(_parse_listen)] = Listen(IPv4Address("127.0.0.1"), METRICS_PORT)
    """An address and a TCP port. Default: `"127.0.0.1:4805"`."""


class HealthTable(Table):
    """`[health]`: where load balancers may ask; nowhere without this table, but for delivery external."""

    listen: Annotated[Listen, PlainValidator(_parse_listen)] = Listen(IPv4Address(0), HEALTH_PORT)
    """An address and a TCP port. Default: `"0.0.0.0:4806"`."""


def _validate_mail(value: object) -> str:
    """Return `value` if it looks like a mail address, and otherwise raise a validation error."""
    text = _require_string(value)
    if not _MAIL.fullmatch(text):
        raise refuse(f"is {shown(text)}, not a mail address", 'Write one such as "ops@example.com".', trimmed(text))
    return text


def _parse_smtp_server(value: object) -> tuple[str, int]:
    """Parse `HOST[:PORT]` into the mail server's host and port, by default 25, or raise a validation error."""
    text = _require_string(value)
    try:
        return host_port(text, 25)
    except ValueError as error:
        raise refuse(str(error), 'Write one such as "mail.example.com:587".') from None


def _validate_webhook(value: object) -> str:
    """Return `value` if it is an HTTP or HTTPS URL, and otherwise raise a validation error.

    The error does not quote the URL, since it may hold a secret.
    """
    text = _require_string(value)
    if not _WEBHOOK.fullmatch(text):
        raise refuse(
            "is not the URL of a webhook", 'Write one such as "https://chat.example.com/hooks/...".', trimmed(text)
        )
    return text


class NotifyTable(Table):
    """`[notify]`: who is notified of failovers."""

    mail: list[Annotated[str, PlainValidator(_validate_mail)]] = []
    """The recipients' addresses. Without a recipient or a webhook, messages go to root by the node's `sendmail`.
    `mail = []` turns that off."""
    smtp: Annotated[tuple[str, int], PlainValidator(_parse_smtp_server)] = ("localhost", 25)
    """The mail server. farmd uses TLS on port 465, and wherever STARTTLS is offered. Default: `"localhost:25"`."""
    sender: Annotated[str, PlainValidator(_validate_mail)] | None = None
    """The sender's address. Default: `farmd@` and the host's name."""
    user: str = ""
    """The login at the mail server. With a login, the server's certificate must be valid."""
    password_file: FilePath | None = None
    """The file with that login's password, on each node; mode 0600."""
    webhooks: list[Annotated[str, PlainValidator(_validate_webhook)]] = []
    """URLs that receive `{"text": ..., "story": {...}}`."""


def normal_path(path: str) -> str:
    """Return `path` without doubled and trailing slashes."""
    return str(PurePosixPath(path))


class SharedTable(Table):
    """`[[shared]]`, also in module.toml: a directory that is the same on all nodes."""

    path: Annotated[FilePath, Key(read=normal_path)]
    """The directory. It cannot overlap another shared path, a mirror or farmd's own files."""
    exclude: Annotated[list[str], Field(max_length=MAX_PATTERNS)] = []
    """What stays on its node. `"*.log"` is a name at any depth, and `"/cache"` a path below the directory."""
    validate_command: Annotated[str, Key("validate")] = ""
    """A shell command that sees the new version at `path`. If it fails on any node, none switches."""
    reload_command: Annotated[str, Key("reload")] = ""
    """A shell command that runs after the switch. While it fails, the node gets no clients."""
    auto: bool = False
    """Publish changes two seconds after the last one. Only the first version needs `farmctl sync`."""
    keep: Annotated[int, Field(ge=1, le=1000)] = 10
    """How many earlier versions `farmctl rollback release` can go back to."""
    certbot: bool = False
    """This is certbot's directory: `farmctl cluster certbot` uses it, and a rollback leaves it alone."""

    def value(self) -> SharedPath:
        """Return the table as a frozen value."""
        return SharedPath(**read_attributes(self, SharedPath))


class FarmFile(Table):
    """`/etc/farmd/farm.toml` is the same on all nodes, except for `[node]`. Change it with `farmctl apply`. Relative
    paths start at the file's directory.
    """

    farm: FarmTable
    """What all nodes share."""
    node: NodeTable = NodeTable()
    """This node's own settings. After an edit, run `farmctl node reload` on it."""
    member: Annotated[list[MemberTable], Field(min_length=1, max_length=MAX_NODES)]
    """One table for each node. `farmctl join` and `farmctl node remove` write them."""
    vip: Annotated[list[VipTable], Field(max_length=MAX_VIPS)] = []
    """One table for each virtual IP address. Removing one ends its connections."""
    group: list[GroupTable] = []
    """Rules of one group share their weights, and their clients move together. The group `default` always exists."""
    rule: Annotated[list[RuleTable], Field(max_length=MAX_RULES)] = []
    """Traffic that the nodes share. Removing a rule ends its connections. A module's rule for the same VIP and port
    takes its place."""
    metrics: MetricsTable | None = None
    """Serve metrics for Prometheus, without password or TLS. Without this table nothing listens."""
    health: HealthTable | None = None
    """Serve health URLs for a load balancer. With `external` they are on even without this table."""
    notify: NotifyTable | None = None
    """Who is told of failovers and restarts. `farmctl debug notify` sends a test message."""
    shared: Annotated[list[SharedTable], Field(max_length=MAX_SHARED)] = []
    """One table for each directory that `farmctl sync` keeps the same on all nodes. Adding or removing one needs all
    nodes, like a change of the rules."""


class ServerFile(Table):
    """A `farm.toml` of a server that is in no farm."""

    node: NodeTable = NodeTable()


def tables_of(shape: type[Table]) -> dict[str, type[Table]]:
    """Return the classes of the tables in the file schema `shape`, by names such as `farm` and `rule`."""
    by_field = {name: _table_in(field.annotation) for name, field in shape.model_fields.items()}
    return {name: table for name, table in by_field.items() if table is not None}


def _table_in(annotation: Any) -> type[Table] | None:
    """Return the `Table` class in a field's type `annotation`, also inside a list or union; None if there is none."""
    if isinstance(annotation, type) and issubclass(annotation, Table):
        return annotation
    return next((table for inner in get_args(annotation) if (table := _table_in(inner))), None)


def known_keys(table: str | None, shape: type[Table] = FarmFile) -> tuple[str, ...]:
    """Return the keys that `table` may have in the schema `shape`; for None, the file's top-level tables and keys."""
    return tuple((shape if table is None else tables_of(shape)[table]).model_fields)
