# SPDX-License-Identifier: Apache-2.0
"""The cluster's user accounts: logins, changes to accounts, and their replication to all nodes."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd.access import accounts, secrets
from farmd.access.accounts import Accounts
from farmd.access.authenticator import Authenticator, token_text
from farmd.access.tries import FailedLogins, LoginTries
from farmd.base.errors import BadRequest, FarmError, reason, writing
from farmd.base.files.durable import replace_file
from farmd.base.net.codec import to_json
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.findings.catalogue.admin import NO_SESSION, WRONG_PASSWORD
from farmd.findings.catalogue.api import NOT_A_ROLE, VALUE_MISSING
from farmd.model.answers import Operation
from farmd.model.runtime.callers import AccessRole

FILE = "accounts.json"
_WRONG_S = 0.2
_LONGEST_ADDRESS = 64
_MOST_BYTES = 1 << 20
"""Largest list of accounts. It is large because removed accounts stay in it, so that all nodes learn of removals."""
_COMPARE_S = 30.0
"""How often a node asks another one for changes that it missed."""


@dataclass(frozen=True, slots=True)
class AccountsBody:
    """Another node's list of accounts."""

    MOST_BYTES = _MOST_BYTES
    text: str


class Users(Controller):
    """Answers logins and manages accounts. A change is on disk before the caller or a peer learns of it."""

    name = "people"
    every_s = _COMPARE_S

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
        self._file = folder / FILE
        self._guard = guard
        self._nodes = nodes
        self._tries, self._saving = LoginTries(), asyncio.Lock()
        self._one_at_a_time = asyncio.Lock()
        self._failed_logins = FailedLogins()
        try:
            self._guard.accounts = accounts.parse(self._file.read_text())
        except FileNotFoundError:
            pass
        except (OSError, ValueError, BadRequest) as error:
            # The node still serves clients, and fetches the list from a peer.
            self._emit("users.unreadable", f"{self._file} cannot be read: {reason(error)}")

    async def step(self) -> StepResult:
        """Fetch a random other node's accounts and merge them in, and log the failed logins that are due.

        So this node learns of changes that it has missed.
        """
        self._emit_failed_logins()
        if others := self._nodes.others:
            with suppress(FarmError, OSError):
                answer = await self._nodes.call(random.choice(others), "GET", "/v1/accounts")
                await self._merge_accounts(accounts.parse(answer.data["text"]))
        return StepResult(again_s=_COMPARE_S * random.uniform(0.5, 1.5))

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
        """Return the name and role of each account."""
        existing = [account for account in self._guard.accounts.values() if account.is_there]
        return {
            "users": [
                {"name": account.name, "role": account.role, "program": account.is_program} for account in existing
            ]
        }

    async def _change(
        self, user: str, *, role: str | None = None, password: str | None = None, token: bool = False
    ) -> Mapping[str, Any]:
        """Add an account, or give it another role, password or token."""
        if role is not None and role not in tuple(AccessRole)[1:]:
            raise NOT_A_ROLE.error(word=repr(role), known=tuple(AccessRole)[1:])
        new_token, secret = "", None
        if password is not None:
            secret = await asyncio.to_thread(secrets.hash_password, password)
        elif token:
            new_token, secret = secrets.new_token()
        await self._save_and_broadcast(
            accounts.with_account(self._guard.accounts, user, AccessRole(role) if role else None, secret)
        )
        account = self._guard.accounts[user]
        self._emit("user.changed", f"{user} may use the cluster, with the role {account.role}", {"user": user})
        return {"name": user, "role": account.role, "token": token_text(user, new_token) if new_token else ""}

    async def _remove(self, user: str) -> Operation:
        """Remove an account from all nodes, which ends its sessions."""
        await self._save_and_broadcast(accounts.without_account(self._guard.accounts, user))
        self._emit("user.removed", f"{user} may not use the cluster any more", {"user": user})
        return Operation(accepted=True, text=f"{user} may not log in any more; open sessions have ended")

    async def _give(self) -> Mapping[str, Any]:
        """Return this node's serialized list of accounts, for another node to merge."""
        return {"text": accounts.render(self._guard.accounts)}

    async def _take(self, body: AccountsBody) -> Operation:
        """Merge the list of accounts that another node sends after a change."""
        received = accounts.parse(body.text)
        await self._merge_accounts(received)
        return Operation(accepted=True, text="the list of users is up to date")

    async def _save_and_broadcast(self, new: Accounts) -> None:
        """Save the accounts `new` and send them to the other nodes. A node that is down fetches them later."""
        await self._merge_accounts(new)
        await self._nodes.call_all("POST", "/v1/accounts", to_json(AccountsBody(accounts.render(new))))

    async def _merge_accounts(self, other: Accounts) -> None:
        """Merge the accounts `other` into this node's list. The result takes effect only once it is on the disk."""
        async with self._saving:
            if (merged := accounts.merged(self._guard.accounts, other)) != self._guard.accounts:
                with writing(self._file, "Make room there"):
                    await asyncio.to_thread(replace_file, self._file, accounts.render(merged).encode())
                self._guard.accounts = merged
