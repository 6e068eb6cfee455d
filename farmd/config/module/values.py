# SPDX-License-Identifier: Apache-2.0
"""A module as values: an application under farmd's care. `reader` and `safekit.reader` read it from files.

Both syntaxes, `module.toml` and SafeKit's `userconfig.xml`, end in one `ModuleConfig`.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from ipaddress import ip_address
from pathlib import Path

from farmd.config.app.values import own_packages
from farmd.config.libvirt_guests import LibvirtSettings
from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.module.check_kinds import CheckKind as CheckKind
from farmd.config.module.check_kinds import host_port as host_port
from farmd.config.shared_paths import SharedPath
from farmd.config.stacks import ComposeSettings
from farmd.config.upload_folders import STACK_UPLOADS, UploadFolder, application_uploads
from farmd.model.databases import Database
from farmd.model.network.rules import ALL_PORTS, Address, Affinity, Protocol
from farmd.model.refusals import ConnectionLimits

TLS = "tls"
"""The value of a `tcp` check's `speaks` that asks for a TLS handshake."""
MIRROR_PORT = 7800
"""TCP port of a module's mirror unless the file says otherwise; each mirror on a server has its own."""
INNER_PORTS = range(20000, 21000)
"""The ports among which farmd chooses for applications and stacks. They are below the kernel's ephemeral ports."""
MODULE_ACKS = ("strict", "barrier")
"""A module cannot be `async`: it takes over by itself, which must lose no commit."""
DEFAULT_PRIORITY, MAX_PRIORITY = 100, 254
"""The default and the highest priority of a node, as in VRRP."""
BACKUP_EVERY_S = 86400.0
BACKUP_AT = "03:00"
BACKUP_TIMEOUT_S = 6 * 3600.0
PROXY_TIMEOUT_S = 60.0
"""A proxy's default timeout for its application, the same as nginx's."""


class ModuleMode(StrEnum):
    """On how many nodes a module runs."""

    FARM = "farm"
    """On every node; its clients are shared out."""
    LIGHT = "light"
    """On one node at a time; another one takes it over."""
    MIRROR = "mirror"
    """On one of two nodes; the other has a replica of its directories and takes over by itself."""


class BootPolicy(StrEnum):
    """What a module does when its server starts."""

    ON = "on"
    OFF = "off"
    AUTO = "auto"
    """As it was before the server went down."""


class AllFail(StrEnum):
    """Who gets the clients when the application is unhealthy on every node."""

    KEEP = "keep"
    """The nodes on which it still listens share them: a sick answer may be better than none."""
    REFUSE = "refuse"
    """Nobody serves them: a balancer or a person in front sees at once that the service is down."""


class Balance(StrEnum):
    """What decides a node's share of a group's clients."""

    LOAD = "load"
    """Its weight is the ceiling: a node that is clearly slower than its peers, or fails its clients, gets less."""
    FIXED = "fixed"
    """Its weight, whatever its clients get."""


class MoveConnections(StrEnum):
    """Which keep-alive connections are moved off a node that loses its clients."""

    HTTP = "http"
    ALL = "all"
    NONE = "none"


class HookState(StrEnum):
    """Mode `light`: a module's state on a node, as its hooks know it. The words are keepalived's."""

    MASTER = "master"
    BACKUP = "backup"
    FAULT = "fault"
    STOP = "stop"


class CheckPhase(StrEnum):
    """When a check runs."""

    BEFORE = "before"
    """From before the application's start until after its end: the module waits while it fails."""
    RUNNING = "running"
    """While the application runs."""


class ModuleAction(StrEnum):
    """What a failure leads to. Weakest first: the strongest counts if several are due."""

    NONE = "none"
    RESTART = "restart"
    """Stop and start the application; the module's state stays."""
    STOPSTART = "stopstart"
    """Stop and start the whole module."""
    SWAP = "swap"
    """Mode `mirror`: let the other node have it, or `stopstart` if that cannot take it now."""
    WAIT = "wait"
    """Stop, and start again when what is missing is back."""
    STOP = "stop"

    @property
    def strength(self) -> int:
        """The action's rank, from 0 for the weakest."""
        return list(ModuleAction).index(self)


