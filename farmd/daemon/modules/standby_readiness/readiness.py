# SPDX-License-Identifier: Apache-2.0
"""Checks whether a mirror module could go on on its other node. Each of the two nodes checks its own side.

These are the faults that a trial (`trial`) cannot find, or not in time. The primary looks for data outside of the
mirror, such as a tablespace that was made later, for an application that was updated but not restarted, and before a
swap for errors in its settings. The secondary looks for a missing unit or user, and for a port that is taken.
"""

from __future__ import annotations

import asyncio
import pwd
import shlex
import time
from collections.abc import Callable
from contextlib import suppress

from farmd.base.errors import DaemonUnreachable, FarmError, NotFound
from farmd.base.files.owners import is_lent, to_local, user_id
from farmd.base.findings.catalogue.module_commands import (
    MIRROR_DOES_NOT_ANSWER,
    NO_SUCH_MIRROR,
    PEER_IS_PRIMARY,
    PROMOTION_BESIDE_SILENT_PEER,
    PROMOTION_WITHOUT_LEASE,
    PROMOTION_WITHOUT_TIEBREAKER,
    SWITCHOVER_CANNOT_START,
    SWITCHOVER_FIREWALL,
    SWITCHOVER_MIRROR_PORT,
)
from farmd.base.findings.catalogue.modules import (
    DATA_NOT_MIRRORED,
    LINK_NOT_MIRRORED,
    LINKED_DATA_MISSING,
    OLD_APPLICATION_RUNS,
    PEER_STOPPED,
    PEER_STOPPED_FOR_RESTORE,
    PEER_WITHOUT_FARMD,
    RESTART_AFTER_UPDATE,
    SETTINGS_INVALID,
    STANDBY_LACKS_OWNER,
    STANDBY_LACKS_SERVICE,
    STANDBY_PORT_TAKEN,
)
from farmd.base.findings.finding import Finding
from farmd.base.net.tcp_probe import refusal
from farmd.base.privacy import private
from farmd.client import module_path
from farmd.config.mirror.reader import parse_host_port
from farmd.config.module.values import TLS, ModuleConfig
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules.services import ApplicationCheckpoint
from farmd.daemon.network.probes.firewall import is_silence
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import datafolders, systemd, writes
from farmd.host.net import listeners
from farmd.model.answers import ProblemData
from farmd.model.cluster.unavailability import Unavailability
from farmd.modules.kinds.choosing import workload_of
from farmd.modules.machine import ModuleState
from farmd.modules.outside import EmitWithCause
from farmd.modules.takeover.pair import ReplicaRole
from farmd.modules.templates import catalogue

_ASK_S = 3.0
_VALIDATION_S = 10
"""Seconds for the search for errors in the application's settings. A swap waits equally long for its check."""
_STANDBY_S = 2.5
"""Seconds for the check that the primary asks for before a swap. The primary waits `_ASK_S`."""
_KNOCK_S = 1.5
_FOLLOWS_S = 1.0
"""Seconds to wait for the role of the peer's replica. Shorter than `_ASK_S`, because clients wait meanwhile."""
_AGAIN_S, _OPEN_S = 300.0, 60.0
"""Seconds between checks; shorter while a problem is open."""
_REPLACED = " (deleted)"
"""The kernel appends this to the path of a running program whose file was replaced."""


