# SPDX-License-Identifier: Apache-2.0
"""The types of the values in `module.toml`. Each validator returns the parsed value, or refuses with a next step."""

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
    refuse,
    shown,
    trimmed,
)
from farmd.config.mirror.reader import MAX_TIMEOUT_S, MIN_IMAGE_BYTES, size
from farmd.config.module.values import (
    CertificateSource,
)

MAX_ACCESS_LOGS = 16
TIME_OF_DAY = r"([01]\d|2[0-3]):[0-5]\d"


def _duration(value: object) -> float:
    if isinstance(value, int | float) and not isinstance(value, bool):
        value = f"{value:g}s"
    if not isinstance(value, str):
        raise refuse(f"is {shown(value)}, not a duration", 'Write one such as "10s" or "500ms".')
    try:
        return seconds(value, "ms") if value[-1:] == "s" else seconds(value)
    except ValueError as error:
        raise refuse(str(error), 'Write one such as "10s", "500ms" or "24h".', spellings.duration(value)) from None


def timeout_from(least_s: int) -> PlainValidator:
    """Return the validator of a duration from `least_s` to `MAX_TIMEOUT_S`."""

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
    means = spaced[1] + spaced[2] if (spaced := re.fullmatch(r"([0-9]+)\s+([A-Za-z]+)", str(value).strip())) else None
    hint = 'Write one such as "20G".'
    raise refuse(f"is {shown(value)}, not a size of {MIN_IMAGE_BYTES >> 20}M or more", hint, means)


def _address_text(value: object) -> str:
    """Accept any text that is not an address in another spelling. `validation` refuses what is no address."""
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
    if isinstance(value, list) and all(isinstance(node, str) for node in value):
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


def _ip_words(value: object) -> str:
    words = value.split() if isinstance(value, str) else []
    is_printable = all(word.isprintable() for word in words)
    if not (is_printable and set(words) - {"-6"}) or words[0] in ("ip", "route", "rule", "add"):
        step = 'Write only what follows `ip route add` or `ip rule add`, such as "10.0.0.0/8 via 192.0.2.1".'
        raise refuse(f"is {shown(value)}", step)
    return " ".join(words)


def _backup_command(value: object) -> str:
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise refuse(f"is {shown(value)}, not a command", """Write one such as 'restic backup "$@"'.""")
    return value


def _backup_interval(value: object) -> float:
    if (every_s := _duration(value)) < 60:
        raise refuse(f"is {shown(value)}, less than a minute", 'Write one such as "1h" or "24h".')
    return every_s


def _time_of_day(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(TIME_OF_DAY, value, re.ASCII):
        raise refuse(f"is {shown(value)}, not a time of day", 'Write one such as "03:30", with the quotes.')
    return value


def _proxy_target(value: object) -> tuple[str, int]:
    match = re.fullmatch(r"([\w-]+):([0-9]{1,5})", value, re.ASCII) if isinstance(value, str) else None
    if match is None or not 0 < int(match[2]) < 65536:
        raise refuse(f"is {shown(value)}, not a module and a port", 'Write one such as "shop:8000".', trimmed(value))
    return match[1], int(match[2])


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


CommandLine = Annotated[str, PlainValidator(_command)]
UserName = Annotated[str, PlainValidator(_user)]
AddressText = Annotated[str, PlainValidator(_address_text)]
Duration = Annotated[float, PlainValidator(_duration)]
Unit = Annotated[str, PlainValidator(_unit)]
ImageSize = Annotated[int, PlainValidator(_image)]
SiteName = Annotated[str, PlainValidator(_host)]
Failback = Annotated[bool | tuple[str, ...], PlainValidator(_failback)]
AgentName = Annotated[str, PlainValidator(_agent)]
AgentParameter = Annotated[str, PlainValidator(_parameter)]
SecretFile = Annotated[str, PlainValidator(_secret_file)]
AccessLogs = Annotated[tuple[Path, ...], PlainValidator(_access_logs)]
IpArguments = Annotated[str, PlainValidator(_ip_words)]
BackupCommand = Annotated[str, PlainValidator(_backup_command)]
BackupInterval = Annotated[float, PlainValidator(_backup_interval)]
TimeOfDay = Annotated[str, PlainValidator(_time_of_day)]
ProxyTarget = Annotated[tuple[str, int], PlainValidator(_proxy_target)]
CertificateEntry = Annotated[CertificateSource, PlainValidator(_certificate_source)]
PathPrefix = Annotated[str, PlainValidator(_path_prefix)]
CookieName = Annotated[str, PlainValidator(_cookie)]
OwnerId = Annotated[int, Field(ge=1, lt=(1 << 32) - 1)]
