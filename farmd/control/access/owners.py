# SPDX-License-Identifier: Apache-2.0
"""Which person at the OpenID provider owns which account. Pure.

A name at the provider can change, and can pass to somebody else; only `sub` identifies a person (OpenID Connect Core,
5.7). So the name finds the account once, and from then on `sub` does. Nodes merge their lists as sets.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from farmd.base.findings.catalogue.other_systems import ACCOUNT_OF_ANOTHER
from farmd.base.net.codec import from_json
from farmd.control.access.accounts import Account, Accounts
from farmd.control.access.openid import Person


@dataclass(frozen=True, slots=True, order=True)
class Ownership:
    """A person's first login. It ends when the account is removed."""

    since_s: int
    """If two nodes that were apart gave an account to two persons, the earlier one keeps it."""
    name: str
    removals: int
    issuer: str
    client: str
    """A provider may give each client another `sub` for the same person."""
    subject: str


Ownerships = frozenset[Ownership]


def account_of(person: Person, known: Ownerships, accounts: Accounts, now_s: int) -> tuple[str, Ownerships]:
    """Return the name of the account that `person` owns, and the ownerships `known` with a first login added.

    At a first login the account is found by the person's name. If no such account exists, that name is returned all the
    same and nothing is added. Raises NotPermitted if the account of that name belongs to another person.
    """
    owners: dict[str, str] = {}
    for ownership in sorted(known):
        account = _of_person(accounts, ownership.name)
        if account and (ownership.removals, ownership.issuer, ownership.client) == (
            account.removals,
            person.issuer,
            person.client,
        ):
            owners.setdefault(ownership.name, ownership.subject)
    if owned_name := next((name for name, subject in owners.items() if subject == person.subject), ""):
        return owned_name, known
    if person.name in owners:
        raise ACCOUNT_OF_ANOTHER.error(name=person.name)
    if account := _of_person(accounts, person.name):
        known |= {Ownership(now_s, person.name, account.removals, person.issuer, person.client, person.subject)}
    return person.name, known


def _of_person(accounts: Accounts, name: str) -> Account | None:
    """Return the account `name` if it exists and belongs to a person, not a program; otherwise None."""
    account = accounts.get(name)
    return account if account is not None and account.is_there and not account.is_program else None


def render(known: Ownerships) -> str:
    """Serialize the account ownerships as JSON, for the disk and for other nodes. The inverse of `parse`."""
    return json.dumps([asdict(ownership) for ownership in sorted(known)], indent=1) + "\n"


def parse(text: str) -> Ownerships:
    """Parse the account ownerships from the JSON that `render` wrote. Raises ValueError for anything else."""
    try:
        return from_json(Ownerships, json.loads(text), is_strict=True)
    except (TypeError, KeyError, RecursionError) as error:
        raise ValueError("it is not a list of owners") from error
