# SPDX-License-Identifier: Apache-2.0
"""People's sessions: signing in, going on at another node, and signing out on all nodes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd.base.errors import BadRequest, reason
from farmd.base.findings.catalogue.admin import NO_SESSION, WRONG_PASSWORD
from farmd.base.findings.catalogue.api import VALUE_MISSING
from farmd.control.access import signouts
from farmd.control.access.authenticator import Authenticator
from farmd.control.access.signouts import SignOuts
from farmd.control.access.tries import FailedLogins, LoginTries
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.merged_list import COMPARE_S, ListBody, ListFormat, MergedList
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import Operation
from farmd.model.runtime.callers import AccessRole

FILE = "sign-outs.json"
_LIST = "/v1/sign-outs"
_WRONG_S = 0.2
_LONGEST_ADDRESS = 64
_ANSWER_S = 2.0
"""How long signing out waits for a node that is away."""


class Sessions(Controller):
    """Begins and ends sessions. Only the ended ones are stored."""

    name = "sessions"
    every_s = COMPARE_S

    def __init__(self, folder: Path, guard: Authenticator, nodes: ClusterNodes, emit: EmitEvent) -> None:
        """Declare the routes, and load the sign-outs from their file in `folder` into the authenticator `guard`.

        An unreadable file is logged as an event; the sign-outs then come from the other nodes.
        """
        super().__init__(emit)
        nobody, admin = AccessRole.NOBODY, AccessRole.ADMIN
        self.routes = (
            ApiRoute("/v1/sessions", "Session", self._log_in, "POST", nobody, is_command=False),
            ApiRoute("/v1/session", "Session", self._who),
            ApiRoute("/v1/ticket", "Ticket", self._ticket),
            ApiRoute("/v1/session", "Operation", self._sign_out, "DELETE", AccessRole.MONITOR, is_command=False),
            ApiRoute(_LIST, "Accounts", self._give, "GET", admin),
            ApiRoute(_LIST, "Operation", self._take, "POST", admin, is_command=False),
        )
        form = ListFormat(
            signouts.parse, signouts.render, lambda ours, theirs: signouts.merged(ours, theirs, time.time())
        )
        self.sign_outs = MergedList(folder / FILE, _LIST, form, nodes, self._use_sign_outs)
        self._guard = guard
        self._tries = LoginTries()
        self._one_at_a_time = asyncio.Lock()
        self._failed_logins = FailedLogins()
        try:
            self.sign_outs.load()
        except (OSError, ValueError, BadRequest) as error:
            self._emit("users.unreadable", f"{folder / FILE} cannot be read: {reason(error)}")

    async def step(self) -> StepResult:
        """Log the failed logins that are due."""
        self._emit_failed_logins()
        return StepResult()

    async def _log_in(
        self, request: Request, *, name: str | None = None, password: str | None = None, ticket: str | None = None
    ) -> Mapping[str, Any]:
        """Begin a session with a name and its password, or continue one with a ticket."""
        address = request.headers.get("farmd-client", "")
        await self._guard.has_caught_up.wait()
        if ticket is not None:
            admitted, renewed = self._guard.redeem_ticket(ticket, address)
            return {"name": admitted.name, "role": admitted.role, "session": renewed}
        self._tries.check(address, time.monotonic())
        # One login at a time: hashing a password is costly, and guessers must not try in parallel.
        async with self._one_at_a_time:
            self._tries.check(address, time.monotonic())  # Logins from there may have failed while this one waited.
            if name is None or password is None:
                raise VALUE_MISSING.error(name="name" if name is None else "password", expected="text")
            session = await asyncio.to_thread(self._guard.log_in, name, password)
            if session is None:
                self._tries.count_wrong_password(address, time.monotonic())
                self._failed_logins.add(name if name in self._guard.accounts else "", address[:_LONGEST_ADDRESS])
                self._emit_failed_logins()
        if session is None:
            await asyncio.sleep(_WRONG_S)  # Outside of the lock, so that other logins do not wait.
            raise WRONG_PASSWORD.error()
        account = self._guard.accounts[name]
        self._emit("user.logged_in", f"{name} has logged in", {"by": name, "from": address})
        return {"name": name, "role": account.role, "session": session}

    def _emit_failed_logins(self) -> None:
        """Emit one event for the failed logins that are due to be reported, if there are any."""
        if due := self._failed_logins.take_due(time.monotonic()):
            count, account, address = due
            attempts = "a wrong password" if count == 1 else f"{count:,} wrong passwords, the last one"
            text = f"{attempts} for {account or 'an unknown name'}, from {address or 'this node'}"
            self._emit("user.login_failed", text, {"count": count, "user": account, "from": address})

    async def _who(self, request: Request) -> Mapping[str, Any]:
        """Return the caller's name and role, and renew the caller's session."""
        caller = request.state.caller
        credential = request.headers.get("authorization", "").partition(" ")[2]
        renewed = self._guard.renewed(credential) if credential.startswith("session.") else ""
        return {"name": caller.name, "role": caller.role, "session": renewed}

    async def _ticket(self, request: Request) -> Mapping[str, Any]:
        """Return a ticket with which a console page can continue its session at another node."""
        return {"ticket": self._guard.ticket(_session_of(request), request.headers.get("farmd-client", ""))}

    async def _sign_out(self, request: Request) -> Operation:
        """End the caller's session on all nodes, with its renewals and tickets. The person's other sessions go on."""
        _, session = self._guard.session(_session_of(request))
        await self.sign_outs.publish(signouts.sign_out(session), _ANSWER_S)
        address = request.headers.get("farmd-client", "")
        self._emit("user.logged_out", f"{session.name} has logged out", {"by": session.name, "from": address})
        return Operation(accepted=True, text="the session has ended")

    async def _give(self) -> Mapping[str, Any]:
        """Return this node's serialized list of ended sessions, for another node to merge."""
        return self.sign_outs.as_answer()

    async def _take(self, body: ListBody) -> Operation:
        """Merge the ended sessions that another node sends."""
        await self.sign_outs.take(body)
        return Operation(accepted=True, text="the list of ended sessions is up to date")

    def _use_sign_outs(self, stored: SignOuts) -> None:
        self._guard.sign_outs = stored


def _session_of(request: Request) -> str:
    """Return the session that `request` presents. Raises FarmError if it presents something else."""
    credential = request.headers.get("authorization", "").partition(" ")[2]
    if not credential.startswith("session."):
        raise NO_SESSION.error()
    return credential
