# SPDX-License-Identifier: Apache-2.0
"""Keeps a server that was removed or replaced from serving beside its cluster when it is switched on again.

Such a server still has its files, but hears nobody, because the others have new keys. In a farm of two, a server that
hears nobody goes on alone. So it first asks its peer for the peer's certificate authority. Each removal makes a new
authority, so a newer one means that this server is out. If the peer is off, `BootConsent` decides.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import has_tiebreaker
from farmd.config.farm.values import FarmConfig, Member, Profile
from farmd.daemon.membership.boot_consent import BootConsent
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.findings.catalogue.members import NODE_REMOVED, WAITS_AFTER_BOOT
from farmd.joining import caller
from farmd.joining.certificates import is_later_authority
from farmd.model.cluster.nodes import SILENT
from farmd.revisions.files import AUTHORITY

_POLL_S = 1.0
_CALM_S = 5.0
_ANSWER_S = 1.5
_ASKED = 2


class Lockout(Controller):
    """Finds out whether this server was removed from the cluster."""

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.name = "lockout"
        self._config, self._engine = config, engine
        self.every_s = _POLL_S if len(config.members) == 2 else _CALM_S  # With more, no server goes on alone.
        self._is_out = False
        self._known = asyncio.Event()
        goes_by_gateway = config.profile is Profile.AVAILABLE and not has_tiebreaker(config)
        self._consent = BootConsent(config.state_dir) if goes_by_gateway else None

    async def may_be_alone(self) -> bool:
        """Return whether this node may serve without its peer: it was not removed, and does not wait after a boot.

        After farmd's start, waits for the first check.
        """
        await self._known.wait()
        return not self._is_out and not self._waits

    @property
    def _waits(self) -> bool:
        """Whether this node has booted and must meet its peer before it may serve alone."""
        return self._consent is not None and not self._consent.is_given

    async def show(self) -> ControllerStatus:
        """Report that this node was removed from the cluster, or that it waits for its peer after a boot."""
        if self._waits and self._known.is_set() and not self._is_out:
            others = [member.name for member in self._config.members if member != self._config.me]
            return ControllerStatus(findings=[WAITS_AFTER_BOOT(me=self._config.me.name, others=others)])
        return ControllerStatus(findings=[NODE_REMOVED()] if self._is_out else [])

    async def step(self) -> StepResult:
        """Check whether this node was removed from the cluster, unless it is the only node."""
        if len(self._config.members) == 1:
            return StepResult(again_s=UNTIL_WOKEN)
        await self._check_removed()
        self._known.set()
        return StepResult()

    async def _check_removed(self) -> None:
        """Find out whether this node was removed from the cluster. If no other node answers, the last result stands."""
        report, me = await self._engine.report(), self._config.me
        if any(peer.id != me.id and peer.state not in SILENT for peer in report.peers):
            self._is_out = False
            self._update_consent(report, meets_peer=True)
            return
        others = [member for member in self._config.members if member != me]
        others = random.sample(others, min(len(others), _ASKED))  # farmd has few threads.
        answers = await asyncio.gather(*(asyncio.to_thread(self._has_newer_authority, member) for member in others))
        is_out = self._is_out if set(answers) == {None} else True in answers
        if is_out and not self._is_out:
            self._emit("cluster.locked-out", NODE_REMOVED().text)
        self._is_out = is_out
        self._update_consent(report, meets_peer=False in answers)

    def _update_consent(self, report: EngineReport, *, meets_peer: bool) -> None:
        """Record whether this node may serve alone after a boot; never if it was removed from the cluster.

        `meets_peer` says that the other node has answered, and the engine's `report` whether this node has a lease.
        Does nothing unless the gateway decides who serves alone.
        """
        if self._consent is not None and self._is_out:
            self._consent.revoke()
        elif self._consent is not None:
            self._consent.observe(meets_peer=meets_peer, has_lease=report.has_lease)

    def _has_newer_authority(self, member: Member) -> bool | None:
        """Return whether `member` has a newer certificate authority than this node, which means this node was removed.

        Returns None if `member` does not answer, or the cluster has no authority.
        """
        for address in member.addresses:
            with suppress(FarmError, OSError, ValueError):
                peer_authority, _ = caller.ask_authority(str(address), _ANSWER_S)
                return is_later_authority(peer_authority, (self._config.path.parent / AUTHORITY).read_text())
        return None
