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
from farmd.config.durations import parse_seconds
from farmd.config.farm.schema import (
    refuse,
    shown,
    trimmed,
)
from farmd.config.mirror.reader import MAX_TIMEOUT_S, MIN_IMAGE_BYTES, parse_size
from farmd.config.module.values import (
    CertificateSource,
)
from farmd.config.upload_folders import place_fault

MAX_ACCESS_LOGS = 16
MAX_PACKAGES = 200
TIME_OF_DAY = r"([01]\d|2[0-3]):[0-5]\d"


def _parse_duration(value: object) -> float:
    """Parse a duration such as "10s", or a number of seconds, into seconds, or raise a validation error."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        value = f"{value:g}s"
    if not isinstance(value, str):
        raise refuse(f"is {shown(value)}, not a duration", 'Write one such as "10s" or "500ms".')
    try:
        return parse_seconds(value, "ms") if value[-1:] == "s" else parse_seconds(value)
    except ValueError as error:
        raise refuse(str(error), 'Write one such as "10s", "500ms" or "24h".', spellings.duration(value)) from None


def timeout_from(least_s: int) -> PlainValidator:
    """Return the validator of a duration from `least_s` to `MAX_TIMEOUT_S`."""

    def check(value: object) -> float:
        """Parse the duration `value` into seconds, and raise a validation error if it is out of bounds."""
        if not least_s <= (timeout_s := _parse_duration(value)) <= MAX_TIMEOUT_S:
            raise refuse(f"is {shown(value)}", f'Write a duration from "{least_s}s" to "{MAX_TIMEOUT_S}s".')
        return timeout_s

    return PlainValidator(check)


def _name_like(pattern: str, thing: str, example: str) -> PlainValidator:
    """Return the validator for the name of a `thing`, which must match `pattern`."""

    def check(value: object) -> str:
        if not isinstance(value, str) or not re.fullmatch(pattern, value, re.ASCII):
            raise refuse(
                f"is {shown(value)}, not the name of {thing}", f'Write one such as "{example}".', trimmed(value)
            )
        return value

    return PlainValidator(check)


def _validate_unit(value: object) -> str:
    """Return `value` if it can name a systemd unit, and otherwise raise a validation error."""
    if (
        not isinstance(value, str)
        or not value
        or value.startswith("-")
        or any(character.isspace() or character == "/" for character in value)
    ):
        hint = "See `systemctl list-units --type=service`."
        raise refuse(f"is {shown(value)}, not the name of a systemd unit", hint, trimmed(value))
    return value


def _parse_image_size(value: object) -> int:
    """Parse an image's size such as "20G" into bytes. Raise a validation error if it is malformed or too small."""
    with suppress(BadRequest):
        if (size_bytes := parse_size(str(value))) >= MIN_IMAGE_BYTES:
            return size_bytes
    means = spaced[1] + spaced[2] if (spaced := re.fullmatch(r"([0-9]+)\s+([A-Za-z]+)", str(value).strip())) else None
    hint = 'Write one such as "20G".'
    raise refuse(f"is {shown(value)}, not a size of {MIN_IMAGE_BYTES >> 20}M or more", hint, means)


def _address_text(value: object) -> str:
    """Return the string `value`, but refuse an IP address with a prefix, brackets or spaces, naming its plain form.

    Text that is no address at all passes here; `validation` refuses it.
    """
    if not isinstance(value, str):
        raise refuse(f"is {shown(value)}, not a string", "Write it in quotes.")
    if re.search(r"[/\s\[]", value) and (means := spellings.address(value)):
        raise refuse(f"is {shown(value)}, not an IP address", f'Write "{means}".', means)
    return value


def _validate_command(value: object) -> str:
    """Return `value` if it is a non-blank command line without NUL, and otherwise raise a validation error."""
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise refuse(f"is {shown(value)}, not a command line", 'Write one such as "pidof haproxy".')
    return value


