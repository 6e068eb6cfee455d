# SPDX-License-Identifier: Apache-2.0
"""People who sign in with their company's account. `farmd.access.openid` says how."""

from __future__ import annotations

import hmac
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd.access import openid
from farmd.access.authenticator import Authenticator
from farmd.access.openid import OpenIdProvider
from farmd.access.tries import LoginTries
from farmd.base.errors import FarmError
from farmd.daemon.runtime.controller import ApiPath, Part, TellEvent
from farmd.daemon.runtime.routes import Body
from farmd.findings.catalogue.admin import LOGIN_FROM_ELSEWHERE, NO_OPENID_PROVIDER
from farmd.model.callers import AccessRole


class OpenIdDesk(Part):
    """Answers the API for OpenID logins. The console keeps the browser's secret, the `verifier`, in a cookie."""

    def __init__(self, folder: Path, guard: Authenticator, tell: TellEvent) -> None:
        """`folder` has the provider's file; it is read each time."""
        self.name = "openid"
        nobody = AccessRole.NOBODY
        self.endpoints = (
            ApiPath("/v1/openid", "OpenId", self._show, least=nobody),
            ApiPath("/v1/openid", "OpenId", self._begin, "POST", nobody, is_order=False),
            ApiPath("/v1/openid/session", "Session", self._end, "POST", nobody, is_order=False),
        )
        self._folder = folder
        self._guard = guard
        self._tell = tell
        self._tries = LoginTries()

    async def _show(self, _: Request) -> Mapping[str, Any]:
        """The provider's title; empty if people sign in only with the cluster's own passwords."""
        provider = openid.read_provider(self._folder)
        return {"title": "" if provider is None else provider.title}

    async def _begin(self, request: Request) -> Mapping[str, Any]:
        body = await Body.read(request, {"verifier", "redirect"})
        verifier, redirect = body.value("verifier", str), body.value("redirect", str)
        address = request.headers.get("farmd-client", "")
        self._tries.check(address, time.monotonic())
        return {"url": await openid.sign_in_url(self._provider(), verifier, redirect)}

    async def _end(self, request: Request) -> Mapping[str, Any]:
        body = await Body.read(request, {"code", "state", "verifier", "redirect"})
        code, verifier, redirect = (body.value(name, str) for name in ("code", "verifier", "redirect"))
        address = request.headers.get("farmd-client", "")
        self._tries.check(address, time.monotonic())
        try:
            if not hmac.compare_digest(body.value("state", str).encode(), openid.challenge(verifier).encode()):
                raise LOGIN_FROM_ELSEWHERE.error()
            name = await openid.person(self._provider(), code, verifier, redirect)
            account, session = self._guard.let_in(name)
        except FarmError:
            self._tries.wrong(address, time.monotonic())
            raise
        self._tell("user.logged_in", f"{name} has logged in", {"by": name, "from": address})
        return {"name": name, "role": account.role, "session": session}

    def _provider(self) -> OpenIdProvider:
        provider = openid.read_provider(self._folder)
        if provider is None:
            raise NO_OPENID_PROVIDER.error(file=openid.FILE)
        return provider
