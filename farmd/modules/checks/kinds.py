# SPDX-License-Identifier: Apache-2.0
"""The list of all kinds of checks: builds the probe for a check in a module's configuration."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address

from farmd.base.privacy import with_private_query
from farmd.config.farm.values import THIS_NODE
from farmd.config.module.proxying import LOOPBACK_HOSTS
from farmd.config.module.values import TLS, CheckKind, ModuleCheck
from farmd.modules.apps import layout
from farmd.modules.checks.address import AddressCheck
from farmd.modules.checks.application import NamedPageCheck, PreparedCheck, application_needs
from farmd.modules.checks.dns import DnsCheck
from farmd.modules.checks.guest import GuestCheck
from farmd.modules.checks.http import HttpCheck
from farmd.modules.checks.interface import InterfaceCheck
from farmd.modules.checks.module import ModuleStateCheck
from farmd.modules.checks.mysql import MysqlCheck
from farmd.modules.checks.ping import PingCheck
from farmd.modules.checks.postgresql import PostgresqlCheck
from farmd.modules.checks.probe import CheckContext, CheckFailed, ModuleProbe
from farmd.modules.checks.process import ProcessCheck
from farmd.modules.checks.redis import RedisCheck
from farmd.modules.checks.script import CommandCheck, ScriptCheck
from farmd.modules.checks.service import ServiceCheck
from farmd.modules.checks.stack import ContainersCheck, stack_needs
from farmd.modules.checks.tcp import DatabaseProbe, TcpCheck, TlsCheck
from farmd.modules.checks.working import WorkingServiceCheck

_SPEAKING: dict[str, type[DatabaseProbe]] = {"mysql": MysqlCheck, "postgresql": PostgresqlCheck, "redis": RedisCheck}


def build(check: ModuleCheck, around: CheckContext) -> ModuleProbe:
    """Build the probe for the configured `check`, with what it needs of its module in `around`."""
    return _MAKERS[check.kind](check, around)


def subject_of(check: ModuleCheck) -> str:
    """Return the words by which messages name the target of `check`, without exposing a password.

    A command is called by the check's name, and a URL loses its login and has its query marked as private.
    """
    if check.kind is CheckKind.COMMAND:
        return check.name
    return with_private_query(check.target) if check.kind is CheckKind.HTTP else check.target


async def poll_once(check: ModuleCheck, around: CheckContext) -> str:
    """Run `check` once, with its module's context `around`, and return its message.

    Raises CheckFailed, also at the check's timeout, and CheckNotRun if the check cannot be run.
    """
    try:
        async with asyncio.timeout(check.timeout_s):
            return await build(check, around).poll()
    except TimeoutError:
        raise CheckFailed(f"{subject_of(check)} does not answer within {check.timeout_s:g} s") from None


def _service(check: ModuleCheck, around: CheckContext) -> ModuleProbe:
    if around.is_frozen_by_farmd is None:
        return ServiceCheck(check.target)
    return WorkingServiceCheck(check.target, around.is_frozen_by_farmd)


def _tcp(check: ModuleCheck, around: CheckContext) -> ModuleProbe:
    """Build the probe for a `tcp` check: a plain connect, a TLS handshake, or the protocol that it `speaks`."""
    host, port = check.endpoint()
    if not check.speaks:
        return TcpCheck(around.reached(host), port, check.timeout_s)
    if check.speaks == TLS:
        return TlsCheck(around.reached(host), port)
    return _SPEAKING[check.speaks](around.reached(host), port, from_afar=around.from_afar)


def _http(check: ModuleCheck, around: CheckContext) -> ModuleProbe:

    def reached(host: str) -> str:
        """Return the address to connect to for the URL's `host`."""
        # The proxies send their requests to a node's own address, not to the VIP.
        return around.reached(THIS_NODE if check.entry and host not in LOOPBACK_HOSTS else host)

    def make_check(host: str, page: str) -> ModuleProbe:
        """Build the probe for the `page` of `host` that the application's release names."""
        return _http(replace(check, target=check.target.removesuffix("/") + page, host=host, application=""), around)

    if check.application:
        return NamedPageCheck(layout.health_file(check.application), make_check)
    limits = (check.slow_s, check.certificate_s)
    return HttpCheck(check.target, check.status, check.text, *limits, reached, host=check.host, entry=check.entry)


def _dns(check: ModuleCheck, around: CheckContext) -> ModuleProbe:
    name, expected = check.dns_question()
    host, port = check.endpoint()
    return DnsCheck(name, around.reached(host), port, expected)


_MAKERS: dict[CheckKind, Callable[[ModuleCheck, CheckContext], ModuleProbe]] = {
    CheckKind.PROCESS: lambda check, _: ProcessCheck(
        check.target, check.argument_pattern(), check.at_least, check.at_most
    ),
    CheckKind.SERVICE: _service,
    CheckKind.TCP: _tcp,
    CheckKind.HTTP: _http,
    CheckKind.PING: lambda check, _: PingCheck(ip_address(check.target)),
    CheckKind.INTERFACE: lambda check, _: InterfaceCheck(check.target),
    CheckKind.ADDRESS: lambda check, _: AddressCheck(ip_address(check.target)),
    CheckKind.SCRIPT: ScriptCheck,
    CheckKind.MODULE: lambda check, around: ModuleStateCheck(check.target, around.module_state),
    CheckKind.DNS: _dns,
    CheckKind.COMMAND: CommandCheck,
    CheckKind.APPLICATION: lambda check, _: PreparedCheck(application_needs(check.target)),
    CheckKind.RELEASE: lambda check, _: PreparedCheck(stack_needs(check.target)),
    CheckKind.CONTAINERS: lambda check, _: ContainersCheck(check.target),
    CheckKind.GUEST: lambda check, _: GuestCheck(check.target),
}
