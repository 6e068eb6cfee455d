# SPDX-License-Identifier: Apache-2.0
"""Keeps the unit of one upload folder running with the right peers, and ends those of former folders."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import tempfile
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import farmd.files.upload_folders
from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.upload_folders import KEPT_UPLOADS_UNREAD
from farmd.base.net.codec import from_json
from farmd.config.farm.values import FarmConfig
from farmd.config.upload_folders import STACK_UPLOADS, UploadFolder, application_uploads
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.files.upload_folders.records import (
    HOMES,
    STATUS_FOLDER,
    AgentSettings,
    AgentState,
    CopyReport,
    CopyStatus,
    FolderOwner,
    PeerDevice,
    unit_of,
)
from farmd.host import systemd
from farmd.host.net import sockets
from farmd.modules.apps import layout

_SETTINGS_FOLDER = "uploads"
"""Has a settings file for each agent. The unit names that path, too."""
_DEVICE_ID = re.compile("[A-Z2-7]{7}(-[A-Z2-7]{7}){7}")
_SILENT_S = 20.0
"""An agent that writes no status for this long has failed. It looks at all files when it starts."""
_FRESH_S = 5.0
_START_AGAIN_S = 15.0
"""Syncthing may need 10 s to end."""
_PROGRAM_S = 80.0


class AgentKeeper:
    """The agent of the upload folder `folder` on this node."""

    def __init__(self, config: FarmConfig, folder: UploadFolder, cluster_id: str) -> None:
        """Load the peers' device IDs that an earlier farmd has learned. `cluster_id` tells clusters apart."""
        self.folder = folder
        self._config = config
        self._file = config.state_dir / _SETTINGS_FOLDER / f"{folder.ident}.json"
        self._unit = unit_of(folder.ident)
        self._status: CopyStatus | None = None
        self._heard_s = boot_ns() / 1e9
        self._started_s = -_START_AGAIN_S
        self._failure = ""
        self._stored = StateFile.optional(AgentSettings, self._file).read()
        is_applications = folder.path.is_relative_to(application_uploads(folder.module))
        user = layout.user(folder.module) if is_applications else ""
        learned_owner = self._stored.make_as if self._stored else None
        self._settings = AgentSettings(
            path=str(folder.path),
            home=str(HOMES / folder.ident),
            status_file=str(STATUS_FOLDER / folder.ident / "status.json"),
            share=f"{cluster_id}-{folder.ident}",
            address=str(config.me.addresses[0]),
            port=folder.port,
            user=user,
            make_as=FolderOwner(user, user, 0o755) if user else learned_owner,
            stamp=f"{farmd.__version__} {os.stat(farmd.files.upload_folders.__file__).st_ctime_ns}",
        )
        known = self._stored.peers if self._stored else {}
        self._set_devices({node: peer.device for node, peer in known.items()})

    def read_status(self) -> CopyStatus | None:
        """Return the agent's newest status; None while it starts. One that has been silent for long has failed."""
        with suppress(OSError, ValueError, TypeError, KeyError):  # Also if the agent is writing just now.
            with open(self._settings.status_file, "rb") as file:
                self._status = from_json(CopyStatus, json.loads(file.readline()))
            self._heard_s = max(self._heard_s, self._status.at_s)
        now_s = boot_ns() / 1e9
        if now_s - self._heard_s > _SILENT_S:
            return CopyStatus("", now_s, AgentState.FAILED, self._failure or "its unit does not run")
        return self._status if self._status and now_s - self._status.at_s < _FRESH_S else None

    def learn(self, peers: Mapping[str, CopyReport | None]) -> None:
        """Take the device IDs of the `peers`, and their folder's owner if this node has no folder."""
        devices = {node: peer.device for node, peer in self._settings.peers.items()}
        reported = {node: peer.device for node, peer in peers.items() if peer and _DEVICE_ID.fullmatch(peer.device)}
        self._set_devices(devices | reported)
        is_missing = self._status is not None and self._status.state is AgentState.MISSING
        if is_missing and not (self._settings.make_as or self.folder.path.is_relative_to(STACK_UPLOADS)):
            owner = next((peer.owner for peer in peers.values() if peer and peer.owner), None)
            self._settings = replace(self._settings, make_as=owner)

    def _set_devices(self, devices: Mapping[str, str]) -> None:
        """Make the cluster's other nodes the peers, at their present addresses, as far as `devices` has their IDs."""
        others = [node for node in self._config.nodes if node != self._config.me and node.name in devices]
        peers = {node.name: PeerDevice(str(node.addresses[0]), devices[node.name]) for node in others}
        self._settings = replace(self._settings, peers=peers)

    async def keep_running(self) -> None:
        """Start the unit if it does not run, and restart it if it has other settings."""
        now_s, status = boot_ns() / 1e9, self._status
        running = status.settings if status and now_s - status.at_s < _FRESH_S else ""
        is_changed = self._stored != self._settings
        if not is_changed and (running == self._settings.digest or now_s - self._started_s < _START_AGAIN_S):
            return
        try:
            if not systemd.present():
                raise OSError("upload folders need a server with systemd")
            await asyncio.to_thread(self._store_settings)
            nodes = " ".join(str(address) for node in self._config.nodes for address in node.addresses)
            await systemd.override(self._unit, {"IPAddressAllow": nodes})
            await systemd.begin_start(self._unit, again=is_changed or bool(running))
            self._failure = ""
        except FarmError as error:
            self._failure = error.cause
        except OSError as error:
            self._failure = reason_and_file(error)
        self._stored, self._started_s = self._settings, boot_ns() / 1e9

    def _store_settings(self) -> None:
        """Write the agent's settings file, unless it has these settings. Raises OSError."""
        if StateFile.optional(AgentSettings, self._file).read() != self._settings:
            self._file.parent.mkdir(0o700, exist_ok=True)
            replace_file(self._file, self._settings.text().encode())

    def reset_connections(self) -> None:
        """Reset Syncthing's connections, so that it makes new ones. After a partition, TCP would wait for minutes."""
        with suppress(FarmError):
            own = sockets.connections(self._config.me.addresses)
            sockets.end(link for link in own if self.folder.port in (link.vport, link.cport) and not link.lingering)

    async def run_program(self, command: str, **request: object) -> Any:
        """Run `command` of the agent's program with `request`, and return its answer. Raises FarmError."""
        with tempfile.NamedTemporaryFile("w", dir=self._config.run_dir, prefix="uploads-") as file:
            json.dump(request, file)
            file.flush()
            try:
                end = await systemd.run_unconfined(
                    _argv(command, self._file, Path(file.name)), "farmd works on uploads", timeout_s=_PROGRAM_S
                )
            except TimeoutError:
                raise KEPT_UPLOADS_UNREAD.error(me=self._config.me.name, cause="its disk does not answer") from None
        if end.failure:
            raise KEPT_UPLOADS_UNREAD.error(me=self._config.me.name, cause=end.failure)
        return json.loads(end.output or "null")


class FormerUploadFolders(Controller):
    """Ends the agents of folders that are no upload folders any more, also on a server that is in no cluster now."""

    name = "former upload folders"
    tolerates = (FarmError, OSError)

    def __init__(self, state_dir: Path, present: Collection[UploadFolder] = ()) -> None:
        super().__init__()
        self._folder = state_dir / _SETTINGS_FOLDER
        self._present = {folder.ident for folder in present}

    async def step(self) -> StepResult:
        """Stop each former agent for good, and remove Syncthing's files. Then rests."""
        for file in await asyncio.to_thread(lambda: list(self._folder.glob("*.json"))):
            if file.stem not in self._present:
                await systemd.stop_and_forget(unit_of(file.stem), _PROGRAM_S)
                await systemd.end_override(unit_of(file.stem))
                await systemd.run_unconfined(_argv("forget", file), "farmd ends an upload folder")
                await asyncio.to_thread(file.unlink)
        return StepResult()


def _argv(command: str, *files: Path) -> list[str]:
    return [sys.executable, "-I", "-m", "farmd.files.upload_folders", command, *map(str, files)]
