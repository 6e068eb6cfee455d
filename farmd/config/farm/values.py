# SPDX-License-Identifier: Apache-2.0
"""What `farm.toml` and the modules beside it say, as values. `farmd.config.farm.reader` reads them.

`ClusterConfig` is about the servers, and `ApplicationsConfig` about what runs on them. Neither knows the other.
`FarmConfig` has both, for the code that needs both.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property
from pathlib import Path

from farmd.config.module.values import Balance, ModuleConfig
from farmd.config.shared_paths import SharedPath
from farmd.config.upload_folders import UploadFolder
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.network.rules import ALL_PORTS, NO_RULE, Address, Affinity, Group, Protocol, Rule
from farmd.model.refusals import ConnectionLimits, LimitedRules

API_PORT = 4807
HEAL_AFTER_S = 1800.0
COMPARE_EVERY_S = 7 * 86400.0
MEMBERSHIP_PORT = 4804
"""UDP port of the membership protocol unless the file says otherwise."""
METRICS_PORT = 4805
"""TCP port of /metrics, beside it: the range that Prometheus exporters share, 9100 to 9999, has no number left."""
HEALTH_PORT = 4806
"""TCP port of the health URLs."""
THIS_NODE = "this-node"
"""In a check, the host name for the first address of the node that runs it."""
MAX_VOTERS = 7
"""Up to this many nodes all vote; in larger farms the lowest numbers do."""
HEARTBEAT_MS = range(5, 1001)
LEASE_MS = range(50, 5001)
"""The longest is also what a voter waits out after a boot: see `farmd.cluster.engine.promise_file`."""
BEATS_PER_LEASE = range(5, 21)
"""A renewal may take three heartbeats, and the protocol's other waits are made for a lease of five or more."""
MOST_SLACK = 3
"""See `Timing.slack`."""
HTTPS_PORTS = (443, 8443)
_MS_NS = 1_000_000


class Profile(StrEnum):
    """Whether exclusiveness or availability wins when there is no quorum."""

    EXCLUSIVE = "exclusive"
    """At most one node serves a bucket, always. Needs a majority of voters."""
    AVAILABLE = "available"
    """Two nodes without a witness: the one that still reaches the gateway serves everything, perhaps both do."""


class AttachMode(StrEnum):
    """How the filter is attached to an interface."""

    AUTO = "auto"
    NATIVE = "native"
    TC = "tc"
    GENERIC = "generic"


class Delivery(StrEnum):
    """The forwarding mode: how a VIP's packets reach the nodes."""

    FLOOD = "flood"
    """The VIP resolves to a virtual unicast MAC that nobody uses as a source, so the switch floods."""
    MULTICAST = "multicast"
    """The VIP resolves to a multicast MAC, which the switch brings to every node."""
    DIRECTED = "directed"
    """The VIP resolves to a node's own MAC; a node sends on to the owner what is not its own."""
    EXTERNAL = "external"
    """A load balancer or router in front picks the node; farmd filters nothing and tells it by health URLs."""


