# SPDX-License-Identifier: Apache-2.0
"""Declares each key of `module.toml` with its type, default, help and checks. `farmd.config.keys` says how.

Reading, writing and the reference are derived from these tables. `validation` checks what keys mean to each other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field, PlainValidator, create_model

from farmd.config.app.value_types import AppName, DataPlace, Schedule
from farmd.config.farm.schema import (
    FilePath,
    LimitsTable,
    Name,
    NetworkText,
    OneAddress,
    Port,
    SharedTable,
    Table,
    Weight,
    choice,
    normal_path,
    ports_value,
)
from farmd.config.keys import Key, read_attributes
from farmd.config.libvirt_guests import LibvirtSettings
from farmd.config.mirror.reader import MIN_DISK_TIMEOUT_S, MIN_STANDBY_TIMEOUT_S
from farmd.config.mirror.schema import MAX_DIRECTORIES
from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.module.value_types import (
    MAX_PACKAGES,
    TIME_OF_DAY,
    AccessLogs,
    AddressText,
    AgentName,
    AgentParameter,
    BackupCommand,
    BackupInterval,
    CertificateEntry,
    CommandLine,
    CookieName,
    DatabaseName,
    DataName,
    Duration,
    ExtensionName,
    Failback,
    HostName,
    ImageSize,
    IpArguments,
    OwnerId,
    PackageName,
    PathPrefix,
    ProxyTarget,
    SecretFile,
    SiteName,
    StaticFolder,
    StaticPrefix,
    TimeOfDay,
    Unit,
    UploadsPath,
    UserName,
    timeout_from,
)
from farmd.config.module.values import (
    BACKUP_AT,
    BACKUP_EVERY_S,
    BACKUP_TIMEOUT_S,
    MAX_PRIORITY,
    MIRROR_PORT,
    MODULE_ACKS,
    PROXY_TIMEOUT_S,
    AllFail,
    ApplicationMark,
    BackupSettings,
    Balance,
    BootPolicy,
    CertificateSource,
    CheckPhase,
    HookState,
    ModuleAction,
    ModuleHook,
    ModuleMode,
    ModuleTimer,
    MoveConnections,
    ProxySettings,
    SiteSettings,
)
from farmd.config.shared_paths import MAX_SHARED, RELEASE_TIMEOUT_S, ReleaseCommands
from farmd.config.stacks import ENGINES, ComposeSettings
from farmd.config.upload_folders import MAX_UPLOADS
from farmd.model.databases import Database, Product
from farmd.model.network.rules import MAX_VIPS, Affinity, Protocol

MAX_CHECKS = 100
MAX_SERVICES = 32
MAX_ROUTES = 256
MAX_PROXY_LIST = 1000
MAX_HOSTS = 100
MAX_ALLOWED = 1000
MAX_STATIC = 16
_ACTIONS = ("restart", "stopstart", "swap", "stop", "wait", "none")
_AGENT_ACTIONS = tuple(action for action in _ACTIONS if action != "wait")
MAX_FALL = 100
_FARM, _LIGHT, _MIRROR = (ModuleMode.FARM,), (ModuleMode.LIGHT,), (ModuleMode.MIRROR,)
ServiceName = Annotated[str, Field(pattern="^[a-zA-Z0-9._-]+$", max_length=200)]
_ComposePath = Annotated[str, Field(pattern=r"^[^\x00-\x1f]+$", max_length=1000)]
_AutoOrManual = Annotated[str, choice(str, ("auto", "manual"))]


def _true_if_auto(attribute: str) -> Key:
    """Return the `Key` of a mirror's setting whose words "auto" and "manual" fill the bool `attribute`."""
    return Key(attribute, lambda word: word == "auto", lambda is_auto: "auto" if is_auto else "manual", _MIRROR)


def _write_certificates(sources: tuple[CertificateSource, ...]) -> list[object]:
    """Return a proxy's `certificates` as TOML values: a path, or a table if the key is a file of its own."""
    return [
        {"certificate": source.path, "key": source.key_path} if source.key_path else source.path for source in sources
    ]


class ModuleVipTable(Table):
    """`[[vip]]`: an address that all nodes share, for this module."""

    address: OneAddress
    """An IPv4 or IPv6 address."""


