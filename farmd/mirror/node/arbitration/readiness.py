# SPDX-License-Identifier: Apache-2.0
"""Finds out whether a failover would work, before one is needed.

Each node sends its peer the settings `ack` (see `AckMode`) and `arbiter` of its mirror.toml. It also sends its *fault*,
if it has one: it cannot read the register, or the register holds neither this node's generation nor a newer one.

Two different `arbiter` settings may name the same register. If both nodes have the same generation, and each finds it
at its arbiter, they do use the same register, because a generation has a random tag.

Settings and fault travel in the message `register`, which also says whether the sender's file system takes no changes
(`_UNWRITABLE`). A node sends it when it connects, when its fault changes, and every two seconds
(`AddressMonitor`). If its field `asks` has a number, the peer reads the register at once, and replies with that number
in `answers`. Before it replies, a peer with a blank replica also checks whether it has files (`has_files`).
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.agent import (
    MODULE_REPLICA_MAY_BE_STALE,
    PEER_DOES_NOT_SAY,
    PEER_LACKS_ARBITER,
    PEER_TAKES_NO_CHANGES,
    PRIMARY_NEEDS_THIS_NODE,
    PROMOTION_WITHOUT_ARBITER,
    REPLICA_IS_EMPTY,
    REPLICA_MAY_BE_STALE,
)
from farmd.base.tasks import Tasks
from farmd.config.mirror.reader import MirrorConfig
from farmd.files.copying.native import excludes
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.node.arbitration.arbiters import Arbiter, OperatorArbiter
from farmd.mirror.node.arbitration.former_arbiters import FormerArbiters
from farmd.mirror.node.context import AgentContext
from farmd.mirror.node.local.disk import why_unwritable
from farmd.mirror.node.peer_messages import FailoverReadiness
from farmd.mirror.protocol.acks import AckMode
from farmd.mirror.protocol.events import PeerUnwritable
from farmd.mirror.protocol.requests import Accept
from farmd.mirror.protocol.state import MirrorPhase
from farmd.model.mirror.arbiter import Register
from farmd.model.mirror.generation import BLANK

_READ_S = 5.0
"""A reading that takes longer counts as failed, as on a shared disk that hangs."""
_CONNECT_S = 5.0
"""Seconds for which the first promotion of an empty replica waits for the peer to connect."""
_POLL_S = 0.005
_STRONGEST_FIRST = list(AckMode)
_OPERATOR = "operator"
_PAIRED = (MirrorPhase.PRIMARY, MirrorPhase.SECONDARY)


class FailoverCheck:
    """The reasons, known to this node or its peer, why a failover would fail."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent, self._tasks = agent, Tasks()
        self._fault = ""
        """Why the arbiter would not grant this node's claim; "" if nothing is known."""
        self._readings: dict[Arbiter, asyncio.Task[Register | None]] = {}
        self._questions = 0
        """The number of the last question that `_ask` has sent to the peer."""
        self._heard = FailoverReadiness()
        """The peer's last message. It outlasts the connection: a promotion comes after the peer's death."""
        self._heard_in_session: int | None = None
        self._answered = 0
        """The number of the last question that the peer has answered."""
        self._is_unwritable = False
        """The last check has found that this node's file system takes no changes."""
        self._has_files = False
        """At the peer's last question, this replica was blank and had files."""
        self.file_fault = ""
        """Why this node does not go by its mirror.toml; "" if it does. `AddressMonitor` sets this."""
        self.former_arbiters = FormerArbiters(agent.folder)
        agent.peer.handlers |= FailoverReadiness.handled_by(self._on_peer_report)

    # ---- reading and reporting ----

    async def read(self) -> Register | None:
        """Read the register at the arbiter, and return it; None if that fails or takes over `_READ_S`.

        The result is also None for the arbiter `operator`. If a fault appears, changes or ends with this reading, the
        peer is notified.
        """
        arbiter = self._agent.arbiter
        self._readings = {asked: task for asked, task in self._readings.items() if not task.done()}
        if arbiter not in self._readings:  # Start no second reading: each reading that hangs holds a thread.
            self._readings[arbiter] = asyncio.create_task(self._read(arbiter))
        reading = self._readings[arbiter]
        await asyncio.wait({reading}, timeout=_READ_S)
        if not reading.done():
            self._set_fault(
                arbiter,
                f"gets no answer from the tiebreaker within {_READ_S:g} s. Check the network and the tiebreaker",
            )
        return reading.result() if reading.done() else None

    async def _read(self, arbiter: Arbiter) -> Register | None:
        """Read the register at `arbiter`, and record a fault if it is unreadable or lacks this node's generation.

        Return None if the read fails, or if the arbiter is `operator`.
        """
        if isinstance(arbiter, OperatorArbiter):  # This node's own register says nothing about a failover.
            self._set_fault(arbiter, "")
            return None
        # Take the record before reading the register. A new generation reaches the register before it reaches a record.
        # So if both nodes share this arbiter, the register that is read below is never older than `record`.
        record = self._agent.core.record
        try:
            register = await arbiter.read()
        except (OSError, FarmError) as error:
            self._set_fault(arbiter, f"cannot read the tiebreaker: {reason_and_file(error).rstrip('.')}")
            return None
        own_generation, registered = record.generation, register.generation
        is_lacking = record.consistent and registered != own_generation and registered.epoch <= own_generation.epoch
        lacks = (
            f"does not find generation {own_generation} at its tiebreaker {self._agent.config.arbiter}. "
            "If it persists, the nodes do not share one arbiter: both mirror.toml must name the same one. "
            "A `file:` must be on shared storage"
        )
        hello = self._agent.peer.hello
        if registered == BLANK and self._agent.core.phase is MirrorPhase.WAITING and not (hello and hello.primary):
            lacks = (
                f"does not find generation {own_generation} at its tiebreaker. "
                "A new arbiter gets one at the next promotion"
            )
        if is_lacking and self._is_of_module:  # farmd gives both nodes one arbiter.
            lacks = (
                f"has generation {own_generation}, but the tiebreaker has recorded {registered}, "
                "which is different but not newer"
            )
        self._set_fault(arbiter, lacks if is_lacking else "")
        return register

    def _set_fault(self, arbiter: Arbiter, fault: str) -> None:
        """Record `fault` ("" for none) if `arbiter` is still in use, and notify the peer of a change."""
        if arbiter is self._agent.arbiter and fault != self._fault:
            self._fault = fault
            self.notify_peer()

    def notify_peer(self, *, asks: int = 0, answers: int = 0) -> None:
        """Send the peer this node's `arbiter` and `ack` settings, and the faults that would keep it from taking over.

        A non-zero `asks` is the number of a question that the peer must answer after a fresh reading of the register.
        `answers` is the number of the peer's question that this message answers.
        """
        agent, config = self._agent, self._agent.config
        if not (agent.hanging_disk or agent.receiver_hang):  # On a hanging disk the check would block.
            with suppress(OSError):  # If the check fails, as for lack of descriptors, its last result stands.
                self._is_unwritable = bool(why_unwritable(config, agent.folder))
        state = (self._is_unwritable, self._has_files, bool(agent.receiver_hang))
        agent.peer.send_message(
            FailoverReadiness(config.arbiter, config.ack, self._fault, asks, answers, *state).encode()
        )

    def _on_peer_report(self, message: FailoverReadiness) -> None:
        """Store the peer's report on its readiness for a failover, and start an answer if it asks for one.

        The state machine is told if the peer's disk has become unwritable or writable. If the paired peer uses the same
        arbiter, that no longer counts as a former one.
        """
        if message.is_unwritable != self._heard.is_unwritable:
            self._agent.post(PeerUnwritable(message.is_unwritable))
        self._heard, self._heard_in_session = message, self._agent.peer.session
        if message.arbiter == self._agent.config.arbiter and self._agent.core.phase in _PAIRED:
            self.former_arbiters.trust_current()
        self._answered = max(self._answered, message.answers)
        if message.asks:
            self._tasks.start(self._answer(message.asks))

    async def _answer(self, question: int) -> None:
        """Read the register afresh, and send the peer this node's readiness as the answer to `question`."""
        agent = self._agent
        self._has_files = agent.core.record.is_blank and await asyncio.to_thread(has_files, agent.config, agent.folder)
        await self.read()
        self.notify_peer(answers=question)

    async def _ask(self) -> bool:
        """Ask the peer to read the register now, and wait for its report. Return False if none comes in time.

        Returns True without asking if the peer is not connected, or has sent no report over this connection yet.
        """
        if not self._current_peer_report.ack:
            return True
        question = self._questions = self._questions + 1
        self.notify_peer(asks=question)
        with suppress(TimeoutError):
            async with asyncio.timeout(_READ_S + self._agent.config.peer_timeout_s):
                while self._answered < question and self.peer_arbiter:  # noqa: ASYNC110 - the peer may be lost, too
                    await asyncio.sleep(_POLL_S)
        return self._answered >= question

    # ---- warnings and refusals ----

    @property
    def _current_peer_report(self) -> FailoverReadiness:
        """The peer's last message over the present connection, or an empty one."""
        peer = self._agent.peer
        is_current = peer.control is not None and self._heard_in_session == peer.session
        return self._heard if is_current else FailoverReadiness()

    @property
    def _is_of_module(self) -> bool:
        """Whether a module manages this mirror.

        farmd then gives both nodes one `ack`. They differ only while it changes, which must not stop a failover.
        """
        return self._agent.config.has_module(self._agent.folder)

    @property
    def _peer(self) -> str:
        return f"node {self._agent.config.other}"

    @property
    def peer_arbiter(self) -> str:
        """The arbiter that the peer asks; "" while the peer is lost, or has not named its arbiter yet."""
        return self._current_peer_report.arbiter

    @property
    def peer_fault(self) -> str:
        """The reason why the arbiter would not grant the peer's claim; "" if none is known."""
        return f"{self._peer} {self._current_peer_report.fault}" if self._current_peer_report.fault else ""

    @property
    def is_peer_replica_unwritable(self) -> bool:
        """Whether the peer reports that its file system accepts no writes: see `why_unwritable`."""
        return self._current_peer_report.is_unwritable

    @property
    def peer_receiver_hangs(self) -> bool:
        """Whether the peer reports that its receiving process waits for a disk that hangs."""
        return self._current_peer_report.receiver_hangs

    def why_unready(self) -> str:
        """Return why losing a node might end the service, lose writes or give two primaries; "" if nothing is known."""
        config, arbiter, ack = self._agent.config, self.peer_arbiter, self._current_peer_report.ack
        if not arbiter:
            return self.file_fault
        reasons = [self.file_fault] if self.file_fault else []
        fault = f"this node {self._fault}" if self._fault else self.peer_fault
        if arbiter != config.arbiter and (fault or _OPERATOR in (arbiter, config.arbiter)):
            reasons.append(
                f"this node asks the tiebreaker {config.arbiter}, and {self._peer} asks {arbiter}: a failover may be "
                "refused, or give two primaries. Write the same `arbiter` into both mirror.toml"
            )
        elif fault:
            reasons.append(f"not ready for the loss of a node: {fault}")
        if ack and ack != config.ack and not self._is_of_module:
            reasons.append(
                f"this node has ack {config.ack}, and {self._peer} has ack {ack}: only the primary's setting "
                "applies. Write the same `ack` into both mirror.toml"
            )
        return ". Also, ".join(reasons)

    async def refuse_swap(self) -> None:
        """Ask the peer whether it could become primary, and raise Refused if it could not or does not answer.

        It could not if its file system takes no changes, or the arbiter would not grant its claim. Nothing is raised if
        no peer is connected. Whether this node reaches the arbiter is ignored.
        """
        if not await self._ask():
            raise PEER_DOES_NOT_SAY.error(peer=self._peer)
        if self.is_peer_replica_unwritable:
            raise PEER_TAKES_NO_CHANGES.error(peer=self._peer)
        if self.peer_fault:
            raise PEER_LACKS_ARBITER.error(cause=self.peer_fault)

    async def refuse_stop(self) -> None:
        """Raise Refused if the peer reports a fault with the arbiter, so that as primary it could not go on alone.

        The peer is asked for a fresh report first, unless its arbiter is `operator`.
        """
        if self.peer_arbiter != _OPERATOR:
            await self._ask()
        if self.peer_fault:
            raise PRIMARY_NEEDS_THIS_NODE.error(cause=self.peer_fault)

    async def refuse_if_arbiter_is_silent(self) -> None:
        """Raise Refused if the register cannot be read. A promotion that accepts a loss must not wait for it.

        Otherwise: 1. a person gives that request behind a cut cable, and the command fails; 2. the cable is repaired,
        the forced claim arrives, and the healthy primary has to step down.
        """
        if await self.read() is None and self._fault:
            raise PROMOTION_WITHOUT_ARBITER.error(fault=self._fault)

    async def refuse_empty_content(self) -> None:
        """Raise Refused if this replica is empty, while the peer has files or cannot be asked."""
        if await asyncio.to_thread(has_files, self._agent.config, self._agent.folder):
            return
        with suppress(TimeoutError):  # The peer may have started a moment ago.
            async with asyncio.timeout(_CONNECT_S):
                while not self.peer_arbiter:  # noqa: ASYNC110 - no event reports the peer's first message
                    await asyncio.sleep(_POLL_S)
        if not (await self._ask() and self.peer_arbiter):
            peer_state, step = "does not answer. It may have files", "Start the mirror there, and try again"
        elif self._current_peer_report.has_files:
            peer_state, step = "has files", "Promote that node instead"
        else:
            return
        raise REPLICA_IS_EMPTY.error(peer=self._peer, found=peer_state, remedy=step)

    def refuse_promotion(self) -> None:
        """Raise Refused if this replica may lack writes of the peer, and this node's arbiter cannot know that."""
        config, record = self._agent.config, self._agent.core.record
        peer_served_last = any(entry.node == config.other for entry in record.history[-1:])
        if cause := (peer_served_last and self._doubt_by_settings()) or self._doubt_by_arbiters(peer_served_last):
            kind = MODULE_REPLICA_MAY_BE_STALE if self._is_of_module else REPLICA_MAY_BE_STALE
            raise kind.error(cause=cause, peer=self._peer, accept=Accept.STALE.word)

    def _doubt_by_settings(self) -> str:
        """Return why the peer's settings may have left this replica stale, or "" if they cannot have.

        The causes: the peer had a weaker `ack`, or only this node has the arbiter `operator`.

        After a restart this goes unnoticed until the peer sends its settings again.
        """
        config, arbiter, ack = self._agent.config, self._heard.arbiter or _OPERATOR, self._heard.ack
        if ack in _STRONGEST_FIRST[_STRONGEST_FIRST.index(AckMode(config.ack)) + 1 :] and not self._is_of_module:
            return f"{self._peer} was primary with ack {ack}, not {config.ack}. Its last writes may be missing here"
        if config.arbiter == _OPERATOR != arbiter:
            return f"{self._peer} may have gone on alone: it asks the tiebreaker {arbiter}, and this node does not"
        return ""

    def _doubt_by_arbiters(self, peer_served_last: bool) -> str:
        """Return why this replica may be stale after a change to `operator` or back to a former arbiter; otherwise "".

        `peer_served_last` says that the peer was the last primary in this node's history. The register of such an
        arbiter names this replica, whatever the peer has done meanwhile. A new arbiter denies the claim itself.
        """
        arbiter, peer_hello, own_generation = (
            self._agent.config.arbiter,
            self._agent.peer.hello,
            self._agent.core.record.generation,
        )
        former = self.former_arbiters.left_at(own_generation)
        if arbiter == _OPERATOR:  # If the peer is heard, the core judges by its `Hello`.
            is_in_doubt = bool(former) and peer_hello is None
        else:
            is_in_doubt = arbiter in former and (
                peer_hello is None or (peer_served_last and peer_hello.generation != own_generation)
            )
        return f"{self._peer} may have gone on alone while the nodes asked another arbiter" if is_in_doubt else ""


def has_files(config: MirrorConfig, folder: Path) -> bool:
    """Return whether this node's replica has more than folders, lost+found and excluded files. True if it cannot be
    read.

    An empty replica that becomes a mirror's first content erases the peer's files.
    """
    try:
        return any(_has_files(backing(folder, directory), directory.exclude) for directory in config.directories)
    except OSError:
        return True


def _has_files(top: Path, excluded: tuple[str, ...]) -> bool:
    """Return whether `top` holds anything but directories, lost+found and the `excluded` patterns."""
    folders = [Path()]
    while folders:
        below = folders.pop()
        with os.scandir(top / below) as entries:
            for entry in entries:
                path = below / entry.name
                if path == Path("lost+found") or excludes(excluded, bytes(path)):
                    continue
                if not entry.is_dir(follow_symlinks=False):
                    return True
                folders.append(path)
    return False