@dataclass(frozen=True, slots=True)
class Timing:
    """The intervals of the membership protocol, in nanoseconds."""

    heartbeat_ns: int
    lease_ns: int
    hold_down_ns: int = 3_000_000_000
    """How long a newcomer must be steadily heard before it is let in; doubles with every flap."""
    hold_down_max_ns: int = 60_000_000_000
    """A failure is forgiven after ten times this. Each configuration's id depends on the value, so it cannot change."""
    clock_error: float = 0.01
    """Bound of the relative error of any node's clock rate (rho)."""

    @property
    def longest_hold_down_ns(self) -> int:
        """Half a minute, so that even a node that has failed often is healthy within a minute of its repair."""
        return min(self.hold_down_max_ns, 10 * self.hold_down_ns)

    @classmethod
    def of_ms(cls, heartbeat_ms: int | None, lease_ms: int | None) -> Timing:
        """Build a timing from milliseconds. At least one of the two values must be given.

        The missing value is chosen so that the lease is five heartbeats, but not less than the shortest allowed lease.
        """
        least = BEATS_PER_LEASE[0]
        lease_ms = lease_ms or max(LEASE_MS[0], least * (heartbeat_ms or 0))
        return cls((heartbeat_ms or lease_ms // least) * _MS_NS, lease_ms * _MS_NS)

    @classmethod
    def fastest_for(cls, pause_ns: int) -> Timing | None:
        """Return the fastest timing whose lease survives a pause of `pause_ns`, but none faster than `fastest`.

        Returns None if even the longest lease is too short.
        """
        floor = TIMINGS["fastest"]
        for lease_ms in range(floor.lease_ms, LEASE_MS.stop, 10):
            timing = cls.of_ms(max(floor.heartbeat_ms, -(-lease_ms // BEATS_PER_LEASE[-1])), lease_ms)
            if timing.survives_pause(pause_ns):
                return timing
        return None

    @property
    def heartbeat_ms(self) -> int:
        """The heartbeat interval in milliseconds, as in farm.toml."""
        return self.heartbeat_ns // _MS_NS

    @property
    def lease_ms(self) -> int:
        """The length of the lease in milliseconds, as in farm.toml."""
        return self.lease_ns // _MS_NS

    @property
    def longest_pause_ns(self) -> int:
        """The longest pause of a node that its lease survives.

        The lease may be two heartbeats old when the pause starts, and its renewal takes another. It takes one more if
        the node is no longer listed as heard (`Settings.contact_ns`).
        """
        while_heard_ns = min(self.lease_ns - 3 * self.heartbeat_ns, self.lease_ns * 3 // 5 - self.heartbeat_ns)
        return max(while_heard_ns, self.lease_ns - 4 * self.heartbeat_ns)

    def survives_pause(self, pause_ns: int) -> bool:
        """Return whether a node keeps its lease if it, or its network, pauses for `pause_ns`."""
        return pause_ns <= self.longest_pause_ns

    @property
    def promise_ns(self) -> int:
        """How long a voter leaves a node's buckets alone after hearing it: the lease plus the worst clock drift."""
        return int(self.lease_ns * (1 + self.clock_error) / (1 - self.clock_error)) + 1

    @property
    def slack(self) -> int:
        """The factor, 1 to 3, that stretches timeouts outside the protocol: servers with a long
        lease are slow overall.
        """
        return min(MOST_SLACK, -(-self.lease_ms // 1000))


TIMINGS = {
    "default": Timing(heartbeat_ns=100_000_000, lease_ns=500_000_000),
    "fast": Timing(heartbeat_ns=50_000_000, lease_ns=300_000_000),
    "fastest": Timing(heartbeat_ns=10_000_000, lease_ns=60_000_000),
    "slow": Timing(heartbeat_ns=1_000_000_000, lease_ns=5_000_000_000),
}
"""`fastest` is for servers that never pause, and `slow` for those that do for seconds: guests on a busy host."""


@dataclass(frozen=True, slots=True)
class Member:
    """A configured server: one `[[member]]` table."""

    id: NodeId
    name: str
    role: Role
    addresses: tuple[Address, ...]
    """Where it listens for the membership protocol: one address for each heartbeat network."""
    weight: int


@dataclass(frozen=True, slots=True)
class Listen:
    """The address and TCP port on which a server listens."""

    address: Address
    port: int


@dataclass(frozen=True, slots=True)
class ServerConfig:
    """The settings that farmd needs on any server, whether it is in a cluster or not."""

    name: str
    api_socket: Path
    state_dir: Path
    slack: int = 1
    """See `Timing.slack`."""


@dataclass(frozen=True, slots=True)
class Notify:
    """Who is notified of failovers."""

    mail: tuple[str, ...] = ()
    """Addresses."""
    smtp: tuple[str, int] = ("localhost", 25)
    sender: str = ""
    user: str = ""
    password_file: Path | None = None
    webhooks: tuple[str, ...] = ()
    """URLs, which may hold secrets."""
    is_off: bool = False
    """The file says `mail = []`, so root gets no mail either."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """The servers that belong together and how they reach each other and their clients, seen from one of them.

    It says nothing of what runs on them. `me` is one of `members`; numbers, names and addresses are unique.
    """

    path: Path
    farm: str
    key_file: Path
    profile: Profile
    timing: Timing
    delivery: Delivery
    virtual_mac: bytes
    """6 bytes; locally administered, derived from the farm's name unless the file gives one.

    A group address in delivery `multicast`, else unicast; delivery `directed` has no use for it."""
    gateway: Address | None
    port: int
    me: Member
    members: tuple[Member, ...]
    """By number, this node and witnesses included."""
    voters: frozenset[NodeId]
    interfaces: tuple[str, ...]
    """Where the filter is attached; empty on a witness."""
    attach_mode: AttachMode
    api_socket: Path
    engine_socket: Path
    pin_dir: Path
    """A folder on a bpffs where links and maps are pinned."""
    state_dir: Path
    metrics: Listen | None = None
    """Where Prometheus may ask; None: nowhere."""
    tiebreaker: str = ""
    """The store that decides which of two servers goes on without the other (`store_url`); "": none."""
    health: Listen | None = None
    """Where load balancers may ask whether this node should get new clients; None: nowhere."""
    notify: Notify | None = None
    bgp: bool = False
    """Whether a routing daemon on each node announces the VIPs."""
    routing_socket: Path | None = None
    """That daemon's control socket; None: where FRR or BIRD usually has it."""
    lost: frozenset[str] = frozenset()
    """The names of the members that the cluster does without until they are back."""
    heal_after_s: float | None = HEAL_AFTER_S
    """How long a member must have been gone until the cluster makes up for it; None: never."""
    compare_every_s: float | None = COMPARE_EVERY_S
    """How often the replicas of each mirror are compared; None: never."""
    backed_up_elsewhere: tuple[str, ...] = ()
    """The modules whose data people back up by other means."""

    @property
    def server(self) -> ServerConfig:
        """The part of this configuration that farmd also needs outside a cluster."""
        return ServerConfig(self.me.name, self.api_socket, self.state_dir, self.timing.slack)

    @property
    def run_dir(self) -> Path:
        """The folder for files that last only until the next boot. It stays writable when the disks are full."""
        return self.engine_socket.parent

    @property
    def filters(self) -> bool:
        """Whether this node runs the packet filter. Witnesses do not, and no node does with delivery `external`."""
        return self.me.role is Role.NODE and self.delivery is not Delivery.EXTERNAL

    @property
    def shared_mac(self) -> bytes | None:
        """The MAC address that all VIPs resolve to; None with delivery `directed`, where each node uses its own."""
        return None if self.delivery is Delivery.DIRECTED else self.virtual_mac

    @property
    def spare_mac(self) -> bytes | None:
        """The second virtual MAC, to which the VIPs move once a switch has learned the first.

        None unless delivery is `flood`.
        """
        *head, last = self.virtual_mac
        return bytes((*head, last ^ 1)) if self.delivery is Delivery.FLOOD else None

    @property
    def nodes(self) -> tuple[Member, ...]:
        """The members that serve: all but witnesses."""
        return tuple(member for member in self.members if member.role is Role.NODE)

    def member(self, name: str) -> Member | None:
        """Return the member called `name`, or None if there is none."""
        return next((member for member in self.members if member.name == name), None)


class _AddressTuple(tuple[Address, ...]):
    """A tuple with the `in` of a set. Many loops over VIPs ask that, and addresses are slow to compare."""

    @cached_property
    def _members(self) -> frozenset[Address]:
        """The tuple's addresses as a set, for fast `in` tests."""
        return frozenset(self)

    def __contains__(self, address: object) -> bool:
        return address in self._members


@dataclass(frozen=True, kw_only=True)
class ApplicationsConfig:
    """What runs on a cluster: a list of modules, and the numbered tables that the filter needs for their traffic.

    The reader makes the tables from the VIPs and rules of all modules. It adds the `[[vip]]` and `[[rule]]` tables of
    `farm.toml`, which are for applications that farmd does not start. Groups and rules are in index order, every rule
    names a VIP and a group that exist, and `weights[g]` names every serving member.
    """

    modules: tuple[ModuleConfig, ...] = ()
    """Applications under farmd's care, each with its VIPs, rules, scripts and checks."""
    vips: tuple[Address, ...]
    groups: tuple[Group, ...]
    rules: tuple[Rule, ...]
    weights: tuple[dict[NodeId, int], ...]
    """Configured weight of every serving member, by group index."""
    drop_without_rule: bool
    """VIP traffic that no rule names: drop it, or (False) let the client-ip owner's stack answer."""
    drain_deadline_s: float
    """After this long, connections of moved buckets are no longer kept."""
    outside_vips: frozenset[Address] = frozenset()
    """VIPs that a balancer outside has and this host has not: it rewrites them to a node's own address."""
    shared: tuple[SharedPath, ...] = ()
    """The shared paths of farm.toml and of all modules."""
    shared_paths: tuple[str, ...] = ()
    """The sorted paths of `shared`. Nodes must agree on these, or one that was away could serve without knowing that it
    lacks files.
    """
    uploads: tuple[UploadFolder, ...] = ()
    """The upload folders of all modules."""
    floating_vips: tuple[Address, ...] = ()
    """VIPs that belong to one node with all protocols, and are at its own MAC address."""
    balanced_plain_groups: frozenset[str] = frozenset()
    """The groups of farm.toml itself, if it says `balance = "load"`. By name: those in force may have other indexes."""
    client_limits: tuple[tuple[str, ConnectionLimits], ...] = ()
    """The client limits by rule name, for each rule that has any."""
    declared_rules: frozenset[str] = frozenset()
    """The names of the rules of farm.toml that are `disposable` or `replicated`."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "vips", _AddressTuple(self.vips))
        object.__setattr__(self, "floating_vips", _AddressTuple(self.floating_vips))

    @cached_property
    def service_rules(self) -> tuple[Rule, ...]:
        """The rules that name a service's ports: all but those of floating VIPs, where perhaps nothing listens."""
        return tuple(rule for rule in self.rules if rule.vip not in self.floating_vips)

    @cached_property
    def limited_rules(self) -> tuple[LimitedRules, ...]:
        """The rules that limit each client. Those of one module count together."""
        by_rule = dict(self.client_limits)
        modules = {module.name for module in self.modules}
        indices: dict[tuple[str, ConnectionLimits], list[int]] = {}
        for rule in self.rules:
            if (limits := by_rule.get(rule.name)) and (limits.connections or limits.connections_per_second):
                group = self.groups[rule.group].name
                name = group if group in modules else f"rule {rule.name}"
                indices.setdefault((name, limits), []).append(rule.index)
        return tuple(LimitedRules(name, tuple(rules), limits) for (name, limits), rules in indices.items())

    @cached_property
    def https_rules(self) -> tuple[Rule, ...]:
        """The rules that serve HTTPS: TCP rules for port 443 or 8443, or for the port of an `https://` check."""
        checks = (check for module in self.modules for check in module.checks)
        ports = {*HTTPS_PORTS, *(check.endpoint()[1] for check in checks if check.target.startswith("https://"))}
        single = (rule for rule in self.rules if rule.protocol is Protocol.TCP and len(rule.ports) == 1)
        return tuple(rule for rule in single if rule.port in ports)

    @cached_property
    def shared_vips(self) -> tuple[Address, ...]:
        """The VIPs that the cluster announces as a whole. A floating one is announced by its owner."""
        return _AddressTuple(vip for vip in self.vips if vip not in self.floating_vips)

    @cached_property
    def proxied(self) -> Mapping[int, tuple[int, ...]]:
        """The ports at which an application gets requests from the proxies of all nodes, by group index."""
        ports = {module.name: module.proxied_ports for module in self.modules if module.proxied_ports}
        return {group.index: ports[group.name] for group in self.groups if group.name in ports}

    @property
    def single(self) -> frozenset[str]:
        """The names of the modules whose clients are all on one node at a time."""
        return frozenset(module.name for module in self.modules if module.has_one_owner)

    @cached_property
    def host_vips(self) -> tuple[Address, ...]:
        """The VIPs that farmd puts on each host. Packets always come with a floating one as their destination."""
        return _AddressTuple(vip for vip in self.vips if vip not in self.outside_vips or vip in self.floating_vips)

    def placing_rules(self) -> tuple[Rule, ...]:
        """Return the rules by which the filter assigns all TCP and UDP traffic that it accepts to buckets.

        Without `drop_without_rule`, the ports that no rule names go by client-ip in group 0. Their index is `NO_RULE`.
        """
        rules = list(self.rules)
        by_vip = _by_vip(self.rules)
        for vip in () if self.drop_without_rule else self.vips:
            for protocol in Protocol:
                for gap in _gaps(by_vip[vip], protocol, ALL_PORTS):
                    rules.append(Rule(NO_RULE, "", vip, protocol, gap[0], Affinity.CLIENT_IP, 0, gap[-1]))
        return tuple(rules)


@dataclass(frozen=True, kw_only=True)
class FarmConfig(ClusterConfig, ApplicationsConfig):
    """A valid `farm.toml` with the modules beside it: a cluster, and what runs on it."""

    @property
    def fenced(self) -> frozenset[int]:
        """The indexes of the groups of mirror modules, in which only the group's owner may answer clients."""
        return frozenset(self.replicas)

    @property
    def balanced(self) -> frozenset[int]:
        """The indexes of the groups in which this node's share follows its load.

        Only the filter can measure load, and only for rules.
        """
        names = self.balanced_plain_groups | {
            module.name for module in self.modules if module.rules and module.balance is Balance.LOAD
        }
        return frozenset(rule.group for rule in self.rules if self.filters and self.groups[rule.group].name in names)

    @property
    def access_logs(self) -> Mapping[int, tuple[Path, ...]]:
        """The paths of the access logs by group index, for each group in `balanced` that has any."""
        logs = {module.name: module.access_logs for module in self.modules if module.rules and module.access_logs}
        return {index: logs[name] for index in self.balanced if (name := self.groups[index].name) in logs}

    @property
    def has_database(self) -> bool:
        """Whether this node is one of the two nodes of a mirror module."""
        return any(module.pair is not None and self.me.name in module.pair.nodes for module in self.modules)

    @property
    def replicas(self) -> dict[int, frozenset[NodeId]]:
        """The ids of the two nodes of each mirror module, by the index of the module's group."""
        pairs = {module.name: module.pair.nodes for module in self.modules if module.pair is not None}
        return {
            group.index: frozenset(member.id for member in self.members if member.name in pairs[group.name])
            for group in self.groups
            if group.name in pairs
        }

    def ports_between_nodes(self, module: ModuleConfig) -> list[int]:
        """Return the TCP ports of `module` to which only other nodes connect: their proxies, and their Syncthing."""
        return [*module.proxied_ports, *(folder.port for folder in self.uploads if folder.module == module.name)]

    def local_address_for(self, host: str) -> str:
        """Return the address at which this node serves the clients of `host`.

        That is the node's own address for `this-node` and for a VIP that only an outside balancer has, and else `host`.
        """
        if host == THIS_NODE:
            return str(self.me.addresses[0])
        outside = next((vip for vip in self.outside_vips if str(vip) == host and vip not in self.floating_vips), None)
        if outside is None:
            return host
        own_addresses = self.me.addresses
        return str(next((address for address in own_addresses if address.version == outside.version), own_addresses[0]))


def dropped_services(before: ApplicationsConfig, after: ApplicationsConfig) -> list[str]:
    """Return the ports that `before` serves and `after` does not, each as `192.0.2.10:80/tcp`.

    Ports without a rule count as served unless `drop_without_rule` is set.
    """
    served = _by_vip(after.placing_rules())
    ended = ((old, gap) for old in before.placing_rules() for gap in _gaps(served[old.vip], old.protocol, old.ports))
    return [replace(old, port=gap[0], last_port=gap[-1]).served_at for old, gap in ended]


def _by_vip(rules: Iterable[Rule]) -> defaultdict[Address, list[Rule]]:
    rules_by_vip = defaultdict(list)
    for rule in rules:
        rules_by_vip[rule.vip].append(rule)
    return rules_by_vip


def _gaps(rules: Iterable[Rule], protocol: Protocol, within: range) -> Iterator[range]:
    """Yield the runs of ports in `within` that none of one VIP's `rules` has for this protocol."""
    taken = sorted((rule.ports.start, rule.ports.stop) for rule in rules if rule.protocol == protocol)
    free = within.start
    for start, stop in (*taken, (within.stop, within.stop)):
        if gap := range(free, min(start, within.stop)):
            yield gap
        free = max(free, stop)