class ModuleRuleTable(Table):
    """`[[rule]]`: traffic that is shared out, and by what."""

    port: Annotated[range, PlainValidator(ports_value)]
    """A port, a range such as `"8000-8099"`, or `"any"`."""
    protocol: Annotated[Protocol, choice(Protocol, tuple(Protocol))] = Protocol.TCP
    """`"tcp"` or `"udp"`."""
    affinity: Annotated[Affinity, choice(Affinity, tuple(Affinity))] = Affinity.CLIENT_IP
    """What stays on one node, as in a [rule of farm.toml](farm-toml.md#rule)."""
    vip: OneAddress | None = None
    """Serve the port on only this one of the module's VIPs. Default: all."""


def _target_fields() -> dict[str, Any]:
    """Return pydantic's definition of the key that names the target of each kind of check."""
    types = {
        "service": Unit,
        "ping": AddressText,
        "address": AddressText,
        "script": FilePath,
        "module": Name,
        "command": CommandLine,
    }
    definitions = {}
    for syntax in CHECK_SYNTAX.values():
        target_type: Any = types.get(syntax.key, str)
        definitions[syntax.key] = (target_type | None, Field(default=None, description=syntax.help))
    return definitions


if TYPE_CHECKING:
    _TargetKeys = Table
else:
    _TargetKeys = create_model("_TargetKeys", __base__=Table, **_target_fields())


class CheckTable(_TargetKeys):
    """`[[check]]`: the key of one kind in `CHECK_SYNTAX`, and the keys below. None stands for the kind's default."""

    name: Name | None = None
    """The check's name in failover rules and metrics. The default leaves out a URL's login and query, and a command's
    variables. Default: from its target."""
    when: Annotated[CheckPhase | None, choice(CheckPhase, tuple(CheckPhase)), Key("phase")] = None
    """`"before"`: the application waits for this check. The action `wait` needs that; all others but `none` need
    `"running"`. Default: `"before"` for `ping`, `interface` and `module`, and for a floating VIP without `services`;
    else `"running"`."""
    action: Annotated[ModuleAction | None, choice(ModuleAction, _ACTIONS)] = None
    """What follows a failure: `"restart"`, `"stopstart"`, `"swap"`, `"stop"`, `"wait"` or `"none"`. Default: by
    kind."""
    interval: Duration | None = None
    """The time between two probes. Default: `"5s"`."""
    timeout: Duration | None = None
    """How long a probe may take. Default: `interval`, at most 5 s."""
    rise: Annotated[int, Field(ge=1, le=100)] = 1
    """How many good probes make the check healthy again."""
    fall: Annotated[int | None, Field(ge=1, le=MAX_FALL)] = None
    """How many bad probes make it fail. Default: 3; 1 for `process`; for a libvirt guest, those of five minutes."""
    speaks: Annotated[str, choice(str, ("postgresql", "mysql", "redis", "tls")), Key(checks=("tcp",))] = ""
    """With `tcp`: `"postgresql"`, `"mysql"` or `"redis"`, to ask whether that database takes clients. `"tls"` for a
    handshake."""
    host: Annotated[SiteName, Key(checks=("http",))] = ""
    """With `http`: the site's name, for the Host header and SNI. The check still connects to the URL's address. Without
    `status`, it follows up to five redirects to the same scheme, name and port. Default: that of the URL."""
    status: Annotated[int | None, Field(ge=100, le=599), Key(checks=("http",))] = None
    """With `http`: the status that the answer must have. Default: 200 to 399."""
    text: Annotated[str | None, Key(checks=("http", "dns"))] = None
    """With `http`: text that the page must contain. With `dns`: an address that the answer must contain."""
    slower_than: Annotated[Duration | None, Key("slow_s", checks=("http",))] = None
    """With `http`: a slower answer is a failure."""
    certificate: Annotated[Duration | None, Key(checks=("http",))] = None
    """With `http`: warn if the certificate expires within this time, such as `"14d"`. The default action is then
    `none`."""
    at_least: Annotated[int, Field(ge=0, le=10000), Key(checks=("process",))] = 1
    """With `process`: the fewest processes."""
    at_most: Annotated[int | None, Field(ge=0, le=10000), Key(checks=("process",))] = None
    """With `process`: the most processes."""
    arguments: Annotated[str | None, Key(checks=("process", "script"))] = None
    """With `process`: a regular expression for its arguments. With `script`: its arguments."""
    user: Annotated[UserName, Key(checks=("command",))] = ""
    """With `command`: `NAME` or `NAME:GROUP` to run it as. Default: root."""
    weight: Annotated[int, Field(ge=-MAX_PRIORITY, le=MAX_PRIORITY), Key(modes=_LIGHT)] = 0
    """Mode `light`: the check only shifts the node's priority: by a positive weight while it passes, by a negative one
    while it fails."""
    sets_weight: Annotated[bool, Key(checks=("script", "command"))] = False
    """Mode `farm`, with `script` or `command`: a percentage in the last line of a passing run, such as `40%`, limits
    the node's weight."""
    elects: Annotated[bool, Key(modes=_LIGHT)] = False
    """Mode `light`: the check passes only on the application's own leader, so a node where it fails counts as a
    standby."""
    nodes: list[Name] = Field(default=[])
    """The nodes on which it runs. Default: all."""


