# SPDX-License-Identifier: Apache-2.0
"""Follows both nodes and the arbiter to new addresses while the agent runs, and checks that the register is not lost.

If the nodes asked different arbiters, both nodes could become primary. So the secondary changes to the new arbiter
first, and notifies the primary. Then the primary changes, too, and claims the new register
(`farmd.mirror.protocol.claims.rewrite_register`).
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import ConfigError, FarmError, reason_and_file
from farmd.base.findings.catalogue.agent import ARBITER_NOT_CHANGED
from farmd.base.phrases import listed
from farmd.config.mirror.reader import MirrorConfig, as_data, load
from farmd.mirror.node.agent import Agent
from farmd.mirror.node.arbitration import arbiters
from farmd.mirror.protocol.acks import AckGate, AckMode
from farmd.mirror.protocol.events import ChangedToOperator, RegisterRead
from farmd.mirror.protocol.state import MirrorPhase, PeerSync
from farmd.model.mirror.generation import BLANK

_POLL_S = 2.0
_READ_S = 10.0
"""Seconds between two readings of the register, while it holds this node's generation. Else `_POLL_S` applies."""
_WRONG_FILE = "this node runs with its old settings, and would not start again"
_NOT_REPORTED = ("arbiter", "freeze_s", "rate_bytes_s", "slowdown")
"""`arbiter` is reported separately. No failover depends on the others."""
_NOT_PRIMARY = (MirrorPhase.WAITING, MirrorPhase.CLAIMING, MirrorPhase.TARGET, MirrorPhase.SECONDARY)


