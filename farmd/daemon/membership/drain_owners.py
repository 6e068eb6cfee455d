# SPDX-License-Identifier: Apache-2.0
"""Remembers who has drained each node, so that an operation ends only its own drains.

The view says only that a node is drained. So each node keeps a note of the drain's owner while the drain lasts: the
drained node may be rebooting, and the operation may go on from another. A person's note on any node prevails.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import TypedDict
from urllib.parse import quote

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError, NotFound
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.api import NO_SUCH_FARM_MEMBER
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import Operation
from farmd.model.cluster.nodes import NodeId
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import EventType

PERSON = ""
"""The owner of a drain that no operation may end."""
_BEGINS_S = 30.0
"""A note is written before its drain is in the view, and waits this long for it."""
_TELL_S = 2.0
_LONGEST_OWNER = 100


@dataclass(frozen=True, slots=True)
class DrainNote:
    """The `owner` of a node's drain, `since` a time in the form of `utc_text`."""

    owner: str
    since: str


class DrainOwnerData(TypedDict):
    """kind DrainOwner: the answering node's note on a node's drain. Without a note, `since` is empty."""

    owner: str
    since: str


class DrainOwners(Controller):
    """Keeps this node's notes on the owners of drains, and asks all nodes for theirs."""

    name = "drain owners"
    wakes_on = (EventType.VIEW_STARTED,)

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, nodes: ClusterNodes) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/drain-owners/{member}", "DrainOwner", self._show),
            ApiRoute("/v1/drain-owners/{member}", "Operation", self._put, "PUT", AccessRole.ADMIN, is_command=False),
        )
        self._config, self._engine, self._nodes = config, engine, nodes
        self._file = StateFile.of_type(dict[str, DrainNote], config.state_dir / "drain-owners.json", {})
        self._notes = dict(self._file.read())
        self._noted_s: dict[str, float] = {}
        """When each note was written whose drain has not been in a view yet."""

    async def step(self) -> StepResult:
        """Delete the notes of the nodes that are no longer drained."""
        if not self._notes:
            return StepResult(again_s=UNTIL_WOKEN)
        report = await self._engine.report()
        if report.view is not None and report.started:
            drained = {member.name for member in self._config.members if member.id in report.view.drained_by_command}
            self._noted_s = {
                node: noted_s
                for node, noted_s in self._noted_s.items()
                if node not in drained and time.monotonic() < noted_s + _BEGINS_S
            }
            if ended := self._notes.keys() - drained - self._noted_s.keys():
                self._notes = {node: note for node, note in self._notes.items() if node not in ended}
                self._file.try_write(self._notes)
        return StepResult(again_s=_BEGINS_S)

    async def record(self, member: str, owner: str, *, is_drained: bool, present: Collection[NodeId]) -> None:
        """Note who drains `member`: an operation as its `owner`, or else `PERSON`. Call it before the drain.

        If the node `is_drained` already, a person takes that drain over, and an operation does not. The other `present`
        nodes are told. Raises FarmError if one of them cannot be told of an operation's drain.
        """
        if owner != PERSON and is_drained:
            return
        self._write_note(member, owner)
        if owner == PERSON and not is_drained:  # There is no operation's note to correct.
            return
        others = set(present) - {self._config.me.id}
        answers = await self._nodes.call_all("PUT", _path(member), {"owner": owner}, within_s=_TELL_S, only=others)
        for answer in answers.values():
            if owner != PERSON and isinstance(answer, FarmError) and not isinstance(answer, NotFound):
                raise answer

    async def is_owned_by(self, member: str, owner: str, present: Collection[NodeId]) -> bool:
        """Return whether the operation `owner` has drained `member`, and nobody else has since.

        Raises FarmError if one of the `present` nodes does not answer, as it may know of a person's drain.
        """
        owners = set()
        for answer in (await self._nodes.call_all("GET", _path(member), only=present)).values():
            if isinstance(answer, FarmError):
                raise answer
            if answer.data["since"]:
                owners.add(answer.data["owner"])
        return owners == {owner}

    def _write_note(self, member: str, owner: str) -> None:
        self._notes = self._notes | {member: DrainNote(owner[:_LONGEST_OWNER], utc_text())}
        self._noted_s[member] = time.monotonic()
        self._file.try_write(self._notes)
        self.wake()

    async def _show(self, member: str) -> DrainOwnerData:
        """Return this node's note on the owner of a node's drain."""
        note = self._notes.get(member, DrainNote(PERSON, ""))
        return DrainOwnerData(owner=note.owner, since=note.since)

    async def _put(self, member: str, *, owner: str) -> Operation:
        """Note the owner of a node's drain, which another node has been asked for."""
        if self._config.member(member) is None:
            raise NO_SUCH_FARM_MEMBER.error(name=member, names=", ".join(node.name for node in self._config.members))
        self._write_note(member, owner)
        return Operation(accepted=True, text=f"the drain of {member} is noted")


def _path(member: str) -> str:
    return f"/v1/drain-owners/{quote(member, safe='')}"