class RouteTable(Table):
    """`[[route]]`: a route that only the module's owner has."""

    ip: IpArguments
    """What follows `ip route add`, such as `"10.0.0.0/8 via 192.0.2.1"`. For IPv6 without any address, begin with
    `-6`."""
    nodes: list[Name] = Field(default=[])
    """The nodes that it is for. Default: all."""


class RoutingRuleTable(RouteTable):
    """`[[routing_rule]]`: a rule of policy routing."""

    ip: IpArguments
    """What follows `ip rule add`, such as `"from 192.0.2.100 table 5"`. Without `priority` it gets 16384."""


class HookTable(Table):
    """`[[hook]]`: a command line for changes of state."""

    command: CommandLine
    """A line for `/bin/sh`. Without `on` it gets keepalived's arguments: `INSTANCE NAME STATE PRIORITY`."""
    on: list[Annotated[HookState, choice(HookState, tuple(HookState))]] = Field(default=[])
    """Some of `"master"`, `"backup"`, `"fault"` and `"stop"`. Default: all."""
    user: UserName = ""
    """`NAME` or `NAME:GROUP` to run it as. Default: root."""
    instance: str = ""
    """The name in its arguments. Default: the module's name."""
    group: str = ""
    """A name that makes the arguments those of a sync group: `GROUP NAME STATE 0`."""
    nodes: list[Name] = Field(default=[])
    """The nodes on which it runs. Default: all."""

    def value(self) -> ModuleHook:
        """Return the table as a frozen value."""
        return ModuleHook(**read_attributes(self, ModuleHook))


class ModuleTimerTable(Table):
    """`[[timer]]`: a job that runs [once in the cluster](../how-to/single-instance.md#timers) at each time of its
    schedule.
    """

    name: Name
    """The timer's name in `status` and in findings."""
    service: Unit
    """The systemd service that does the job, and then ends. It needs no timer unit."""
    schedule: Schedule
    """A calendar event of systemd.time(7), such as `"daily"` or `"Mon 03:00 Europe/Berlin"`. farmd adds the
    [local time zone](../how-to/single-instance.md#timers) if you name none."""
    timeout: Duration = 0.0
    """After this time a run is ended, and has failed. Default: none."""

    def value(self) -> ModuleTimer:
        """Return the table as a frozen value."""
        return ModuleTimer(**read_attributes(self, ModuleTimer))


class OcfTable(Table):
    """`[[ocf]]`: an OCF resource agent."""

    agent: AgentName
    """`PROVIDER:TYPE`, such as `heartbeat:symlink`, or `bin/NAME` for a file of the module."""
    name: Name | None = None
    """Its monitor is the check `ocf.NAME`. Default: its type."""
    parameters: dict[str, AgentParameter] = Field(default={})
    """What the agent gets as `OCF_RESKEY_` variables. No secrets."""
    secret_files: dict[str, SecretFile] = Field(default={})
    """By parameter, the file on each node that has its value."""
    routes_vip: bool = False
    """Modes `light` and `mirror`: the agent has a provider route the VIP to the owner. farmd repairs that route, and
    never restarts or moves the module for it."""
    start_timeout: Duration = 0.0
    """How long `start` may take. Default: from its meta-data, or 20 s."""
    stop_timeout: Duration = 0.0
    """How long `stop` may take. Default: from its meta-data, or 20 s."""
    monitor_timeout: Duration = 0.0
    """How long `monitor` may take. Default: from its meta-data, or 20 s."""
    interval: Duration = 0.0
    """The time between two monitors. A standby probes at six times that. Default: from its meta-data, or 10 s."""
    action: Annotated[ModuleAction, choice(ModuleAction, _AGENT_ACTIONS)] = ModuleAction.RESTART
    """What follows a failed monitor: `"restart"`, `"stopstart"`, `"swap"`, `"stop"` or `"none"`."""
    fall: Annotated[int, Field(ge=1, le=100)] = 1
    """How many bad monitors make a failure."""


