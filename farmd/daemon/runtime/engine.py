# SPDX-License-Identifier: Apache-2.0
"""Keeps one engine running and the line to it open.

An engine that already runs is taken over as it is. It outlives its daemon, so restarting farmd loses no packet. After
an upgrade, a new engine succeeds the old one (`farmd.cluster.engine.succession`).

An engine is asked to leave the farm and is replaced if its `fingerprint` differs, if farmd cannot understand it, if no
successor fills new maps, or if it waits in vain to found the farm. Other changes of configuration come into force by a
view.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from farmd import __version__
from farmd.base.errors import DaemonUnreachable, FarmError, KernelError, TimedOut, reason, writing
from farmd.base.findings.catalogue.members import BALLOTS_NOT_RAISED, QUORUM_IS_THERE
from farmd.base.net.rpc import Line
from farmd.base.shared import SharedAnswer
from farmd.base.waiting import is_set_within
from farmd.cluster.engine import calls
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import UNWRITTEN
from farmd.cluster.engine.settings.fingerprint import fingerprint
from farmd.cluster.engine.succession import LOAD_S
from farmd.cluster.protocol.values.binary import read_voter_set, voter_set_text
from farmd.cluster.protocol.values.requests import Leave
from farmd.config.farm.values import FarmConfig
from farmd.control.revisions import folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.daemon.runtime.configs import LocalConfigs
from farmd.daemon.runtime.controller import EmitEvent
from farmd.daemon.runtime.engine_client import EngineClient
from farmd.daemon.runtime.process import KeptProcess, ProcessEvent
from farmd.host.launch import LastingProcess, Launcher, reap
from farmd.model.cluster.bitmaps import CLOSED
from farmd.model.cluster.buckets import NO_OWNERS
from farmd.model.cluster.nodes import ENGINE, MAX_NODES
from farmd.model.cluster.view import NO_BALLOT, VoterSet, voter_set_of_one
from farmd.model.runtime.events import EventType
from farmd.registers.voter_disk import VoterDisk

UNIT = "farm-engine.service"
_RESTART_PAUSE_S = 1.0
_QUICK_TRIES = 3
"""So many engines may follow each other at once, because clients wait. On average they are `_RESTART_PAUSE_S` apart."""
_REPLACE_TIMEOUT_S = 10.0
_SUCCESSOR_S = 5.0
"""Seconds to wait for the answer of an engine that has succeeded another."""
_FIRST_S = 3.0
"""Seconds after farmd's start for which questions wait until the engine is found. Usually it runs already."""