@dataclass(frozen=True, slots=True)
class PublicEntry:
    """The scheme and port by which visitors reach an application that stands behind a proxy."""

    scheme: str
    port: int


@dataclass(frozen=True, slots=True)
class ModuleCheck:
    """One check. `target` is what it looks at: an address and port, a URL, a pattern, a name, a script's path."""

    kind: CheckKind
    name: str
    target: str
    phase: CheckPhase = CheckPhase.RUNNING
    action: ModuleAction = ModuleAction.RESTART
    interval_s: float = 2.0
    timeout_s: float = 2.0
    rise: int = 1
    """How many probes in a row must pass for the resource to be up."""
    fall: int = 3
    """How many probes in a row must fail for the resource to be down. The node drains at the first failure."""
    speaks: str = ""
    """tcp: `postgresql` or `tls` if such a server must answer; "": a connection is enough."""
    status: int | None = None
    """http: the status that is right; None: 200 to 399."""
    text: str | None = None
    """http: what the page must contain. dns: the address that must be among the answers."""
    slow_s: float | None = None
    """http: an answer that takes longer is a failure."""
    certificate_s: float | None = None
    """http: the server's certificate has to last for this long."""
    at_least: int = 1
    at_most: int | None = None
    """proc: how many processes are right."""
    arguments: str | None = None
    """proc: a regular expression for the command line. custom: the script's arguments."""
    services: tuple[str, ...] = ()
    """restart: only these of the module's services; none: all."""
    goes_on: bool = False
    """custom: the script never ends and sets its resource itself, as SafeKit's checkers do."""
    family: str = ""
    """The class of its resource if that is not `kind`: SafeKit calls services `proc`."""
    user: str = ""
    """command: who runs it, as `NAME` or `NAME:GROUP`; "": root."""
    weight: int = 0
    """Added to the node's priority: a positive one while the check passes, a negative one while it fails."""
    sets_weight: bool = False
    """custom, command: a percentage in its last line limits the node's weight."""
    elects: bool = False
    """It passes only on the application's own leader, so its failure makes a node a standby."""
    nodes: tuple[str, ...] = ()
    """Where it runs; none: everywhere."""
    host: str = ""
    """http: the site's name, for the Host header and SNI; "": that in the URL."""
    application: str = ""
    """http: the application whose running release names the host and the page, in place of `host` and `target`."""
    entry: PublicEntry | None = None
    """http: set if a proxy stands before the check's port, so that the check asks as the proxy does. See `proxying`."""

    @property
    def resource(self) -> str:
        """The resource that this check sets: `class.id`."""
        return f"{self.family or self.kind}.{self.name}"

    def endpoint(self) -> tuple[str, int]:
        """Return the host and port to which this check connects as a client; "" and 0 for other kinds of check."""
        syntax = CHECK_SYNTAX.get(self.kind)
        return syntax.endpoint(self.target) if syntax and syntax.endpoint else ("", 0)

    def argument_words(self) -> list[str]:
        """Split the arguments of a script check as a shell does. Raises ValueError."""
        if "\0" in (self.arguments or ""):
            raise ValueError("they have a zero byte")
        return shlex.split(self.arguments or "")

    def argument_pattern(self) -> re.Pattern[str] | None:
        """Compile the pattern that a process check looks for in command lines; None if it has none. Raises re.error."""
        return None if self.arguments is None else re.compile(self.arguments)

    def dns_question(self) -> tuple[str, Address | None]:
        """Return the name that a DNS check asks for, and the address that it expects, if any. Raises ValueError."""
        name = self.target.partition("@")[0]
        name.rstrip(".").encode("idna")
        return name, None if self.text is None else ip_address(self.text)


@dataclass(frozen=True, slots=True)
class ModuleRule:
    """Traffic of a module that is shared out: the first and last port of each rule, on each of its VIPs."""

    name: str
    vip: Address
    protocol: Protocol
    ports: range
    affinity: Affinity = Affinity.CLIENT_IP


