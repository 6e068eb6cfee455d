# SPDX-License-Identifier: Apache-2.0
"""People and programs that may use the cluster. Pure: every node has the same list, made equal by `merged`."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace

from farmd.base.findings.catalogue.accounts import (
    ACCOUNT_OF_OTHER_KIND,
    NO_SUCH_USER,
    NOT_A_USER_NAME,
    NOT_AN_APPLICATION,
    TOKEN_OF_APPLICATION,
    USERS_UNREADABLE,
)
from farmd.model.runtime.callers import AccessRole

TOKEN = "sha256:"
"""How the secret of a program begins."""
_NAME = re.compile(r"[a-z0-9][a-z0-9._@-]{0,63}")
_LIMITS = re.compile(r" expires=(\d{1,12}) application=(\S*)\Z")
_REMOVAL = 1_000_000_000
"""A removal raises the revision to the next multiple of this. So it outranks all changes that did not know of it."""


@dataclass(frozen=True, slots=True)
class TokenLimits:
    """What restricts a program's token, besides the role of its account.

    The limits are stored behind the token's hash, so a release that does not know them accepts no such token.
    """

    application: str = ""
    """The token may deploy this application, and do nothing else. Its account's role does not count."""
    expires_s: int = 0
    """Seconds since 1970; 0 for never."""

    def as_suffix(self) -> str:
        """Return the text that follows the hash; "" without limits. Raises BadRequest for a bad application's name."""
        if self.application and not _NAME.fullmatch(self.application):
            raise NOT_AN_APPLICATION.error(text=repr(self.application))
        return f" expires={self.expires_s} application={self.application}" if self != TokenLimits() else ""


@dataclass(frozen=True, slots=True)
class Account:
    """A person or a program. A removed account stays with the role `nobody`, so that no node brings it back."""

    name: str
    role: AccessRole
    secret: str = field(repr=False)
    """The hash of the account's password or token: see `secrets`."""
    revision: int
    """Counts its changes; a removal counts for more than all others together."""

    @property
    def is_there(self) -> bool:
        """Whether the account exists, that is, has not been removed."""
        return self.role is not AccessRole.NOBODY

    @property
    def removals(self) -> int:
        """How often an account of this name has been removed."""
        return self.revision // _REMOVAL

    @property
    def is_program(self) -> bool:
        """Whether the account belongs to a program, which has a token instead of a password."""
        return self.secret.startswith(TOKEN)

    @property
    def limits(self) -> TokenLimits:
        """The limits of a program's token. A person has none."""
        match = _LIMITS.search(self.secret)
        return TokenLimits(match[2], int(match[1])) if match else TokenLimits()


Accounts = Mapping[str, Account]


def with_account(accounts: Accounts, name: str, role: AccessRole | None, secret: str | None) -> dict[str, Account]:
    """Return a copy of `accounts` in which the account `name` is added or changed.

    `secret` is the hash of a password or token. A `role` or `secret` of None keeps the old value; a new account needs
    both. Raises BadRequest, NotFound or Refused: for a bad name, an unknown account, a change between person and
    program, or a role for an application's token.
    """
    if not _NAME.fullmatch(name):
        raise NOT_A_USER_NAME.error(text=repr(name))
    old = accounts.get(name)
    if old is None or not old.is_there:
        if role is None or secret is None:
            raise NO_SUCH_USER.error(name=name, may_add=True)
        old = Account(name, role, secret, 0 if old is None else old.revision)
    new = replace(old, role=role or old.role, secret=secret or old.secret, revision=old.revision + 1)
    if new.is_program != old.is_program:
        kind, secret_kind = ("program", "token") if old.is_program else ("person", "password")
        raise ACCOUNT_OF_OTHER_KIND.error(name=name, kind=kind, secret=secret_kind)
    if new.limits.application and new.role is not AccessRole.MONITOR:
        raise TOKEN_OF_APPLICATION.error(name=name, application=new.limits.application)
    return dict(accounts) | {name: new}


def without_account(accounts: Accounts, name: str) -> dict[str, Account]:
    """Return a copy of `accounts` in which the account `name` is marked as removed. Raises NotFound."""
    old = accounts.get(name)
    if old is None or not old.is_there:
        raise NO_SUCH_USER.error(name=name)
    gone = replace(old, role=AccessRole.NOBODY, secret="", revision=(old.removals + 1) * _REMOVAL)
    return dict(accounts) | {name: gone}


def merged(ours: Accounts, theirs: Accounts) -> dict[str, Account]:
    """Merge two lists of accounts, keeping each account's higher revision. Ties break alike on all nodes."""

    def newest(name: str) -> Account:
        """Return the version of the account `name` that wins the merge."""
        versions = [accounts[name] for accounts in (ours, theirs) if name in accounts]
        return max(versions, key=lambda account: (account.revision, account.role, account.secret))

    return {name: newest(name) for name in sorted({*ours, *theirs})}


def render(accounts: Accounts) -> str:
    """Serialize the accounts as JSON, for the disk and for other nodes. The inverse of `parse`."""
    return json.dumps([asdict(accounts[name]) for name in sorted(accounts)], indent=1) + "\n"


def parse(text: str) -> dict[str, Account]:
    """Parse the JSON that `render` wrote to accounts by name. Raises BadRequest if it is no list of accounts."""
    try:
        accounts = [Account(**record | {"role": AccessRole(record["role"])}) for record in json.loads(text)]
        for entry in accounts:
            if not _NAME.fullmatch(entry.name) or not isinstance(entry.secret, str) or type(entry.revision) is not int:
                raise ValueError(f"{entry.name!r} is not an account")
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise USERS_UNREADABLE.error(cause=error) from error
    return {account.name: account for account in accounts}


def loses_last_admin(before: Accounts, after: Accounts) -> bool:
    """Return whether the change from `before` to `after` takes away the last administrator, or the last human one."""
    old_admins, new_admins = (
        [account for account in accounts.values() if account.role is AccessRole.ADMIN] for accounts in (before, after)
    )
    if any(not admin.is_program for admin in old_admins):
        return all(admin.is_program for admin in new_admins)
    return bool(old_admins) and not new_admins
