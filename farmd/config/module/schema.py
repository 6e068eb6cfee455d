# SPDX-License-Identifier: Apache-2.0
"""The shape of `module.toml` for pydantic: keys, types and ranges, each entry taken by itself."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from pydantic import Field, PlainValidator

from farmd.base.errors import BadRequest
from farmd.config import spellings
from farmd.config.durations import seconds
from farmd.config.farm.schema import (
    FilePath,
    LimitsTable,
    Name,
    NetworkText,
    OneAddress,
    SharedTable,
    Table,
    Weight,
    choice,
    ports_value,
    refuse,
    shown,
    trimmed,
)
from farmd.config.mirror.reader import MAX_TIMEOUT_S, MIN_DISK_TIMEOUT_S, MIN_IMAGE_BYTES, MIN_STANDBY_TIMEOUT_S, size
from farmd.config.mirror.schema import MAX_DIRECTORIES
from farmd.config.module.values import (
    BACKUP_AT,
    BACKUP_EVERY_S,
    BACKUP_TIMEOUT_S,
    MAX_PRIORITY,
    MIRROR_PORT,
    MODULE_ACKS,
    PROXY_TIMEOUT_S,
    AllFail,
    BackupSettings,
    Balance,
    BootPolicy,
    CertificateSource,
    CheckPhase,
    HookState,
    ModuleAction,
    ModuleMode,
    MoveConnections,
    ProxySettings,
)
from farmd.config.shared_paths import MAX_SHARED, RELEASE_TIMEOUT_S, ReleaseCommands
from farmd.model.rules import MAX_VIPS, Affinity, Protocol

MAX_CHECKS = 100
MAX_SERVICES = 32
MAX_ROUTES = 256
MAX_ACCESS_LOGS = 16
MAX_PROXY_LIST = 1000
_ACTIONS = ("restart", "stopstart", "swap", "stop", "wait", "none")
_AGENT_ACTIONS = tuple(action for action in _ACTIONS if action != "wait")
_TIME_OF_DAY = r"([01]\d|2[0-3]):[0-5]\d"
TAKEOVERS = ("auto", "manual")
"""Whether the secondary of a mirror takes over by itself."""


def _duration(value: object) -> float:
    if isinstance(value, int | float) and not isinstance(value, bool):
        value = f"{value:g}s"
    if not isinstance(value, str):
        raise refuse(f"is {shown(value)}, not a duration", 'Write one such as "10s" or "500ms".')
    try:
        return seconds(value, "ms") if value[-1:] == "s" else seconds(value)
    except ValueError as error:
        raise refuse(str(error), 'Write one such as "10s", "500ms" or "24h".', spellings.duration(value)) from None


def _timeout(least_s: int) -> PlainValidator:
    def check(value: object) -> float:
        if not least_s <= (timeout_s := _duration(value)) <= MAX_TIMEOUT_S:
            raise refuse(f"is {shown(value)}", f'Write a duration from "{least_s}s" to "{MAX_TIMEOUT_S}s".')
        return timeout_s

    return PlainValidator(check)


def _unit(value: object) -> str:
    if not isinstance(value, str) or not value or value.startswith("-") or any(c.isspace() or c == "/" for c in value):
        hint = "See `systemctl list-units --type=service`."
        raise refuse(f"is {shown(value)}, not the name of a systemd unit", hint, trimmed(value))
    return value


def _image(value: object) -> int:
    with suppress(BadRequest):
        if (size_bytes := size(str(value))) >= MIN_IMAGE_BYTES:
            return size_bytes
    means = found[1] + found[2] if (found := re.fullmatch(r"([0-9]+)\s+([A-Za-z]+)", str(value).strip())) else None
    hint = 'Write one such as "20G".'
    raise refuse(f"is {shown(value)}, not a size of {MIN_IMAGE_BYTES >> 20}M or more", hint, means)


def _address_text(value: object) -> str:
    """Whether it is an address at all is said with the other errors of a check."""
    if not isinstance(value, str):
        raise refuse(f"is {shown(value)}, not a string", "Write it in quotes.")
    if re.search(r"[/\s\[]", value) and (means := spellings.address(value)):
        raise refuse(f"is {shown(value)}, not an IP address", f'Write "{means}".', means)
    return value


def _command(value: object) -> str:
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise refuse(f"is {shown(value)}, not a command line", 'Write one such as "pidof haproxy".')
    return value


def _user(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"\w[\w.@$-]*(:\w[\w.@-]*)?", value):
        raise refuse(f"is {shown(value)}, not a user", 'Write "NAME" or "NAME:GROUP".', trimmed(value))
    return value


def _host(value: object) -> str:
    with suppress(UnicodeError):
        if isinstance(value, str) and re.fullmatch(r"[\w.-]{1,253}", name := value.encode("idna").decode()):
            return name.lower().removesuffix(".")
    hint = 'Write one such as "www.example.com". Scheme, port and path belong in "http".'
    raise refuse(f"is {shown(value)}, not the name of a site", hint, trimmed(value))


def _failback(value: object) -> bool | tuple[str, ...]:
    if isinstance(value, list) and all(isinstance(one, str) for one in value):
        return tuple(value) or False
    if not isinstance(value, bool):
        raise refuse(f"is {shown(value)}, not true, false or a list of nodes", "Write failback = true.")
    return value


def _agent(value: object) -> str:
    word = r"\w[\w.+-]*"
    if isinstance(value, str) and re.fullmatch(f"(bin/|(?!ocf:){word}:){word}", value, re.ASCII):
        return value
    # Pacemaker's tools write ocf:heartbeat:Dummy, ocf::heartbeat:Dummy, or only Dummy.
    other = (
        re.fullmatch(f"(?i:ocf::?)?(bin/|{word}:)?({word})", value.strip(), re.ASCII)
        if isinstance(value, str)
        else None
    )
    means = (other[1] or "heartbeat:") + other[2] if other else None
    hint = 'Write one such as "heartbeat:symlink", or "bin/NAME" for a file of the module.'
    raise refuse(f"is {shown(value)}, not the name of an OCF agent", hint, means)


def _parameter(value: object) -> str:
    if isinstance(value, int | float):
        return shown(value)
    if not isinstance(value, str) or "\0" in value:
        raise refuse("is not a string, a number, true or false", "Write it in quotes, as the agent expects it.")
    return value


def _secret_file(value: object) -> str:
    # The value is not repeated: it may be the secret itself.
    if not isinstance(value, str) or not value.startswith("/") or "\0" in value or value != value.strip():
        hint = 'Name the file that has the secret on each node, such as "/etc/shop/password".'
        raise refuse("is not an absolute path", hint, trimmed(value))
    return value


def _access_logs(value: object) -> tuple[Path, ...]:
    paths = value if isinstance(value, list) else [value]
    verb = "has" if isinstance(value, list) else "is"
    if len(paths) > MAX_ACCESS_LOGS:
        raise refuse(f"has {len(paths)} files", f"Name the {MAX_ACCESS_LOGS} busiest at most.")
    for path in paths:
        if not isinstance(path, str) or not re.fullmatch(r"/.*[^/]", path.strip()) or not path.strip().isprintable():
            hint = 'Write one such as "/var/log/nginx/access.log", or a list of them.'
            raise refuse(f"{verb} {shown(path)}, not the absolute path of a file", hint)
        if "*" in path:
            raise refuse(f"{verb} {shown(path)}, a pattern", 'Name each file: ["/var/log/a.log", "/var/log/b.log"].')
    return tuple(dict.fromkeys(Path(str(path).strip()) for path in paths))


CommandLine = Annotated[str, PlainValidator(_command)]
UserName = Annotated[str, PlainValidator(_user)]
AddressText = Annotated[str, PlainValidator(_address_text)]
Duration = Annotated[float, PlainValidator(_duration)]
OwnerId = Annotated[int, Field(ge=1, lt=(1 << 32) - 1)]
Unit = Annotated[str, PlainValidator(_unit)]


class ModuleVipTable(Table):
    """`[[vip]]`: an address that all nodes share, for this module."""

    address: OneAddress


class ModuleRuleTable(Table):
    """`[[rule]]`: traffic that is shared out, and by what."""

    port: Annotated[range, PlainValidator(ports_value)]
    protocol: Annotated[Protocol, choice(Protocol, tuple(Protocol))] = Protocol.TCP
    affinity: Annotated[Affinity, choice(Affinity, tuple(Affinity))] = Affinity.CLIENT_IP
    vip: OneAddress | None = None
    """None: every VIP of the module."""


class CheckTable(Table):
    """`[[check]]`: one of the keys of `CHECK_KEYS` says what it looks at."""

    process: str | None = None
    service: Unit | None = None
    tcp: str | None = None
    http: str | None = None
    ping: AddressText | None = None
    interface: str | None = None
    address: AddressText | None = None
    script: FilePath | None = None
    module: Name | None = None
    dns: str | None = None
    command: CommandLine | None = None
    name: Name | None = None
    when: Annotated[CheckPhase | None, choice(CheckPhase, tuple(CheckPhase))] = None
    action: Annotated[ModuleAction | None, choice(ModuleAction, _ACTIONS)] = None
    interval: Duration | None = None
    timeout: Duration | None = None
    rise: Annotated[int, Field(ge=1, le=100)] = 1
    fall: Annotated[int | None, Field(ge=1, le=100)] = None
    speaks: Annotated[str, choice(str, ("postgresql", "mysql", "redis", "tls"))] = ""
    host: Annotated[str, PlainValidator(_host)] = ""
    status: Annotated[int | None, Field(ge=100, le=599)] = None
    text: str | None = None
    slower_than: Duration | None = None
    certificate: Duration | None = None
    at_least: Annotated[int, Field(ge=0, le=10000)] = 1
    at_most: Annotated[int | None, Field(ge=0, le=10000)] = None
    arguments: str | None = None
    user: UserName = ""
    weight: Annotated[int, Field(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    sets_weight: bool = False
    elects: bool = False
    nodes: list[Name] = Field(default=[])


def _ip_words(value: object) -> str:
    words = value.split() if isinstance(value, str) else []
    is_printable = all(word.isprintable() for word in words)
    if not (is_printable and set(words) - {"-6"}) or words[0] in ("ip", "route", "rule", "add"):
        step = 'Write only what follows `ip route add` or `ip rule add`, such as "10.0.0.0/8 via 192.0.2.1".'
        raise refuse(f"is {shown(value)}", step)
    return " ".join(words)


class RouteTable(Table):
    """One `[[route]]` or `[[routing_rule]]`."""

    ip: Annotated[str, PlainValidator(_ip_words)]
    nodes: list[Name] = Field(default=[])


class HookTable(Table):
    """`[[hook]]`: a command line for changes of state."""

    command: CommandLine
    on: list[Annotated[HookState, choice(HookState, tuple(HookState))]] = Field(default=[])
    user: UserName = ""
    instance: str = ""
    group: str = ""
    nodes: list[Name] = Field(default=[])


class OcfTable(Table):
    """`[[ocf]]`: an OCF resource agent."""

    agent: Annotated[str, PlainValidator(_agent)]
    name: Name | None = None
    parameters: dict[str, Annotated[str, PlainValidator(_parameter)]] = Field(default={})
    secret_files: dict[str, Annotated[str, PlainValidator(_secret_file)]] = Field(default={})
    routes_vip: bool = False
    start_timeout: Duration = 0.0
    stop_timeout: Duration = 0.0
    monitor_timeout: Duration = 0.0
    interval: Duration = 0.0
    action: Annotated[ModuleAction, choice(ModuleAction, _AGENT_ACTIONS)] = ModuleAction.RESTART
    fall: Annotated[int, Field(ge=1, le=100)] = 1


class ReleaseTable(Table):
    """`[[release]]`: what a deployment runs for the application in a folder."""

    path: str
    user: UserName
    prepare_command: str = ""
    migrate_command: str = ""
    timeout: Duration = RELEASE_TIMEOUT_S

    def value(self) -> ReleaseCommands:
        """What it says."""
        commands = (self.prepare_command, self.migrate_command)
        return ReleaseCommands(str(Path(self.path)), self.user, *commands, self.timeout)


def _backup_command(value: object) -> str:
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise refuse(f"is {shown(value)}, not a command", """Write one such as 'restic backup "$@"'.""")
    return value


def _backup_interval(value: object) -> float:
    if (every_s := _duration(value)) < 60:
        raise refuse(f"is {shown(value)}, less than a minute", 'Write one such as "1h" or "24h".')
    return every_s


def _time_of_day(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(_TIME_OF_DAY, value, re.ASCII):
        raise refuse(f"is {shown(value)}, not a time of day", 'Write one such as "03:30", with the quotes.')
    return value


class BackupTable(Table):
    """`[backup]`: what the standby runs on a clone of its replica."""

    command: Annotated[str, PlainValidator(_backup_command)]
    every: Annotated[float, PlainValidator(_backup_interval)] = BACKUP_EVERY_S
    at: Annotated[str, PlainValidator(_time_of_day)] = BACKUP_AT
    timeout: Duration = BACKUP_TIMEOUT_S

    def value(self) -> BackupSettings:
        """What it says."""
        return BackupSettings(self.command, self.every, self.at, self.timeout)


def _proxy_target(value: object) -> tuple[str, int]:
    found = re.fullmatch(r"([\w-]+):([0-9]{1,5})", value, re.ASCII) if isinstance(value, str) else None
    if found is None or not 0 < int(found[2]) < 65536:
        raise refuse(f"is {shown(value)}, not a module and a port", 'Write one such as "shop:8000".', trimmed(value))
    return found[1], int(found[2])


def _certificate_path(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"/.*[^/\s]/?", value) or not value.isprintable():
        hint = 'Write one such as "/etc/ssl/shop.pem" or "/etc/letsencrypt/live/example.com".'
        raise refuse(f"is {shown(value)}, not an absolute path", hint, trimmed(value))
    return value


def _certificate_source(value: object) -> CertificateSource:
    if not isinstance(value, dict):
        return CertificateSource(_certificate_path(value))
    if value.keys() != {"certificate", "key"}:
        hint = 'Write { certificate = "/etc/ssl/shop.crt", key = "/etc/ssl/private/shop.key" }, or one path.'
        raise refuse('needs exactly the keys "certificate" and "key"', hint)
    return CertificateSource(_certificate_path(value["certificate"]), _certificate_path(value["key"]))


def _path_prefix(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"/[^?#*]{0,999}", value.strip()) or not value.isprintable():
        hint = 'Write one such as "/reports/", without a query or "*". It covers all paths that begin so.'
        raise refuse(f"is {shown(value)}, not the beginning of a path", hint)
    return value.strip()


def _cookie(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[\w-]{0,64}", value, re.ASCII):
        raise refuse(f"is {shown(value)}, not the name of a cookie", 'Write one such as "node".', trimmed(value))
    return value


CertificateEntry = Annotated[CertificateSource, PlainValidator(_certificate_source)]
PathPrefix = Annotated[str, PlainValidator(_path_prefix)]


class ProxyTable(Table):
    """`[proxy]`: the module runs HAProxy before another one."""

    to: Annotated[tuple[str, int], PlainValidator(_proxy_target)]
    certificates: Annotated[list[CertificateEntry], Field(max_length=MAX_PROXY_LIST)] = Field(default=[])
    trusted_proxies: Annotated[list[NetworkText], Field(max_length=MAX_PROXY_LIST)] = Field(default=[])
    cookie: Annotated[str, PlainValidator(_cookie)] = ""
    timeout: Annotated[float, _timeout(1)] = PROXY_TIMEOUT_S
    no_retry: Annotated[list[PathPrefix], Field(max_length=MAX_PROXY_LIST)] = Field(default=[])
    lines: str = ""

    def value(self) -> ProxySettings:
        """What it says."""
        lists = (tuple(self.certificates), tuple(self.trusted_proxies))
        return ProxySettings(*self.to, *lists, self.cookie, self.timeout, self.lines, no_retry=tuple(self.no_retry))


class ModuleFile(Table):
    """All of `module.toml`."""

    mode: Annotated[ModuleMode, choice(ModuleMode, tuple(ModuleMode))] = ModuleMode.FARM
    services: Annotated[list[Unit], Field(max_length=MAX_SERVICES)] = Field(default=[])
    boot: Annotated[BootPolicy, choice(BootPolicy, tuple(BootPolicy))] = BootPolicy.AUTO
    boot_delay: Duration = 0.0
    when_all_fail: Annotated[AllFail, choice(AllFail, tuple(AllFail))] = AllFail.KEEP
    slow_start: Duration = 0.0
    balance: Annotated[Balance, choice(Balance, tuple(Balance))] = Balance.FIXED
    access_log: Annotated[tuple[Path, ...], PlainValidator(_access_logs)] = ()
    move_connections: Annotated[MoveConnections, choice(MoveConnections, tuple(MoveConnections))] = MoveConnections.HTTP
    max_loop: Annotated[int, Field(ge=0, le=1000)] = 3
    loop_interval: Duration = 86400.0
    script_timeout: Duration = 300.0
    failover: str = ""
    default_rules: bool = True
    environment: dict[str, str] = Field(default={})
    settings: dict[str, dict[str, str]] = Field(default={})
    weights: dict[str, Weight] = Field(default={})
    nodes: Annotated[list[Name], Field(max_length=2)] = Field(default=[])
    directories: Annotated[list[str], Field(max_length=MAX_DIRECTORIES)] = Field(default=[])
    exclude: list[str] = Field(default=[])
    image: Annotated[int, PlainValidator(_image)] = 0
    user_ids: dict[str, list[OwnerId]] = Field(default={})
    group_ids: dict[str, list[OwnerId]] = Field(default={})
    works_in: str = ""
    local: Annotated[list[str], Field(max_length=200)] = Field(default=[])
    mirror_port: Annotated[int, Field(ge=1, le=65535)] = MIRROR_PORT
    takeover: Annotated[str, choice(str, TAKEOVERS)] = TAKEOVERS[0]
    default_primary: str = ""
    ack: Annotated[str, choice(str, MODULE_ACKS)] = MODULE_ACKS[0]
    standby_timeout: Annotated[float, _timeout(MIN_STANDBY_TIMEOUT_S)] = 0.0
    disk_timeout: Annotated[float, _timeout(MIN_DISK_TIMEOUT_S)] = 0.0
    trial: Annotated[str, choice(str, ("auto", "manual"))] = "manual"
    trial_at: Annotated[str, Field(pattern=f"^({_TIME_OF_DAY})?$")] = ""
    floating: bool = False
    priorities: dict[str, Annotated[int, Field(ge=0, le=MAX_PRIORITY)]] = Field(default={})
    failback: Annotated[bool | tuple[str, ...], PlainValidator(_failback)] = False
    failback_delay: Duration = 0.0
    client_limits: LimitsTable | None = None
    proxy: ProxyTable | None = None
    backup: BackupTable | None = None
    vip: Annotated[list[ModuleVipTable], Field(max_length=MAX_VIPS)] = Field(default=[])
    rule: Annotated[list[ModuleRuleTable], Field(max_length=200)] = Field(default=[])
    check: Annotated[list[CheckTable], Field(max_length=MAX_CHECKS)] = Field(default=[])
    hook: Annotated[list[HookTable], Field(max_length=1000)] = Field(default=[])
    route: Annotated[list[RouteTable], Field(max_length=MAX_ROUTES)] = Field(default=[])
    routing_rule: Annotated[list[RouteTable], Field(max_length=MAX_ROUTES)] = Field(default=[])
    ocf: Annotated[list[OcfTable], Field(max_length=MAX_SERVICES)] = Field(default=[])
    shared: Annotated[list[SharedTable], Field(max_length=MAX_SHARED)] = Field(default=[])
    release: Annotated[list[ReleaseTable], Field(max_length=MAX_SHARED)] = Field(default=[])
