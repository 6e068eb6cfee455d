# SPDX-License-Identifier: Apache-2.0
"""Declares each kind of check once: its key in a `[[check]]`, its help, its valid targets and its defaults. Pure.

A new kind needs an entry here, a probe in `farmd/modules/checks/`, and that probe's line in
`farmd/modules/checks/kinds.py`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address
from urllib.parse import urlsplit


class CheckKind(StrEnum):
    """What a check looks at; also the class of its resource `class.id`."""

    PROCESS = "proc"
    SERVICE = "service"
    TCP = "tcp"
    HTTP = "http"
    PING = "ping"
    INTERFACE = "intf"
    ADDRESS = "ip"
    SCRIPT = "custom"
    MODULE = "module"
    DNS = "dns"
    COMMAND = "command"
    OCF = "ocf"
    APPLICATION = "application"
    RELEASE = "release"
    CONTAINERS = "containers"
    GUEST = "guest"


@dataclass(frozen=True, slots=True)
class CheckSyntax:
    """How `module.toml` states one kind of check, and what that kind implies."""

    key: str
    """The key whose value is the check's target."""
    help: str
    check_target: Callable[[str], object] = str
    """Raises ValueError for a wrong target, with the end of a sentence: "is ...". `next_step` follows that sentence."""
    next_step: str = ""
    endpoint: Callable[[str], tuple[str, int]] | None = None
    """Returns the host and port of a target, if the check connects as a client does."""
    asks_application: bool = False
    """The check gets its answer from the application itself."""
    is_precondition: bool = False
    """The check is about something that the application needs, so by default the application waits for it."""
    fall: int = 3
    """The default number of bad probes that make the check fail."""


def host_port(text: str, default: int | None = None) -> tuple[str, int]:
    """Split `192.0.2.1:80`, `[2001:db8::1]:80` or `name:80` into the host and the port.

    The port may be missing if there is a `default`. Raises ValueError with a text that continues a sentence: "is ...".
    """
    host, colon, port = text.rpartition(":")
    if default is not None and (not colon or text.count(":") > 1) and not host.startswith("["):
        return text.strip("[]"), default
    bracketed = host.startswith("[") and host.endswith("]")
    if not host or not port.isdigit() or not 1 <= int(port) <= 65535 or (":" in host and not bracketed):
        raise ValueError(f'is "{text[:60]}", not an address and a port such as "192.0.2.1:80"')
    return host.strip("[]"), int(port)


def _url_endpoint(url: str) -> tuple[str, int]:
    """Return the host and the port of `url`. The default port is 443 for HTTPS, and else 80."""
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)


def _dns_endpoint(question: str) -> tuple[str, int]:
    return host_port(question.partition("@")[2], 53)


def _check_url(target: str) -> None:
    """Raise ValueError unless `target` is an HTTP or HTTPS URL with a host and a valid port."""
    with suppress(ValueError):
        parts = urlsplit(target)
        if parts.scheme in ("http", "https") and parts.hostname and (parts.port or 1) > 0:
            return
    raise ValueError(f'is "{target[:60]}", not a URL')


def _check_question(target: str) -> None:
    """Raise ValueError unless `target` has the form `NAME@SERVER` of a DNS check."""
    name, at, _ = target.partition("@")
    if not (name and at):
        raise ValueError(f'is "{target[:60]}", not a name and a server')
    _dns_endpoint(target)


def _check_pattern(target: str) -> None:
    """Raise ValueError unless `target` is a valid regular expression."""
    try:
        re.compile(target)
    except (re.error, RecursionError, OverflowError) as error:
        raise ValueError(f"is not a regular expression: {error}") from None
    except ValueError:
        raise ValueError(f'is "{target[:60]}", not a regular expression') from None


def _check_address(target: str) -> None:
    """Raise ValueError unless `target` is an IP address."""
    try:
        ip_address(target)
    except ValueError:
        raise ValueError(f'is "{target[:60]}", not an IP address') from None


def _check_script(target: str) -> None:
    """Raise ValueError if the script path `target` is absolute or has `..`, and so may lie outside of the module."""
    if target.startswith("/") or ".." in target.split("/"):
        raise ValueError(f'is "{target[:60]}", outside of the module')


CHECK_SYNTAX = {
    CheckKind.PROCESS: CheckSyntax(
        "process",
        "A regular expression for the name of a process. Its end is noticed at once.",
        check_target=_check_pattern,
        next_step="Write a process's name.",
        fall=1,
    ),
    CheckKind.SERVICE: CheckSyntax(
        "service",
        "A systemd unit that must be active.",
    ),
    CheckKind.TCP: CheckSyntax(
        "tcp",
        "`HOST:PORT` that must accept connections. The check resets its connection before the service sees it, so"
        " nothing is logged.",
        check_target=host_port,
        next_step='Write one such as "192.0.2.1:80".',
        endpoint=host_port,
        asks_application=True,
    ),
    CheckKind.HTTP: CheckSyntax(
        "http",
        "A URL that must answer. Here and in `tcp`, the host `this-node` is the node's own address.",
        check_target=_check_url,
        next_step='Write one such as "http://192.0.2.1/health".',
        endpoint=_url_endpoint,
        asks_application=True,
    ),
    CheckKind.PING: CheckSyntax(
        "ping",
        "An address that must answer.",
        check_target=_check_address,
        next_step='Write one such as "192.0.2.1".',
        is_precondition=True,
    ),
    CheckKind.INTERFACE: CheckSyntax(
        "interface",
        "An interface that must have a carrier.",
        is_precondition=True,
    ),
    CheckKind.ADDRESS: CheckSyntax(
        "address",
        "An address that this node must have.",
        check_target=_check_address,
        next_step='Write one such as "192.0.2.1".',
    ),
    CheckKind.SCRIPT: CheckSyntax(
        "script",
        "A script in the module's `bin/`, run as root. Exit code 0 means healthy; otherwise its last line says "
        "why not.",
        check_target=_check_script,
        next_step="Put the script into the module's folder bin and write its name.",
        asks_application=True,
    ),
    CheckKind.MODULE: CheckSyntax(
        "module",
        "Another module that must be ready on this node; a standby that is in sync counts as ready. A module of "
        "mode `mirror` or `light` also [follows the primary]"
        "(../how-to/own-service.md#keep-an-application-beside-its-database) of a mirror that it names.",
        is_precondition=True,
    ),
    CheckKind.DNS: CheckSyntax(
        "dns",
        "`NAME@SERVER` that must resolve.",
        check_target=_check_question,
        next_step='Write one such as "www.example.com@192.0.2.1".',
        endpoint=_dns_endpoint,
        asks_application=True,
    ),
    CheckKind.COMMAND: CheckSyntax(
        "command",
        "A line for `/bin/sh`, judged like a `script`.",
        asks_application=True,
    ),
}
"""All kinds but `OCF`, whose checks come of `[[ocf]]` tables."""
