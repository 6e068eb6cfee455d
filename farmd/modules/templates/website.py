# SPDX-License-Identifier: Apache-2.0
"""Proposes checks, services, logs and shared roots for a server's sites, in the nginx, Apache and Caddy templates."""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.phrases import some_of
from farmd.config.farm.values import FarmConfig
from farmd.config.module.sharing import CERTBOT_FOLDER, SCRIPTS, WEB_ROOT
from farmd.config.module.values import ModuleConfig
from farmd.config.webserver.outline import VirtualHost
from farmd.host import systemd, web_server
from farmd.model.network.rules import Address, Protocol, at_port
from farmd.modules.templates.discovery import outermost
from farmd.modules.templates.site_logs import LogProof
from farmd.modules.templates.site_visits import SiteVisitor, check_name_of, title_of

_PHP_FPM = "*php*-fpm*"


@dataclass(slots=True)
class SiteProposal:
    """The additions to a web server's module that its sites need."""

    services: list[str] = field(default_factory=list)
    checks: list[dict[str, str]] = field(default_factory=list)
    reloads: list[str] = field(default_factory=list)
    """Commands that empty the caches of a site's files. A unit that runs from them is restarted without one."""
    roots: list[str] = field(default_factory=list)
    """The document roots to share beside `WEB_ROOT`."""
    access_logs: list[str] | None = None
    """None if the configuration was not read."""
    notes: list[str] = field(default_factory=list)


async def propose(ready: str, planned: ModuleConfig, config: FarmConfig) -> SiteProposal:
    """Return the checks, services, logs and shared roots that this server's web sites need in the module `planned`.

    `planned` is the basic plan from the web server template named `ready`, such as "nginx". This reads the server's
    configuration, and requests each site's front page. Raises KernelError.
    """
    unit = planned.services[0].removesuffix(".service")
    if not (pid := (await systemd.show(unit)).main_pid):
        return SiteProposal(notes=[f"{unit} does not run. To have its sites checked, add the module again later"])
    # Also one that no site uses yet: a site that is published later would run old code without a word.
    php = await systemd.running(_PHP_FPM)
    proposal = SiteProposal(reloads=[shlex.join([f"{SCRIPTS}/reload-php-fpm", php_unit]) for php_unit in php])
    try:
        survey = await web_server.survey(ready, pid)
    except (FarmError, TimeoutError) as error:
        cause = error.cause if isinstance(error, FarmError) else "it takes too long"
        step = "Add checks for its sites with `farmctl module edit`"
        proposal.notes.append(f"farmd cannot read the configuration of {unit}: {cause}. {step}")
        return proposal
    if survey.outline.caches_files:
        proposal.reloads.append(shlex.join([f"{SCRIPTS}/reload-{ready}", unit]))
    taken = {service.removesuffix(".service") for module in config.modules for service in module.services}
    for backend in sorted(survey.backends.keys() - {unit}):
        needs_site = survey.backends[backend] and backend not in php
        if backend in taken:
            continue
        uses = f"{unit} passes requests to {backend}"
        if not (needs_site or backend in php) or await systemd.properties(backend, "Transient") == "yes":
            # It may be Docker's daemon, or have data of its own.
            proposal.notes.append(
                f"{uses}. If farmd should run that on every node, add it to `services` with `farmctl module edit`"
            )
        elif needs_site and unit not in taken and len(config.nodes) > 1:
            # Where its code is missing, its failed start would stop the web server too.
            proposal.notes.append(f"{uses}. To have farmd run that, add the module again after `farmctl sync`")
        else:
            proposal.services.append(backend)
    await _prove_sites(proposal, survey, planned, config)
    proposal.notes += _certificate_notes(survey.outline.certificates, config)
    return proposal


