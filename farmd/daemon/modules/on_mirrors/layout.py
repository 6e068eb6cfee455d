# SPDX-License-Identifier: Apache-2.0
"""Gives a module's mirror on this node what its module.toml names: a larger image, or another *layout*.

A layout is the directories and their exclusions. A change of module.toml alone changes no layout. The primary takes it
at a person's command, which also says that the primary's files in an added directory are the ones that count:

1. The application stops.
2. The agent drops the standby, and stops when the register says that the standby is stale.
3. The agent starts with the new layout (`farmd.mirror.node.local.layout`), and is promoted. The application starts.

The standby takes a layout when it sees a primary that has it. A resync needs equal layouts, and only a resync ends the
standby's staleness. So whenever the power fails, no node is promoted by itself with a directory that it has not got.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.mirror_changes import (
    DIRECTORY_NOT_YET_MIRRORED,
    IMAGE_NOT_GROWN,
    LAYOUT_NOT_IN_FORCE,
    MIRROR_NOT_PRIMARY,
    STANDBY_KEEPS_LAYOUT,
)
from farmd.base.findings.finding import Finding
from farmd.base.phrases import in_bytes, listed
from farmd.config.mirror.reader import FILE, NEXT, NEXT_REFUSED, MirrorConfig, as_text, load
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.mirrors.symlinks import with_real_paths
from farmd.daemon.modules.on_mirrors.owners import copy_parents
from farmd.daemon.modules.services import ApplicationCheckpoint
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.mirror_change import MirrorChangeData
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor

_ASK_S = 1.0
_AGAIN_S = 20.0
"""Seconds after which a standby tries a layout again, and a primary the growth of its image."""


def layout_of(status: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return a mirror's layout from its `status`: the exclusions by directory name, with "" for the first directory.

    Paths may differ between the nodes, but names do not, and the first directory always stays.
    """
    numbered = enumerate(status["directories"])
    return {directory["name"] if number else "": list(directory["exclude"]) for number, directory in numbered}


def with_layout(now: MirrorConfig, wanted: MirrorConfig) -> MirrorConfig:
    """Return the mirror settings `wanted`, keeping the real path and mount setting of directories that exist already.

    `now` are the mirror's present settings.
    """
    first, *others = wanted.directories
    existing = {first.name: now.directories[0]} | {directory.name: directory for directory in now.directories[1:]}
    return replace(
        wanted,
        directories=tuple(
            replace(directory, path=old.path, own_mount=old.own_mount)
            if (old := existing.get(directory.name))
            else directory
            for directory in (first, *others)
        ),
    )


