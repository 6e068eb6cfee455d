# SPDX-License-Identifier: Apache-2.0
"""What the ready modules `nginx` and `apache` propose for the sites that the server has."""

from __future__ import annotations

import asyncio
import shlex
import zlib
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from farmd.base.errors import FarmError
from farmd.base.phrases import counted
from farmd.checks.http import HttpCheck
from farmd.checks.probe import CheckFailed
from farmd.config.farm.values import FarmConfig
from farmd.config.module.sharing import SCRIPTS, WEB_ROOT
from farmd.config.module.values import ModuleConfig
from farmd.config.webserver.outline import VirtualHost
from farmd.host import systemd, web_server
from farmd.model.rules import Address, Protocol, at_port

_PHP_FPM = "*php*-fpm*"
_MOST_CHECKS = 10
"""Each check has the server make a page every few seconds."""
_ANSWER_S = 4.0
"""Less than a check's timeout."""
_USUAL_PORTS = {"http": 80, "https": 443}


@dataclass(slots=True)
class SiteProposal:
    """What a web server's module gets beside the server itself."""

    services: list[str] = field(default_factory=list)
    checks: list[dict[str, str]] = field(default_factory=list)
    reloads: list[str] = field(default_factory=list)
    """Commands after which nothing serves old files of `WEB_ROOT`."""
    notes: list[str] = field(default_factory=list)


async def propose(ready: str, planned: ModuleConfig, config: FarmConfig) -> SiteProposal:
    """Return what to add to `planned`, the plain plan of the ready module `ready`. Raises KernelError."""
    unit = planned.services[0].removesuffix(".service")
    if not (pid := (await systemd.show(unit)).main_pid):
        return SiteProposal(notes=[f"{unit} does not run. To have its sites checked, add the module again later"])
    # Also one that no site uses yet: a site that is published later would run old code without a word.
    php = await systemd.running(_PHP_FPM)
    proposal = SiteProposal(reloads=[shlex.join([f"{SCRIPTS}/reload-php-fpm", one]) for one in php])
    try:
        found = await web_server.survey(ready, pid)
    except (FarmError, TimeoutError) as error:
        cause = error.cause if isinstance(error, FarmError) else "it takes too long"
        step = "Add checks for its sites with `farmctl module edit`"
        proposal.notes.append(f"farmd cannot read the configuration of {unit}: {cause}. {step}")
        return proposal
    if found.outline.caches_files:
        proposal.reloads.append(shlex.join([f"{SCRIPTS}/reload-{ready}", unit]))
    taken = {one.removesuffix(".service") for module in config.modules for one in module.services}
    for backend in sorted(found.backends.keys() - {unit}):
        needs_site = found.backends[backend] and backend not in php
        if needs_site:
            await _add_reload(proposal, backend)
        if backend in taken:
            continue
        uses = f"{unit} passes requests to {backend}"
        if not (needs_site or backend in php) or await systemd.properties(backend, "Transient") == "yes":
            # It may be Docker's daemon, or have data of its own.
            proposal.notes.append(f"{uses}. If farmd should run that on every node, add it to `services`")
        elif needs_site and unit not in taken and len(config.nodes) > 1:
            # Where its code is missing, its failed start would stop the web server too.
            proposal.notes.append(f"{uses}. To have farmd run that, add the module again after `farmctl sync`")
        else:
            proposal.services.append(backend)
    for one in (one for one in proposal.services if one in php):
        step = "unless php-fpm.conf has a line such as `process_control_timeout = 10s`"
        proposal.notes.append(f"each publication reloads {one}. Under load that can cut a request, {step}")
    ports = [rule.ports[0] for rule in planned.rules if rule.protocol is Protocol.TCP]
    await _add_checks(proposal, found.outline.sites, planned.vips[0], ports, config)
    return proposal


async def _add_reload(proposal: SiteProposal, unit: str) -> None:
    if await systemd.properties(unit, "CanReload") == "yes":
        proposal.reloads.append(f"systemctl try-reload-or-restart {shlex.quote(unit)}")
    else:
        step = f"Give it an ExecReload and add the module again, or restart it in the `reload_command` of {WEB_ROOT}"
        proposal.notes.append(f"{unit} cannot be reloaded, so it will run old code after a publication. {step}")


async def _add_checks(
    proposal: SiteProposal, sites: Sequence[VirtualHost], vip: Address, ports: Collection[int], config: FarmConfig
) -> None:
    served = [site for site in sites if site.address in ("", str(vip))]
    # Port 80 comes last, because it often only redirects.
    ports = sorted(ports, key=lambda port: port == _USUAL_PORTS["http"])
    wanted = list(dict.fromkeys((site.name, port) for port in ports for site in served if site.port in (0, port)))
    if rest := wanted[_MOST_CHECKS:]:
        step = "Add those that matter with `farmctl module edit`"
        proposal.notes.append(f"farmd leaves out {counted(len(rest), 'more check')}, from {rest[0][0]} on. {step}")
    # Loopback only if need be: a site may admit it, and refuse the address that the check will come from.
    own = (str(one) for one in config.me.addresses if one.version == vip.version)
    address = config.reached(str(vip)) if vip in config.vips else next(own, "localhost")
    tried = await asyncio.gather(*(_try(name, vip, port, address) for name, port in wanted[:_MOST_CHECKS]))
    proposal.checks += [one for one in tried if isinstance(one, dict)]
    proposal.notes += [one for one in tried if isinstance(one, str)]


async def _try(name: str, vip: Address, port: int, address: str) -> dict[str, str] | str:
    """Return the `[[check]]` table for a site if that passes at `address` now, and otherwise a note."""
    causes = []
    with suppress(TimeoutError):
        async with asyncio.timeout(_ANSWER_S):
            for scheme in sorted(_USUAL_PORTS, key=lambda one: _USUAL_PORTS[one] != port):
                url = f"{scheme}://{at_port(vip, port).removesuffix(f':{_USUAL_PORTS[scheme]}')}/"
                try:
                    await HttpCheck(url, reached=lambda _: address, host=name).poll()
                except CheckFailed as error:
                    causes.append(str(error))
                else:
                    return {"http": url, "host": name, "name": f"{_short(name)}-{port}"}
    cause = causes[0] if causes else f"no answer within {_ANSWER_S:g} s"
    return f"{name} gets no check on port {port}: {cause}. When its page / works, add the module again"


def _short(name: str) -> str:
    """Return a site's name so that it fits into that of a check, and still differs from the others."""
    return name if len(name) <= 50 else f"{name[:41]}-{zlib.crc32(name.encode()):08x}"