async def _prove_sites(
    proposal: SiteProposal, survey: web_server.WebSurvey, planned: ModuleConfig, config: FarmConfig
) -> None:
    """Visit each site once, and add to `proposal` the checks, logs and roots of those that the VIP's clients reach."""
    vip, outline = planned.vips[0], survey.outline
    ports = [rule.ports[0] for rule in planned.rules if rule.protocol is Protocol.TCP]
    arrives_at = config.local_address_for(str(vip))
    # Loopback only if need be: a site may admit it, and refuse the address that the check will come from.
    node_addresses = (str(address) for address in config.me.addresses if address.version == vip.version)
    asks_at = arrives_at if vip in config.vips else next(node_addresses, "localhost")
    logs = await asyncio.to_thread(LogProof, outline.sites, outline.logs)
    visited = await SiteVisitor(outline.sites, vip, ports, arrives_at=arrives_at, asks_at=asks_at).visit_all()
    proposal.checks += visited.checks
    proposal.access_logs, log_notes = await asyncio.to_thread(logs.choose, visited.served, visited.answered)
    proposal.notes += visited.notes + log_notes
    _add_roots(proposal, visited.served, survey.unsafe_roots, config)
    _watch_own_certificates(proposal, [site for site in visited.served if site.validates_alone], vip)


def _watch_own_certificates(proposal: SiteProposal, sites: Sequence[VirtualHost], vip: Address) -> None:
    """Add a certificate check to `proposal` for each of `sites`, whose nodes obtain their own certificates.

    Such a check only reports, and stops nothing: a stopped server would get no certificate.
    """
    by_name = {site.name: site for site in sites}
    for host, site in by_name.items():
        url = f"https://{at_port(vip, site.listeners[0].port).removesuffix(':443')}/"
        proposal.checks.append({"http": url, "host": host, "name": f"{check_name_of(host)}-tls", "certificate": "7d"})
    if by_name:
        proposal.notes.append(
            f"WARNING: each node's Caddy gets its own certificate for {some_of(list(by_name))}. The authority's "
            "requests reach any node, so some nodes will have none. Give all the same one: "
            "see `farmctl help web-servers`"
        )


def _add_roots(
    proposal: SiteProposal, sites: Sequence[VirtualHost], unsafe: Mapping[str, str], config: FarmConfig
) -> None:
    """Set in `proposal` the document roots of `sites` that should become shared paths, beside `WEB_ROOT`.

    `unsafe` maps the folders that must not be shared to the reason. Each folder that stays local gets a note.
    """
    shared = [shared.path for shared in config.shared]
    proposal.roots = outermost([site.root for site in sites if site.root and site.root not in unsafe])
    proposal.roots = [root for root in proposal.roots if not _is_below(root, [WEB_ROOT])]
    named = set()
    for site in sites:
        for folder in filter(None, [site.root, *site.part_roots]):
            is_copied = folder not in unsafe and _is_below(folder, [WEB_ROOT, *proposal.roots])
            if folder in named or is_copied or _is_below(os.path.realpath(folder), shared):
                continue
            named.add(folder)
            why = unsafe.get(folder, "the application may write there")
            proposal.notes.append(
                f"{title_of(site)} serves files from {folder}, which farmd does not share: {why}. Keep them the same "
                "on all nodes, or add a `[[shared]]` table with `farmctl module edit`"
            )


def _certificate_notes(certificates: Sequence[str], config: FarmConfig) -> list[str]:
    """Return a note if the other nodes would reject the server's settings for lack of certbot's files."""
    needs_certbot = any(_is_below(path, [CERTBOT_FOLDER]) for path in certificates)
    if not needs_certbot or _is_below(CERTBOT_FOLDER, [shared.path for shared in config.shared]):
        return []
    step = "Before `farmctl sync`, run `farmctl cluster certbot -d NAME --keep`: see `farmctl help website`"
    return [f"the other nodes need the certificates in {CERTBOT_FOLDER}, too. {step}"]


def _is_below(path: str, folders: Iterable[str]) -> bool:
    """Return whether `path` is one of `folders` or lies below one. Links are not resolved."""
    return any(map(Path(path).is_relative_to, folders))