def _validate_user(value: object) -> str:
    """Return `value` if it has the form `NAME` or `NAME:GROUP`, and otherwise raise a validation error."""
    if not isinstance(value, str) or not re.fullmatch(r"\w[\w.@$-]*(:\w[\w.@-]*)?", value):
        raise refuse(f"is {shown(value)}, not a user", 'Write "NAME" or "NAME:GROUP".', trimmed(value))
    return value


def _parse_site_name(value: object) -> str:
    """Return the host name `value` in lower-case IDNA form without a final dot, or raise a validation error."""
    with suppress(UnicodeError):
        if isinstance(value, str) and re.fullmatch(r"[\w.-]{1,253}", name := value.encode("idna").decode()):
            return name.lower().removesuffix(".")
    hint = 'Write one such as "www.example.com". Scheme, port and path belong in "http".'
    raise refuse(f"is {shown(value)}, not the name of a site", hint, trimmed(value))


def _parse_host_name(value: object) -> str:
    """Return the DNS name `value` in lower-case IDNA form without a final dot, or raise a validation error."""
    label = r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
    with suppress(UnicodeError):
        name = value.encode("idna").decode().lower().removesuffix(".") if isinstance(value, str) else ""
        if len(name) <= 253 and re.fullmatch(rf"{label}(?:\.{label})*", name):
            return name
    hint = 'Write one such as "shop.example.com", without scheme, port, path or "*".'
    raise refuse(f"is {shown(value)}, not a host name", hint, trimmed(value))


def _parse_static_prefix(value: object) -> str:
    """Return `value`, the URL path of a folder of static files, with a final slash. Else raise a validation error."""
    pattern = r"(?=/)(/(?!\.\.?(/|$))[\w.~@+-]{1,100}){0,9}/?"
    if not isinstance(value, str) or not re.fullmatch(pattern, value, re.ASCII):
        hint = 'Write one such as "/static/", with letters, digits and ._~@+- between the slashes.'
        raise refuse(f"is {shown(value)}, not the path of a folder in a URL", hint, trimmed(value))
    return value.removesuffix("/") + "/"


def _parse_static_folder(value: object) -> str:
    """Return the absolute path `value` in its normal form, or raise a validation error if nginx could misread it."""
    is_plain = isinstance(value, str) and value.isprintable() and re.fullmatch(r'/[^"$\\]{1,1000}', value)
    names = Path(str(value)).parts[1:]
    if not is_plain or not names or ".." in names:
        hint = 'Write one such as "/srv/shop/static", without "..", "$", quotes or backslashes.'
        raise refuse(f"is {shown(value)}, not the absolute path of a folder", hint, trimmed(value))
    return "/" + "/".join(names)


def _parse_uploads_path(value: object) -> str:
    """Return the upload folder `value` as a normal path, which may be relative, or raise a validation error."""
    is_plain = isinstance(value, str) and value.isprintable() and len(value) <= 1000 and not value.startswith("//")
    path = Path(str(value))
    if not is_plain or not path.name or ".." in path.parts:
        raise refuse(f"is {shown(value)}, not a folder", 'Write one such as "/srv/uploads".', trimmed(value))
    if fault := place_fault(str(path)):
        raise refuse(
            f"is {shown(value)}, but {fault}", 'Give the uploads a folder of their own, such as "/srv/uploads".'
        )
    return str(path)


def _parse_data_name(value: object) -> str:
    """Return an entry of `disposable` or `replicated` as text, with a path in its normal form."""
    if type(value) not in (int, str) or value == "" or not str(value).isprintable():
        raise refuse(f"is {shown(value)}, not a port, a volume or a folder", 'Write one such as 6379 or "cache".')
    return str(Path(str(value)))


def _parse_failback(value: object) -> bool | tuple[str, ...]:
    """Parse `failback`: a boolean, or a list of nodes, where an empty list is False. Else raise a validation error."""
    if isinstance(value, list) and all(isinstance(node, str) for node in value):
        return tuple(value) or False
    if not isinstance(value, bool):
        raise refuse(f"is {shown(value)}, not true, false or a list of nodes", "Write failback = true.")
    return value


