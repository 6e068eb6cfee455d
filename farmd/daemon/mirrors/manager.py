# SPDX-License-Identifier: Apache-2.0
"""This server's mirrors: farmd starts an agent for each, watches it, and finds it again after farmd's own restart.

All that farmd knows of a mirror is in the mirror's folder, so it survives a power cut: `mirror.toml` is what `create`
wrote, and the file `wanted` is there from `start` to `stop`.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, cast

from starlette.requests import Request

from farmd.base.errors import DaemonUnreachable, FarmError, writing
from farmd.base.files.durable import sync_folder
from farmd.base.findings.catalogue.agent import PEER_LOST, UNKNOWN_CALL
from farmd.base.findings.catalogue.module_commands import (
    MIRROR_HAS_MODULE,
    MIRROR_NOT_READY,
    MIRROR_NOT_REMOVED,
    MIRROR_TIMED_OUT,
    NO_SUCH_MIRROR,
)
from farmd.base.findings.catalogue.recovery import LAST_WRITE_UNKNOWN, RESTORE_UNFINISHED
from farmd.base.findings.finding import Finding, Severity, reworded
from farmd.base.net.rpc_format import Message
from farmd.cluster.node_tls.keys import check_keys
from farmd.config.mirror import reader
from farmd.config.mirror.reader import (
    FILE,
    IMAGE_FILE,
    SOCKET,
    WANTED,
    MirrorConfig,
    as_data,
    load,
    overlap_error,
    parse,
    save,
)
from farmd.daemon.mirrors import plans
from farmd.daemon.mirrors.promotion import check_by_status, named_loss, weigh_promotion
from farmd.daemon.mirrors.status import (
    ServerNames,
    awaits_peer,
    disk_advice,
    is_serving,
    mirror_finding,
    path_findings,
    stopped_status,
    will_restart_text,
    with_stopped_module,
)
from farmd.daemon.mirrors.symlinks import OutsideData, with_real_paths
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.events import dated
from farmd.daemon.runtime.process import MISSED, KeptProcess, ProcessEvent
from farmd.daemon.runtime.routes import ApiRoute, body_from
from farmd.daemon.runtime.store_check import try_arbiter
from farmd.host import systemd
from farmd.host.launch import LastingProcess, Launcher
from farmd.mirror.connection.agent_calls import (
    NO_OPTIONS,
    CheckVerb,
    GetAgentStatus,
    IsReplaced,
    RunVerb,
    VerbOptions,
)
from farmd.mirror.datapath.directories import lock
from farmd.mirror.datapath.guard_mounts import refuse_if_guard_mount_moved
from farmd.mirror.datapath.in_use import why_slow
from farmd.mirror.datapath.replica_state import check_removal
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.mirror.arbiter import SECOND_PRIMARY
from farmd.model.plans import Consent
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import MirrorEventType
from farmd.status.stories.book import UNWATCHED

_REGISTER_S = 2.5
"""Seconds to wait for an agent that reads its register: longer than a store may take to answer."""
_COMMAND_S = 45.0
"""Seconds to wait for a command: longer than the agent's own limit (`farmd.mirror.node.calls.REQUEST_S`)."""
_STATUS_S = 1.0
"""Seconds to wait for an agent's status. It is short, so that a hanging mirror does not delay `farmctl status`."""
_SINGLE_STATUS_S = 10.0
_START_S = 20.0
_PEER_S = 1.5
_STOP_S = 20.0
_POLL_S = 0.05
_END_S = 1.0
"""Seconds that a removal waits for the last processes of a mirror that has just been stopped."""
_SEARCH_S = 20.0
RESTORING = "restoring"
"""This file is in a mirror's folder from `begin-restore` to `end-restore`."""
_NODE = re.compile(r"\bnode ([12])\b")


_OPTIONS: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(("promote", "demote", "swap", "stop", "remove"), ("force",)),
    "resync": ("give_up", "rate_bytes_s"),
    "verify": ("repair",),
}
"""The `VerbOptions` that a caller of the API may give each command. The others are farmd's own."""


@dataclass(frozen=True, slots=True)
class MirrorCommandBody:
    """The options of a command to a mirror. Each command takes only some of them."""

    force: bool | None = None
    give_up: bool | None = None
    rate_bytes_s: int | None = None
    repair: bool | None = None