def floating_rules(vips: Iterable[Address]) -> tuple[ModuleRule, ...]:
    """Return rules that cover all TCP and UDP ports of each of the floating `vips`."""
    return tuple(ModuleRule(f"any-{protocol}", vip, protocol, ALL_PORTS) for vip in vips for protocol in Protocol)


@dataclass(frozen=True, slots=True)
class ModuleRoute:
    """A route or a routing rule that the module's owner has, and no other node."""

    ip: str
    """What follows `ip route add` or `ip rule add`. It begins with `-6` for IPv6 without an address."""
    is_rule: bool = False
    nodes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ModuleHook:
    """A command line that runs when the module enters a state on this node."""

    command: str
    on: tuple[HookState, ...] = ()
    """The states in which it runs. If empty, it runs at each change, with keepalived's four arguments."""
    user: str = ""
    instance: str = ""
    group: str = ""
    """`instance` and `group`: the name in those arguments."""
    nodes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class OcfAgent:
    """An OCF resource agent with its parameters. A time of 0 is as the agent's meta-data advise."""

    agent: str
    """`PROVIDER:TYPE`, or `bin/FILE` for one of the module's own."""
    name: str
    parameters: Mapping[str, str] = field(default_factory=dict)
    secret_files: Mapping[str, str] = field(default_factory=dict)
    """By parameter, the file on each node that has its value."""
    routes_vip: bool = False
    """It has a provider route the VIP to the module's owner, and is no part of the application."""
    start_timeout_s: float = 0.0
    stop_timeout_s: float = 0.0
    monitor_timeout_s: float = 0.0
    interval_s: float = 0.0
    action: ModuleAction = ModuleAction.RESTART
    fall: int = 1


@dataclass(frozen=True, slots=True)
class Safeguards:
    """The limits on a module's restarts, and on the run time of its scripts."""

    max_loop: int = 3
    """Restarts for a failure within `loop_interval_s`. `ModuleConfig.gives_up` says what follows the next."""
    loop_interval_s: float = 86400.0
    """0: no limit."""
    script_s: float = 300.0
    """A script that runs longer is killed with all that it started."""


@dataclass(frozen=True, slots=True)
class BackupSettings:
    """`[backup]`: a command that the standby runs on a clone of its replica."""

    command: str
    every_s: float = BACKUP_EVERY_S
    at: str = BACKUP_AT
    """A time of day. Backups are due then, and at each multiple of `every_s` from it."""
    timeout_s: float = BACKUP_TIMEOUT_S
    restore: str = ""
    """A command that writes a backup's files below its working directory."""
    restore_in: str = ""
    shared: bool = False
    """The command also gets the shared paths."""


@dataclass(frozen=True, slots=True)
class PairConfig:
    """The settings that only a module of mode `mirror` has. They are the same on all nodes."""

    nodes: tuple[str, ...]
    """Two names; none, before it is known which farm it is in: then the farm's two nodes."""
    directories: tuple[str, ...]
    """What both nodes have; the application finds it on the primary only."""
    exclude: tuple[str, ...] = ()
    """What stays on its node (`farmd.config.mirror.exclusions`)."""
    port: int = MIRROR_PORT
    """TCP port on which the two nodes reach each other's replica."""
    by_itself: bool = True
    """The secondary takes over without a person."""
    default_primary: str = ""
    """The node that gets the module back when both replicas are in sync; empty: it stays where it is."""
    works_in: str = ""
    """Where the first service works, if it works with its data. Elsewhere it has other data, and must not serve."""
    trial_at: str = ""
    """`03:30`: the time of day at which the standby starts the application on a clone of its replica."""
    image_bytes: int = 0
    """The first directory is in image mode, in an image of this size; 0: all are in file mode."""
    standby_timeout_s: float = 0.0
    disk_timeout_s: float = 0.0
    """See `MirrorConfig.stall_s` and `handover_s`; 0: the default."""
    user_ids: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    """Owners of its files who have another number on each node, with those numbers (`farmd.base.files.owners`)."""
    group_ids: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    local: tuple[str, ...] = ()
    """What the application writes or reads outside `directories`, and does not need on the other node."""
    tries_standby: bool = False
    """The standby tries the application by itself: after each change, and daily."""
    ack: str = MODULE_ACKS[0]
    """What waits for the standby: see `farmd.mirror.protocol.acks.AckMode`."""
    backup: BackupSettings | None = None


