# SPDX-License-Identifier: Apache-2.0
"""Spreads a new revision: the node that makes it first gets the other nodes' locks, then has them install it.

`farmd.control.revisions.change_lock` says why the locks are needed. `ChangeCoordinator` answers on the other servers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import DaemonUnreachable, FarmError, PeerError, TimedOut
from farmd.base.findings.finding import reworded
from farmd.base.net.codec import to_json
from farmd.config.farm.values import FarmConfig, Member
from farmd.control.revisions.change_lock import LOCK_NS, ChangeLock, has_majority
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.cluster_rules import HeardNodes, check_reached
from farmd.daemon.changes.initial_data import MirrorContent, absent_from_new_pairs, modules_seeded_by, new_mirrors
from farmd.daemon.changes.requests import LockBody, TakeBody
from farmd.model.cluster.nodes import NodeId

LOCK, TAKE, NEWEST = (f"/v1/configuration/{action}" for action in ("lock", "take", "newest"))
"""The API paths that nodes call on each other during a change."""
_TRIES = 10
_RETRY_S = 1.0
_AWAY = (PeerError, DaemonUnreachable, TimedOut)

AskServer = Callable[[Member, str, Mapping[str, Any]], Awaitable[Mapping[str, Any]]]
"""POSTs to another server's API and returns the answer's data. Raises FarmError; `_AWAY` if the server is away."""


class ChangeRound:
    """Brings one new revision to the servers. Call `get_majority`, then `spread`, and in any case `release_locks`."""

    def __init__(
        self, ask: AskServer, lock: ChangeLock, new: Revision, before: FarmConfig, after: FarmConfig, *, alone: bool
    ) -> None:
        """Prepare to spread the revision `new`, which changes the configuration from `before` to `after`.

        `ask` posts to another node's API, and `lock` is this node's own change lock. With `alone`, the change needs no
        majority.
        """
        self._ask = ask
        self._lock = lock
        self._new = new
        self._before = before
        self._after = after
        self._me = after.me
        self._alone = alone
        remaining = {member.id for member in after.members}
        # Ask at the old addresses: a server that gets a new address can then object to a typing error in it.
        self._asked = [member for member in before.members if member.id in remaining]
        self.took: set[NodeId] = set()
        """The servers that have taken the revision."""
        self.failures: list[str] = []
        """Why servers that had granted their lock did not take the revision."""

    async def get_majority(self, old: Revision, heard: HeardNodes) -> set[NodeId]:
        """Get the nodes' change locks for replacing the revision `old`, and return the nodes that granted theirs.

        Silent nodes are asked again for some seconds. Raises FarmError if a node refuses, or if the change needs a
        majority and has none; `heard`, which returns the nodes whose heartbeats arrive, shapes that error.
        """
        until_ns = boot_ns() + LOCK_NS * 2 // 3  # Soon after that, the first locks run out.
        agreed = await self._get_locks(self._asked, old)
        if self._alone:
            return agreed
        for _ in range(_TRIES):
            absent = absent_from_new_pairs(self._before, self._after, agreed)
            is_enough = has_majority(self._before.voters, agreed) and not absent
            if is_enough or boot_ns() > until_ns:
                break
            await asyncio.sleep(_RETRY_S)  # Their farmd may be restarting after the last change.
            agreed |= await self._get_locks([member for member in self._asked if member.id not in agreed], old)
        await check_reached(self._before, self._asked, agreed, heard)
        return agreed

    async def spread(
        self, agreed: Collection[NodeId], contents: Sequence[MirrorContent], take_here: Callable[[Revision, str], None]
    ) -> None:
        """Send the new revision to the other servers in `agreed`, then install it here by `take_here`, in a thread.

        `contents` says which node's files each new mirror begins with. The outcome is left in `took` and `failures`. If
        no other server took the revision, this server takes it only if it needs no other for a majority. An error of
        `take_here` is raised only if no server has the revision: otherwise the revision spreads all the same.
        """
        me = self._me
        others = [member for member in self._asked if member.id in agreed and member.id != me.id]
        reasons = await asyncio.gather(
            *(self._send_revision(member, modules_seeded_by(member, contents)) for member in others)
        )
        self.took = {member.id for member, failure in zip(others, reasons, strict=True) if not failure}
        self.failures = [failure for failure in reasons if failure]
        if not (self.took or self._alone or has_majority(self._before.voters, {me.id})):
            return
        try:
            await asyncio.to_thread(take_here, self._new, modules_seeded_by(me, contents))
            self.took.add(me.id)
        except FarmError as error:
            if not self.took:
                raise
            self.failures.append(f"on {me.name} {error.cause}")

    async def release_locks(self) -> None:
        """Release the locks of all servers that have not taken the revision: a silent one may have granted its lock.

        A server that takes the revision releases its lock itself. A lock that nobody releases runs out.
        """
        self._lock.release(self._new.rank)
        question = to_json(LockBody(self._new.pack(), list(self._new.rank), ends=True))
        locked = [member for member in self._asked if member.id not in self.took]
        await asyncio.gather(*(self._ask(member, LOCK, question) for member in locked), return_exceptions=True)

    async def _get_locks(self, members: Sequence[Member], old: Revision) -> set[NodeId]:
        """Get the change lock for replacing the revision `old` from `members`, and return the ids that granted it.

        Servers that are down are skipped, and a refusal is raised as FarmError. Servers are asked in the order of their
        ids until one grants the lock, then the rest at once. So of two simultaneous changes, one wins.
        """
        agreed: set[NodeId] = set()
        question = LockBody(self._new.pack(), list(old.rank), ends=False)

        async def ask(member: Member) -> None:
            """Request the lock of `member`, and add it to `agreed` unless it is down. A refusal is raised."""
            with suppress(*_AWAY):
                if member.id == self._me.id:
                    self._lock.grant(old, self._new, old.rank, boot_ns())
                else:
                    await self._ask_for_lock(member, question)
                agreed.add(member.id)

        waiting = sorted(members, key=lambda member: member.id)
        while waiting and not agreed:
            await ask(waiting.pop(0))
        for answer in await asyncio.gather(*map(ask, waiting), return_exceptions=True):
            if isinstance(answer, BaseException):
                raise answer
        return agreed

    async def _ask_for_lock(self, member: Member, question: LockBody) -> None:
        """Request the change lock from the other node `member`. Raises FarmError, with that node's
        name, if it refuses.
        """
        # A server that has missed a module's removal cannot tell by itself that the module is new.
        if not self._alone and (names := new_mirrors(self._before, self._after, member)):
            question = replace(question, new_mirrors="\n".join(names))
        try:
            await self._ask(member, LOCK, to_json(question))
        except _AWAY:
            raise
        except FarmError as error:  # Add the server's name, so that people know where to fix it.
            raise reworded(error, subject=f"{member.name}: {error.subject}") from error

    async def _send_revision(self, member: Member, begins: str) -> str:
        """Send the new revision to `member`, and return why it did not install it, or "" if it did.

        `begins` names the modules whose new mirrors begin with that node's files, one a line.
        """
        try:
            await self._ask(member, TAKE, to_json(TakeBody(self._new.pack(), begins)))
        except FarmError as error:
            return f"{member.name} went away" if isinstance(error, _AWAY) else f"on {member.name} {error.cause}"
        return ""