class ReleaseTable(Table):
    """`[[release]]`: what a deployment runs for the application in a folder."""

    path: Annotated[str, Key(read=normal_path)]
    """The folder. It lies in one of this module's shared paths."""
    user: UserName
    """Who runs the commands."""
    prepare_command: Annotated[str, Key("prepare")] = ""
    """A shell command that runs on each node when it has got other files there, before anything loads them."""
    migrate_command: Annotated[str, Key("migrate")] = ""
    """A shell command that runs once for each new release, before any client gets it. No rollback undoes it."""
    timeout: Duration = RELEASE_TIMEOUT_S
    """How long each command may take."""

    def value(self) -> ReleaseCommands:
        """Return the table as a frozen value."""
        return ReleaseCommands(**read_attributes(self, ReleaseCommands))


class BackupTable(Table):
    """`[backup]`: what the standby runs on a clone of its replica."""

    command: BackupCommand
    """Runs as root with `sh -e`, and with the module's `environment`. Its arguments, `"$@"`, are the `directories`."""
    every: BackupInterval = BACKUP_EVERY_S
    """The time between two backups; at least a minute."""
    at: TimeOfDay = BACKUP_AT
    """The time of day, on the standby, from which `every` counts."""
    timeout: Duration = BACKUP_TIMEOUT_S
    """After this time the command, or `restore`, is ended, and has failed."""
    restore: BackupCommand = ""
    """Runs like `command`, but on the primary and in an empty folder. It must write the `directories` there, each with
    its whole path. `$1` is the backup that was named, and is unset for the newest."""
    restore_in: StaticFolder = ""
    """A folder with room for a fetched backup and for the data that a restore sets aside. Default:
    `/var/lib/farmd/restores`."""
    shared: bool = False
    """The cluster's upload folders, and its shared paths that the standby has, are arguments of `command`, too.
    `farmctl apply DIR --restore` brings them back. The releases of applications and stacks are left out."""

    def value(self) -> BackupSettings:
        """Return the table as a frozen value."""
        return BackupSettings(**read_attributes(self, BackupSettings))


class ProxyTable(Table):
    """`[proxy]`: the module runs HAProxy before other ones."""

    to: ProxyTarget | None = None
    """The module of an application and its port on each node, such as `"shop:8000"`. It gets the requests for all host
    names that no [`[site]`](#site) has. That port is not served at a VIP. Default: those requests get a 404."""
    certificates: Annotated[
        list[CertificateEntry], Field(max_length=MAX_PROXY_LIST), Key(write=_write_certificates)
    ] = Field(default=[])
    """Up to 1,000 absolute paths. Each is a folder of certbot, or a PEM file whose key is in it, in `FILE.key`, or in
    the same name with the suffix `.key`. For a key elsewhere, write `{ certificate = "PATH", key = "PATH" }`. Default:
    all of certbot."""
    trusted_proxies: Annotated[list[NetworkText], Field(max_length=MAX_PROXY_LIST)] = Field(default=[])
    """Up to 1,000 addresses or networks, such as a CDN's, whose `X-Forwarded-For` is believed. Blocks hold for their
    clients, and `client_limits` spare them."""
    cookie: CookieName = ""
    """The name of a cookie that keeps each visitor on one node."""
    timeout: Annotated[float, timeout_from(1)] = PROXY_TIMEOUT_S
    """How long the application may stay silent before or within an answer, from 1 s to an hour."""
    no_retry: Annotated[list[PathPrefix], Field(max_length=MAX_PROXY_LIST)] = Field(default=[])
    """Up to 1,000 beginnings of paths, such as `"/reports/"`. Like a POST, a request for one is never sent twice."""
    lines: str = ""
    """HAProxy's own lines for the frontend. They may go on with sections of their own, such as `backend`."""

    def value(self) -> ProxySettings:
        """Return the table as a frozen value."""
        module, port = self.to or ("", 0)
        return ProxySettings(**read_attributes(self, ProxySettings, module=module, port=port))


class SiteTable(Table):
    """`[site]`: the host names by which the proxy finds this module."""

    hosts: Annotated[list[HostName], Field(min_length=1, max_length=MAX_HOSTS)]
    """Up to 100 host names, such as `"shop.example.com"`. No other module may have one of them."""
    port: Port
    """The port at which the application speaks plain HTTP on each node's own address. It is not served at a VIP."""
    static: Annotated[dict[StaticPrefix, StaticFolder], Field(max_length=MAX_STATIC)] = Field(default={})
    """Up to 16 folders that nginx serves, by their path in URLs: `{ "/static/" = "/srv/shop/static" }`."""
    static_port: Port | None = None
    """The port of that nginx on each node. Default: the one after `port`."""
    https: bool = True
    """With `false` the site is plain HTTP: farmd gets no certificate for it, and does not miss one."""

    def value(self) -> SiteSettings:
        """Return the table as a frozen value."""
        static_port = (self.static_port or self.port + 1) if self.static else 0
        hosts = tuple(dict.fromkeys(self.hosts))
        return SiteSettings(**read_attributes(self, SiteSettings, hosts=hosts, static_port=static_port))