class AddressMonitor:
    """Reads the node's `mirror.toml` every two seconds, and makes the agent use its addresses, timers and `ack`.

    Each time it also has `FailoverCheck` send this node's faults to the peer.
    It has the register read when that is due, but only while the peer is connected or this node goes on alone.
    """

    def __init__(self, agent: Agent, folder: Path) -> None:
        self._agent, self._folder = agent, folder
        self._read_at_s = 0.0
        self._read_generation = BLANK
        """The generation that the register held at the last reading."""

    async def run(self) -> None:
        """Apply changes of `mirror.toml` every two seconds, until cancelled."""
        while True:
            with contextlib.suppress(OSError, FarmError):
                await self._poll()
            await asyncio.sleep(_POLL_S)

    async def _poll(self) -> None:
        """Reload `mirror.toml`, apply its changes, report this node's faults to the peer, and read
        the register if due.
        """
        agent = self._agent
        try:
            new = await asyncio.to_thread(load, self._folder)
        except (OSError, FarmError) as error:
            cause = str(error.problems[0]) if isinstance(error, ConfigError) else reason_and_file(error)
            agent.failover.file_fault = f"{_WRONG_FILE}: {cause.rstrip('.')}"
        else:
            with contextlib.suppress(OSError, FarmError):
                await self._follow_addresses(new)
            if new.ack != agent.config.ack:
                await agent.primary.set_ack_mode(AckMode(new.ack))
                agent.config = replace(agent.config, ack=new.ack)
            agent.failover.file_fault = self._unapplied_edit_warning(new)
        agent.failover.notify_peer()
        generation = agent.core.record.generation
        if agent.config.arbiter == "operator" and agent.failover.former_arbiters.left_at(generation):
            agent.post(ChangedToOperator(generation))
        if agent.peer.control is not None or self._is_alone():
            await self._read_if_due()

    def _is_alone(self) -> bool:
        """Return whether this node is a primary that acknowledges writes without a connected peer."""
        return self._agent.peer.control is None and self._agent.core.status().gate is AckGate.ALONE

    def _unapplied_edit_warning(self, new: MirrorConfig) -> str:
        """Return a warning if `new` has an edit that matters for a failover but is not in effect yet; otherwise ""."""
        now = self._agent.config
        if new == now or now.has_module(self._folder):
            return ""
        if new.arbiter != now.arbiter and not (self._agent.failure and self._agent.failure.kind is ARBITER_NOT_CHANGED):
            return (
                f"mirror.toml names the tiebreaker {new.arbiter}, but this node still asks {now.arbiter}. "
                f"It changes when node {now.other} is in sync, and has the same `arbiter` in its file"
            )
        old = as_data(now)
        if keys := [key for key, value in as_data(new).items() if value != old[key] and key not in _NOT_REPORTED]:
            return (
                f"mirror.toml has changed in {listed(keys)}, but this node runs as before until you stop and start it. "
                "Do that now, or take the edit back: it may keep this node from starting after a crash"
            )
        return ""

    def _may_change_to(self, arbiter: str) -> bool:
        """Return whether this node can switch to `arbiter` now without risking two primaries."""
        now, has_peer_changed = self._agent.core.status(), self._agent.failover.peer_arbiter == arbiter
        if now.phase in _NOT_PRIMARY:
            return True
        if now.record.claim is not None:  # The old arbiter may never answer. The new one gets the claim instead.
            return has_peer_changed and now.peer_sync in (PeerSync.SENT, PeerSync.SYNCED)
        # A primary that went on alone may also change its arbiter: the old register denies each claim of the peer.
        return has_peer_changed or self._is_alone()

    async def _follow_addresses(self, new: MirrorConfig) -> None:
        """Apply the listen address, peer address, timeouts and, once it is safe, the arbiter of the `new` settings."""
        agent = self._agent
        if new.listen != agent.config.listen:
            with contextlib.suppress(OSError):  # The server may not have the address yet.
                await agent.peer.move(new.listen)
        agent.config = agent.peer.config = replace(agent.config, listen=agent.peer.config.listen, peer=new.peer)
        timers = replace(agent.config, standby_timeout_s=new.standby_timeout_s, disk_timeout_s=new.disk_timeout_s)
        if timers != agent.config:
            agent.config = timers
            await agent.primary.limit_stall(timers.stall_s)
        now, wanted = agent.core.status(), new.arbiter
        if wanted != agent.config.arbiter and self._may_change_to(wanted):
            changed = replace(agent.config, arbiter=wanted)
            try:
                agent.arbiter = arbiters.make(changed, agent.folder, agent.files.keys)
            except (OSError, FarmError) as error:
                agent.failure = ARBITER_NOT_CHANGED(cause=reason_and_file(error))
                return
            agent.failover.former_arbiters.set_current(wanted, now.record.generation)
            # Change the setting only after `make` has succeeded: a primary that hears of it changes its arbiter, too.
            agent.config = changed
            self._read_at_s = 0.0
            agent.clear_failure(ARBITER_NOT_CHANGED)
            if agent.questions.error_while_claiming() is not None:
                agent.failure = None  # It was about the old arbiter.
            if now.record.consistent:
                agent.arbiter.note_own_generation(now.record.generation)
            agent.core.arbiter_changed(wanted == "operator")

    async def _read_if_due(self) -> None:
        """Read the register at the arbiter, if `_READ_S` has passed or the last reading lacked this node's generation.

        The state machine gets the reading only if the peer uses the same arbiter, or this node is primary alone.
        """
        agent = self._agent
        if time.monotonic() < self._read_at_s and self._read_generation == agent.core.record.generation:
            return
        # If the register lacks this node's generation, a primary's core counts the register as lost and claims it
        # again. That is safe only if the peer asks the same arbiter, or this node is alone. In other cases the core
        # does not get the reading.
        may_notify_core = self._is_alone() or agent.failover.peer_arbiter == agent.config.arbiter
        self._read_at_s = 0.0
        if (register := await agent.failover.read()) is None:
            return
        self._read_generation, self._read_at_s = register.generation, time.monotonic() + _READ_S
        if may_notify_core:
            agent.post(RegisterRead(register))