def _validate_agent(value: object) -> str:
    """Return `value` if it names an OCF agent as `PROVIDER:TYPE` or `bin/NAME`.

    Otherwise raise a validation error, which has the canonical form of Pacemaker's spellings.
    """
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


def _parse_agent_parameter(value: object) -> str:
    """Convert an OCF agent's parameter (a string, number or boolean) to text, or raise a validation error."""
    if isinstance(value, int | float):
        return shown(value)
    if not isinstance(value, str) or "\0" in value:
        raise refuse("is not a string, a number, true or false", "Write it in quotes, as the agent expects it.")
    return value


def _validate_secret_file(value: object) -> str:
    """Return `value` if it is an absolute path, and otherwise raise a validation error."""
    # The value is not repeated: it may be the secret itself.
    if not isinstance(value, str) or not value.startswith("/") or "\0" in value or value != value.strip():
        hint = 'Name the file that has the secret on each node, such as "/etc/shop/password".'
        raise refuse("is not an absolute path", hint, trimmed(value))
    return value


def _parse_access_logs(value: object) -> tuple[Path, ...]:
    """Parse one absolute path of a log file, or a list of them, into distinct paths.

    Raises a validation error for anything else, for a pattern, or for more than `MAX_ACCESS_LOGS`.
    """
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


def _parse_ip_arguments(value: object) -> str:
    """Return `value`, the arguments of `ip route add` or `ip rule add`, single-spaced; or raise a validation error."""
    words = value.split() if isinstance(value, str) else []
    is_printable = all(word.isprintable() for word in words)
    if not (is_printable and set(words) - {"-6"}) or words[0] in ("ip", "route", "rule", "add"):
        step = 'Write only what follows `ip route add` or `ip rule add`, such as "10.0.0.0/8 via 192.0.2.1".'
        raise refuse(f"is {shown(value)}", step)
    return " ".join(words)


def _validate_backup_command(value: object) -> str:
    """Return `value` if it is a non-blank backup command without NUL, and otherwise raise a validation error."""
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise refuse(f"is {shown(value)}, not a command", """Write one such as 'restic backup "$@"'.""")
    return value


def _parse_backup_interval(value: object) -> float:
    """Parse the time between two backups into seconds. Raise a validation error if it is less than a minute."""
    if (every_s := _parse_duration(value)) < 60:
        raise refuse(f"is {shown(value)}, less than a minute", 'Write one such as "1h" or "24h".')
    return every_s


def _validate_time_of_day(value: object) -> str:
    """Return `value` if it is a time of day as `HH:MM`, and otherwise raise a validation error."""
    if not isinstance(value, str) or not re.fullmatch(TIME_OF_DAY, value, re.ASCII):
        raise refuse(f"is {shown(value)}, not a time of day", 'Write one such as "03:30", with the quotes.')
    return value


def _parse_proxy_target(value: object) -> tuple[str, int]:
    """Parse `MODULE:PORT` into the module's name and the port, or raise a validation error."""
    match = re.fullmatch(r"([\w-]+):([0-9]{1,5})", value, re.ASCII) if isinstance(value, str) else None
    if match is None or not 0 < int(match[2]) < 65536:
        raise refuse(f"is {shown(value)}, not a module and a port", 'Write one such as "shop:8000".', trimmed(value))
    return match[1], int(match[2])


def _validate_certificate_path(value: object) -> str:
    """Return `value` if it is a printable absolute path, and otherwise raise a validation error."""
    if not isinstance(value, str) or not re.fullmatch(r"/.*[^/\s]/?", value) or not value.isprintable():
        hint = 'Write one such as "/etc/ssl/shop.pem" or "/etc/letsencrypt/live/example.com".'
        raise refuse(f"is {shown(value)}, not an absolute path", hint, trimmed(value))
    return value


