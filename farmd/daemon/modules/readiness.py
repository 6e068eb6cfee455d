# SPDX-License-Identifier: Apache-2.0
"""Whether a module of mode `mirror` could go on on its other server. Each of the two servers checks its own side.

The primary looks for data outside of the mirror, such as a tablespace that was made later, for mistakes in the
application's settings, and for an application that was updated but not restarted. The secondary checks whether the
application could start there. So people learn of these faults before the first failover.
"""

from __future__ import annotations

import asyncio
import pwd
import shlex
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import BadRequest, DaemonUnreachable, FarmError, NotFound, Refused
from farmd.base.net.tcp_probe import refusal
from farmd.base.waiting import to_next
from farmd.client import module_path
from farmd.config.mirror.reader import address
from farmd.config.module.values import ModuleConfig
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules.checkpoint import ApplicationCheckpoint
from farmd.daemon.network.firewall import is_silence
from farmd.daemon.policy.traffic import START_FARMD
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import command, datafolders, systemd
from farmd.host.net import listeners
from farmd.model.answers import ProblemData
from farmd.model.hindrance import Hindrance
from farmd.modules import catalogue
from farmd.modules.machine import ModuleState
from farmd.modules.outside import TellWhy
from farmd.modules.takeover import CopyRole

_LOOK_S = 3.0
_ASK_S = 3.0
_MISTAKES_S = 10
"""Seconds for the search for mistakes in the application's settings. A swap waits equally long for its look."""
_STANDBY_S = 2.5
"""Seconds for the look that the primary asks for before a swap. The primary waits `_ASK_S`."""
_KNOCK_S = 1.5
_FOLLOWS_S = 1.0
"""Seconds to wait for the role of the peer's copy. Shorter than `_ASK_S`, because clients wait meanwhile."""
_AGAIN_S, _MENDED_S = 300.0, 60.0
"""Seconds between checks; shorter while a problem is open."""
_REPLACED = " (deleted)"
"""The kernel appends this to the path of a running program whose file was replaced."""
_FIX_SETTINGS = (
    "Fix that file on the primary, before the application restarts or moves. "
    "If the mistake is in `[settings]` of module.toml, fix it there and run `farmctl apply`"
)
_SAME_USERS = (
    "Give the user the same uid on both servers: see `Both servers alike` in docs/modules.md of farmd's source"
)


