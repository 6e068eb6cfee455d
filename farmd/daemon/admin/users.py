# SPDX-License-Identifier: Apache-2.0
"""The cluster's user accounts: logins, changes to accounts, and their replication to all nodes."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd.access import accounts, secrets
from farmd.access.accounts import Account, Accounts, TokenLimits
from farmd.access.authenticator import Authenticator, token_text
from farmd.access.tries import FailedLogins, LoginTries
from farmd.base.clock import utc_of_s
from farmd.base.errors import BadRequest, FarmError, reason
from farmd.config.durations import MAX_S
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.merged_list import COMPARE_S, ListBody, ListFormat, MergedList
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.findings.catalogue.admin import NO_SESSION, WRONG_PASSWORD
from farmd.findings.catalogue.api import NOT_A_ROLE, OUT_OF_RANGE, VALUE_MISSING
from farmd.model.answers import Operation
from farmd.model.runtime.callers import AccessRole

FILE = "accounts.json"
_WRONG_S = 0.2
_LONGEST_ADDRESS = 64
_TOKEN_S = 90 * 86400
"""How long an application's token lasts by default."""


class Users(Controller):
    """Answers logins and manages accounts. A change is on disk before the caller or a peer learns of it."""

    name = "people"
    every_s = COMPARE_S

    def __init__(self, folder: Path, guard: Authenticator, nodes: ClusterNodes, emit: EmitEvent) -> None:
        """Declare the routes, and load the accounts from their file in `folder` into the authenticator `guard`.

        An unreadable file is logged as an event; the accounts then come from another node.
        """
        super().__init__(emit)
        nobody, admin = AccessRole.NOBODY, AccessRole.ADMIN
        self.routes = (
            ApiRoute("/v1/sessions", "Session", self._log_in, "POST", nobody, is_command=False),
            ApiRoute("/v1/session", "Session", self._who),
            ApiRoute("/v1/ticket", "Ticket", self._ticket),
            ApiRoute("/v1/users", "UserList", self._list, "GET", admin),
            ApiRoute("/v1/users/{user}", "User", self._change, "PUT", admin),
            ApiRoute("/v1/users/{user}", "Operation", self._remove, "DELETE", admin),
            ApiRoute("/v1/accounts", "Accounts", self._give, "GET", admin),
            ApiRoute("/v1/accounts", "Operation", self._take, "POST", admin, is_command=False),
        )
        form = ListFormat(accounts.parse, accounts.render, accounts.merged)
        self._accounts = MergedList(folder / FILE, "/v1/accounts", form, nodes, self._use_accounts)
        self._guard = guard
        self._nodes = nodes
        self._tries = LoginTries()
        self._one_at_a_time = asyncio.Lock()
        self._failed_logins = FailedLogins()
        try:
            self._accounts.load()
        except (OSError, ValueError, BadRequest) as error:
            # The node still serves clients, and fetches the list from a peer.
            self._emit("users.unreadable", f"{folder / FILE} cannot be read: {reason(error)}")

    async def step(self) -> StepResult:
        """Fetch a random other node's accounts and merge them in, and log the failed logins that are due.

        So this node learns of changes that it has missed.
        """
        self._emit_failed_logins()
        if others := self._nodes.others:
            with suppress(FarmError, OSError):
                await self._accounts.fetch(random.choice(others))
        return StepResult(again_s=COMPARE_S * random.uniform(0.5, 1.5))

    async def _log_in(
        self, request: Request, *, name: str | None = None, password: str | None = None, ticket: str | None = None
    ) -> Mapping[str, Any]:
        """Begin a session with a name and its password, or continue one with a ticket."""
        address = request.headers.get("farmd-client", "")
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
        credential = request.headers.get("authorization", "").partition(" ")[2]
        if not credential.startswith("session."):
            raise NO_SESSION.error()
        return {"ticket": self._guard.ticket(credential, request.headers.get("farmd-client", ""))}

    async def _list(self) -> Mapping[str, Any]:
        """Return the name, role and limits of each account."""
        return {"users": [_described(account) for account in self._guard.accounts.values() if account.is_there]}

    async def _change(
        self,
        user: str,
        *,
        role: str | None = None,
        password: str | None = None,
        token: bool = False,
        application: str = "",
        expires_seconds: int | None = None,
    ) -> Mapping[str, Any]:
        """Add an account, or give it another role, password or token.

        A token may be only for deploying one `application`, and may expire. An application's token always does.
        """
        if role is not None and role not in tuple(AccessRole)[1:]:
            raise NOT_A_ROLE.error(word=repr(role), known=tuple(AccessRole)[1:])
        if expires_seconds is not None and not 0 < expires_seconds <= MAX_S:
            raise OUT_OF_RANGE.error(name="expires_seconds", text=expires_seconds, span="time of up to ten years")
        if (application or expires_seconds) and (password is not None or not token):
            raise VALUE_MISSING.error(name="token", expected="true value")
        new_token, secret = "", None
        if password is not None:
            secret = await asyncio.to_thread(secrets.hash_password, password)
        elif token:
            if not application and user in self._guard.accounts:
                application = self._guard.accounts[user].limits.application
            lasts_s = expires_seconds or (_TOKEN_S if application else 0)
            limits = TokenLimits(application, int(time.time()) + lasts_s if lasts_s else 0)
            new_token, secret = secrets.new_token(limits)
            role = role or (AccessRole.MONITOR if application else None)
        await self._accounts.publish(
            accounts.with_account(self._guard.accounts, user, AccessRole(role) if role else None, secret)
        )
        account = self._guard.accounts[user]
        rights = f"use the cluster, with the role {account.role}"
        if account.limits.application:
            rights = f"deploy {account.limits.application}"
        self._emit("user.changed", f"{user} may {rights}", {"user": user})
        return _described(account) | {"token": token_text(user, new_token) if new_token else ""}

    async def _remove(self, user: str) -> Operation:
        """Remove an account from all nodes, which ends its sessions."""
        await self._accounts.publish(accounts.without_account(self._guard.accounts, user))
        self._emit("user.removed", f"{user} may not use the cluster any more", {"user": user})
        return Operation(accepted=True, text=f"{user} may not log in any more; open sessions have ended")

    async def _give(self) -> Mapping[str, Any]:
        """Return this node's serialized list of accounts, for another node to merge."""
        return self._accounts.as_answer()

    async def _take(self, body: ListBody) -> Operation:
        """Merge the list of accounts that another node sends after a change."""
        await self._accounts.take(body)
        return Operation(accepted=True, text="the list of users is up to date")

    def _use_accounts(self, stored: Accounts) -> None:
        """Let the `stored` accounts decide who may use this node."""
        self._guard.accounts = stored


def _described(account: Account) -> dict[str, Any]:
    """Return `account` as the API shows it, without its secret."""
    limits = account.limits
    return {
        "name": account.name,
        "role": account.role,
        "program": account.is_program,
        "application": limits.application or None,
        "expires": utc_of_s(limits.expires_s, "seconds") if limits.expires_s else None,
    }
