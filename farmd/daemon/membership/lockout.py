# SPDX-License-Identifier: Apache-2.0
"""Keeps a server that was removed or replaced from serving beside its cluster when it is switched on again.

Such a server still has its files, but hears nobody, because the others have new keys. In a farm of two, a server that
hears nobody goes on alone. So it first asks its peer for the peer's certificate authority. Each removal makes a new
authority, so a newer one means that this server is out. If the peer is off, `BootConsent` decides.

A server that is out leaves by itself, and remembers that: no restart or boot brings it back.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.members import NODE_REMOVED, WAITS_AFTER_BOOT
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import has_tiebreaker
from farmd.cluster.engine.settings.key_file import read_key_file
from farmd.config.farm.values import FarmConfig, Member, Profile
from farmd.control.joining import caller
from farmd.control.joining.certificates import is_later_authority
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import AUTHORITY
from farmd.daemon.membership.boot_consent import BootConsent
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.cluster.nodes import SILENT

_POLL_S = 1.0
_CALM_S = 5.0
_ANSWER_S = 1.5
_ASKED = 2
_REKEYING_S = 60.0
"""In the middle of a change of keys, a member that has just started may need some time to get the newest authority."""


class Lockout(Controller):
    """Finds out whether this server was removed from the cluster."""

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.name = "lockout"
        self._config, self._engine = config, engine
        self.every_s = _POLL_S if len(config.members) == 2 else _CALM_S  # With more, no server goes on alone.
        self.leave: Callable[[], None] = lambda: None
        """Takes this node out of service. It is called at each step that finds it removed."""
        self._is_out = False
        self._in_at_s = time.monotonic()
        """When this node last counted as a member."""
        self._known = asyncio.Event()
        goes_by_gateway = config.profile is Profile.AVAILABLE and not has_tiebreaker(config)
        self._consent = BootConsent(config.state_dir) if goes_by_gateway else None

    @property
    def is_needed(self) -> bool:
        """Whether this node was removed, which the next farmd must record and report."""
        return self._is_out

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
        is_rekeying = _is_rekeying(self._config)  # First: the change's last step may come while this node asks.
        await self._check_removed(is_rekeying=is_rekeying)
        self._known.set()
        if not self._is_out:
            self._in_at_s = time.monotonic()
        elif not is_rekeying or time.monotonic() - self._in_at_s > _REKEYING_S:
            self.leave()
        return StepResult()

    async def _check_removed(self, *, is_rekeying: bool) -> None:
        """Find out whether this node was removed from the cluster. If no other node answers, the last result stands."""
        report, me = await self._engine.report(), self._config.me
        heard = {peer.id for peer in report.peers if peer.state not in SILENT} - {me.id}
        # The nodes that this one hears may have been removed, too.
        silent = [member for member in self._config.members if member != me and member.id not in heard]
        if heard and (not silent or is_rekeying):
            self._is_out = False
            self._update_consent(report, meets_peer=True)
            return
        answers = await _ask_for_authorities(self._config, silent)
        is_out = self._is_out if set(answers) == {None} else True in answers
        if is_out and not self._is_out:
            self._emit("cluster.locked-out", NODE_REMOVED().text)
        self._is_out = is_out
        self._update_consent(report, meets_peer=bool(heard) or False in answers)

    def _update_consent(self, report: EngineReport, *, meets_peer: bool) -> None:
        """Record whether this node may serve alone after a boot; never if it was removed from the cluster.

        `meets_peer` says that the other node has answered, and the engine's `report` whether this node has a lease.
        Does nothing unless the gateway decides who serves alone.
        """
        if self._consent is not None and self._is_out:
            self._consent.revoke()
        elif self._consent is not None:
            self._consent.observe(meets_peer=meets_peer, has_lease=report.has_lease)


class RemovalWatch(Controller):
    """On a node that has left: finds out whether it was removed from the cluster since, and remembers that."""

    name = "lockout"
    tolerates = (OSError,)

    def __init__(self, config: FarmConfig, on_removed: Callable[[], None]) -> None:
        """`on_removed` is called once this farmd knows of the removal, and again if it raises OSError."""
        super().__init__()
        self._config, self._archive = config, RevisionArchive(config.state_dir)
        self.is_removed = self._archive.is_removed(config.path)
        self._on_removed = on_removed
        self._in_at_s = time.monotonic()

    @property
    def is_needed(self) -> bool:
        """Whether this node was removed, which farmd goes on reporting."""
        return self.is_removed

    async def step(self) -> StepResult:
        """Ask the other nodes, until one of them shows that this node was removed."""
        config = self._config
        if not self.is_removed:
            is_rekeying = _is_rekeying(config)  # First: the change's last step may come while this node asks.
            answers = await _ask_for_authorities(config, [member for member in config.members if member != config.me])
            if True not in answers:
                self._in_at_s = time.monotonic()
                return StepResult(again_s=2 * _POLL_S)
            if is_rekeying and time.monotonic() - self._in_at_s < _REKEYING_S:
                return StepResult(again_s=2 * _POLL_S)
            self.is_removed = True
        self._on_removed()
        await asyncio.to_thread(self._archive.record_removed, config.path)
        return StepResult()

    async def show(self) -> ControllerStatus:
        """Report that this node was removed from the cluster."""
        return ControllerStatus(findings=[NODE_REMOVED()] if self.is_removed else [])


def _is_rekeying(config: FarmConfig) -> bool:
    with suppress(FarmError):
        return len(read_key_file(config.key_file).keys) > 1
    return False


async def _ask_for_authorities(config: FarmConfig, members: Sequence[Member]) -> list[bool | None]:
    """Return the result of `_has_newer_authority` for some of `members`."""
    asked = random.sample(members, min(len(members), _ASKED))  # farmd has few threads.
    return await asyncio.gather(*(asyncio.to_thread(_has_newer_authority, config, member) for member in asked))


def _has_newer_authority(config: FarmConfig, member: Member) -> bool | None:
    """Return whether `member` has a newer certificate authority than this node, which means this node was removed.

    Returns None if `member` does not answer, or the cluster has no authority.
    """
    for address in member.addresses:
        with suppress(FarmError, OSError, ValueError):
            peer_authority, _ = caller.ask_authority(str(address), _ANSWER_S)
            return is_later_authority(peer_authority, (config.path.parent / AUTHORITY).read_text())
    return None