def _parse_certificate_source(value: object) -> CertificateSource:
    """Parse an entry of `certificates`, a path or a table with `certificate` and `key`, or raise a validation error."""
    if not isinstance(value, dict):
        return CertificateSource(_validate_certificate_path(value))
    if value.keys() != {"certificate", "key"}:
        hint = 'Write { certificate = "/etc/ssl/shop.crt", key = "/etc/ssl/private/shop.key" }, or one path.'
        raise refuse('needs exactly the keys "certificate" and "key"', hint)
    return CertificateSource(_validate_certificate_path(value["certificate"]), _validate_certificate_path(value["key"]))


def _parse_path_prefix(value: object) -> str:
    """Return the trimmed `value` if it is the beginning of a URL path, without query or wildcard.

    Otherwise raise a validation error.
    """
    if not isinstance(value, str) or not re.fullmatch(r"/[^?#*]{0,999}", value.strip()) or not value.isprintable():
        hint = 'Write one such as "/reports/", without a query or "*". It covers all paths that begin so.'
        raise refuse(f"is {shown(value)}, not the beginning of a path", hint)
    return value.strip()


def _validate_cookie_name(value: object) -> str:
    """Return `value` if it is empty or can name a cookie, and otherwise raise a validation error."""
    if not isinstance(value, str) or not re.fullmatch(r"[\w-]{0,64}", value, re.ASCII):
        raise refuse(f"is {shown(value)}, not the name of a cookie", 'Write one such as "node".', trimmed(value))
    return value


CommandLine = Annotated[str, PlainValidator(_validate_command)]
UserName = Annotated[str, PlainValidator(_validate_user)]
AddressText = Annotated[str, PlainValidator(_address_text)]
Duration = Annotated[float, PlainValidator(_parse_duration)]
Unit = Annotated[str, PlainValidator(_validate_unit)]
ImageSize = Annotated[int, PlainValidator(_parse_image_size)]
SiteName = Annotated[str, PlainValidator(_parse_site_name)]
HostName = Annotated[str, PlainValidator(_parse_host_name)]
StaticPrefix = Annotated[str, PlainValidator(_parse_static_prefix)]
StaticFolder = Annotated[str, PlainValidator(_parse_static_folder)]
UploadsPath = Annotated[str, PlainValidator(_parse_uploads_path)]
DataName = Annotated[str, PlainValidator(_parse_data_name)]
Failback = Annotated[bool | tuple[str, ...], PlainValidator(_parse_failback)]
AgentName = Annotated[str, PlainValidator(_validate_agent)]
AgentParameter = Annotated[str, PlainValidator(_parse_agent_parameter)]
SecretFile = Annotated[str, PlainValidator(_validate_secret_file)]
AccessLogs = Annotated[tuple[Path, ...], PlainValidator(_parse_access_logs)]
IpArguments = Annotated[str, PlainValidator(_parse_ip_arguments)]
BackupCommand = Annotated[str, PlainValidator(_validate_backup_command)]
BackupInterval = Annotated[float, PlainValidator(_parse_backup_interval)]
TimeOfDay = Annotated[str, PlainValidator(_validate_time_of_day)]
ProxyTarget = Annotated[tuple[str, int], PlainValidator(_parse_proxy_target)]
CertificateEntry = Annotated[CertificateSource, PlainValidator(_parse_certificate_source)]
PathPrefix = Annotated[str, PlainValidator(_parse_path_prefix)]
CookieName = Annotated[str, PlainValidator(_validate_cookie_name)]
OwnerId = Annotated[int, Field(ge=1, lt=(1 << 32) - 1)]
# apt would take a name that ends in a hyphen for a package to remove.
PackageName = Annotated[str, _name_like(r"[a-zA-Z0-9][\w+.-]{0,100}(?<![.-])", "a package", "python3-venv")]
DatabaseName = Annotated[str, _name_like(r"\w[\w-]{0,41}", "a database", "shop")]
ExtensionName = Annotated[str, _name_like(r"[a-z][a-z0-9_-]{0,62}", "an extension", "pg_trgm")]