@dataclass(frozen=True, slots=True)
class CertificateSource:
    """An entry of a proxy's `certificates`: a PEM file or a folder of certbot."""

    path: str
    key_path: str = ""
    """Empty if the key is in the file or beside it."""


@dataclass(frozen=True, slots=True)
class ProxySettings:
    """`[proxy]`: the module is a HAProxy before all modules with a `[site]`, and before `port` of another `module`."""

    module: str = ""
    """The application for all host names that no site has; "" if those get a 404."""
    port: int = 0
    certificates: tuple[CertificateSource, ...] = ()
    """Without any, those of certbot."""
    trusted_proxies: tuple[str, ...] = ()
    cookie: str = ""
    timeout_s: float = PROXY_TIMEOUT_S
    lines: str = ""
    """In HAProxy's language."""
    no_retry: tuple[str, ...] = ()
    """Prefixes of the paths whose requests are never sent twice."""


@dataclass(frozen=True, slots=True)
class ModuleTimer:
    """`[[timer]]`: a systemd `service` that the module's owner runs once at each time of a `schedule`."""

    name: str
    service: str
    schedule: str
    timeout_s: float = 0.0
    """0: no limit."""


@dataclass(frozen=True, slots=True)
class ApplicationMark:
    """`[application]`: farmd has made the module from the `farm-app.toml` of the application `name`."""

    name: str
    data: str = ""
    """That file's `data`."""
    start_timeout_s: float = 0


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """`[site]`: the proxy sends the requests for `hosts` to `port` of this module."""

    hosts: tuple[str, ...]
    port: int
    static: Mapping[str, str] = field(default_factory=dict)
    """By the beginning of a URL's path, the folder from which nginx serves it."""
    static_port: int = 0
    """The port of that nginx; 0 without `static`."""
    https: bool = True
    """False: the site is meant to be plain HTTP."""

    @property
    def ports(self) -> tuple[int, ...]:
        """The ports of a node to which the proxies connect."""
        return (self.port, self.static_port) if self.static else (self.port,)


