# SPDX-License-Identifier: Apache-2.0
"""The cluster's user accounts: changes to them, and their replication to all nodes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd.base.clock import utc_of_s
from farmd.base.errors import BadRequest, reason
from farmd.base.findings.catalogue.accounts import LAST_ADMIN
from farmd.base.findings.catalogue.api import NOT_A_ROLE, OUT_OF_RANGE, VALUE_MISSING
from farmd.config.durations import MAX_S
from farmd.control.access import accounts, secrets
from farmd.control.access.accounts import Account, Accounts, TokenLimits
from farmd.control.access.authenticator import Authenticator, token_text
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, EmitEvent
from farmd.daemon.runtime.merged_list import ListBody, ListFormat, MergedList
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import Operation
from farmd.model.plans import ChangePlan, PlanStep, Risk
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
            ChangeRoute("/v1/users/{user}", "User", self._change, "PUT", admin),
            ChangeRoute("/v1/users/{user}", "Operation", self._remove, "DELETE", admin),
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
        request: Request,
        user: str,
        *,
        role: str | None = None,
        password: str | None = None,
        token: bool = False,
        application: str = "",
        expires_seconds: int | None = None,
    ) -> Prepared:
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
        new_role = AccessRole(role) if role else None
        old = self._guard.accounts.get(user)

        def edit(present: Accounts) -> Accounts:
            return accounts.with_account(present, user, new_role, secret)

        def conclude() -> Mapping[str, Any]:
            account = self._guard.accounts[user]
            self._emit("user.changed", f"{user} may {_rights(account)}", {"user": user})
            return _described(account) | {"token": token_text(user, new_token) if new_token else ""}

        new = edit(self._guard.accounts)[user]
        what = f"Change the account {user}" if old and old.is_there else f"Add the account {user}"
        plan = ChangePlan(what, _steps(old, new), basis=f"{new.role} {new.limits.application} {expires_seconds}")
        return self._prepared(request, plan, edit, conclude)

    async def _remove(self, request: Request, user: str) -> Prepared:
        """Remove an account from all nodes, which ends its sessions."""

        def conclude() -> Operation:
            self._emit("user.removed", f"{user} may not use the cluster any more", {"user": user})
            return Operation(accepted=True, text=f"{user} may not log in any more; open sessions have ended")

        step = PlanStep("remove-user", f"{user} may not use the cluster any more, and all open sessions end")
        plan = ChangePlan(f"Remove the account {user}", (step,))
        return self._prepared(request, plan, lambda present: accounts.without_account(present, user), conclude)

    def _prepared(
        self,
        request: Request,
        plan: ChangePlan,
        edit: Callable[[Accounts], Accounts],
        conclude: Callable[[], Mapping[str, Any]],
    ) -> Prepared:
        """Return the change that `edit` makes to the accounts. `conclude` logs it afterwards, and returns the answer.

        Only root on a node may take the last administrator away, because only root could then add another.
        """
        edited = edit(self._guard.accounts)
        if accounts.loses_last_admin(self._guard.accounts, edited):
            caller = self._guard.accounts.get(request.state.caller.account)
            if "authorization" in request.headers and caller is not None and caller.is_there:
                raise LAST_ADMIN.error()
            risk = Risk("last-admin", "No person is an admin afterwards. `farmctl user add` on a node makes a new one")
            plan = replace(plan, risks=(risk,), ident="")

        async def run() -> Mapping[str, Any]:
            await self.accounts.publish(edited)
            return conclude()

        return Prepared(plan, run)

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


def _steps(old: Account | None, new: Account) -> tuple[PlanStep, ...]:
    if old is None or not old.is_there:
        return (PlanStep("add-user", f"{new.name} may {_rights(new)}"),)
    steps = []
    if _rights(new) != _rights(old):
        steps.append(PlanStep("set-role", f"From now on {new.name} may {_rights(new)}"))
    if new.secret != old.secret and new.is_program:
        steps.append(PlanStep("set-token", f"{new.name} gets a new token, and its old one stops working"))
    elif new.secret != old.secret:
        steps.append(PlanStep("set-password", f"{new.name} gets a new password, and all open sessions end"))
    return tuple(steps)


def _rights(account: Account) -> str:
    if account.limits.application:
        return f"deploy {account.limits.application}"
    return f"use the cluster, with the role {account.role}"


def _described(account: Account) -> dict[str, Any]:
    limits = account.limits
    return {
        "name": account.name,
        "role": account.role,
        "program": account.is_program,
        "application": limits.application or None,
        "expires": utc_of_s(limits.expires_s, "seconds") if limits.expires_s else None,
    }