class ApplicationTable(Table):
    """`[application]`: farmd has made the module from a `farm-app.toml`."""

    name: AppName
    """The application. Each node keeps a user, a folder and units for it."""
    data: DataPlace = ""
    """Mode `mirror`: the `data` of its `farm-app.toml`. A release with another one is refused."""
    start_timeout: Duration = 0
    """That of its web process, if that is longer than a minute."""

    def value(self) -> ApplicationMark:
        """Return the table as a frozen value."""
        return ApplicationMark(**read_attributes(self, ApplicationMark))


class DatabaseTable(Table):
    """`[[database]]`: what the cluster has provided to an application. A deployment writes it."""

    product: Annotated[Product, choice(Product, tuple(Product))]
    """`"postgresql"`, `"mariadb"` or `"redis"`."""
    module: Name
    """The module of the database server."""
    names: list[DatabaseName] = Field(default=[])
    """The application's SQL databases there."""
    extensions: list[ExtensionName] = Field(default=[])
    """PostgreSQL's extensions in each of them."""

    def value(self) -> Database:
        """Return the table as a frozen value."""
        return Database(**read_attributes(self, Database))


class ComposeTable(Table):
    """`[compose]`: the module runs the services of a Compose file."""

    project: Annotated[str, Field(pattern="^[a-z0-9][a-z0-9_-]*$", max_length=200)]
    """The name of the Compose project. Modules with the same one reach each other's services by name."""
    engine: Annotated[str, choice(str, ENGINES)] = ENGINES[0]
    """`"docker"` or `"podman"`, on all of its nodes."""
    services: Annotated[list[ServiceName], Field(max_length=MAX_CHECKS)] = Field(default=[])
    """The services that it runs. A change takes effect with the next deployment. Default: all."""
    private_ports: Annotated[list[Port], Field(max_length=MAX_CHECKS)] = Field(default=[])
    """The TCP ports that farmd publishes at the VIP for the project's other modules. Only nodes reach them."""
    files: Annotated[list[_ComposePath], Field(max_length=MAX_CHECKS)] = Field(default=[])
    """The Compose files that a deployment reads, as with `-f`. Default: those that Compose finds."""
    env_files: Annotated[list[_ComposePath], Field(max_length=MAX_CHECKS)] = Field(default=[])
    """The files with their variables, as with `--env-file`. Default: `.env`."""
    profiles: Annotated[list[ServiceName], Field(max_length=MAX_CHECKS)] = Field(default=[])
    """The profiles that a deployment enables, as with `--profile`."""

    def value(self) -> ComposeSettings:
        """Return the table as a frozen value."""
        return ComposeSettings(**read_attributes(self, ComposeSettings))


class LibvirtTable(Table):
    """`[libvirt]`: the module runs a guest of libvirt."""

    domain: Annotated[str, Field(pattern="^[^/\\x00-\\x1f]+$", max_length=200)]
    """The guest's name, as `virsh list` shows it."""

    def value(self) -> LibvirtSettings:
        """Return the table as a frozen value."""
        return LibvirtSettings(self.domain)