@dataclass(frozen=True, slots=True)
class ModuleConfig:
    """A valid module. Invariant: every rule's VIP is in `vips`; names of checks are unique within their kind."""

    name: str
    folder: Path
    """Where its files are: `module.toml` or `conf/userconfig.xml`, and `bin/` with its scripts."""
    mode: ModuleMode = ModuleMode.FARM
    services: tuple[str, ...] = ()
    """systemd units, in the order of their start."""
    vips: tuple[Address, ...] = ()
    rules: tuple[ModuleRule, ...] = ()
    weights: Mapping[str, int] = field(default_factory=dict)
    """Node -> weight, where it differs from the node's own."""
    checks: tuple[ModuleCheck, ...] = ()
    failover: str = ""
    """Failover rules in SafeKit's language, beside the default ones."""
    default_rules: bool = True
    boot: BootPolicy = BootPolicy.AUTO
    boot_delay_s: float = 0.0
    when_all_fail: AllFail = AllFail.KEEP
    slow_start_s: float = 0.0
    """For this long a node whose application is healthy again gets fewer clients than its share."""
    guard: Safeguards = Safeguards()
    environment: Mapping[str, str] = field(default_factory=dict)
    """What its scripts find in their environment."""
    unit_settings: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """By unit, what is otherwise in its [Service] section while farmd has it."""
    strict_scripts: bool = True
    """A start script that fails is a failure of the module. SafeKit's packages call `safekit stop` instead."""
    runs_scripts: bool = True
    """False: a SafeKit module without <user>, whose scripts never run."""
    pair: PairConfig | None = None
    """The mirror's settings in mode `mirror`; None in the other modes."""
    source: str = "module.toml"
    """The module's configuration file, relative to `folder`."""
    shared: tuple[SharedPath, ...] = ()
    floating: bool = False
    """Mode `light`: its VIPs belong to its owner with all protocols, and are at the owner's own MAC address."""
    priorities: Mapping[str, int] = field(default_factory=dict)
    """Mode `light`: by node. The highest is chosen; 0: the module is not on that node."""
    failback: bool | tuple[str, ...] = False
    """Whether a node takes the module from one of a lower priority; or the nodes that do."""
    failback_delay_s: float = 0.0
    hooks: tuple[ModuleHook, ...] = ()
    timers: tuple[ModuleTimer, ...] = ()
    routes: tuple[ModuleRoute, ...] = ()
    """Routes first, then routing rules."""
    agents: tuple[OcfAgent, ...] = ()
    balance: Balance = Balance.FIXED
    access_logs: tuple[Path, ...] = ()
    """Where its application logs the status of each HTTP request."""
    move_connections: MoveConnections = MoveConnections.HTTP
    uploads: tuple[str, ...] = ()
    """The upload folders as module.toml names them. `upload_folders` has their full paths."""
    disposable: tuple[str, ...] = ()
    replicated: tuple[str, ...] = ()
    """Both name a database by its port, and a stack's data as `farmd.modules.compose.review` does."""
    allow_from: tuple[str, ...] | None = None
    """The networks that reach its ports beside the nodes; None if the key is missing. See `reach`."""
    client_limits: ConnectionLimits | None = None
    proxy: ProxySettings | None = None
    site: SiteSettings | None = None
    application: ApplicationMark | None = None
    packages: tuple[str, ...] = ()
    databases: tuple[Database, ...] = ()
    """The databases that the cluster has provided to the module's application."""
    compose: ComposeSettings | None = None
    libvirt: LibvirtSettings | None = None
    proxied_ports: tuple[int, ...] = ()
    """Those to which other modules' proxies send requests. Only known in a cluster: see `proxying`."""
    request_affinity: Affinity = Affinity.CLIENT_IP_PORT
    """Which of its requests a proxy sends to the same node. Only known in a cluster: see `proxy_keys`."""
    stated_keys: frozenset[str] = field(default=frozenset(), compare=False)
    """The keys and tables that stand in its module.toml, also those with their default value."""

    @property
    def upload_folders(self) -> list[UploadFolder]:
        """The module's upload folders, still without ports. Only applications and stacks have relative names."""
        base = application_uploads(self.name) if self.application else STACK_UPLOADS / self.name
        return [UploadFolder(self.name, name, base / name) for name in self.uploads]

    @property
    def needed_packages(self) -> tuple[str, ...]:
        """The module's `packages`, and what farmd itself needs to run it as an application."""
        if not (self.application and self.site):
            return self.packages
        return (*self.packages, *own_packages(self.site.static, self.uploads, self.databases))

    @property
    def application_agents(self) -> tuple[OcfAgent, ...]:
        """The OCF agents that belong to the application: they start before its services, and stop after them."""
        return tuple(agent for agent in self.agents if not agent.routes_vip)

    @property
    def routing_agents(self) -> tuple[OcfAgent, ...]:
        """The OCF agents by which a provider routes the module's VIPs to the node that runs it."""
        return tuple(agent for agent in self.agents if agent.routes_vip)

    def priority_of(self, node: str) -> int:
        """Return the priority of `node` for this module, without the weights of checks."""
        return self.priorities.get(node, DEFAULT_PRIORITY)

    def is_on(self, node: str) -> bool:
        """Return whether this module may ever run on `node`."""
        return node in self.pair.nodes if self.pair else self.priority_of(node) > 0

    def on_node(self, node: str) -> ModuleConfig:
        """Return a copy of this module with only the checks, hooks and routes that apply on `node`."""
        checks = tuple(check for check in self.checks if node in check.nodes or not check.nodes)
        hooks = tuple(hook for hook in self.hooks if node in hook.nodes or not hook.nodes)
        routes = tuple(route for route in self.routes if node in route.nodes or not route.nodes)
        return replace(self, checks=checks, hooks=hooks, routes=routes)

    @property
    def named_nodes(self) -> set[str]:
        """The names of all nodes that the module's priorities, failback, checks, hooks and routes mention."""
        failback = self.failback if isinstance(self.failback, tuple) else ()
        lists = [*(check.nodes for check in self.checks), *(hook.nodes for hook in self.hooks)]
        return {*self.priorities, *failback}.union(*lists, *(route.nodes for route in self.routes))

    @property
    def gives_up(self) -> bool:
        """Whether too many failures stop the module until a person starts it: so SafeKit does, and a stated limit."""
        return self.source != "module.toml" or not self.stated_keys.isdisjoint(("max_loop", "loop_interval"))

    @property
    def has_one_owner(self) -> bool:
        """Whether the module runs on one node at a time, which then has all its clients."""
        return self.pair is not None or self.mode is ModuleMode.LIGHT

    @property
    def units(self) -> tuple[str, ...]:
        """The module's systemd units: its services, and those that a SafeKit package's `<proc>` checks watch."""
        watched = (
            check.target
            for check in self.checks
            if check.kind is CheckKind.SERVICE and check.family == "proc" and check.phase is CheckPhase.RUNNING
        )
        return tuple(dict.fromkeys((*self.services, *watched)))

    @property
    def own_units(self) -> tuple[str, ...]:
        """The units that farmd may kill: the module's services, and those in a SafeKit package's variable `SERVICES`.

        A unit that a check only watches may be there for others, too.
        """
        named = "" if self.strict_scripts else self.environment.get("SERVICES", "")
        return (*self.services, *named.replace(",", " ").split())

    @property
    def has_group(self) -> bool:
        """Whether the module needs a group in the view, to say who has its clients, its instance or its guest."""
        return bool(self.rules or self.proxied_ports or self.libvirt) or self.mode is ModuleMode.LIGHT

    @property
    def summary(self) -> str:
        """One sentence on where the module runs, which ports and VIPs it serves, and how many checks it has."""
        ports = sorted({rule.name for rule in self.rules})
        where = "on one node at a time" if self.has_one_owner else "on every node"
        serves = f"serves {', '.join(ports)} on {', '.join(map(str, self.vips))}"
        serves = serves if ports else "has a guest of libvirt" if self.libvirt else "has no clients of its own"
        return f"Runs {where}, {serves}, {len(self.checks)} check{'' if len(self.checks) == 1 else 's'}."

    @property
    def file(self) -> Path:
        """The path of the module's configuration file: module.toml or userconfig.xml."""
        return self.folder / self.source

    @property
    def scripts(self) -> Path:
        """The module's folder `bin`, which holds its scripts."""
        return self.folder / "bin"


