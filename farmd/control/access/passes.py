# SPDX-License-Identifier: Apache-2.0
"""Passes say who their bearer is, signed with the cluster's key: every node believes them, farm-web cannot make one.

Pure. The text is `CLAIMS.SIGNATURE`, both in base64url; CLAIMS is a JSON list. There are three kinds:

- a *pass between nodes*: [name, role, issued, request]. It is good for an hour, and only for the request whose digest
  it holds. An eavesdropper can at most repeat that request within the hour.
- a *session* of a person: [name, began, seen]. It ends after half an hour without use, and after twelve hours at most
  (for the role `monitor`: only after 30 days). It also ends when the password changes or the account is removed,
  because the password's hash is part of the signature, and when the cluster drops the key with which it began. Those
  whose users have signed out are listed in `signouts`.
- a *ticket*: continues a session at another server's console. It is good for two minutes, and only from the address of
  the browser that got it. So a thief cannot use it, and an attacker cannot sign a victim in with the attacker's ticket.

Times are seconds since 1970.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from dataclasses import dataclass, field
from typing import Any

from farmd.base.findings.catalogue.accounts import (
    PASS_EXPIRED,
    PASS_OF_OTHER_KEY,
    SESSION_EXPIRED,
    SESSION_IDLE,
    SESSION_INVALID,
    TICKET_EXPIRED,
)
from farmd.config.farm.keyring import KeyRing
from farmd.control.access.accounts import Account, Accounts
from farmd.model.runtime.callers import AccessRole, Caller

VALID_S = 3600
"""How long a pass between nodes is valid. It is valid as long before its issue, because clocks may differ."""
IDLE_S = 1800
SESSION_S = 12 * 3600
TICKET_S = 120
WATCHING_S = 30 * 86400
"""A session that may only look does not end by idling: it may be a screen on a wall."""


@dataclass(frozen=True, slots=True)
class LoginSession:
    """A person who has logged in."""

    name: str
    began_s: float
    """With fractions of a second, so that it tells two sessions of one person apart."""
    seen_s: int
    key_id: int | None = field(default=None, compare=False)
    """The key that has signed it; None for a new session. Renewals and tickets keep that key: otherwise a session
    that was forged with a stolen key would survive a change of keys by being used during it."""

    @property
    def ident(self) -> str:
        """The session's identifier, which its renewals and tickets keep."""
        return f"{self.name} {self.began_s!r}"


def digest(method: str, target: str, body: bytes) -> str:
    """Return the SHA-256 digest of an HTTP request. `target` is its path with the query, as it is sent."""
    return hashlib.sha256(f"{method} {target}\n".encode() + body).hexdigest()


def issue(ring: KeyRing, caller: Caller, now_s: float, request: str) -> str:
    """Return a signed pass with which another node accepts `caller` for the one request with the digest `request`.

    `now_s` is this node's wall clock.
    """
    return _signed(ring.keys[ring.active], "pass", [caller.name, caller.role, int(now_s), request])


def read(ring: KeyRing, text: str, now_s: float) -> tuple[Caller, str]:
    """Verify a pass from another node, and return its caller and the digest of its request.

    Raises NotPermitted if no key of this cluster has signed it, or it has expired.
    """
    opened = _opened(ring, "pass", text)
    if opened is None:
        raise PASS_OF_OTHER_KEY.error()
    _, (name, role, at_s, request) = opened
    if abs(now_s - at_s) > VALID_S:
        raise PASS_EXPIRED.error(age_h=abs(now_s - at_s) / 3600)
    return Caller(name, AccessRole(role)), request


def session_text(ring: KeyRing, account: Account, session: LoginSession, address: str = "") -> str:
    """Return the signed text of `session`; with an `address`, the text of a ticket for that address."""
    claims = [session.name, session.began_s, session.seen_s]
    key_id = ring.active if session.key_id is None else session.key_id
    return _signed(ring.keys[key_id], _kind(account, address), claims)


def read_session(
    ring: KeyRing, accounts: Accounts, text: str, now_s: float, address: str = ""
) -> tuple[Account, LoginSession]:
    """Verify a session's `text`, or with `address` a ticket's, and return its account and session.

    Raises NotPermitted if it is invalid or has ended.
    """
    account = accounts.get(_claimed_name(text))
    opened = None if account is None else _opened(ring, _kind(account, address), text)
    if account is None or opened is None or not account.is_there:
        raise SESSION_INVALID.error()
    key_id, (name, began_s, seen_s) = opened
    session = LoginSession(name, began_s, seen_s, key_id)
    if address and abs(now_s - session.seen_s) > TICKET_S:
        raise TICKET_EXPIRED.error()
    watches = account.role is AccessRole.MONITOR
    if now_s - session.began_s > (WATCHING_S if watches else SESSION_S):
        raise SESSION_EXPIRED.error()
    if not watches and now_s - session.seen_s > IDLE_S:
        raise SESSION_IDLE.error(idle_min=IDLE_S // 60)
    return account, session


def _kind(account: Account, address: str) -> str:
    """Return the context that a session's signature covers: the password's hash, and for a ticket the `address`."""
    return f"ticket {address} {account.secret}" if address else f"session {account.secret}"


def _signed(key: bytes, kind: str, claims: list[Any]) -> str:
    """Return the text `CLAIMS.SIGNATURE` for `claims`, signed with `key` for the purpose `kind`."""
    data = json.dumps(claims).encode()
    return f"{base64.urlsafe_b64encode(data).decode()}.{base64.urlsafe_b64encode(_signature(key, kind, data)).decode()}"


def _opened(ring: KeyRing, kind: str, text: str) -> tuple[int, list[Any]] | None:
    """Return the key id and the claims of `text` if a key of `ring` has signed them for `kind`; otherwise None."""
    first, _, second = text.partition(".")
    try:
        data, signature = base64.urlsafe_b64decode(first), base64.urlsafe_b64decode(second)
    except ValueError:
        return None
    for key_id, key in ring.keys.items():
        if hmac.compare_digest(_signature(key, kind, data), signature):
            return key_id, json.loads(data)
    return None


def _claimed_name(text: str) -> str:
    """Return the account name in the claims of `text`, without checking the signature; empty if it is malformed."""
    try:
        return str(json.loads(base64.urlsafe_b64decode(text.partition(".")[0]))[0])
    except (ValueError, LookupError, TypeError, RecursionError):
        return ""


def _signature(key: bytes, kind: str, data: bytes) -> bytes:
    """Return the HMAC-SHA256 of `data` under `key`, bound to the purpose `kind`."""
    return hmac.digest(key, f"farmd {kind}\n".encode() + data, "sha256")