class PairReadiness(Controller):
    """Checks one module on this server, which is one of the module's two servers."""

    name = "readiness"
    every_s = 3.0
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        config: ModuleConfig,
        mirrors: Mirrors,
        nodes: ClusterNodes,
        peer: str,
        emit: EmitWithCause,
        role: Callable[[], ReplicaRole] = lambda: ReplicaRole.AWAY,
        not_yet_mirrored: Callable[[], list[str]] = list,
    ) -> None:
        """Set up the checks whether the mirror module `config` could fail over between this node and `peer`.

        `role` returns this replica's role. `not_yet_mirrored` returns the directories of module.toml that the mirror
        still lacks.
        """
        super().__init__()
        self._role, self._checked_as, self._checked_s = role, ReplicaRole.AWAY, 0.0
        self.finding: Finding | None = None
        self._not_yet_mirrored = not_yet_mirrored
        self._checked_without: list[str] = []
        self._held: list[str] = []
        """The folders outside of the mirror in which this server had data at the last check."""
        self._validation_error: Finding | None = None
        """What was wrong with the application's settings at the last check."""
        is_database = any(check.speaks not in ("", TLS) for check in config.checks)
        self._needs_links = bool(config.pair and config.pair.works_in) or is_database
        """A database needs what its links lead to. In a file share or a volume, any user may make a link."""
        self._config, self._mirrors, self._nodes, self._peer, self._emit_about = config, mirrors, nodes, peer, emit

    async def step(self) -> StepResult:
        """Check whether the module could fail over, when this node's role or directories change and
        every few minutes.
        """
        now_s, role = time.monotonic(), self._role()
        is_due = now_s >= self._checked_s + (_AGAIN_S if self.finding is None else _OPEN_S)
        is_due |= self._checked_without != self._not_yet_mirrored()
        if role in (ReplicaRole.PRIMARY, ReplicaRole.SECONDARY) and (role is not self._checked_as or is_due):
            self._checked_as, self._checked_s, self._checked_without = role, now_s, self._not_yet_mirrored()
            await self._check(role)
        return StepResult()

    def unwilling_peer(self, unavailability: Unavailability, *, is_paused: bool = False) -> Finding:
        """Return the finding that the primary shows while the peer would not run the module.

        `unavailability` is the reason in the peer's heartbeats. `is_paused` says that the module's checks are paused
        here; a stopped peer is then taken to be stopped for a restore.
        """
        kind = PEER_WITHOUT_FARMD if unavailability is Unavailability.UNATTENDED else OLD_APPLICATION_RUNS
        if unavailability is Unavailability.NOT_WELL:
            kind = PEER_STOPPED_FOR_RESTORE if is_paused else PEER_STOPPED
        return kind(module=self._config.name, peer=self._peer)

    async def missing_service_text(self) -> str:
        """Return which of the application's services systemd would not even try to start here, and why; or ""."""
        return finding.text if (finding := await self._missing_service()) else ""

    async def _missing_service(self) -> Finding | None:
        for unit in self._config.units:
            state = await systemd.show(unit)
            if state.load in ("not-found", "masked"):
                return STANDBY_LACKS_SERVICE(unit=unit, state=state.why_not_running, primary=self._peer)
        return None

    async def is_replaced(self) -> bool:
        """Return whether the other node has taken over, according to the register. Raises FarmError if nobody knows.

        While the register is away the other server may know: it has not taken over if its replica follows this one.
        """
        name = self._config.name
        try:
            return await self._mirrors.is_replaced(name)
        except FarmError:
            answer = await self._nodes.call(self._peer, "GET", f"/v1/mirrors/{name}", within_s=_FOLLOWS_S)
            if answer.data.get("role") not in (ReplicaRole.SECONDARY, ReplicaRole.TARGET):
                raise
            return False

    async def _peer_field(self, path: str, field: str) -> object:
        """Ask the other node for the API path `path`, and return `field` of its answer; None if it cannot be asked."""
        with suppress(FarmError):
            return (await self._nodes.call(self._peer, "GET", path, within_s=_FOLLOWS_S)).data.get(field)
        return None

    async def has_rival(self) -> bool:
        """Return whether the other node says that its replica is primary, and that the module should run there."""
        name = self._config.name
        is_primary = await self._peer_field(f"/v1/mirrors/{name}", "role") == ReplicaRole.PRIMARY
        return is_primary and bool(await self._peer_field(module_path(name), "wanted"))

    async def is_peer_no_primary(self) -> bool:
        """Return whether the other node's farmd says that its replica is not primary, nor about to be."""
        try:
            answer = await self._nodes.call(self._peer, "GET", f"/v1/mirrors/{self._config.name}", within_s=_FOLLOWS_S)
        except FarmError as error:
            return NO_SUCH_MIRROR.matches(error)  # Just after `module add`.
        return answer.data["role"] in ("stopped", "starting", "waiting")

    async def refuse_second_primary(self, *, has_lease: bool, peer_has_clients: bool = False) -> None:
        """Raise Refused if a promotion here could make a second primary, because the peer runs the module or may do so.

        That includes this node lacking a lease (`has_lease`), an unreachable register, and a silent peer to which the
        view gives clients (`peer_has_clients`).

        A promotion must not wait for the register: 1. a person forces it behind a cut cable, and the command fails; 2.
        the cable is mended, the claim arrives, and the healthy primary has to step down.
        """
        name, peer = self._config.name, self._peer
        if not has_lease:
            raise PROMOTION_WITHOUT_LEASE.error(module=name, peer=peer)
        try:
            with suppress(DaemonUnreachable, NotFound):  # The promotion says why its mirror does not run.
                await self._mirrors.is_replaced(name, by_register=True)
        except FarmError as error:
            raise PROMOTION_WITHOUT_TIEBREAKER.error(module=name, cause=error.cause) from error
        if (state := await self._peer_field(module_path(name), "state")) is None and peer_has_clients:
            raise PROMOTION_BESIDE_SILENT_PEER.error(module=name, peer=peer)
        if state in (ModuleState.PRIM, ModuleState.ALONE):
            raise PEER_IS_PRIMARY.error(module=name, peer=peer)

    async def check_as_standby(self) -> str:
        """Check now why the application could not start on this standby. Return "" if nothing is found in time."""
        with suppress(FarmError, OSError):
            async with asyncio.timeout(_STANDBY_S):
                return await self._check_as_secondary()
        return ""

    async def blocked_mirror(self) -> str:
        """Return the address of the peer's replica if a firewall drops new connections to it; else ""."""
        place = str((await self._mirrors.status(self._config.name)).get("peer", {}).get("address", ""))
        return place if place and is_silence(await refusal(*parse_host_port(place), _KNOCK_S)) else ""

    async def refuse_unfit_peer(self, firewall: ProblemData | None = None) -> None:
        """Refuse a switchover if the other node could not be promoted, lacks data, or could not serve clients.

        `firewall` is what keeps clients out there. If farmd does not answer there, the application is not checked.
        """
        name, peer = self._config.name, self._peer
        if firewall:
            raise SWITCHOVER_FIREWALL.error(module=name, cause=firewall["text"], remedy=firewall["next_step"])
        with suppress(FarmError, OSError):  # Then the last check counts: a disk that hangs is a reason to swap.
            async with asyncio.timeout(_VALIDATION_S):
                await self._check_as_primary(validates=True)
        if self._held and self._needs_links:
            raise (
                self._unmirrored_data_finding()
                .variant(about="module {module}", text=f"it {DATA_NOT_MIRRORED.text}")
                .as_error()
            )
        if self._validation_error:
            text, remedy = f"it {SETTINGS_INVALID.text}", f"The module stays here. {SETTINGS_INVALID.remedy}"
            raise self._validation_error.variant(about="module {module}", text=text, remedy=remedy).as_error()
        await self._mirrors.command(name, "check-swap")
        try:
            answer = await self._nodes.call(peer, "GET", f"{module_path(name)}/fitness", within_s=_ASK_S)
        except FarmError:
            return
        if missing := answer.data["missing"]:
            raise SWITCHOVER_CANNOT_START.error(module=name, peer=peer, cause=missing)
        if place := answer.data.get("blocked"):
            raise SWITCHOVER_MIRROR_PORT.error(module=name, peer=peer, place=place)

    async def _check(self, role: ReplicaRole) -> None:
        """Run the checks for this node's `role`, and update the finding that the status and a switchover go by."""
        if role is ReplicaRole.SECONDARY:
            await self._check_as_secondary()
        else:
            await self._check_as_primary(validates=not (self._config.pair and self._config.pair.tries_standby))

    async def _check_as_secondary(self) -> str:
        """Check why the application could not start on this standby, update the finding, and return its text or ""."""
        self._set_finding(finding := await self._find_start_obstacle(), "could not start on this node: ")
        return finding.text if finding else ""

    async def _check_as_primary(self, *, validates: bool) -> None:
        """Check for data outside the mirror and for an outdated program, and update the finding.

        If `validates`, also check the application's settings for errors.
        """
        before = self._held
        self._held, lacking = await datafolders.ask("outside", *self._directories())
        if self._config.pair and not self._needs_links:
            self._held = [folder for folder in self._held if not writes.matches(folder, self._config.pair.local)]
        if before and not self._held:
            # Until a checkpoint, a recovery makes a dropped tablespace again, and fails without its folder.
            await ApplicationCheckpoint(self._config.services, lambda: None).write()
        outside = self._unmirrored_data_finding() if self._held else self._linked_data_missing(lacking)
        self._validation_error = await self._wrong_settings() if validates and not outside else None
        self._set_finding(outside or self._validation_error or await self._outdated())

    def _set_finding(self, problem: Finding | None, lead: str = "") -> None:
        """Set the module's finding in the status to `problem`, or clear it for None, and emit an event if it is new.

        The words `lead` are put before the problem's text.
        """
        before, self.finding = self.finding, None
        if problem is not None:
            kind = problem.kind.variant(text=f"module {{module}} {lead}{problem.kind.text}")
            self.finding = Finding(kind, {**problem.values, "module": self._config.name})
            if self.finding != before:
                self._emit_about("module.unfit", lead + problem.text, f"it {lead}{problem.text}", problem.as_event())

    def _linked_data_missing(self, lacking: list[str]) -> Finding | None:
        """Return a finding if links lead to the folders `lacking`, which the application needs and this node lacks."""
        if lacking and self._needs_links:
            return LINKED_DATA_MISSING(module=self._config.name, folders=lacking, standby=self._peer)
        return None

    def _directories(self) -> tuple[str, ...]:
        """Return the module's directories that its mirror on this node replicates already."""
        named = self._config.pair.directories if self._config.pair else ()
        return tuple(directory for directory in named if directory not in self._not_yet_mirrored())

    def _unmirrored_data_finding(self) -> Finding:
        """Return the finding that this node has data outside the mirror, in the folders that the last check found."""
        return (DATA_NOT_MIRRORED if self._needs_links else LINK_NOT_MIRRORED)(
            module=self._config.name,
            folders=self._held,
            standby=self._peer,
            options=" ".join(f"--add-directory {shlex.quote(folder)}" for folder in self._held),
        )

    async def _wrong_settings(self) -> Finding | None:
        """Return a finding if the application's settings would fail its next start.

        Returns None if they are valid, or cannot be validated in time.
        """
        script = catalogue.validation_script(self._config.services)
        if not script or not systemd.present():
            return None
        words = ["sh", "-c", script]
        # Without `true` the journal shows a failed unit.
        script = f"timeout {_VALIDATION_S} {shlex.join(words)} || true"
        within_s = _VALIDATION_S + _ASK_S
        result = await systemd.run_unconfined(
            ["sh", "-c", script], "farmd checks a database's settings", timeout_s=within_s
        )
        mistakes = result.output.strip()
        return (
            SETTINGS_INVALID(module=self._config.name, mistakes=private("; ".join(mistakes.splitlines())))
            if mistakes
            else None
        )

    async def _outdated(self) -> Finding | None:
        """Return a finding if a service still runs a program file that was replaced; not every update restarts it."""
        for unit in self._config.services:
            pid = (await systemd.show(unit)).main_pid
            argv = ["readlink", f"/proc/{pid}/exe"]
            about = "farmd checks a service's program"
            program = (await systemd.run_unconfined(argv, about)).output.strip() if pid else ""
            if program.endswith(_REPLACED):
                return RESTART_AFTER_UPDATE(module=self._config.name, program=program.removesuffix(_REPLACED))
        return None

    async def _find_start_obstacle(self) -> Finding | None:
        """Return why the application could not start on this standby: a missing unit or owner, or a taken port.

        Returns None if nothing is wrong. Raises FarmError if the mirror does not answer.
        """
        if missing := await self._missing_service():
            return missing
        for rule in self._config.rules:
            # Skip ranges: the application need not listen on every port of a range.
            if len(rule.ports) == 1 and listeners.is_served(rule.protocol, rule.vip, rule.ports):
                return STANDBY_PORT_TAKEN(port=f"{rule.ports.start}/{rule.protocol}")
        if not (replicas := (await self._mirrors.status(self._config.name)).get("copies")):
            raise MIRROR_DOES_NOT_ANSWER.error(module=self._config.name)
        if workload_of(self._config).data_owner:  # Each start gives the files to that user.
            return None
        replica = next(iter(replicas.values()))
        result = await systemd.run_unconfined(["stat", "--format=%u", replica], "farmd reads the owner of a replica")
        owner = int(result.output.strip() or 0)
        pair = self._config.pair
        owner = to_local(pair.user_ids if pair else {}, user_id).get(owner, owner)
        return None if is_known_user(owner) else STANDBY_LACKS_OWNER(owner=owner, primary=self._peer)


def is_known_user(number: int) -> bool:
    """Return whether the uid `number` has an account on this server, or is nobody's or a dynamic one of systemd.

    A file server starts without its files' owners, too.
    """
    with suppress(KeyError):
        return is_lent(number) or bool(pwd.getpwuid(number))
    return False
