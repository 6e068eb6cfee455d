# SPDX-License-Identifier: Apache-2.0
"""Passes say who their bearer is, sealed with the cluster's key: every node believes them, farm-web cannot make one.

Pure. The text is `CLAIMS.SEAL`, both in base64url; CLAIMS is a JSON list. There are three kinds:

- a *pass between nodes*: [name, role, issued, request]. It is good for an hour, and only for the request whose digest
  it holds. An eavesdropper can at most repeat that request within the hour.
- a *session* of a person: [name, began, seen]. It ends after half an hour without use, and after twelve hours at most
  (for the role `monitor`: only after 30 days). It also ends when the password changes or the account is removed,
  because the password's hash is part of the seal.
- a *ticket*: continues a session at another server's console. It is good for two minutes, and only from the address of
  the browser that got it. So a thief cannot use it, and an attacker cannot sign a victim in with the attacker's ticket.

Times are seconds since 1970.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from dataclasses import dataclass
from typing import Any

from farmd.access.accounts import Account, Accounts
from farmd.config.farm.keyring import KeyRing
from farmd.findings.catalogue.accounts import (
    PASS_EXPIRED,
    PASS_OF_OTHER_KEY,
    SESSION_EXPIRED,
    SESSION_IDLE,
    SESSION_INVALID,
    TICKET_EXPIRED,
)
from farmd.model.callers import AccessRole, Caller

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
    began_s: int
    seen_s: int


def digest(method: str, target: str, body: bytes) -> str:
    """Of a request; `target` is its path with the query, as it is sent."""
    return hashlib.sha256(f"{method} {target}\n".encode() + body).hexdigest()


def issue(ring: KeyRing, caller: Caller, now_s: float, request: str) -> str:
    """A pass between nodes for `caller` and the request with this digest; `now_s` by this node's wall clock."""
    return _sealed(ring.keys[ring.active], "pass", [caller.name, caller.role, int(now_s), request])


def read(ring: KeyRing, text: str, now_s: float) -> tuple[Caller, str]:
    """Whose pass it is, and the digest of its request. NotPermitted if it is none of this cluster's, or too old."""
    claims = _opened(ring, "pass", text)
    if claims is None:
        raise PASS_OF_OTHER_KEY.error()
    name, role, at_s, request = claims
    if abs(now_s - at_s) > VALID_S:
        raise PASS_EXPIRED.error(age_h=abs(now_s - at_s) / 3600)
    return Caller(name, AccessRole(role)), request


def session_text(ring: KeyRing, account: Account, session: LoginSession, address: str = "") -> str:
    """The sealed text of a session; with an `address`, that of a ticket for this address."""
    claims = [session.name, session.began_s, session.seen_s]
    return _sealed(ring.keys[ring.active], _kind(account, address), claims)


def read_session(
    ring: KeyRing, accounts: Accounts, text: str, now_s: float, address: str = ""
) -> tuple[Account, LoginSession]:
    """Whose session or ticket it is. NotPermitted if it has ended."""
    account = accounts.get(_name(text))
    claims = None if account is None else _opened(ring, _kind(account, address), text)
    if account is None or claims is None or not account.is_there:
        raise SESSION_INVALID.error()
    session = LoginSession(*claims)
    if address and abs(now_s - session.seen_s) > TICKET_S:
        raise TICKET_EXPIRED.error()
    watches = account.role is AccessRole.MONITOR
    if now_s - session.began_s > (WATCHING_S if watches else SESSION_S):
        raise SESSION_EXPIRED.error()
    if not watches and now_s - session.seen_s > IDLE_S:
        raise SESSION_IDLE.error(idle_min=IDLE_S // 60)
    return account, session


def _kind(account: Account, address: str) -> str:
    return f"ticket {address} {account.secret}" if address else f"session {account.secret}"


def _sealed(key: bytes, kind: str, claims: list[Any]) -> str:
    data = json.dumps(claims).encode()
    return f"{base64.urlsafe_b64encode(data).decode()}.{base64.urlsafe_b64encode(_seal(key, kind, data)).decode()}"


def _opened(ring: KeyRing, kind: str, text: str) -> list[Any] | None:
    """The claims, if one of our keys has sealed them for this kind."""
    first, _, second = text.partition(".")
    try:
        data, seal = base64.urlsafe_b64decode(first), base64.urlsafe_b64decode(second)
    except ValueError:
        return None
    if not any(hmac.compare_digest(_seal(key, kind, data), seal) for key in ring.keys.values()):
        return None
    claims: list[Any] = json.loads(data)
    return claims


def _name(text: str) -> str:
    """The account that the claims name. The seal is not checked."""
    try:
        return str(json.loads(base64.urlsafe_b64decode(text.partition(".")[0]))[0])
    except (ValueError, LookupError, TypeError, RecursionError):
        return ""


def _seal(key: bytes, kind: str, data: bytes) -> bytes:
    return hmac.digest(key, f"farmd {kind}\n".encode() + data, "sha256")
