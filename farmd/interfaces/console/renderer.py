# SPDX-License-Identifier: Apache-2.0
"""Builds the page at a path for a user, and renders it as HTML."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

from jinja2 import DictLoader, Environment, StrictUndefined
from starlette.responses import HTMLResponse
from starlette.routing import compile_path

from farmd import __version__
from farmd.base.findings.catalogue.console import NO_SUCH_PAGE, PAGE_NEEDS_ROLE
from farmd.control.joining.caller import PORT
from farmd.interfaces.console.markup import ProseTemplate, manual_href
from farmd.interfaces.console.orders import order_href
from farmd.interfaces.console.page import Page, PageAddress
from farmd.interfaces.console.pages import PAGES
from farmd.interfaces.console.texts import count, ended, moment, say
from farmd.interfaces.console.views import overview
from farmd.interfaces.console.visit import (
    RULES,
    ClusterPoller,
    Visit,
    html_response,
    set_session_cookie,
)
from farmd.model.network.rules import at_port
from farmd.model.runtime.callers import AccessRole

STATIC = Path(__file__).with_name("static")


class Renderer:
    """Knows all pages, the roles that they need, and their templates."""

    def __init__(self) -> None:
        self.poller = ClusterPoller()
        self.templates = _templates()
        self._pages = [(compile_path(path)[0], make, least) for path, make, least in PAGES]

    async def build(self, visit: Visit, path: str, query: Mapping[str, str]) -> Page:
        """Build the page at `path` for the user of `visit`. Raise FarmError if it is unknown or needs a higher role."""
        for pattern, make, _ in self._pages:
            if match := pattern.match(path):
                if not visit.role.may(least := self._required_role(path)):
                    raise PAGE_NEEDS_ROLE.error(path=path, role=least)
                kind = path.split("/")[1]
                return await make(self.poller, visit, PageAddress({"kind": kind, **match.groupdict()}, query))
        raise NO_SUCH_PAGE.error(path=path)

    def _required_role(self, path: str) -> AccessRole:
        """Return the least role that may open the page at `path`; admin for an unknown path."""
        path = path.partition("?")[0]
        roles = (least for pattern, _, least in self._pages if pattern.match(path))
        return next(roles, AccessRole.ADMIN)

    def render(self, page: Page, visit: Visit, status: int = 200, **more: Any) -> HTMLResponse:
        """Render `page` for the user of `visit` as an HTML response with the HTTP status `status`.

        `more` has extra template values, which override those of the page. The response also renews the session's
        cookie if that is due.
        """
        seen = page.seen
        others = [
            (member["name"], f"https://{at_port(member['address'], PORT)}/")
            for member in (seen.living if seen.has_lease(seen.asked) else seen.nodes)  # Cut off, it hears nobody.
            if member["name"] != page.seen.asked and "address" in member
        ]
        html = self.templates.get_template(page.template).render(
            page=page,
            seen=page.seen,
            visit=visit,
            answers=page.answers,
            tab=overview.tab(seen, page.title),
            others=others,
            may_open=lambda path: visit.role.may(self._required_role(path)),
            version=__version__,
            **{"failure": None, **page.values, **more},
        )
        # An open page probes the other nodes' consoles before it moves there. A security policy cannot name IPv6
        # addresses.
        rules = " ".join((f"{RULES}; connect-src 'self'", *(url for _, url in others if "[" not in url)))
        response = html_response(html, status, rules)
        set_session_cookie(response, visit.renewed)
        return response


@cache
def _templates() -> Environment:
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in sorted(STATIC.iterdir()))).hexdigest()
    templates = Environment(
        # An upgrade replaces the files while this process goes on.
        loader=DictLoader({file.name: file.read_text() for file in STATIC.with_name("templates").iterdir()}),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=StrictUndefined,
    )
    templates.globals.update(
        say=say, moment=moment, count=count, quote=lambda text: quote(text, safe=""), assets=digest[:12]
    )
    templates.globals["manual_href"] = manual_href
    templates.globals["order_href"] = order_href
    templates.globals["zone"] = lambda: time.strftime("%Z")
    templates.template_class = ProseTemplate
    templates.filters["ended"] = ended
    return templates