def guests_on(modules: Iterable[ModuleConfig], node: str) -> list[str]:
    """Return libvirt's names for the guests of those `modules` that may run on `node`."""
    return [module.libvirt.domain for module in modules if module.libvirt and module.is_on(node)]


def service_checks(services: Iterable[str]) -> tuple[ModuleCheck, ...]:
    """Return the implicit check for each systemd unit in `services`.

    It notices the unit's end at once, from the kernel, and also polls every ten seconds.
    """
    return tuple(
        ModuleCheck(CheckKind.SERVICE, unit.removesuffix(".service"), unit, interval_s=10.0, timeout_s=10.0, fall=1)
        for unit in services
    )


def agent_checks(agents: Iterable[OcfAgent]) -> tuple[ModuleCheck, ...]:
    """Return a monitor check for each of the OCF `agents` that does not route a VIP.

    Their intervals and timeouts are set later, when the agents' meta-data are known.
    """
    return tuple(
        ModuleCheck(CheckKind.OCF, agent.name, agent.agent, action=agent.action, fall=agent.fall)
        for agent in agents
        if not agent.routes_vip
    )


@dataclass(frozen=True, slots=True)
class OtherModule:
    """What a check may know of another module on this node."""

    state: str
    """For people: `UP (Ready)`."""
    is_ready: bool = False
