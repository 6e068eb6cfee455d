# SPDX-License-Identifier: Apache-2.0
"""The cluster's user accounts: changes to them, and their replication to all nodes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from farmd.access import accounts, secrets
from farmd.access.accounts import Account, Accounts, TokenLimits
from farmd.access.authenticator import Authenticator, token_text
from farmd.base.clock import utc_of_s
from farmd.base.errors import BadRequest, reason
from farmd.config.durations import MAX_S
from farmd.daemon.runtime.controller import Controller, EmitEvent
from farmd.daemon.runtime.merged_list import ListBody, ListFormat, MergedList
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.findings.catalogue.api import NOT_A_ROLE, OUT_OF_RANGE, VALUE_MISSING
from farmd.model.answers import Operation
from farmd.model.runtime.callers import AccessRole

FILE = "accounts.json"
_TOKEN_S = 90 * 86400
"""How long an application's token lasts by default."""


class Users(Controller):
    """Manages accounts. A change is on disk before the caller or a peer learns of it."""

    name = "people"

    def __init__(self, folder: Path, guard: Authenticator, nodes: ClusterNodes, emit: EmitEvent) -> None:
        """Declare the routes, and load the accounts from their file in `folder` into the authenticator `guard`.

        An unreadable file is logged as an event; the accounts then come from another node.
        """
        super().__init__(emit)
        admin = AccessRole.ADMIN
        self.routes = (
            ApiRoute("/v1/users", "UserList", self._list, "GET", admin),
            ApiRoute("/v1/users/{user}", "User", self._change, "PUT", admin),
            ApiRoute("/v1/users/{user}", "Operation", self._remove, "DELETE", admin),
            ApiRoute("/v1/accounts", "Accounts", self._give, "GET", admin),
            ApiRoute("/v1/accounts", "Operation", self._take, "POST", admin, is_command=False),
        )
        form = ListFormat(accounts.parse, accounts.render, accounts.merged)
        self.accounts = MergedList(folder / FILE, "/v1/accounts", form, nodes, self._use_accounts)
        self._guard = guard
        try:
            self.accounts.load()
        except (OSError, ValueError, BadRequest) as error:
            # The node still serves clients, and fetches the list from a peer.
            self._emit("users.unreadable", f"{folder / FILE} cannot be read: {reason(error)}")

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
        await self.accounts.publish(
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
        await self.accounts.publish(accounts.without_account(self._guard.accounts, user))
        self._emit("user.removed", f"{user} may not use the cluster any more", {"user": user})
        return Operation(accepted=True, text=f"{user} may not log in any more; open sessions have ended")

    async def _give(self) -> Mapping[str, Any]:
        """Return this node's serialized list of accounts, for another node to merge."""
        return self.accounts.as_answer()

    async def _take(self, body: ListBody) -> Operation:
        """Merge the list of accounts that another node sends after a change."""
        await self.accounts.take(body)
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
