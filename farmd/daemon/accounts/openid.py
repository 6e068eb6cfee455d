# SPDX-License-Identifier: Apache-2.0
"""The API routes for signing in with a company account by OpenID Connect. See `farmd.control.access.openid`."""

from __future__ import annotations

import asyncio
import hmac
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd.base.errors import FarmError, reason, writing
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.admin import LOGIN_FROM_ELSEWHERE, NO_OPENID_PROVIDER
from farmd.base.findings.catalogue.other_systems import OWNERS_UNREADABLE
from farmd.base.net.codec import to_json
from farmd.control.access import openid, owners
from farmd.control.access.authenticator import Authenticator
from farmd.control.access.openid import OpenIdProvider, Person
from farmd.control.access.owners import Ownerships
from farmd.control.access.tries import LoginTries
from farmd.daemon.runtime.controller import Controller, EmitEvent
from farmd.daemon.runtime.merged_list import ListBody
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.runtime.callers import AccessRole

OWNERS = "openid-owners.json"
_ANSWER_S = 2.0
"""How long a login waits for a node that is away."""


class OpenIdRoutes(Controller):
    """Answers the API for OpenID logins. The console keeps the browser's secret, the `verifier`, in a cookie."""

    def __init__(
        self, folder: Path, state_dir: Path, guard: Authenticator, nodes: ClusterNodes, emit: EmitEvent
    ) -> None:
        """Declare the routes of OpenID sign-in.

        `folder` holds the provider's configuration file, which is read anew for each request. `state_dir` holds the
        file that says which person owns which account, and `guard` starts the sessions.
        """
        super().__init__(emit)
        self.name = "openid"
        nobody = AccessRole.NOBODY
        self.routes = (
            ApiRoute("/v1/openid", "OpenId", self._show, least=nobody),
            ApiRoute("/v1/openid", "OpenId", self._begin, "POST", nobody, is_command=False),
            ApiRoute("/v1/openid/session", "Session", self._end, "POST", nobody, is_command=False),
            ApiRoute("/v1/openid/owners", "Accounts", self._take, "POST", AccessRole.ADMIN, is_command=False),
        )
        self._file, self._nodes = state_dir / OWNERS, nodes
        self._saving, self._one_at_a_time = asyncio.Lock(), asyncio.Lock()
        self._folder = folder
        self._guard = guard
        self._tries = LoginTries()

    async def _show(self) -> Mapping[str, Any]:
        """Return the OpenID provider's title, or "" if users sign in only with the cluster's own passwords."""
        provider = openid.read_provider(self._folder)
        return {"title": "" if provider is None else provider.title}

    async def _begin(self, request: Request, *, verifier: str, redirect: str) -> Mapping[str, Any]:
        """Begin an OpenID sign-in, and return the provider's URL to which the browser must go.

        `verifier` is the secret of this browser's sign-in, and `redirect` the URL to which the provider sends it back.
        """
        address = request.headers.get("farmd-client", "")
        self._tries.check(address, time.monotonic())
        return {"url": await openid.sign_in_url(self._require_provider(), verifier, redirect)}

    async def _end(self, request: Request, *, code: str, state: str, verifier: str, redirect: str) -> Mapping[str, Any]:
        """Complete an OpenID sign-in, and return the account's name, role and new session.

        `code` and `state` come from the provider; `verifier` and `redirect` are the values with which the sign-in
        began.
        """
        address = request.headers.get("farmd-client", "")
        self._tries.check(address, time.monotonic())
        try:
            if not hmac.compare_digest(state.encode(), openid.challenge(verifier).encode()):
                raise LOGIN_FROM_ELSEWHERE.error()
            name = await self._account_of(await openid.person(self._require_provider(), code, verifier, redirect))
            account, session = self._guard.start_session(name)
        except FarmError:
            self._tries.count_wrong_password(address, time.monotonic())
            raise
        self._emit("user.logged_in", f"{name} has logged in", {"by": name, "from": address})
        return {"name": name, "role": account.role, "session": session}

    async def _account_of(self, person: Person) -> str:
        """Return the name of the account that belongs to `person`, and record a new ownership on all nodes.

        The other nodes are asked for their ownerships first, because this node may have been down.
        """
        async with self._one_at_a_time:
            ownerships = await self._exchange_ownerships(await self._store_ownerships(frozenset()))
            name, updated = owners.account_of(person, ownerships, self._guard.accounts, int(time.time()))
            if updated != ownerships:
                await self._exchange_ownerships(await self._store_ownerships(updated))
        return name

    async def _exchange_ownerships(self, known: Ownerships) -> Ownerships:
        """Send the account ownerships `known` to all nodes, merge theirs in, and store and return the result."""
        body = to_json(ListBody(owners.render(known)))
        for answer in (await self._nodes.call_all("POST", "/v1/openid/owners", body, within_s=_ANSWER_S)).values():
            if not isinstance(answer, FarmError):
                with suppress(ValueError):
                    known |= owners.parse(answer.data["text"])
        return await self._store_ownerships(known)

    async def _take(self, body: ListBody) -> Mapping[str, Any]:
        """Add another node's list of the accounts' owners to this node's, and return the result."""
        try:
            received = owners.parse(body.text)
        except ValueError as error:
            raise OWNERS_UNREADABLE.error(file=OWNERS, cause=reason(error)) from error
        return {"text": owners.render(await self._store_ownerships(received))}

    async def _store_ownerships(self, more: Ownerships) -> Ownerships:
        async with self._saving:
            try:
                stored = owners.parse(self._file.read_text())
            except FileNotFoundError:
                stored = frozenset()
            except (OSError, ValueError) as error:
                raise OWNERS_UNREADABLE.error(file=self._file, cause=reason(error)) from error
            if not more <= stored:
                with writing(self._file, "Make room there"):
                    await asyncio.to_thread(replace_file, self._file, owners.render(stored | more).encode())
            return stored | more

    def _require_provider(self) -> OpenIdProvider:
        """Read the OpenID provider's configuration. Raises FarmError if none is configured."""
        provider = openid.read_provider(self._folder)
        if provider is None:
            raise NO_OPENID_PROVIDER.error(file=openid.FILE)
        return provider