class PairFitness:
    """Checks one module on this server, which is one of the module's two servers."""

    def __init__(self, config: ModuleConfig, mirrors: Mirrors, nodes: ClusterNodes, peer: str, tell: TellWhy) -> None:
        self.problem: ProblemData | None = None
        self._held: list[str] = []
        """The folders outside of the mirror in which this server had data at the last look."""
        self._mistake = ""
        """What was wrong with the application's settings at the last look."""
        self._needs_links = bool(config.pair and config.pair.works_in) or any(one.speaks for one in config.checks)
        """A database needs what its links lead to. In a file share or a volume, any user may make a link."""
        self._config, self._mirrors, self._nodes, self._peer, self._tell = config, mirrors, nodes, peer, tell

    async def run(self, role: Callable[[], CopyRole]) -> None:
        """Check whenever this server's role has changed, and every few minutes."""
        seen, looked_s = CopyRole.AWAY, 0.0
        while True:
            now_s = time.monotonic()
            is_due = now_s >= looked_s + (_AGAIN_S if self.problem is None else _MENDED_S)
            if role() in (CopyRole.PRIMARY, CopyRole.SECONDARY) and (role() is not seen or is_due):
                seen, looked_s = role(), now_s
                with suppress(FarmError, OSError):  # The next look is soon enough.
                    await self._look(seen)
            await asyncio.sleep(to_next(_LOOK_S))

    def unwilling_peer(self, said: Hindrance, *, is_paused: bool = False) -> ProblemData:
        """The problem that the primary shows while the peer would not run the module. Its heartbeats `said` why."""
        name, peer = self._config.name, self._peer
        if said is Hindrance.NOT_WELL:
            text = f"module {name} is stopped on {peer}, so it would not take over"
            step = f"Run `farmctl --node {peer} module start {name}`; if farmd does not run there, start that first"
            if not is_paused:
                step += f". If failures have stopped it, {peer} tries it again only if the primary is lost"
            else:
                step = f"If you restore its files, leave it so until you have run `farmctl module resume`. Then: {step}"
        elif said is Hindrance.UNATTENDED:
            text = f"farmd does not run on {peer}, so {peer} would not take module {name} over"
            step = START_FARMD.format(peer)
        else:
            text = f"{peer} would not take module {name} over: farmd there has not ended the old application yet"
            step = f"If this lasts, see whether farmd runs on {peer}: `systemctl status farmd`"
        return ProblemData(severity="error", text=text, next_step=step, module=name)

    async def missing(self) -> str:
        """Which of the application's services systemd would not even try to start on this server, and why; or ""."""
        for unit in self._config.units:
            state = await systemd.show(unit)
            if state.load in ("not-found", "masked"):
                return f"{unit} {state.trouble}"
        return ""

    async def is_replaced(self) -> bool:
        """Whether the other server has taken over, as the register says. Raises FarmError if nobody knows.

        While the register is away the other server may know: it has not taken over if its copy follows this one.
        """
        name = self._config.name
        try:
            return await self._mirrors.is_replaced(name)
        except FarmError:
            said = await self._nodes.call(self._peer, "GET", f"/v1/mirrors/{name}", within_s=_FOLLOWS_S)
            if said.data.get("role") not in (CopyRole.SECONDARY, CopyRole.TARGET):
                raise
            return False

    async def _said(self, path: str, field: str) -> object:
        """A field of the other server's answer now; None if it cannot be asked."""
        with suppress(FarmError):
            return (await self._nodes.call(self._peer, "GET", path, within_s=_FOLLOWS_S)).data.get(field)
        return None

    async def has_rival(self) -> bool:
        """Whether the other server says that its copy is primary, and that the module should run there."""
        name = self._config.name
        is_primary = await self._said(f"/v1/mirrors/{name}", "role") == CopyRole.PRIMARY
        return is_primary and bool(await self._said(module_path(name), "wanted"))

    async def refuse_second_primary(self, *, has_lease: bool, peer_has_clients: bool = False) -> None:
        """Refused if the other server runs the module, or may do so because this server is the one that is cut off.

        A promotion must not wait for the register: 1. a person forces it behind a cut cable, and the command fails;
        2. the cable is mended, the claim arrives, and the healthy primary has to step down.
        """
        name, peer = self._config.name, self._peer
        first = "First do what `farmctl status` says about that"
        if not has_lease:
            raise Refused(f"module {name}", f"this server has no lease: it serves nobody, and {peer} may serve", first)
        try:
            with suppress(DaemonUnreachable, NotFound):  # The promotion says why its mirror does not run.
                await self._mirrors.is_replaced(name, by_register=True)
        except FarmError as error:
            raise Refused(f"module {name}", f"its third vote cannot be asked: {error.cause}", first) from error
        if (state := await self._said(module_path(name), "state")) is None and peer_has_clients:
            cause = f"{peer} does not answer this server, but it is in the farm and has the module's clients"
            raise Refused(f"module {name}", cause, f"Fix the network between the two servers, or switch {peer} off")
        if state in (ModuleState.PRIM, ModuleState.ALONE):
            step = (
                f"To move it here, wait until the copies are in sync, and run `farmctl module swap {name}` there. "
                "If they do not connect, open the mirror's port in the firewalls. "
                f"Only to give up the data of {peer}, first run `farmctl --node {peer} module stop {name}`"
            )
            raise Refused(f"module {name}", f"it runs on {peer}, and must not run on both servers", step)

    async def as_standby(self) -> str:
        """Look again why the application could not start on this secondary. "" if nothing is found in time."""
        with suppress(FarmError, OSError):
            async with asyncio.timeout(_STANDBY_S):
                return await self._look_as_secondary()
        return ""

    async def blocked_mirror(self) -> str:
        """The address of the peer's copy if a firewall drops new connections to it; else ""."""
        place = str((await self._mirrors.status(self._config.name)).get("peer", {}).get("address", ""))
        return place if place and is_silence(await refusal(*address(place), _KNOCK_S)) else ""

    async def refuse_unfit_peer(self, firewall: ProblemData | None = None) -> None:
        """Raises Refused if the other server could not be promoted, lacks data, or could not serve clients.

        `firewall` is what keeps clients out there. If farmd does not answer there, the application is not checked.
        """
        name, peer = self._config.name, self._peer
        anyway = f"`farmctl module stop {name}` moves it without this check, but clients may then get no answer"
        if firewall:
            step = f"The module stays here. {firewall['next_step']}. {anyway}"
            raise Refused(f"module {name}", firewall["text"], step)
        with suppress(FarmError, OSError):  # Then the last look counts: a disk that hangs is a reason to swap.
            async with asyncio.timeout(_MISTAKES_S):
                await self._look(CopyRole.PRIMARY)
        if self._held and self._needs_links:
            wrong, step = self._not_copied()
            raise Refused(f"module {name}", f"it {wrong}", step)
        if self._mistake:
            raise Refused(f"module {name}", f"it {self._mistake}", f"The module stays here. {_FIX_SETTINGS}")
        with suppress(BadRequest):  # An agent of an earlier release does not know this order.
            await self._mirrors.order(name, "check-swap", {})
        try:
            said = await self._nodes.call(peer, "GET", f"{module_path(name)}/fitness", within_s=_ASK_S)
        except FarmError:
            return
        if missing := said.data["missing"]:
            step = f"The module stays here. Fix that on {peer}, then hand it over again. {anyway}"
            raise Refused(f"module {name}", f"it could not start on {peer}: {missing}", step)
        if place := said.data.get("blocked"):
            cause = f"{peer} does not reach the mirror's port {place}, so only one copy would stay up to date"
            raise Refused(f"module {name}", cause, "The module stays here. Open that port in both servers' firewalls")

    async def _look(self, role: CopyRole) -> None:
        """Renew what `status` shows and what a swap goes by."""
        await (self._look_as_secondary() if role is CopyRole.SECONDARY else self._look_as_primary())

    async def _look_as_secondary(self) -> str:
        """Returns why the application could not start on this server, or ""."""
        cause, step = await self._unfit()
        verb = "could"
        if not cause:
            cause, step, verb = await self._other_settings(), "Give both servers the same settings", "might"
        self._show(cause and f"{verb} not start on this server: {cause}", step, is_error=True)
        return cause

    async def _look_as_primary(self) -> None:
        before = self._held
        self._held, lacking = await datafolders.ask("outside", *self._directories())
        if before and not self._held:
            # Until a checkpoint, a recovery makes a dropped tablespace again, and fails without its folder.
            await ApplicationCheckpoint(self._config.services, lambda: None).write()
        wrong, step = self._not_copied() if self._held else self._not_here(lacking)
        self._mistake = "" if wrong else await self._wrong_settings()
        if wrong:
            self._show(wrong, step, is_error=self._needs_links)
        elif self._mistake:
            self._show(self._mistake, _FIX_SETTINGS, is_error=True)
        else:
            self._show(*await self._outdated(), is_error=False)

    def _show(self, wrong: str, step: str, *, is_error: bool) -> None:
        """Put what is `wrong` into `status`, and into an event if it is new. "" ends the problem."""
        name, severity = self._config.name, "error" if is_error else "warning"
        text = f"module {name} {wrong}"
        if wrong and (self.problem is None or self.problem["text"] != text):
            self._tell("module.unfit", wrong, f"it {wrong}")
        self.problem = ProblemData(severity=severity, text=text, next_step=step, module=name) if wrong else None

    def _not_here(self, lacking: list[str]) -> tuple[str, str]:
        """What is wrong if links lead to data that this server did not get, and the steps that fix it."""
        wrong = f"has a link to {', '.join(lacking)}, which is not mirrored, and is missing or empty on this server"
        step = (
            f"If {self._peer} has those data, run `farmctl module swap {self._config.name}`, and do what `status` says "
            "there. If neither server has any, delete the link, or mirror that directory, too"
        )
        return wrong if lacking and self._needs_links else "", step

    def _directories(self) -> tuple[str, ...]:
        return self._config.pair.directories if self._config.pair else ()

    def _not_copied(self) -> tuple[str, str]:
        """What is wrong while this server has data outside of the mirror, and the steps that fix it."""
        name, units = self._config.name, self._config.services
        start = f", then `{shlex.join(['systemctl', 'start', *units])}`" if units else ""
        options = " ".join(f"--directory {shlex.quote(one)}" for one in (*self._directories(), *self._held))
        step = (
            f"On the primary run `farmctl module remove {name}` (the application stops, its data stay){start}, "
            f"then your `farmctl module add` again with `{options}`. "
            "If you wrote its module.toml, name these in `directories` instead"
        )
        return f"has data in {', '.join(self._held)}, and {self._peer} gets no copy of that data", step

    async def _wrong_settings(self) -> str:
        """What is wrong if the application's settings would fail its next start. "" also if it does not answer."""
        script = catalogue.mistakes_script(self._config.services)
        if not script or not systemd.present():
            return ""
        words = ["sh", "-c", script, "sh", *catalogue.changed_options(self._config.unit_settings)]
        # Without `true` the journal shows a failed unit.
        script = f"timeout {_MISTAKES_S} {shlex.join(words)} || true"
        argv = systemd.unconfined(["sh", "-c", script], "farmd checks a database's settings", Path("/"), ())
        said = (await command.run(argv, "See `journalctl`", _MISTAKES_S + _ASK_S)).output.strip()
        return said and f"would not start again: {'; '.join(said.splitlines())}"

    async def _outdated(self) -> tuple[str, str]:
        """Find a service whose program file was replaced. farmd may restart a service in the middle of an update."""
        for unit in self._config.services:
            pid = (await systemd.show(unit)).main_pid
            argv = systemd.unconfined(
                ["readlink", f"/proc/{pid}/exe"], "farmd checks a service's program", Path("/"), ()
            )
            program = (await command.run(argv, f"Check that `{argv[0]}` is installed")).output.strip() if pid else ""
            if program.endswith(_REPLACED):
                wrong = f"still runs {program.removesuffix(_REPLACED)} as it was before an update"
                return wrong, f"Run `farmctl module restart {self._config.name}`: its clients wait for some seconds"
        return "", ""

    async def _unfit(self) -> tuple[str, str]:
        """Why the application could not start on this server."""
        if missing := await self.missing():
            return missing, f"Install it as on {self._peer}"
        for rule in self._config.rules:
            # Skip ranges: the application need not listen on every port of a range.
            if len(rule.ports) == 1 and listeners.is_served(rule.protocol, rule.vip, rule.ports):
                port = f"{rule.ports.start}/{rule.protocol}"
                step = "End that program: `ss -lnp` names it. farmd looks again every minute"
                return f"another program listens on port {port}", step
        if not (copies := (await self._mirrors.status(self._config.name)).get("copies")):
            raise Refused(f"module {self._config.name}", "its mirror does not answer", "Wait for the next check")
        copy = next(iter(copies.values()))
        argv = systemd.unconfined(["stat", "--format=%u", copy], "farmd reads the owner of a copy", Path("/"), ())
        owner = int((await command.run(argv, f"Check that `{argv[0]}` is installed")).output.strip() or 0)
        user = (await systemd.show(self._config.services[0])).user if self._config.services else ""
        wrong = whose(owner, user, works_in=bool(self._config.pair and self._config.pair.works_in))
        return wrong.format(self._peer), _SAME_USERS

    async def _other_settings(self) -> str:
        """Which of the application's configuration files differ from the peer's, or ""."""
        if not (mine := await asyncio.to_thread(catalogue.settings_of, self._config.services)):
            return ""
        theirs = (await self._nodes.call(self._peer, "GET", module_path(self._config.name))).data.get("settings", mine)
        differ = sorted(path for path in mine.keys() | theirs.keys() if mine.get(path) != theirs.get(path))
        return f"{', '.join(differ)} is not as on {self._peer}" if differ else ""


def whose(owner: int, user: str, *, works_in: bool) -> str:
    """Why `user`, who runs a service, cannot open files of user number `owner`; "" if nothing speaks against it.

    Mirrored files keep their owner's number, but each server numbers its users in the order in which packages were
    installed. `works_in`: the service works with these files, so it must own them.
    """
    if not owner:
        return ""
    try:
        pwd.getpwuid(owner)
    except KeyError:
        return f"its files belong to user {owner} of {{0}}, and this server has no such user"
    if not user or not works_in:
        return ""
    try:
        number = int(user) if user.isdecimal() else pwd.getpwnam(user).pw_uid
    except KeyError:
        return f"there is no user {user} here"
    return "" if number == owner else f"{user} has the uid {number} here, but its files from {{0}} have the uid {owner}"
