# SPDX-License-Identifier: Apache-2.0
"""Asks each site of a web server for its page /, as a visitor would, to find the checks that reach its application."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from string import punctuation
from urllib.parse import quote, urljoin, urlsplit

from farmd.base.errors import reason
from farmd.base.net import tls
from farmd.base.net.http_client import HttpAnswer, HttpLine
from farmd.base.phrases import listed, some_of
from farmd.config.webserver.outline import SiteListener, VirtualHost
from farmd.model.network.rules import Address, at_port
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.tcp import connect

_MOST_CHECKS = 10
"""Each check has the server make a page every few seconds."""
_MOST_REDIRECTS = 8
_ANSWER_S = 4.0
"""Less than a check's timeout."""
_MOST_BYTES = 1 << 20
_USUAL_PORTS = {"http": 80, "https": 443}
_EDIT = "`farmctl module edit`"


@dataclass(frozen=True, slots=True)
class SiteVisit:
    """A request for a site's front page: the host name, port and scheme to use."""

    site: VirtualHost = field(compare=False)
    host: str
    """Empty: by the VIP."""
    port: int
    scheme: str = ""
    """Empty until the server has answered."""

    @property
    def title(self) -> str:
        """The name of the visited site in messages."""
        return self.host or title_of(self.site)


@dataclass(slots=True)
class VisitedSites:
    """The results of visiting all sites: which answered, the checks to propose, and notes."""

    served: list[VirtualHost] = field(default_factory=list)
    """The sites that clients of the VIP can reach."""
    answered: list[SiteVisit] = field(default_factory=list)
    """The visits, after redirects, that got a good answer."""
    checks: list[dict[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class _PageFailed(CheckFailed):
    """The server has understood the request, so the scheme was the right one."""


def title_of(site: VirtualHost) -> str:
    """Return the name by which messages refer to `site`."""
    return site.name or _pattern_of(site) or "the site without a name"


def check_name_of(host: str) -> str:
    """Return `host` for use in a check's name. A long host name is shortened, and kept unique by a checksum."""
    return host if len(host) <= 50 else f"{host[:41]}-{zlib.crc32(host.encode()):08x}"


def _pattern_of(site: VirtualHost) -> str:
    """Return the site's first name that is a pattern or comes from a variable, or "" if it has none."""
    return next((name for name in site.names if set(name) & set("~*?$")), "")


class SiteVisitor:
    """Visits the sites that a module's ports lead to."""

    def __init__(
        self, sites: Sequence[VirtualHost], vip: Address, ports: Collection[int], *, arrives_at: str, asks_at: str
    ) -> None:
        """Prepare visits of the `sites` that clients of `vip` reach on `ports`.

        `arrives_at` is the destination address of clients' packets on this node. `asks_at` is an address at which the
        web server can be reached now.
        """
        self._sites = sites
        self._vip = vip
        self._arrives_at = arrives_at
        self._asks_at = asks_at
        # Port 80 comes last, because it often only redirects.
        self._by_port = {port: self._reached_on(port) for port in sorted(ports, key=lambda port: port == 80)}

    async def visit_all(self) -> VisitedSites:
        """Request the page / of each site, and return the sites that answer, checks for up to ten of them, and notes.

        The notes tell the operator which sites get no check, and why.
        """
        visited = VisitedSites()
        for site in self._sites:
            if any(site in sites for sites in self._by_port.values()):
                visited.served.append(site)
            visited.notes += self._coverage_notes(site)
        visits = [SiteVisit(site, site.name, port) for port, sites in self._by_port.items() for site in sites]
        visits = list(dict.fromkeys(visit for visit in visits if visit.host or not _pattern_of(visit.site)))
        tried, left_out = visits[: 2 * _MOST_CHECKS], visits[2 * _MOST_CHECKS :]  # Half of them may only redirect.
        for end, note in await asyncio.gather(*map(self._visit, tried)):
            visited.notes += [note] if note else []
            visited.answered += [end] if end and end not in visited.answered else []
        named = [visit for visit in visited.answered if visit.host]  # The plain plan checks each port without a name.
        visited.checks = [self._check_table(visit) for visit in named[:_MOST_CHECKS]]
        checked = {visit.title for visit in named[:_MOST_CHECKS]}
        titles = dict.fromkeys(visit.title for visit in named[_MOST_CHECKS:] + left_out)
        if unchecked := [title for title in titles if title not in checked]:
            step = f"Add those that matter with {_EDIT}"
            visited.notes.append(
                f"farmd proposes {_MOST_CHECKS} checks at most, so none for {some_of(unchecked)}. {step}"
            )
        visited.notes = list(dict.fromkeys(visited.notes))
        return visited

    def _reached_on(self, port: int) -> list[VirtualHost]:
        """Return the sites that answer on `port`. Sites bound to the clients' address hide those on all addresses."""
        for is_wanted in (self._is_own, lambda listener: not listener.address):
            sites = []
            for site in self._sites:
                if any(
                    is_wanted(listener) and listener.port in (0, port) and not listener.needs_proxy_header
                    for listener in site.listeners
                ):
                    sites.append(site)
            if sites:
                return sites
        return []

    def _is_own(self, listener: SiteListener) -> bool:
        """Return whether `listener` is bound to the very address at which clients' packets arrive."""
        with suppress(ValueError):
            return ip_address(listener.address) == ip_address(self._arrives_at)
        return False

    def _coverage_notes(self, site: VirtualHost) -> list[str]:
        """Return a note if a visit of the page / cannot check the application of `site`, else an empty list."""
        title = title_of(site)
        if not any(site in sites for sites in self._by_port.values()):
            if not site.listeners or not (site.name or site.passed):  # Such as a page of statistics.
                return []
            if any(listener.needs_proxy_header for listener in site.listeners):
                step = f"Check its application with {_EDIT}"
                return [f"{title} gets no check, because it wants the PROXY protocol. {step}"]
            places = listed([f"{listener.address or '*'} port {listener.port or '*'}" for listener in site.listeners])
            step = "To serve it there, let it listen on all addresses and on a port of the module, and add that again"
            return [f"{title} gets no check: it listens on {places}, where no client of {self._vip} arrives. {step}"]
        if not site.name and _pattern_of(site):
            return [f"{title} gets no check, because its name is a pattern. Add one with a `host` by {_EDIT}"]
        if site.passed and "/" not in site.passed:
            step = f"Add a check of a page there with {_EDIT}"
            return [f"the page / of {title} does not come from the application at {some_of(site.passed)}. {step}"]
        return []

    async def _visit(self, first: SiteVisit) -> tuple[SiteVisit | None, str]:
        """Request the front page that `first` describes, and follow redirects to other sites on this server.

        Return the last visit, or None if its answer is bad, and a note for the operator, or "".
        """
        visit = first
        try:
            async with asyncio.timeout(_ANSWER_S):
                seen: list[SiteVisit] = []
                while True:
                    visit, leads_to = await self._front_page(visit)
                    seen.append(visit)
                    following = self._visit_of(leads_to, visit) if leads_to else None
                    if following is None or following in seen or len(seen) > _MOST_REDIRECTS:
                        break
                    visit = following
        except (CheckFailed, TimeoutError) as error:
            if not (visit.host or visit.site.passed):  # A catch-all is often there to refuse.
                return None, ""
            cause = str(error) or f"no answer within {_ANSWER_S:g} s"
            step = "When its page / works, add the module again"
            return None, f"{visit.title} gets no check on port {visit.port}: {cause}. {step}"
        if leads_to and visit.site.passed:
            step = f"Add a check of one of its pages with {_EDIT}"
            place = urlsplit(leads_to).netloc
            return visit, f"{visit.title} redirects to {place}, so its check may not reach the application. {step}"
        return visit, ""

    async def _front_page(self, visit: SiteVisit) -> tuple[SiteVisit, str]:
        """Request a site's front page as its check will, trying HTTP and HTTPS if the scheme is unknown.

        Return the visit with the scheme that worked, and the URL of a redirect that leaves the site, or "".
        """
        errors = []
        by_port = sorted(_USUAL_PORTS, key=lambda scheme: _USUAL_PORTS[scheme] != visit.port)
        for scheme in [visit.scheme] if visit.scheme else by_port:
            try:
                return replace(visit, scheme=scheme), await self._follow_redirects(replace(visit, scheme=scheme))
            except _PageFailed:
                raise
            except CheckFailed as error:
                errors.append(error)
        raise errors[0]

    async def _follow_redirects(self, visit: SiteVisit) -> str:
        """Request a site's page / and follow its redirects. Return the first URL outside the site, or "".

        Raises CheckFailed for an error status.
        """
        origin = self._origin(visit.scheme, visit.host, visit.port)
        url = f"{origin}/"
        for _ in range(_MOST_REDIRECTS):
            answer = await self._get_page(visit, origin.partition("://")[2], url.removeprefix(origin))
            if not 200 <= answer.status < 400:
                kind = CheckFailed if answer.status == 400 else _PageFailed  # That is for plain HTTP at a TLS port.
                raise kind(f"{url.partition('://')[2]} answered {answer.status}")
            if answer.status < 300 or not answer.location:
                break
            try:
                url = urljoin(url, quote(answer.location, safe=punctuation)).partition("#")[0]
            except ValueError:
                break
            if not url.startswith(f"{origin}/"):
                return url
        return ""

    async def _get_page(self, visit: SiteVisit, authority: str, path: str) -> HttpAnswer:
        """Send one GET for `path` to the local web server, with `authority` as its Host. Raises CheckFailed."""
        secure = {"ssl": tls.unchecked(), "server_hostname": visit.host or str(self._vip)}
        streams = await connect(self._asks_at, visit.port, **(secure if visit.scheme == "https" else {}))
        line = HttpLine(streams, cut_at=_MOST_BYTES)
        try:
            return await line.exchange("GET", path, {"Host": authority, "User-Agent": "farmd", "Connection": "close"})
        except OSError as error:
            raise CheckFailed(f"{authority} gave no answer to HTTP: {reason(error)}") from None
        finally:
            line.close()

    def _visit_of(self, url: str, last: SiteVisit) -> SiteVisit | None:
        """Return the request that a redirect to `url` leads to, or None if no site of this server serves that URL.

        `last` is the request that got the redirect.
        """
        try:
            parts = urlsplit(url)
            port = parts.port or _USUAL_PORTS[parts.scheme]
        except (ValueError, KeyError):
            return None
        host = "" if parts.hostname in (None, str(self._vip)) else str(parts.hostname).rstrip(".")
        if parts.scheme not in _USUAL_PORTS or (host and not VirtualHost([host]).name):
            return None
        sites = self._by_port.get(port, [])
        fitting = [site for site in sites if host in site.askable_names]
        fitting += [site for site in sites if host and site.has_wildcard_for(host)]
        if host == last.host or not last.site.name:  # The application behind a catch-all knows its own name.
            fitting += [site for site in sites if not site.name] + sites[:1]
        return SiteVisit(fitting[0], host, port, parts.scheme) if fitting else None

    def _origin(self, scheme: str, host: str, port: int) -> str:
        """Return `scheme://host:port` without the scheme's usual port. An empty `host` stands for the VIP."""
        authority = f"{host}:{port}" if host else at_port(self._vip, port)
        return f"{scheme}://{authority.removesuffix(f':{_USUAL_PORTS[scheme]}')}"

    def _check_table(self, visit: SiteVisit) -> dict[str, str]:
        """Return the `[[check]]` table of an HTTP check that repeats `visit` at the VIP."""
        url = f"{self._origin(visit.scheme, '', visit.port)}/"
        return {"http": url, "host": visit.host, "name": f"{check_name_of(visit.host)}-{visit.port}"}
