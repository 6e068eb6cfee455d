# SPDX-License-Identifier: Apache-2.0
"""People and programs that may use the cluster. Pure: every node has the same list, made equal by `merged`."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace

from farmd.findings.catalogue.accounts import (
    ACCOUNT_OF_OTHER_KIND,
    LAST_ADMIN,
    NO_SUCH_USER,
    NOT_A_USER_NAME,
    USERS_UNREADABLE,
)
from farmd.model.callers import AccessRole

TOKEN = "sha256:"
"""How the secret of a program begins."""
_NAME = re.compile(r"[a-z0-9][a-z0-9._@-]{0,63}")
_REMOVAL = 1_000_000_000
"""A removal raises the revision to the next multiple of this. So it outranks all changes that did not know of it."""


@dataclass(frozen=True, slots=True)
class Account:
    """A person or a program. A removed account stays with the role `nobody`, so that no node brings it back."""

    name: str
    role: AccessRole
    secret: str = field(repr=False)
    """The hash of its password or token: see `secrets`."""
    revision: int
    """Counts its changes; a removal counts for more than all others together."""

    @property
    def is_there(self) -> bool:
        """Whether it was not removed."""
        return self.role is not AccessRole.NOBODY

    @property
    def removals(self) -> int:
        """How often an account of this name was removed."""
        return self.revision // _REMOVAL

    @property
    def is_program(self) -> bool:
        """Whether it has a token instead of a password."""
        return self.secret.startswith(TOKEN)


Accounts = Mapping[str, Account]


def changed(accounts: Accounts, name: str, role: AccessRole | None, secret: str | None) -> dict[str, Account]:
    """With a new or a changed account; None keeps what it has. Raises BadRequest, NotFound, Refused."""
    if not _NAME.fullmatch(name):
        raise NOT_A_USER_NAME.error(text=repr(name))
    old = accounts.get(name)
    if old is None or not old.is_there:
        if role is None or secret is None:
            raise NO_SUCH_USER.error(name=name, may_add=True)
        old = Account(name, role, secret, 0 if old is None else old.revision)
    new = replace(old, role=role or old.role, secret=secret or old.secret, revision=old.revision + 1)
    if new.is_program != old.is_program:
        kind, what = ("program", "token") if old.is_program else ("person", "password")
        raise ACCOUNT_OF_OTHER_KIND.error(name=name, kind=kind, secret=what)
    return _kept_admin(accounts, dict(accounts) | {name: new})


def removed(accounts: Accounts, name: str) -> dict[str, Account]:
    """Without this account. Raises NotFound, Refused."""
    old = accounts.get(name)
    if old is None or not old.is_there:
        raise NO_SUCH_USER.error(name=name)
    gone = replace(old, role=AccessRole.NOBODY, secret="", revision=(old.removals + 1) * _REMOVAL)
    return _kept_admin(accounts, dict(accounts) | {name: gone})


def merged(ours: Accounts, theirs: Accounts) -> dict[str, Account]:
    """Both lists merged: of each account, the version with the higher revision. Ties break alike on all nodes."""

    def newest(name: str) -> Account:
        found = [accounts[name] for accounts in (ours, theirs) if name in accounts]
        return max(found, key=lambda one: (one.revision, one.role, one.secret))

    return {name: newest(name) for name in sorted({*ours, *theirs})}


def render(accounts: Accounts) -> str:
    """As it is stored and sent; `parse` reads it."""
    return json.dumps([asdict(accounts[name]) for name in sorted(accounts)], indent=1) + "\n"


def parse(text: str) -> dict[str, Account]:
    """Raises BadRequest if it is not a list of accounts."""
    try:
        found = [Account(**one | {"role": AccessRole(one["role"])}) for one in json.loads(text)]
        for one in found:
            if not _NAME.fullmatch(one.name) or not isinstance(one.secret, str) or type(one.revision) is not int:
                raise ValueError(f"{one.name!r} is not an account")
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise USERS_UNREADABLE.error(cause=error) from error
    return {one.name: one for one in found}


def _kept_admin(before: Accounts, after: dict[str, Account]) -> dict[str, Account]:
    """Refused if the last administrator would go."""

    def has_admin(accounts: Accounts) -> bool:
        return any(one.role is AccessRole.ADMIN for one in accounts.values())

    if has_admin(before) and not has_admin(after):
        raise LAST_ADMIN.error()
    return after
