# SPDX-License-Identifier: Apache-2.0
"""Finds out who sends a request, from what the caller shows: a session, a program's token, or another node's pass."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace

from farmd.base.clock import utc_of_s
from farmd.base.findings.catalogue.accounts import (
    API_TOKEN_EXPIRED,
    API_TOKEN_INVALID,
    NO_ACCOUNT_FOR_LOGIN,
    PASS_UNCHECKABLE,
    SESSION_SIGNED_OUT,
    SESSION_WITHOUT_CLUSTER,
    TICKET_UNCHECKABLE,
)
from farmd.config.farm.keyring import KeyRing
from farmd.control.access import passes, secrets
from farmd.control.access.accounts import Account, Accounts
from farmd.control.access.passes import LoginSession
from farmd.control.access.signouts import SignOuts
from farmd.model.runtime.callers import ANONYMOUS, AccessRole, Caller

_SCHEME = "Bearer "
_SESSION, _TOKEN = "session.", "token."
"""Prefixes of a session and of a token. A pass between nodes has no prefix."""


class Authenticator:
    """Identifies callers. A server in no cluster has no key, so it accepts no pass from the network."""

    def __init__(self, ring: KeyRing | None = None, may_administer: Callable[[str], bool] = lambda _: True) -> None:
        """Set up the checks with the cluster's key `ring`. `may_administer` says if an address may
        send admin commands.
        """
        self._ring = ring
        self.accounts: Accounts = {}
        """The current accounts, which `farmd.daemon.accounts.users` keeps up to date."""
        self.sign_outs: SignOuts = {}
        """The ended sessions, which `farmd.daemon.accounts.sessions` keeps up to date."""
        self.has_caught_up = asyncio.Event()
        """Cleared while a farmd that has just started asks the other nodes for both lists."""
        self.has_caught_up.set()
        self.may_administer = may_administer
        """Whether commands of administrators are taken from this address of the network now."""

    async def wait_for_lists(self, authorization: str | None) -> None:
        """Wait until this node can judge the Authorization header. Nodes' passes never wait: they fetch the lists."""
        if (authorization or "").removeprefix(_SCHEME).startswith((_SESSION, _TOKEN)):
            await self.has_caught_up.wait()

    def caller(self, authorization: str | None, *, local: str | None) -> tuple[Caller, str]:
        """Identify the caller from the Authorization header, and return it with the digest of the request it may make.

        An empty digest allows any request. `local` is the user name of a caller on the local socket, and None for the
        network. Without a header, a local caller is an administrator and any other is anonymous. Raises NotPermitted if
        the header is invalid.
        """
        if not authorization:
            return ANONYMOUS if local is None else Caller(local, AccessRole.ADMIN), ""
        text = authorization.removeprefix(_SCHEME)
        if self._ring is None or text == authorization:
            raise PASS_UNCHECKABLE.error()
        if text.startswith(_SESSION):
            account, _ = self.session(text)
            return Caller(account.name, account.role), ""
        if text.startswith(_TOKEN):
            return self._token_caller(text.removeprefix(_TOKEN)), ""
        return passes.read(self._ring, text, time.time())

    def log_in(self, name: str, password: str) -> str | None:
        """Check the `password` of `name`, and return a new session's text; None if it is wrong.
        Slow, by the hashing.
        """
        account = self.accounts.get(name)
        if not secrets.is_password(password, None if account is None else account.secret or None):
            return None
        return self.start_session(name)[1]

    def start_session(self, name: str) -> tuple[Account, str]:
        """Start a session for the person `name`, whose identity is already proven, and return account and session text.

        Raises NotPermitted if there is no such person's account.
        """
        account = self.accounts.get(name)
        if self._ring is None or account is None or not account.is_there or account.is_program:
            raise NO_ACCOUNT_FOR_LOGIN.error(name=name)
        now_s = time.time()
        return account, self._session_text(account, LoginSession(name, now_s, int(now_s)))

    def session(self, text: str) -> tuple[Account, LoginSession]:
        """Return the account and the session that the session `text` stands for. NotPermitted if it has ended."""
        if self._ring is None:
            raise SESSION_WITHOUT_CLUSTER.error()
        return self._read_session(self._ring, text.removeprefix(_SESSION))

    def renewed(self, text: str) -> str:
        """Return the session `text` signed anew, with the current time as its last use.

        Raises NotPermitted if the session is invalid or has ended.
        """
        account, session = self.session(text)
        return self._session_text(account, replace(session, seen_s=int(time.time())))

    def ticket(self, text: str, address: str) -> str:
        """Return a ticket with which the session `text` can be continued at another node, from the same `address`."""
        account, session = self.session(text)
        assert self._ring is not None
        return passes.session_text(self._ring, account, replace(session, seen_s=int(time.time())), address)

    def redeem_ticket(self, ticket: str, address: str) -> tuple[Account, str]:
        """Exchange a `ticket`, which continues a login from another node, for its account and a session text.

        `address` is the browser's. Raises NotPermitted if the ticket is invalid, has expired, or was made for another
        address.
        """
        if self._ring is None or not address:
            raise TICKET_UNCHECKABLE.error()
        account, session = self._read_session(self._ring, ticket, address)
        return account, self._session_text(account, session)

    def _read_session(self, ring: KeyRing, text: str, address: str = "") -> tuple[Account, LoginSession]:
        account, session = passes.read_session(ring, self.accounts, text, time.time(), address)
        if session.ident in self.sign_outs:
            raise SESSION_SIGNED_OUT.error()
        return account, session

    def _session_text(self, account: Account, session: LoginSession) -> str:
        assert self._ring is not None
        return _SESSION + passes.session_text(self._ring, account, session)

    def _token_caller(self, text: str) -> Caller:
        """Return the caller for a program's API token `text`, written NAME.TOKEN. NotPermitted if it is invalid."""
        name, _, token = text.rpartition(".")
        account = self.accounts.get(name)
        if account is None or not account.is_there or not secrets.is_token(token, account.secret, account.limits):
            raise API_TOKEN_INVALID.error()
        limits = account.limits
        if limits.expires_s and time.time() >= limits.expires_s:
            raise API_TOKEN_EXPIRED.error(name=account.name, at=utc_of_s(limits.expires_s, "seconds"))
        if limits.application:
            return Caller(account.name, AccessRole.NOBODY, limits.application)
        return Caller(account.name, account.role)


def header(text: str) -> dict[str, str]:
    """Return the Authorization header that presents the pass, session or token `text`."""
    return {"Authorization": f"{_SCHEME}{text}"}


def token_text(name: str, token: str) -> str:
    """Return the bearer text that the program `name` presents with its API `token`."""
    return f"{_TOKEN}{name}.{token}"
