# SPDX-License-Identifier: Apache-2.0
"""Who may make the next revision, so that no administrator overwrites what another has just changed. Pure.

The server that gets a command asks all servers for their lock, the lowest number first. A majority of the voters must
grant it, and no server may refuse. Any two majorities share a server. That server grants one lock at a time, and none
to a server that lacks the newest revision. The change is made once a majority has taken it while the locks lasted.

A lock runs out, because its holder may die. 1. The holder gives its revision to a few servers, and dies. 2. The other
servers make another revision. The second revision wins everywhere: some server granted both locks, and a server grants
its lock only for a later time than before.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence, Set
from dataclasses import dataclass

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.revisions import (
    AWAITS_CONFIRMATION,
    CHANGE_OVERTAKEN,
    CHANGE_UNDER_WAY,
    TOO_FEW_HAVE_REVISION,
    TOO_FEW_REACHED,
)
from farmd.control.revisions.revision import Revision, RevisionRank
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import Voters

LOCK_NS = 30 * 10**9
"""Longer than the slowest server takes to check files."""


@dataclass(slots=True)
class ChangeLock:
    """The lock of one server."""

    rank: RevisionRank | None = None
    until_ns: int = 0
    latest: str = ""
    """The latest `made_at` of any revision that got this lock."""

    def grant(self, newest: Revision, wanted: Revision, based_on: RevisionRank, now_ns: int) -> None:
        """Grant this server's lock for `LOCK_NS`, for making the revision `wanted` out of the one of rank `based_on`.

        `newest` is this server's newest revision. Raises Refused if that outranks `based_on`, if the lock is granted
        for another revision, or if `wanted` is not later than all revisions that had the lock before.
        """
        if newest.rank > based_on:
            raise overtaken(newest)
        if self.rank != wanted.rank and ((self.rank and now_ns < self.until_ns) or wanted.made_at <= self.latest):
            raise CHANGE_UNDER_WAY.error()
        self.rank, self.until_ns, self.latest = wanted.rank, now_ns + LOCK_NS, wanted.made_at

    def is_for(self, rank: RevisionRank, now_ns: int) -> bool:
        """Return whether the lock is granted for the revision of `rank`, and has not expired."""
        return self.rank == rank and now_ns < self.until_ns

    def release(self, rank: RevisionRank) -> None:
        """Release the lock if it is granted for the revision of `rank`, which is made or was given up."""
        if self.rank == rank:
            self.rank = None


def overtaken(newest: Revision) -> FarmError:
    """Return the error for a change that is based on a revision older than `newest`."""
    return CHANGE_OVERTAKEN.error(by=newest.made_by, number=newest.number, why=newest.why)


def check_confirmed(newest: Revision) -> None:
    """Raise Refused while `newest` waits for its confirmation: any revision that follows would cancel its undo."""
    if newest.confirm_s:
        raise AWAITS_CONFIRMATION.error(number=newest.number, by=newest.made_by, why=newest.why)


def has_majority(voters: Set[NodeId | str], agreed: Collection[NodeId | str]) -> bool:
    """Return whether more than half of `voters` are among `agreed`. Both are by number, or both by name."""
    return 2 * len(voters & set(agreed)) > len(voters)


def check_majority(voters: Voters, agreed: Collection[NodeId]) -> None:
    """Raise Refused unless a majority of `voters` is among the nodes that have `agreed`."""
    if has_majority(voters, agreed):
        return
    reached = len(voters & set(agreed))
    raise TOO_FEW_REACHED.error(reached=reached, voters=len(voters))


def check_taken(voters: Voters, took: Collection[NodeId], new: Revision, alone: bool, failures: Sequence[str]) -> None:
    """Raise PeerError unless a majority of `voters` `took` the revision `new`, or this node may act `alone`.

    `failures` say why the others did not take it.
    """
    if has_majority(voters, took) or alone:
        return
    reached = len(voters & set(took))
    raise TOO_FEW_HAVE_REVISION.error(reached=reached, voters=len(voters), number=new.number, cause="; ".join(failures))