class EngineSupervisor(EngineClient):
    """Starts and replaces the engine process. `report` and `ask` go to the engine that runs now."""

    def __init__(
        self,
        configs: LocalConfigs,
        config: FarmConfig,
        on_event: Callable[[dict[str, Any]], None],
        emit: EmitEvent,
        launcher: Launcher,
        *,
        maps_are_new: bool = False,
        before_voter_set: Callable[[str | None, str], Awaitable[bool]] | None = None,
    ) -> None:
        """Prepare to keep the engine running. `config` is that of `configs.current`, with the interfaces filled in.

        `on_event` gets the engine's events. `maps_are_new` says that the filter's maps were just made anew, so that a
        running engine needs a successor. `before_voter_set` gets the old and the new voter set before each write, and
        delays the write by returning False.
        """
        self._configs = configs
        self._config = config
        self._process = KeptProcess(
            ENGINE,
            self._config.engine_socket,
            LastingProcess(UNIT, "farmd.cluster.engine.process", ("--config", str(self._config.path))),
            launcher,
            self._on_engine_event,
            self._emit_process,
            "Try again in a second; if this persists, see `journalctl -u farm-engine`",
            slack=config.timing.slack,
        )
        self._on_event = on_event
        self._emit = emit
        self._maps_are_new = maps_are_new
        self._has_renewed = False
        """Whether farmd has tried to replace an engine of another release. One try is enough: if the installed files
        are newer than this farmd, so is every successor.
        """
        self._is_first_engine = True
        """False once this farmd has replaced an engine. The next reads farm.toml itself, and may find a later edit."""
        self._link: Line | None = None
        self._whole_answer: calls.VersionedReport | None = None
        """The engine's last report that had the view and the bitmaps."""
        self._first_engine_in_use = asyncio.Event()
        """Set when farmd has taken its first engine into use."""
        self._waits_until_s = time.monotonic() + _FIRST_S
        self._writing: asyncio.Task[None] | None = None
        self._disk = asyncio.Lock()
        self._not_kept = ""
        """Why the last write of the voter set failed. farmd tries again each second, but logs each cause once."""
        self.glance = SharedAnswer(self.report, 0.0).get
        """`report`, with one answer shared by simultaneous callers: dozens of modules ask twice a second."""
        self.before_voter_set = before_voter_set
        """Called with the old and the new voter set before the new voter set is written. False: do not write it yet."""
        self._ended_by_command: Line | None = None
        self.leaving = False
        """Set before asking for a planned leave, so that the engine is not started again when it ends."""

    async def run(self) -> None:
        """Keep an engine running and connected until it leaves the cluster on request."""
        try:
            with suppress(FarmError):  # `try_to_start` reports a socket that cannot be used.
                await self._process.emit_if_missed()
            tries_s = deque[float](maxlen=_QUICK_TRIES)
            while not self.leaving:
                tries_s.append(time.monotonic())
                link = await self._process.try_to_start()
                if link is None:
                    await asyncio.to_thread(self._undo_edit)
                    await asyncio.sleep(_RESTART_PAUSE_S)
                elif await self._take_over(link):
                    self._link = link
                    self._first_engine_in_use.set()
                    self._writing = asyncio.create_task(self._keep_voter_set(), name="voter set")
                    await link.lost.wait()
                    self._link = None
                    await reap(link.pid)
                    if link is self._ended_by_command:
                        command = f"somebody ran `farmctl undrain {self._config.me.name} --alone`"
                        self._emit(
                            EventType.ENGINE_ORDERED,
                            f"{command}, so a new engine starts, and open connections are reset",
                        )
                    elif not self.leaving:
                        self._emit(EventType.ENGINE_LOST, "the membership engine ended; starting another")
                if len(tries_s) == _QUICK_TRIES and not self.leaving:
                    await asyncio.sleep(tries_s[0] + _QUICK_TRIES * _RESTART_PAUSE_S - time.monotonic())
        finally:
            self._process.hang_up()

    async def ask(self, what: str, **arguments: Any) -> dict[str, Any]:
        """Send the call `what` to the running engine, and return its answer (see `Line.ask`).

        Raises:
            DaemonUnreachable: no engine runs now.
        """
        return await (await self._require_link()).ask(what, **arguments)

    async def report(self) -> EngineReport:
        """Return the engine's report, padded or cut to as many groups as our configuration has."""
        report = await self._fetch_report(await self._require_link())
        view, groups = report.view, len(self._config.groups)
        if view is None or self.goes_by_our_config(report):
            return report
        # Another configuration is in force: we do not have it, or are about to start again with it.
        weights, owners = view.weights + (bytes(MAX_NODES),) * groups, view.owners + (NO_OWNERS,) * groups
        view = replace(view, weights=weights[:groups], owners=owners[:groups])
        return replace(report, view=view, bitmaps=(report.bitmaps + (CLOSED,) * groups)[:groups])

    async def _fetch_report(self, link: Line) -> EngineReport:
        """Fetch the report of the engine at `link`, and complete it with the maps that have not changed."""
        known = self._whole_answer
        answer = await calls.GetReport(known.maps if known else 0).send(link.ask)
        if known and known.maps and answer.maps == known.maps:
            return replace(answer.report, view=known.report.view, bitmaps=known.report.bitmaps)
        self._whole_answer = answer
        return answer.report

    def goes_by_our_config(self, report: EngineReport) -> bool:
        """Return whether the view in `report` uses our configuration, so that its group numbers are ours.

        True without a view.
        """
        return report.view is None or report.view.config_id == self._configs.current.id

    def _emit_process(self, event: ProcessEvent) -> None:
        if event.kind == "started":
            self._maps_are_new = False  # A new engine has opened the present maps.
        self._emit(f"engine.{event.kind}", event.text)

    def _on_engine_event(self, event: dict[str, Any]) -> None:
        """Handle an `event` from the engine: write the voter set if it asks for that, or else pass the event on."""
        if event["type"] == UNWRITTEN:
            self._writing = asyncio.create_task(self._keep_voter_set(), name="voter set")
        else:
            self._on_event(event)

    async def _keep_voter_set(self) -> None:
        """Write each new voter set to disk for which the engine waits, retrying until that has succeeded.

        Meanwhile the engine serves by its present view.
        """
        async with self._disk:
            with suppress(FarmError):  # The engine is gone; the next one asks again.
                while (text := await self.call(calls.GetUnwritten())) is not None:
                    try:
                        await self._write_voter_set(text)
                    except (OSError, RuntimeError):  # Out of descriptors or threads.
                        await asyncio.sleep(_RESTART_PAUSE_S)

    async def _write_voter_set(self, text: str) -> None:
        """Write the voter set `text` to the disk, and confirm that to the engine.

        If it must wait or fails, pause and return without a confirmation. Only a first voter set is confirmed even
        though it could not be written.
        """
        if self.before_voter_set is not None and not await self.before_voter_set(self._configs.store.voter_set(), text):
            await asyncio.sleep(_RESTART_PAUSE_S)
            return
        try:
            await asyncio.to_thread(self._configs.store.write_voter_set, text)
        except OSError as error:
            if self._configs.store.has_voter_set:
                cause = f"the new list of voters cannot be written, so this node keeps the old one: {reason(error)}"
                if cause != self._not_kept:
                    self._not_kept = cause
                    self._emit("voters.not-kept", cause)
                await asyncio.sleep(_RESTART_PAUSE_S)
                return
            # No older set is on disk, so a restart would begin as this start did. Serving matters more than saving.
            self._emit("voters.not-kept", f"the list of voters is kept in memory only: {reason(error)}")
        self._not_kept = ""
        await self.call(calls.ConfirmWritten(text))

    async def refuse_with_quorum(self) -> None:
        """Raise Refused if this node serves with a majority of the voters, so that it need not go on alone."""
        self._refuse_with_quorum(await self.report(), await asyncio.to_thread(self._stored_voter_set))

    def _refuse_with_quorum(self, report: EngineReport, voter_set: VoterSet) -> None:
        if report.has_lease and voter_set.quorum({self._config.me.id, *report.heard}):
            raise QUORUM_IS_THERE.error(me=self._config.me.name)

    def _stored_voter_set(self) -> VoterSet:
        stored = self._configs.store.voter_set()
        return VoterSet(NO_BALLOT, (self._config.voters,)) if stored is None else read_voter_set(stored)

    async def go_on_alone(self) -> None:
        """Make this node the only voter, for the case that the other voters are lost for good.

        In a farm of two the node may serve already, by the tiebreaker's vote or the gateway's word; its clients then
        notice nothing. Otherwise the engine is ended, and the next engine begins with the new voter set. Raises Refused
        if there is a majority, KernelError if the voter set cannot be written.
        """
        link = await self._require_link()
        report, me = await self._fetch_report(link), self._config.me
        serves = report.has_lease
        async with self._disk:
            voter_set = self._stored_voter_set()
            self._refuse_with_quorum(report, voter_set)
            latest = voter_set.since if report.view is None else max(voter_set.since, report.view.ballot)
            with writing(self._config.state_dir, "Make room on its disk"):
                try:
                    await asyncio.to_thread(VoterDisk(self._config.state_dir / "registers").raise_ballots)
                except ValueError as error:
                    raise BALLOTS_NOT_RAISED.error(cause=str(error)) from error
                text = voter_set_text(voter_set_of_one(me.id, latest))
                await asyncio.to_thread(self._configs.store.write_voter_set, text)
            if serves:
                await calls.ConfirmWritten(text).send(link.ask)
                return
        self._ended_by_command = link
        link.end()

    async def _require_link(self) -> Line:
        """Return the connection to the running engine. Raises DaemonUnreachable if none runs.

        Just after farmd's start, waits until the engine has been found.
        """
        await is_set_within(self._first_engine_in_use, max(0.0, self._waits_until_s - time.monotonic()))
        if self._link is None:
            raise self._process.not_running_error()
        return self._link

    async def offer(self, link: Line | None = None) -> None:
        """Offer the configuration in the present farm.toml to the engine at `link`, by default the running engine.

        If the engine cannot use it, an event says so, and the engine serves on with the old one.
        """
        link = link or await self._require_link()
        try:
            await self._configs.offer().send(link.ask)
        except KernelError as error:
            self._emit("config.refused", f"farm.toml cannot come into force: {error}")
            await self._configs.offer(newest=False).send(link.ask)

    def _undo_edit(self) -> None:
        """Restore farm.toml from the archive if it was edited, since farmd read it, so that no engine can start with
        it.

        A new engine reads the file itself. Edits that do not change the engine's fingerprint, its port or this node's
        entry stay. Errors are ignored.
        """
        with suppress(FarmError, OSError):
            on_disk, ours = KeyedConfig.load(self._config.path).config, self._configs.newest.config
            if (fingerprint(on_disk), on_disk.port, on_disk.me) == (fingerprint(ours), ours.port, ours.me):
                return  # No edit keeps the engine from starting.
        with suppress(FarmError, OSError):  # The engine may have failed for want of descriptors, or of a disk.
            if edit := folder.go_back(self._config.path, RevisionArchive(self._config.state_dir)):
                self._emit("configuration.edited", f"the engine cannot start with the edited farm.toml: {edit}")

    async def _take_over(self, link: Line) -> bool:
        """Take the engine at `link` into use and return True, if it runs with our configuration and release.

        Otherwise have it replaced and return False, so that the caller looks for an engine again.
        """
        try:
            answer = await calls.GetReport().send(link.ask)
            report = answer.report
            reason = "the engine runs with another configuration"
            if self._is_first_engine and waits_in_vain(report, self._configs.newest.config):
                reason = "the new cluster waits for a node that farm.toml no longer names"
            elif report.fingerprint == fingerprint(self._configs.newest.config):
                if not self._maps_are_new:
                    if await self._renew(link, answer.version):
                        return False
                    await self.offer(link)
                    await self._send_places(link)
                    return True
                reason = "the filter's maps are new"
                if await self._hand_over(link):
                    return False
            else:
                await asyncio.to_thread(self._undo_edit)
        except TimedOut:
            await asyncio.sleep(_RESTART_PAUSE_S)  # The server is busy. An engine that hangs is ended by `KeptProcess`.
            return False
        except (FarmError, KeyError, TypeError, ValueError) as error:
            reason = f"farmd cannot talk to this version of the engine ({error})"
        self._maps_are_new = False  # The next engine opens the present maps.
        self._is_first_engine = False
        self._emit("engine.replaced", f"{reason}: this engine leaves the cluster, and a new engine joins")
        with suppress(FarmError):
            await calls.RequestView(Leave()).send(link.ask)
        if not await is_set_within(link.lost, _REPLACE_TIMEOUT_S * self._config.timing.slack):
            link.end()
            await link.lost.wait()
        return False

    @property
    def vips_at(self) -> bytes | None:
        """The MAC address where neighbours find the VIPs; None if that is each node's own, or a balancer's."""
        return self._config.shared_mac if self._config.filters else None

    async def move(self, virtual_mac: bytes) -> None:
        """Have the engine announce the VIPs at another virtual MAC."""
        self._config = replace(self._config, virtual_mac=virtual_mac)
        await self._send_places(await self._require_link())

    async def _send_places(self, link: Line) -> None:
        if self._config.filters:
            mac = self._config.shared_mac or b""
            await calls.SetVips(self._config.shared_vips, self._config.interfaces, mac).send(link.ask)

    async def _renew(self, link: Line, version: str | None) -> bool:
        """Replace the engine at `link` by a successor if its `version` differs from farmd's. Return True if that
        worked.

        False means that the engine serves on: it is of this release, no successor took over, or this farmd has tried
        once already.
        """
        if version == __version__ or self._has_renewed:
            return False
        self._has_renewed = True
        return await self._hand_over(link)

    async def _hand_over(self, link: Line) -> bool:
        """Have a new engine succeed the one at `link`, unnoticed by the cluster. Return whether that worked."""
        self._link = link  # The old engine answers until the new engine has taken its place.
        try:
            await calls.StartSuccessor(os.environ.get("PYTHONPATH", "")).send(link.ask, within_s=2 * LOAD_S)
        except DaemonUnreachable:
            await reap(link.pid)
            self._maps_are_new = False
            self._emit("engine.succeeded", "another engine has taken the place of the one that ran")
            await self._process.find(_SUCCESSOR_S * self._config.timing.slack)
            return True
        except FarmError as error:
            self._emit("engine.failed", str(error))
        finally:
            self._link = None
        return False


def waits_in_vain(report: EngineReport, config: FarmConfig) -> bool:
    """Return whether the engine waits to found the cluster with a node that `config` no longer has.

    The engine chose those nodes when it started.

    Such an engine has no voter set on disk, no view and no clients. So nothing is lost if a new engine takes its place.
    """
    is_new = not report.founded and report.view is None and not any(peer.leased for peer in report.peers)
    return is_new and not report.voters.voter_set.voters <= {member.id for member in config.members}