class MirrorChange:
    """Applies changes of module.toml to a module's mirror on this node. `PrimaryStandby` calls `tend` at each step."""

    def __init__(
        self,
        wanted: MirrorConfig,
        mirrors: Mirrors,
        supervisor: ModuleSupervisor,
        nodes: ClusterNodes,
        peer: str,
        emit: EmitWithCause,
        wake: Callable[[], None],
    ) -> None:
        """Prepare to bring a module's mirror to `wanted`, the settings that its module.toml names.

        `peer` is the mirror's other node, and `wake` makes the module's placement take a step.
        """
        self._wanted, self._mirrors, self._supervisor = wanted, mirrors, supervisor
        self._nodes, self._peer, self._emit, self._wake = nodes, peer, emit, wake
        self._name, self._layout = wanted.name, layout_of(wanted.identity)
        self._in_force = self._layout
        """The agent's layout at the last step."""
        self._checkpoint = ApplicationCheckpoint(supervisor.config.services, wake)
        self._is_primary = self._is_commanded = self._is_grown = False
        self._failure = self._growth_failure = ""
        self._growing: asyncio.Task[None] | None = None
        self._next_try_s = 0.0

    @property
    def holds_application(self) -> bool:
        """Whether the application must be stopped now, because an administrator changes the mirror's directories.

        After the command, the first read starts the application's checkpoint; the value is True once that is over.
        """
        return self._is_commanded and self._checkpoint.is_over()

    @property
    def not_yet_mirrored(self) -> list[str]:
        """The directories of module.toml that the mirror on this node lacks."""
        return [directory.path for directory in self._wanted.directories[1:] if directory.name not in self._in_force]

    def data(self) -> MirrorChangeData:
        """Return the wanted layout and the progress of the change, for `farmctl module change`."""
        is_growing = bool(self._wanted.image_bytes and self._is_primary and not self._is_grown)
        return MirrorChangeData(
            peer=self._peer,
            directories=[directory.path for directory in self._wanted.directories],
            exclude=self._layout[""],
            image_bytes=self._wanted.image_bytes,
            is_due=self._in_force != self._layout,
            is_running=self._is_commanded or (is_growing and not self._growth_failure),
            failure=self._failure or self._growth_failure,
        )

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each mirror setting of module.toml that is not in force on this node."""
        if self._growth_failure and self._is_primary:
            size = in_bytes(self._wanted.image_bytes)
            yield IMAGE_NOT_GROWN(module=self._name, size=size, cause=self._growth_failure)
        if self._in_force == self._layout or self._is_commanded:
            return
        if self._is_primary:
            kind = DIRECTORY_NOT_YET_MIRRORED if self.not_yet_mirrored else LAYOUT_NOT_IN_FORCE
            yield kind(module=self._name, folders=self.not_yet_mirrored, standby=self._peer, cause=self._failure)
        elif self._failure:
            yield STANDBY_KEEPS_LAYOUT(module=self._name, cause=self._failure)

    async def begin(self) -> None:
        """Begin to give the mirror the directories, exclusions and image size of module.toml, at an administrator's
        command.

        `tend` then does the work. Raises Refused, before the application is stopped, if this node is not primary or the
        agent objects.
        """
        status = await self._mirrors.status(self._name)
        if status["role"] != "primary":
            raise MIRROR_NOT_PRIMARY.error(mirror=self._name)
        self._record_status(status)
        self._is_grown, self._growth_failure, self._next_try_s = False, "", 0.0
        if self._in_force != self._layout:
            await self._mirrors.command(self._name, "check-change")
            self._failure, self._is_commanded = "", True
        self._wake()

    async def tend(self, status: AgentStatus) -> bool:
        """Grow the mirror's image, or restart its agent with module.toml's directories and exclusions, if that is due.

        `status` is the agent's present status. A primary restarts only after `begin`, once the application has stopped;
        a standby follows its primary. Return whether the agent may have been stopped, so that `status` is outdated.
        """
        if status["role"] in ("silent", "starting") or not status.get("directories"):
            return False
        self._record_status(status)
        if self._is_primary and self._wanted.image_bytes and not (self._is_grown or self._is_commanded):
            self._grow_if_due(status)
        if self._in_force == self._layout:
            self._failure = ""
        elif self._is_primary and self._is_commanded:
            if not self.holds_application or self._supervisor.machine.runs:
                return False
            await self._restart(as_primary=True)
            self._end_command()
            return True
        elif await self._has_primary_changed(status):
            await self._restart(as_primary=False)
            self._next_try_s = time.monotonic() + _AGAIN_S
            return True
        self._end_command()
        return False

    def _record_status(self, status: AgentStatus) -> None:
        if self._is_primary != (status["role"] == "primary"):
            self._is_primary, self._is_grown = not self._is_primary, False
        self._in_force = layout_of(status)

    async def before_creation(self) -> None:
        """Make the folders above the directories of a mirror that does not exist yet. Raises OSError."""
        if not (self._mirrors.folder(self._name) / FILE).exists():
            await self._copy_parents()

    async def _copy_parents(self) -> None:
        """Create the missing folders above the mirrored directories as the peer has them; log it if that fails."""
        try:
            await copy_parents(self._nodes, self._peer, [str(path) for path in self._wanted.paths])
        except FarmError as error:  # The peer is away.
            text = f"gives root the missing folders above its directories. Compare them with those on {self._peer}"
            self._emit("module.unfit", f"{text}, whose owners farmd could not copy: {error.cause}")

    def _end_command(self) -> None:
        """Mark the commanded change as finished, so that the application may run again."""
        self._is_commanded = False
        self._checkpoint.forget()

    async def _has_primary_changed(self, status: AgentStatus) -> bool:
        """Return whether this node should now adopt module.toml's directories and exclusions, because the primary has.

        False unless the agent's `status` is waiting or resync target, the application is stopped here, the last try is
        `_AGAIN_S` ago, and the peer answers.
        """
        if status["role"] not in ("waiting", "target") or not status["peer"].get("primary"):
            return False
        with suppress(FarmError):
            if time.monotonic() >= self._next_try_s and not self._supervisor.machine.runs:
                peer_status = (
                    await self._nodes.call(self._peer, "GET", f"/v1/mirrors/{self._name}", within_s=_ASK_S)
                ).data
                return peer_status["role"] == "primary" and layout_of(peer_status) == self._layout
        return False

    async def _restart(self, *, as_primary: bool) -> None:
        """Restart the mirror's agent with the directories and exclusions of module.toml, and log the result.

        With `as_primary`, the standby is dropped first and the agent promoted again afterwards. A failure is not
        raised: the agent keeps its old settings, and `_failure` says why.
        """
        folder, before = self._mirrors.folder(self._name), self._failure
        try:
            if not as_primary:
                await self._copy_parents()
            new = with_layout(load(folder), await with_real_paths(self._wanted))
            (folder / NEXT_REFUSED).unlink(missing_ok=True)
            # The application has ended: another process with open files there must not keep the module from serving.
            options = (
                VerbOptions(alone=True, force=True, lossless=True) if as_primary else VerbOptions(for_removal=True)
            )
            is_alone = (await self._mirrors.stop(self._name, options)).get("alone")
            if as_primary and not is_alone:
                raise MIRROR_NOT_PRIMARY.error(mirror=self._name)
            await asyncio.to_thread(replace_file, folder / NEXT, as_text(new).encode())
            await self._mirrors.keep_running(self._wanted)
            self._failure = (folder / NEXT_REFUSED).read_text() if (folder / NEXT_REFUSED).exists() else ""
        except (FarmError, OSError) as error:
            self._failure = reason_and_file(error)
        if as_primary:
            with suppress(FarmError):  # The takeover machine does the same, but first waits for the other node.
                await self._mirrors.command(self._name, "promote", VerbOptions(by_itself=True))
        if not self._failure:
            self._in_force = self._layout
            self._emit("module.mirror_changed", f"mirrors {listed([*map(str, self._wanted.paths)])} from now on")
        elif self._failure != before:
            self._emit("module.change_failed", f"cannot change its mirror: {self._failure}", self._failure)

    def _grow_if_due(self, status: AgentStatus) -> None:
        """Start growing the mirror's image in the background, unless that is running or has failed recently.

        It is tried after each promotion, because the last primary may have died halfway.
        """
        if (self._growing is None or self._growing.done()) and time.monotonic() >= self._next_try_s:
            self._growing = asyncio.create_task(self._grow(status["image_bytes"]), name=f"image of {self._name}")

    async def _grow(self, had_bytes: int) -> None:
        size_bytes = self._wanted.image_bytes
        try:
            await self._mirrors.command(self._name, "grow", VerbOptions(image_bytes=size_bytes))
        except FarmError as error:
            # A promotion that has not mounted the image yet is no failure: the next step tries again.
            self._growth_failure = "" if MIRROR_NOT_PRIMARY.matches(error) else reason_and_file(error)
            self._next_try_s = time.monotonic() + (_AGAIN_S if self._growth_failure else 0.0)
            return
        self._growth_failure = ""
        if had_bytes < size_bytes:
            self._emit("module.mirror_changed", f"has an image of {in_bytes(size_bytes)} from now on")
        self._is_grown = True