@dataclass(frozen=True, slots=True)
class MirrorsModule:
    """What `Mirrors` needs of the module that runs a mirror."""

    nodes: tuple[str, ...]
    """The server names of the mirror's nodes 1 and 2."""
    on_news: Callable[[], None] = lambda: None
    """Called at each event of the mirror."""
    is_stopped: Callable[[], bool] = lambda: False
    """Whether the module is stopped on both servers."""
    explains: Callable[[], bool] = lambda: False
    """Whether the module itself reports now why the mirror does not start."""


class Mirrors(Controller):
    """This server's mirrors: keeps their processes, passes commands on to them."""

    name = "mirrors"
    every_s = 1.0
    tolerates = ()

    def __init__(
        self,
        folder: Path,
        launcher: Launcher,
        emit: EmitEvent,
        servers: ServerNames | None = None,
        *,
        slack: int = 1,
        emits_found: bool = True,
    ) -> None:
        """Declare the routes. `folder` has a subfolder for each mirror, and may be missing until the first is created.

        `launcher` starts the agents, and `servers` gives node names for messages. `slack` multiplies the time limits
        for slow machines; see `Timing.slack`. `emits_found` says whether to log `mirror.process.found` for an agent
        that runs already.
        """
        super().__init__(emit)
        self.routes = (
            ApiRoute("/v1/mirrors", "MirrorList", self._list),
            ChangeRoute("/v1/mirrors", "Mirror", self._prepare_creation),
            ApiRoute("/v1/mirrors/{name}", "MirrorStatus", self._get_status),
            ApiRoute("/v1/mirrors/{name}/last-write", "LastWrite", self._last_write, least=AccessRole.ADMIN),
            ChangeRoute("/v1/mirrors/{name}/{verb}", "Operation", self._prepare_command),
        )
        self._folder = folder.resolve() if folder.is_symlink() else folder  # Agents may outlive the link.
        self._launcher = launcher
        self._outside = OutsideData()
        self._processes: dict[str, KeptProcess] = {}
        self._advice: dict[str, Callable[[], None]] = {}
        """For each mirror, a function that publishes its event `mirror.signalled`. It is called only when farmd has
        started the agent again: at a shutdown the event's advice is useless."""
        self._modules: dict[str, MirrorsModule] = {}
        self._refused: dict[str, str] = {}
        """For each mirror: see `promotion_refused` in its status."""
        self.servers, self._slack, self._emits_found = servers or ServerNames(), slack, emits_found
        self._running: dict[str, asyncio.Task[None]] = {}

    @property
    def is_needed(self) -> bool:
        """Whether any mirror is meant to run on this node."""
        return any(self._folder.glob(f"*/{WANTED}"))

    @property
    def _me(self) -> str:
        return self.servers.own or "this node"

    async def run(self) -> None:
        """Keep an agent running for every mirror that is wanted. The agents go on when this task ends."""
        try:
            await super().run()
        finally:
            running, self._running = self._running.values(), {}
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)

    async def step(self) -> StepResult:
        """Start a task that keeps the agent running for each mirror that has none yet."""
        for name in self.names():
            if name not in self._running:
                work = self._process(name).run(partial(self._is_wanted, name))
                self._running[name] = asyncio.create_task(work, name=f"mirror {name}")
        for task in self._running.values():
            if task.done():
                task.result()  # Raises. The daemon reports the error and runs this controller again.
        return StepResult()

    async def show(self) -> ControllerStatus:
        """Return the status of every mirror on this node, and their problems."""
        statuses = await asyncio.gather(*(self.status(name) for name in self.names()))
        statuses = await asyncio.gather(*(self._outside.added_to(status, self._modules) for status in statuses))
        stopped = {name for name, module in self._modules.items() if module.is_stopped()}
        statuses = [with_stopped_module(status) if status["name"] in stopped else status for status in statuses]
        skipped = {name for name, module in self._modules.items() if module.explains()}
        findings = [finding for status in statuses for finding in path_findings(status)]
        findings += [
            finding for status in statuses if status["name"] not in skipped and (finding := self._finding(status))
        ]
        findings += [
            RESTORE_UNFINISHED(
                module=status["name"],
                primary="the primary",
                directories=[directory["path"] for directory in status["directories"]],
            )
            for status in statuses
            if status.get("restoring")
        ]
        brief = [{**status, "why": "it does not start"} if status["name"] in skipped else status for status in statuses]
        return ControllerStatus(brief, findings=findings)

    # ---- for modules ----

    def subscribe(self, name: str, module: MirrorsModule) -> None:
        """Register `module` as the owner of the mirror `name`, which need not exist yet."""
        self._modules[name] = module

    async def ensure(self, config: MirrorConfig) -> None:
        """Create the mirror that `config` describes, unless it exists already. Do not start it."""
        if not (self._folder / config.name / FILE).exists():
            await asyncio.to_thread(self._create_folder, await with_real_paths(config))

    async def keep_running(self, config: MirrorConfig) -> None:
        """Save `config` for a mirror that exists already, start its agent, and keep it running from now on.

        Returns once the agent knows its role. Raises FarmError if it does not start.
        """
        await self.update(config)
        await self._start(config.name)

    async def restart(self, name: str) -> None:
        """Stop the agent of the standby's mirror `name`, and start a new one. Raises FarmError."""
        await self.stop(name)
        await self._start(name)

    async def update(self, config: MirrorConfig) -> None:
        """Save `config` as the settings of an existing mirror, if they differ.

        The mirror keeps its present directories, and takes from those of `config` only the image size. `AddressMonitor`
        says which changes a running agent adopts.
        """
        old = self._config(config.name)
        first = replace(old.directories[0], image_bytes=config.image_bytes)
        if old != (new := replace(config, directories=(first, *old.directories[1:]))):
            await asyncio.to_thread(save, self._folder / config.name, new, replace_it=True)

    def folder(self, name: str) -> Path:
        """Return the folder with the settings and state of the mirror `name`, not its replicated directories."""
        return self._folder / name

    def of_modules(self, keys: Path) -> list[str]:
        """Return the names of the mirrors that were made for modules: their keys are below the folder `keys`."""
        module_mirrors = []
        for name in self.names():
            with suppress(FarmError):  # A mirror.toml with an error was not written for a module.
                module_mirrors += [name] if str(self._config(name).keys or "").startswith(f"{keys}/") else []
        return module_mirrors

    async def drop(self, name: str) -> bool:
        """Stop the mirror `name` and remove it by force, leaving its files in an ordinary directory.

        Return True, or False if the files could not be moved out of the mirror's image. Raises FarmError if the mirror
        is in use.
        """
        if (await self.status(name))["role"] != "stopped":
            await self.stop(name, VerbOptions(for_removal=True))
        return not (await self._remove(name, force=True))["keeps_image"]

    # ---- the API ----

    async def _list(self) -> Mapping[str, Any]:
        """Return the status of every mirror on this node."""
        return {"mirrors": list((await self.show()).data)}

    async def _prepare_creation(self, *, mirror: str) -> Prepared:
        """Create a mirror from `mirror`, the text of a new mirror.toml."""
        config = parse(mirror, Path("the new mirror"))
        await try_arbiter(config)
        await asyncio.to_thread(self._check_new, config)
        return Prepared(plans.creation_plan(config, self._me), partial(self._create, config))

    async def _create(self, config: MirrorConfig) -> Mapping[str, Any]:
        with writing(self._folder, "See whether that disk is full or read-only"):
            await asyncio.to_thread(self._create_folder, config)
        self._emit("mirror.created", f"mirror {config.name} is created", {"mirror": config.name})
        return as_data(config)

    def _check_new(self, config: MirrorConfig) -> None:
        folder = self._folder / config.name
        check_keys(config)
        if config.name in self.names():
            save(folder, load(folder))  # Raises, because the mirror exists already.
        if (refused := overlap_error(config, self._folder)) is not None:
            raise refused

    def _create_folder(self, config: MirrorConfig) -> None:
        """Check the new mirror's `config`, then create its folder. Nothing is written if a check raises FarmError."""
        folder = self._folder / config.name
        self._check_new(config)
        if folder.exists():
            from farmd.mirror.datapath.removal import delete

            delete(folder)  # Left by a removal during a power failure. The new mirror must not read it.
        save(folder, config)

    async def _get_status(self, request: Request) -> Mapping[str, Any]:
        """Return the status of one mirror, from its agent. Raises TimedOut if the agent does not answer in time."""
        name = self._name_in(request)
        status = await self.status(name, within_s=_SINGLE_STATUS_S)
        if status["role"] == "silent":
            raise MIRROR_TIMED_OUT.error(mirror=name, cause=status["why"])
        return await self._outside.added_to(status, self._modules)

    async def _last_write(self, request: Request) -> Mapping[str, Any]:
        """Return when a file of this node's replica was last written. `at` is null if it has no file."""
        name = self._name_in(request)
        argv = [sys.executable, "-P", "-m", "farmd.mirror.node.last_write", str(self.folder(name))]
        result = await systemd.run_unconfined(argv, "farmd looks at the age of a replica", timeout_s=_SEARCH_S)
        if result.failure:
            raise LAST_WRITE_UNKNOWN.error(mirror=name, cause=result.failure)
        return dict(json.loads(result.output))

    async def _prepare_command(
        self, request: Request, verb: str, body: MirrorCommandBody, consent: Consent
    ) -> Prepared:
        """Give a command to one mirror, such as start, stop, promote, resync or remove."""
        name = self._name_in(request)
        given = {option: value for option, value in asdict(body).items() if value is not None}
        options = body_from(given, VerbOptions, only=_OPTIONS.get(verb, ()))
        if verb == "promote":
            return await self._prepare_promotion(name, replace(options, accept=named_loss(consent.accept)))
        if verb == "remove":
            force = bool(options.force)
            plan = plans.removal_plan(self._config(name), self._me, await self._check_removal(name, force=force))
            return Prepared(plan, partial(self._remove, name, force=force))
        plan = plans.command_plan(name, self._me, verb, options)
        if verb == "start":
            check_keys(self._config(name))
            return Prepared(plan, partial(self._start, name))
        if verb == "stop":
            await self._check_stop(name, options)
            return Prepared(plan, partial(self._stop_by_order, name, options))
        if verb in ("begin-restore", "end-restore") and name in self._modules:
            return Prepared(plan, partial(self._set_restoring, name, begins=verb == "begin-restore"))
        if await self.check(name, verb, options):
            plan = plans.command_plan(name, self._me, verb, options, gives_up_newer=True)
        return Prepared(plan, partial(self.command, name, verb, options))

    async def _prepare_promotion(self, name: str, options: VerbOptions) -> Prepared:
        if name in self._modules:  # Only the module checks whether the other server still serves.
            raise MIRROR_HAS_MODULE.error(mirror=name)
        await self.wait_until_started(name)
        promotion = await weigh_promotion(partial(self.check, name, "promote"), options)
        return Prepared(promotion.plan(name, self._me), partial(self.command, name, "promote", promotion.options))

    async def _check_stop(self, name: str, options: VerbOptions) -> None:
        """Raise what `stop` would raise, as far as that can be known."""
        await self._process(name).wait_for_launch()
        try:
            await self.check(name, "stop", options)
        except DaemonUnreachable:
            if not self._is_wanted(name):
                self._process(name).failure = None  # Do not repeat why a start failed: that may be fixed by now.
                raise self._process(name).not_running_error() from None

    async def _stop_by_order(self, name: str, options: VerbOptions) -> Mapping[str, Any]:
        answer = await self.stop(name, options)
        return {**answer, "text": will_restart_text(name, self.servers.own)} if name in self._modules else answer

    async def _set_restoring(self, name: str, *, begins: bool) -> Mapping[str, Any]:
        """Set (if `begins`) or clear the mark that a backup is being restored into the mirror `name`.

        Wakes the mirror's module, which does not start while the mark is set, and returns the API's answer.
        """
        with writing(self.folder(name), "See whether that disk is full or read-only"):
            await asyncio.to_thread(self._set_marker, name, RESTORING, is_set=begins)
        self._modules[name].on_news()
        return {"accepted": True, "text": f"{name} {'waits for a backup' if begins else 'may start again'}"}

    async def _start(self, name: str) -> Mapping[str, Any]:
        """Start the agent of the mirror `name`, wait until it knows its role, and return the API's answer.

        The mirror is marked as meant to run only after the start: else `run` would repeat a failed one. Raises
        FarmError.
        """
        self._config(name)  # Raises if mirror.toml has an error, and names its line.
        await self._process(name).start()
        self._set_wanted(name, wanted=True)
        status = await self._wait_for_role(name)
        state = "has ended at once" if status["role"] == "stopped" else "runs"
        return {"accepted": True, "text": f"mirror {name} {state}: {status['why']}"}

    async def _wait_for_role(self, name: str) -> AgentStatus:
        """Wait until the agent of the mirror `name` knows its role, and return its status. Raises FarmError on timeout.

        For a mirror without a module, also wait up to `_PEER_S` for the peer.
        """
        for _ in range(round(_START_S * self._slack / _POLL_S)):
            if (status := await self.status(name))["role"] not in ("starting", "silent"):
                end_s = time.monotonic() + _PEER_S
                while name not in self._modules and awaits_peer(status) and time.monotonic() < end_s:
                    await asyncio.sleep(_POLL_S)
                    status = await self.status(name)
                return status
            await asyncio.sleep(_POLL_S)
        raise MIRROR_NOT_READY.error(mirror=name, within_s=_START_S * self._slack)

    async def stop(self, name: str, body: VerbOptions = NO_OPTIONS) -> Mapping[str, Any]:
        """Stop the agent of the mirror `name` so that farmd does not restart it, and return the API's answer.

        `body` has the command's options, such as `force`. Raises FarmError if the agent refuses, which leaves the
        mirror meant to run, or if it neither ran nor was meant to.
        """
        was_wanted = self._is_wanted(name)
        self._set_wanted(name, wanted=False)
        await self._process(name).wait_for_launch()  # Else an agent that does not listen yet would run on.
        try:
            answer = await self.command(name, "stop", body)
        except DaemonUnreachable:
            self._process(name).failure = None  # Do not repeat why a start failed: that may be fixed by now.
            if was_wanted:
                return {"accepted": True, "text": f"mirror {name} did not run, and will not be started"}
            raise self._process(name).not_running_error() from None
        except FarmError:
            self._set_wanted(name, wanted=was_wanted)
            raise
        await self._process(name).ended(_STOP_S)
        return answer

    def _removal_program(self, name: str) -> LastingProcess:
        unit, folder = f"farm-mirror-removal@{name}.service", self.folder(name).resolve()
        return LastingProcess(unit, "farmd.mirror.datapath.removal", (str(folder),), self._removal_log(name))

    def _removal_log(self, name: str) -> Path:
        return self._folder / f".{name}.removal"

    async def _check_removal(self, name: str, *, force: bool) -> str:
        """Return the warnings of `check_removal` for the mirror `name`. Raises FarmError if it cannot be removed."""
        folder, config = self.folder(name).resolve(), self._config(name)
        # An earlier command may have begun it, perhaps before a reload.
        has_begun = await self._launcher.runs(self._removal_program(name))
        if not has_begun:
            os.close(await asyncio.to_thread(lock, folder / "lock", _END_S))  # refused while the mirror runs
        return await asyncio.to_thread(check_removal, config, folder, force=force or has_begun)

    async def _remove(self, name: str, *, force: bool) -> Mapping[str, Any]:
        """Remove the folder and guard mounts of the stopped mirror `name`, and return the API's answer.

        The replica's files stay; `keeps_image` in the answer says that they are still inside its image. `force`
        overrides the refusals of `check_removal`. Raises FarmError if the mirror runs, or the removal fails.
        """
        from farmd.mirror.datapath.removal import KEEPS_IMAGE

        folder, config = (self._folder / name).resolve(), self._config(name)
        program, warnings = self._removal_program(name), await self._check_removal(name, force=force)
        if not await self._launcher.runs(program):
            try:
                await self._launcher.start(program)
            except FarmError:  # If the removal has run, its last words say more than this error.
                if not await self._launcher.runs(program) and await self._launcher.last_words(program) is None:
                    raise
        # Moving the files out of an image may take any time, so then there is no limit.
        for _ in count() if config.image_bytes else range(round(_STOP_S / _POLL_S)):
            if (last_words := await self._launcher.last_words(program)) is not None:
                break
            await asyncio.sleep(_POLL_S)
        self._removal_log(name).unlink(missing_ok=True)
        if (folder / FILE).exists():
            # If a moved guard mount was the reason, say so here, not only in systemd's log.
            for directory in config.directories:
                refuse_if_guard_mount_moved(folder, directory)
            raise MIRROR_NOT_REMOVED.error(mirror=name, cause=last_words or "the removal still runs")
        ordinary = "is an ordinary directory" if len(config.paths) == 1 else "are ordinary directories"
        text = f"mirror {name} is forgotten here; {', '.join(map(str, config.paths))} {ordinary} again"
        last_words = last_words or ""
        if keeps_image := last_words.startswith(KEEPS_IMAGE):
            cause = last_words.removeprefix(KEEPS_IMAGE).rstrip(".")
            mount = f"mount -o loop {config.directory}/{IMAGE_FILE} {config.directory}"
            text = f"mirror {name} is forgotten here, but {config.directory} keeps its image: {cause}. "
            text += f"Its files are still in the image: `{mount}`"
        text += warnings
        self._emit("mirror.removed", text, {"mirror": name})
        return {"accepted": True, "text": text, "mirror": config.mirror, "keeps_image": keeps_image}

    async def command(self, name: str, verb: str, body: VerbOptions = NO_OPTIONS) -> Mapping[str, Any]:
        """Send the command `verb` with the options `body` to the agent of the mirror `name`, and return its answer.

        Waits until the command is carried out. Raises FarmError with the reason of a refusal.
        """
        try:
            answer = await RunVerb(verb, body).send(self._process(name).ask, within_s=_COMMAND_S)
        except FarmError as error:
            if verb == "promote" and error.accept not in ("", SECOND_PRIMARY):
                self._refused[name] = error.finding
            raise self._error_with_node_names(name, error) from error
        return {"accepted": True, **answer, "text": self._with_node_names(name, answer.get("text", ""))}

    async def check(self, name: str, verb: str, body: VerbOptions) -> bool:
        """Raise what `command` would raise, as far as the agent can know that. See `CheckVerb` for the result."""
        try:
            try:
                return await CheckVerb(verb, body).send(self._process(name).ask, within_s=_COMMAND_S)
            except FarmError as error:
                if not UNKNOWN_CALL.matches(error):
                    raise
            return check_by_status(await self.status(name, within_s=_SINGLE_STATUS_S), verb, body)
        except FarmError as error:
            raise self._error_with_node_names(name, error) from error

    async def wait_until_started(self, name: str) -> AgentStatus:
        """Return the status of the mirror `name`, after waiting for an agent that farmd is about to start.

        That happens after a boot, a crash or `module add`.
        """
        for _ in range(round(_START_S * self._slack / _POLL_S)):
            status = await self.status(name)
            if status["role"] not in ("stopped", "starting") or not self._will_start(name):
                break
            await asyncio.sleep(_POLL_S)
        return status

    def _will_start(self, name: str) -> bool:
        if (module := self._modules.get(name)) is not None and not self._is_wanted(name):
            return not module.explains()
        return self._is_wanted(name) and not self._process(name).failure

    async def is_replaced(self, name: str, *, by_register: bool = False) -> bool:
        """Return whether the primary record (register) of the mirror `name` shows that the other node has taken over.

        Unless `by_register`, it is also True if this replica is not the primary. Asks the mirror's agent, and raises
        FarmError if that fails.
        """
        return await IsReplaced(by_register).send(self._process(name).ask, within_s=_REGISTER_S)

    # ---- one mirror ----

    async def status(self, name: str, within_s: float = _STATUS_S) -> AgentStatus:
        """Return the status of the mirror `name`, from its agent if that answers within `within_s` seconds.

        `role` is `stopped` if no agent runs, and `silent` if it does not answer; `why` then has the reason.
        """
        wanted, process = self._is_wanted(name), self._process(name)
        try:
            status: Any = await GetAgentStatus().send(process.ask, within_s=within_s)
        except DaemonUnreachable:
            status = stopped_status(self.folder(name))
            if wanted and (failure := process.failure):
                status["why"] = ". ".join(filter(None, (failure.cause, disk_advice(failure))))
            elif wanted:
                status["why"] = "farmd is starting it. If this persists, see `farmctl events`"
        except FarmError as error:
            status = stopped_status(self.folder(name)) | {"role": "silent", "why": error.cause, "hangs": process.hangs}
        if status["role"] not in ("waiting", "claiming") or not status.get("consistent"):
            self._refused.pop(name, None)
        elif name in self._refused:
            status["promotion_refused"] = self._refused[name]
        if self._is_marked(name, RESTORING):
            status["restoring"] = True
        named_texts = {key: self._with_node_names(name, status[key]) for key in ("why", "trouble") if status.get(key)}
        return cast(AgentStatus, {**status, **named_texts, "wanted": wanted, "serving": is_serving(status)})

    def names(self) -> list[str]:
        """Return the names of all mirrors on this node."""
        return reader.mirror_names(self._folder)

    def _name_in(self, request: Request) -> str:
        """Return the mirror name in the path of `request`. Raises FarmError if this node has no such mirror."""
        name = str(request.path_params["name"])
        if name not in (names := self.names()):
            remedy = f"It has {', '.join(names)}" if names else "It has no mirrors: see `farmctl mirror create`"
            raise NO_SUCH_MIRROR.error(mirror=name, remedy=remedy)
        return name

    def _config(self, name: str) -> MirrorConfig:
        """Load the mirror.toml of the mirror `name`. Raises FarmError if it has an error."""
        return load(self._folder / name)

    def _is_wanted(self, name: str) -> bool:
        """Return whether the mirror `name` is meant to run: it was started, and not stopped since."""
        return self._is_marked(name, WANTED)

    def _is_marked(self, name: str, file: str) -> bool:
        return (self._folder / name / file).exists()

    def _set_wanted(self, name: str, *, wanted: bool) -> None:
        self._set_marker(name, WANTED, is_set=wanted)

    def _set_marker(self, name: str, file: str, *, is_set: bool) -> None:
        """Durably create (if `is_set`) or delete the marker `file` in the folder of the mirror `name`."""
        path = self._folder / name / file
        if is_set:
            path.touch(mode=0o600)
        else:
            path.unlink(missing_ok=True)
        sync_folder(path.parent)

    def _on_agent_event(self, name: str, event: Message) -> None:
        """Log an `event` from the agent of the mirror `name`, with node names for numbers, and wake its module.

        `mirror.signalled` is held back until the agent has been started again.
        """
        data = {"mirror": name} | event["data"] | {"at": event["at"]}
        if "cause" in data:
            data["cause"] = self._with_node_names(name, str(data["cause"]))
        text = dated(self._with_node_names(name, event["text"]), event["at"])
        emit = partial(self._emit, event["type"], f"{name}: {text}", data)
        if event["type"] == MirrorEventType.SIGNALLED:
            self._advice[name] = emit
        else:
            emit()
        if name in self._modules:
            self._modules[name].on_news()

    def _on_process_event(self, name: str, event: ProcessEvent) -> None:
        """Log that the agent process of the mirror `name` was started, found or lost."""
        if event.kind == "started" and name in self._advice:
            self._advice.pop(name)()
        data = {"mirror": name, "cause": event.cause}
        if event.kind == MISSED:
            self._emit(MirrorEventType.PROCESS_LOST, event.text, {**data, UNWATCHED: True})
        elif event.kind != "found" or self._emits_found:
            self._emit(f"mirror.process.{event.kind}", event.text, data)

    def _error_with_node_names(self, name: str, error: FarmError) -> FarmError:
        cause, step = self._with_node_names(name, error.cause), self._with_node_names(name, error.next_step)
        return reworded(error, cause=cause, next_step=step)

    def _with_node_names(self, name: str, text: str) -> str:
        """Return an agent's `text` with "node 1" and "node 2" replaced by the node names of the mirror `name`."""
        if _NODE.search(text):
            with suppress(FarmError):  # With an error in mirror.toml the numbers stay.
                nodes = self._modules[name].nodes if name in self._modules else self.servers.of(self._config(name))
                text = _NODE.sub(lambda match: nodes[int(match[1]) - 1], text)
        return text

    def _finding(self, status: AgentStatus) -> Finding | None:
        """Return the gravest problem of the mirror in `status`, or None if it has none.

        If the only failure is that a module's other node is gone, the finding is about that node.
        """
        name, peer = status["name"], status.get("peer", {"connected": True})
        module = self._modules.get(name)
        problem = mirror_finding(status, has_module=module is not None)
        is_ours = any(finding["code"] != PEER_LOST.code for finding in status.get("findings", ()))
        if not (problem and module) or problem.kind.severity is Severity.ERROR or peer["connected"] or is_ours:
            return problem
        return problem.kind(**problem.values, node=module.nodes[2 - status["node"]])

    def _process(self, name: str) -> KeptProcess:
        """Return the keeper of the agent process of the mirror `name`, creating it at first use."""
        if name not in self._processes:
            folder = self._folder / name
            program = LastingProcess(f"farm-mirror@{name}.service", "farmd.mirror.node", (str(folder),), folder / "log")
            self._processes[name] = KeptProcess(
                f"mirror {name}",
                folder / SOCKET,
                program,
                self._launcher,
                lambda event: self._on_agent_event(name, event),
                partial(self._on_process_event, name),
                f"Start it with `farmctl mirror start {name}`",
                lambda: check_keys(self._config(name)),
                why_slow=why_slow,
                slack=self._slack,
            )
        return self._processes[name]