class ModuleFile(Table):
    """`/etc/farmd/modules/NAME/module.toml` describes one module. Change it with `farmctl module edit NAME`. Durations
    are written as `"500ms"`, `"10s"` or `"24h"`.
    """

    mode: Annotated[ModuleMode, choice(ModuleMode, tuple(ModuleMode))] = ModuleMode.FARM
    """`"farm"`: on all nodes. `"light"`: on one node at a time. `"mirror"`: on one node, with its data on a second."""
    services: Annotated[list[Unit], Field(max_length=MAX_SERVICES)] = Field(default=[])
    """systemd units, started in this order, stopped in reverse, and checked. A unit belongs to one module."""
    packages: Annotated[list[PackageName], Field(max_length=MAX_PACKAGES)] = Field(default=[])
    """The distribution's packages that [every node installs](applications.md#packages), also one that joins later."""
    boot: Annotated[BootPolicy, choice(BootPolicy, tuple(BootPolicy))] = BootPolicy.AUTO
    """Whether the module starts with its node: `"on"`, `"off"`, or `"auto"` (if it ran before)."""
    boot_delay: Duration = 0.0
    """How long the module waits after its node has booted."""
    when_all_fail: Annotated[AllFail, choice(AllFail, tuple(AllFail))] = AllFail.KEEP
    """If the application is healthy nowhere: `"keep"` keeps the clients on all nodes where it still listens, and
    restarts it on one at a time unless it still answers, `"refuse"` serves nobody."""
    slow_start: Duration = 0.0
    """The time over which a recovered node gets its share back, a quarter at a time."""
    balance: Annotated[Balance, choice(Balance, tuple(Balance)), Key(modes=_FARM)] = Balance.FIXED
    """Mode `farm`. `"load"`: a node that is clearly slower than its peers, or fails its clients, gets less than its
    weight. `"fixed"`: only weights count. It has no effect with delivery `"external"`. Default: templates and `farmctl
    module new` write `"load"`; without the key, `"fixed"`."""
    access_log: Annotated[AccessLogs, Key("access_logs", modes=_FARM)] = ()
    """With `balance = "load"`: the absolute path of an access log, or a list of up to 16, in which farmd looks for HTTP
    errors. Formats: common, combined, vhost_combined and JSON lines. See [access logs](web-servers.md#access-logs)."""
    move_connections: Annotated[MoveConnections, choice(MoveConnections, tuple(MoveConnections)), Key(modes=_FARM)] = (
        MoveConnections.HTTP
    )
    """Mode `farm`. Which keep-alive connections leave a node that is drained, sheds clients or fails them: `"http"`,
    `"all"` (also other protocols, by a reset when the node fails them), or `"none"`. See `farmctl help connections`."""
    uploads: Annotated[list[UploadsPath], Field(max_length=MAX_UPLOADS), Key(modes=_FARM)] = Field(default=[])
    """Mode `farm`: up to 16 [folders that every node writes](../how-to/uploads.md), such as `["/srv/uploads"]`. A stack
    may name its volumes. Each client then stays on one node, also with the affinity `"client-ip-port"`."""
    disposable: Annotated[list[DataName], Field(max_length=MAX_CHECKS)] = Field(default=[])
    """Data that may be lost, or differ between nodes, such as a cache: a database by its port, and a stack's volumes
    and folders by their names. `[6379, "cache", "web:/app/build"]`. Only [such
    data](stacks.md#where-the-data-are) may be on each node apart, and only such a database may lose
    commits in a failover."""
    replicated: Annotated[list[DataName], Field(max_length=MAX_CHECKS), Key(modes=_FARM)] = Field(default=[])
    """Mode `farm`: like `disposable`, for data that are the same on all nodes without farmd: a multi-primary database,
    read replicas, or the port of a proxy before one database."""
    max_loop: Annotated[int, Field(ge=0, le=1000)] = 3
    """How often a failing application is restarted within `loop_interval`. If several restarts in a row were needed to
    make it healthy, they count as one from then on. Beyond this number, the module [moves or
    pauses](modules.md#restarts), and is tried again. If you set this key or `loop_interval`,
    it stays stopped instead, unless no other node can serve it. In mode `farm`, an application that merely answers
    badly is left running, and has clients only while no node is healthy."""
    loop_interval: Duration = 86400.0
    """The time within which `max_loop` counts restarts."""
    script_timeout: Annotated[Duration, Key("script_s")] = 300.0
    """A script that runs longer is ended, with all that it started."""
    failover: str = ""
    """Failover rules, in SafeKit's language."""
    default_rules: bool = True
    """`false` removes the default failover rule of each check."""
    environment: dict[str, str] = Field(default={})
    """A table of variables for the scripts."""
    settings: Annotated[dict[str, dict[str, str]], Key("unit_settings")] = Field(default={})
    """For each unit, a table of `[Service]` settings that apply while farmd runs it: `[settings.nginx]`, `Nice =
    "5"`."""
    weights: dict[str, Weight] = Field(default={})
    """Weights for this module, such as `{ node1 = 50 }`. Default: the nodes' own."""
    nodes: Annotated[list[Name], Field(max_length=2), Key(modes=_MIRROR)] = Field(default=[])
    """Mode `mirror`: the two nodes. `farmctl module change` moves the standby."""
    directories: Annotated[list[str], Field(max_length=MAX_DIRECTORIES), Key(modes=_MIRROR)] = Field(default=[])
    """Mode `mirror`: the directories to replicate. The first cannot be changed; for the others run `farmctl module
    change`."""
    exclude: Annotated[list[str], Key(modes=_MIRROR)] = Field(default=[])
    """Mode `mirror`: patterns of files that stay on their node. A change needs `farmctl module change`."""
    image: Annotated[ImageSize, Key("image_bytes", write=str, modes=_MIRROR)] = 0
    """Mode `mirror`: a size such as `"20G"`, to keep the first directory in an image. Not with `exclude`. It can only
    grow. Default: none."""
    user_ids: Annotated[dict[str, list[OwnerId]], Key(modes=_MIRROR)] = Field(default={})
    """Mode `mirror`: owners of its files with their number on each node, such as `{ postgres = [105, 108] }`. `module
    add` and `module change` write it."""
    group_ids: Annotated[dict[str, list[OwnerId]], Key(modes=_MIRROR)] = Field(default={})
    """Mode `mirror`: like `user_ids`, for groups."""
    works_in: Annotated[str, Key(modes=_MIRROR)] = ""
    """Mode `mirror`: the working directory that the first service must have. With another one it is using other data,
    and farmd ends it."""
    local: Annotated[list[str], Field(max_length=200), Key(modes=_MIRROR)] = Field(default=[])
    """Mode `mirror`: files and directories outside `directories` that the other node does not need, such as
    `"/srv/cache"` or `"*.tmp"`. farmd [reports](../how-to/own-service.md#what-the-standby-needs) all others that the
    application writes, and settings that differ."""
    mirror_port: Annotated[int, Field(ge=1, le=65535), Key("port", modes=_MIRROR)] = MIRROR_PORT
    """Mode `mirror`: the TCP port for replication; each module needs its own, and `module add` picks one. Cannot be
    changed."""
    takeover: Annotated[_AutoOrManual, _true_if_auto("by_itself")] = "auto"
    """Mode `mirror`: with `"manual"`, neither a failure nor a drain or a full disk moves the module; you promote or
    switch over."""
    default_primary: Annotated[str, Key(modes=_MIRROR)] = ""
    """Mode `mirror`: the node that gets the module back, ten seconds after it is in sync again. farmd tries once after
    each absence or drain, but not after a switchover."""
    ack: Annotated[str, choice(str, MODULE_ACKS), Key(modes=_MIRROR)] = MODULE_ACKS[0]
    """Mode `mirror`: [what waits for the standby](../explain/replication.md#what-waits-for-the-standby). With
    `"strict"` each write does; with `"barrier"` only `fsync` and `rename`. It can be changed while the module
    serves. Default: `farmctl module add` writes `"barrier"` for a database that syncs each commit; otherwise
    `"strict"`."""
    standby_timeout: Annotated[float, timeout_from(MIN_STANDBY_TIMEOUT_S), Key(modes=_MIRROR)] = 0.0
    """Mode `mirror`: the primary runs degraded when the standby's disk or link has held up a write for this long; at
    least 1 s. More than 5 s takes full effect when the mirror next starts. Default: `"2s"`."""
    disk_timeout: Annotated[float, timeout_from(MIN_DISK_TIMEOUT_S), Key(modes=_MIRROR)] = 0.0
    """Mode `mirror`: the module fails over when the primary's disk has hung for this long; at least 5 s. Set it above
    the time that your storage takes to change paths: 120 s for Linux's iSCSI. Default: `"30s"`."""
    trial: Annotated[_AutoOrManual, _true_if_auto("tries_standby")] = "manual"
    """Mode `mirror`: with `"auto"` the [standby's drill](../how-to/test-failover.md) runs after each change, and daily.
    Default: `"auto"` from `farmctl module add` with a template, a stack or a guest; in a file of your own,
    `"manual"`."""
    trial_at: Annotated[str, Field(pattern=f"^({TIME_OF_DAY})?$"), Key(modes=_MIRROR)] = ""
    """Mode `mirror`: the time of the standby's daily drill, such as `"03:30"` in the standby's local time."""
    floating: Annotated[bool, Key(modes=_LIGHT)] = False
    """Mode `light`: the VIPs belong to the owner with all ports and protocols, at its own MAC address. There are no
    rules then."""
    priorities: Annotated[dict[str, Annotated[int, Field(ge=0, le=MAX_PRIORITY)]], Key(modes=_LIGHT)] = Field(
        default={}
    )
    """Mode `light`: the node with the highest, up to 254, is chosen: `{ node1 = 150 }`. With 0 the module is not on
    that node. Default: 100 for each node."""
    failback: Annotated[Failback, Key(modes=_LIGHT)] = False
    """Mode `light`: `true` lets a node take the module from one of a lower priority. A list names the nodes that
    may."""
    failback_delay: Annotated[Duration, Key(modes=_LIGHT)] = 0.0
    """Mode `light`: how long a node's priority must have been higher before the node takes the module."""
    allow_from: Annotated[list[NetworkText] | None, Field(max_length=MAX_ALLOWED)] = None
    """The module's ports [take only the nodes](../how-to/firewall.md#private-ports), and these addresses or networks,
    such as `["192.0.2.0/24"]`. With `[]` they take only the nodes. It does not choose among the visitors who come
    through a proxy. Default: everybody, but only the nodes at the inner ports of applications."""
    client_limits: LimitsTable | None = None
    """[What one client may use](../how-to/block-clients.md#limit-every-client) on each node, over all TCP ports of the
    module. A client is an IPv4 address or an IPv6 /64."""
    proxy: ProxyTable | None = None
    """The module runs [HAProxy on every node](../how-to/proxy.md), at the ports of its rules. Ports 443 and 8443 speak
    HTTPS. The application's keys [keep their meaning](haproxy.md#the-applications-keys)."""
    application: ApplicationTable | None = None
    """The module belongs to an [application](../how-to/application.md). Each deployment rewrites the keys that
    `farm-app.toml` decides, and keeps the others."""
    database: Annotated[list[DatabaseTable], Field(max_length=len(Product)), Key("databases")] = Field(default=[])
    """The [databases](../how-to/application-database.md) of an application. Those that its file no longer names
    stay here, for a rollback."""
    compose: ComposeTable | None = None
    """The module runs [containers from a Compose file](../how-to/containers.md). That implies its unit, two checks and
    a shared path for its releases."""
    libvirt: Annotated[LibvirtTable | None, Key(modes=_MIRROR)] = None
    """Mode `mirror`: the module runs a [virtual machine](../how-to/virtual-machine.md), whose files are in the first of
    `directories`. That implies its unit and two checks."""
    site: SiteTable | None = None
    """Mode `farm`, or an application: the proxy sends the module the requests for its [host
    names](../how-to/proxy.md#several-sites). The module needs no VIP and no rule."""
    backup: Annotated[BackupTable | None, Key(modes=_MIRROR)] = None
    """Mode `mirror`: the standby [backs up](backups.md#your-own-backup-command) a clone of its replica."""
    vip: Annotated[list[ModuleVipTable], Field(max_length=MAX_VIPS)] = Field(default=[])
    """The module's VIPs. Modules may share one on different ports."""
    rule: Annotated[list[ModuleRuleTable], Field(max_length=200)] = Field(default=[])
    """The module's ports."""
    check: Annotated[list[CheckTable], Field(max_length=MAX_CHECKS)] = Field(default=[])
    """Each check has exactly one of the keys from `process` to `command`. Every unit in `services` has a check
    already."""
    hook: Annotated[list[HookTable], Field(max_length=1000), Key("hooks", modes=_LIGHT)] = Field(default=[])
    """Mode `light`: command lines that run on a node when the module changes its state there."""
    timer: Annotated[list[ModuleTimerTable], Field(max_length=MAX_SERVICES), Key("timers")] = Field(default=[])
    """Mode `light`, or an application on a mirror: jobs that the module's owner runs on a schedule."""
    route: Annotated[list[RouteTable], Field(max_length=MAX_ROUTES), Key(modes=_LIGHT)] = Field(default=[])
    """Mode `light`: routes that farmd keeps on the owner, and removes when the module leaves."""
    routing_rule: Annotated[list[RoutingRuleTable], Field(max_length=MAX_ROUTES), Key(modes=_LIGHT)] = Field(default=[])
    """Mode `light`: rules of policy routing that farmd keeps on the owner, and removes when the module leaves."""
    ocf: Annotated[list[OcfTable], Field(max_length=MAX_SERVICES)] = Field(default=[])
    """OCF resource agents. They start in this order before the `services`, and stop in reverse after them."""
    shared: Annotated[list[SharedTable], Field(max_length=MAX_SHARED)] = Field(default=[])
    """The module's shared paths, which must be absolute. In mode `mirror`, only its two nodes have them."""
    release: Annotated[list[ReleaseTable], Field(max_length=MAX_SHARED)] = Field(default=[])
    """What a [deployment](../how-to/deploy.md#prepare-and-migrate) runs for the application in a folder."""
