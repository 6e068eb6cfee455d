# SPDX-License-Identifier: Apache-2.0
"""The daemon process: runs this server's part in the farm and the controllers, and lets each of them fail alone."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from starlette.types import ASGIApp

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.changes import FARM_REMOVED_FROM_FILE, RUN_DIRECTORY_READ_ONLY
from farmd.base.findings.finding import event_of
from farmd.base.log import log
from farmd.base.privacy import with_private_causes
from farmd.base.service_manager import feed_watchdog
from farmd.client import network_socket
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig, ServerConfig
from farmd.control.access.authenticator import Authenticator
from farmd.control.revisions.files import ClusterFiles
from farmd.control.revisions.folder import edits_aside, snapshot
from farmd.daemon.api import server as api
from farmd.daemon.api import unix_socket
from farmd.daemon.api.backend import ServerBackend
from farmd.daemon.changes.files import load_files
from farmd.daemon.changes.host_rules import check_node_table
from farmd.daemon.local_farm import LocalFarm
from farmd.daemon.runtime.context import Ending
from farmd.daemon.runtime.controller import Controller, keep_running
from farmd.daemon.runtime.events import EventLog
from farmd.host.launch import Launcher, SystemdUnits
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId, View

_ANSWER_FIRST_S = 0.1
"""Seconds from accepting a reload to stopping the API, so that the caller still gets the answer."""
_LEAVE_S = 10.0
"""An engine that has begun to leave the farm ends within this time."""
_WRITABLE_S = 1.0
"""Seconds between two checks of a read-only folder that holds up a revision."""


class Daemon:
    """One server's daemon. `add` its controllers and set its `farm`, if it is in one; then `run` it once."""

    def __init__(self, server: ServerConfig, config_path: Path, launcher: Launcher) -> None:
        self.server = server
        self.launcher = launcher
        """Starts what outlives this process."""
        self.events = EventLog(server.state_dir, on_event=self.notify)
        self.controllers: list[Controller] = []
        self.running_operations: Callable[[], Collection[str]] = tuple
        self.farm: LocalFarm | None = None
        self.guard = Authenticator()
        """Identifies callers from the network."""
        self._config_path = config_path
        self._ending = Ending.STOPPED
        self.is_stopped = False
        """Whether a signal has stopped the daemon. Then it must not restart, even if it was already ending for a
        reload.
        """
        self.left: FarmConfig | None = None
        """The farm that this node has left. It stays out, also through reloads, until a person brings it back."""
        self.joins_again = False
        """Whether an administrator has told this node to come back, so that the next daemon joins the cluster."""
        self.checked: ClusterFiles | None = None
        """The files that the last reload has accepted."""
        self.is_applied = False
        """Whether the last reload was for a revision, which all nodes get."""
        self._stop = asyncio.Event()
        self._reload: asyncio.Task[None] | None = None
        self._held_up: asyncio.Task[None] | None = None

    def add(self, controller: Controller) -> None:
        """Register `controller`, so that the daemon runs it, shows it in `status`, and serves its routes."""
        self.controllers.append(controller)

    def emit(self, kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
        """Record an event, for the log and the API."""
        log(self.server.name, kind, text)
        self.events.append(kind, text, data)

    def _emit_rejected(self, error: FarmError) -> None:
        """Log that a reload was rejected because of `error`."""
        self.emit("config.rejected", str(with_private_causes(error)), event_of(error))

    def notify(self, kind: str, data: Mapping[str, Any]) -> None:
        """Pass an event on to the controllers. Every event that is recorded comes here."""
        for controller in self.controllers:
            controller.on_event(kind, data)

    def stop(self) -> None:
        """Make `run` return, so that this process ends. Filter, VIPs, engine and mirrors stay as they are."""
        if self.farm is not None:
            self.farm.stop_soon()
        self.is_stopped = True
        self._stop.set()

    async def reload_edit(self) -> str:
        """Reload files that were edited on this node, with more checks than a revision gets. Return any warnings.

        Raises FarmError if the files are refused.
        """
        if self.left is not None and not reader.without_farm(self._config_path):
            check_node_table(reader.load(self._config_path), self.left)
        view, warning_text, faults = None, "", []
        if self.farm is not None:
            with suppress(FarmError):  # `reload` reports an error in the files.
                edited = await asyncio.to_thread(reader.load, self._config_path)
                faults = await asyncio.to_thread(self.farm.reloader.edit_faults, edited)
                view = await self.view()
                warning_text = await asyncio.to_thread(self.farm.reloader.warnings, edited, view)
        if faults:
            self._emit_rejected(faults[0])
            raise faults[0]
        self.reload(None if self.farm is None else await self.farm.peers(), view)
        self.is_applied = False
        return warning_text

    def edits_aside(self) -> list[Path]:
        """Return the edited configuration files that farmd has moved into its own folder.

        A reload does not read them, though the person who reloads may expect that.
        """
        return edits_aside(self._config_path)

    def reload_revision(self) -> None:
        """Check the files of a configuration revision that was just installed, and restart farmd with them.

        If the sockets' folder is read-only, raise FarmError, and reload by itself once the folder is writable.
        """
        self.is_applied = True
        if self._held_up is not None:
            self._held_up.cancel()
        if self._is_read_only():
            self._held_up = asyncio.create_task(self._reload_when_writable(self._files()), name="held-up reload")
            refusal = self._read_only_error("Make it writable: farmd then goes on with the new revision by itself")
            self._emit_rejected(refusal)
            raise refusal
        self.reload()

    def why_held_up(self) -> str:
        """Return why this node does not go on with a revision that it has installed, or "" if it does."""
        waits = self._held_up is not None and not self._held_up.done()
        return f"{self.server.api_socket.parent} is read-only" if waits else ""

    async def _reload_when_writable(self, files: ClusterFiles | None) -> None:
        """Wait until the folder of the API's socket is writable, then reload.

        There is no reload if the cluster's files on disk no longer equal `files` by then.
        """
        while self._is_read_only():  # noqa: ASYNC110
            await asyncio.sleep(_WRITABLE_S)
        with suppress(FarmError):
            if self._files() == files:  # Otherwise somebody has edited them since, and has not applied that.
                self.reload()

    def _files(self) -> ClusterFiles | None:
        return snapshot(reader.load(self._config_path))

    def _is_read_only(self) -> bool:
        folder = self.server.api_socket.parent
        return folder.exists() and not os.access(folder, os.W_OK)

    def _read_only_error(self, step: str) -> FarmError:
        return RUN_DIRECTORY_READ_ONLY.error(folder=self.server.api_socket.parent, remedy=step)

    async def heard(self) -> Mapping[NodeId, ConfigId | None]:
        """Return the nodes that send heartbeats, each with the id of the configuration it loaded last, if known.

        Empty on a server that is in no cluster.
        """
        return {} if self.farm is None else await self.farm.heard()

    async def view(self) -> View | None:
        """Return the current view, as `LocalFarm.view` does; None on a server that is in no cluster."""
        return None if self.farm is None else await self.farm.view()

    def reload(self, there: Mapping[NodeId, int] | None = None, view: View | None = None) -> None:
        """Check the configuration files, and have farmd restart with them.

        Pass `there` and `view` if the files were edited on this node: `there` has the connection count of each node
        that sends heartbeats, and `view` is the current view.

        If all nodes must agree on the change, this process ends with `Ending.RELOAD` when a view puts it in force;
        otherwise at once. A reload is simply a restart whose files were checked first. Restarts are safe under traffic,
        because the pins and the engine outlive this process.

        Raises FarmError if the files are not valid; nothing changes then.
        """
        try:
            newest, files = (None, None) if reader.without_farm(self._config_path) else load_files(self._config_path)
            if self.farm is not None:
                if newest is None:
                    raise FARM_REMOVED_FROM_FILE.error(path=self._config_path)
                self.farm.reloader.check(newest, there or {}, view)
            if self._is_read_only():
                raise self._read_only_error("Make it writable, then reload again")
        except FarmError as error:
            self._emit_rejected(error)
            raise
        self.checked = files
        self.emit("config.accepted", "farm.toml is valid. Shared settings come into force when every node has them")
        self._reload = asyncio.create_task(self._stage_or_restart(newest), name="reload")

    async def _stage_or_restart(self, newest: KeyedConfig | None) -> None:
        """Stage the configuration `newest`, so that a view can put it in force.

        If that is not possible, as with None or outside a cluster, restart farmd at once.
        """
        if newest is None or self.farm is None or not await self.farm.reloader.stage(newest):
            self.start_again()

    async def restarts_soon(self) -> bool:
        """Return whether a reload is under way. One that waits for other nodes does not count: it may wait for ever."""
        if self._reload is not None and not self._reload.done():
            return True
        return (self.farm is not None and await self.farm.reloader.is_change_due()) or self._ending is Ending.RELOAD

    def start_again(self) -> None:
        """End this daemon soon, and replace it with a new one that reads the configuration again.

        Does nothing while this node is leaving its cluster.
        """
        if self.farm is not None and self.farm.is_leaving:
            return  # This daemon ends in a moment, and the next one must stay out of the farm.
        self._ending = Ending.RELOAD
        asyncio.get_running_loop().call_later(_ANSWER_FIRST_S, self._stop.set)

    async def run(self) -> Ending:
        """Serve until stopped, until a reload, or until this node has left the cluster. Return which it was.

        Raises:
            FarmError: the API's socket cannot be opened.
        """
        backend = ServerBackend(self) if self.farm is None else self.farm.backend
        app = api.build(
            backend, [route for controller in self.controllers for route in controller.routes], self.guard, self.emit
        )
        served = asyncio.create_task(self._serve(app), name="api")
        tasks = [
            asyncio.create_task(keep_running(controller, self.emit), name=controller.name)
            for controller in self.controllers
        ]
        ends = [served, asyncio.create_task(self._stop.wait(), name="stop")]
        tasks.append(asyncio.create_task(feed_watchdog(self.server.slack), name="watchdog"))
        if self.farm is not None:
            ends.append(asyncio.create_task(self.farm.run(), name="farm"))
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if self._stop.is_set():  # Open requests need the controllers and the line to the engine, so they end first.
            self.events.wake()
            await asyncio.wait([served])
        if self.farm is not None:
            if self.farm.is_leaving and not self.is_stopped:  # The leave may have begun after a reload was accepted.
                await asyncio.wait([ends[-1]], timeout=_LEAVE_S)
            if ends[-1].done():
                self._ending = Ending.LEFT
            await self.farm.end(self._ending)
        self._stop.set()
        self.events.close()
        for task in (*tasks, *ends[1:]):
            task.cancel()
        ended = await asyncio.gather(*tasks, *ends[1:], return_exceptions=True)
        await served  # It ends after the open requests. If the API could not start, this raises the cause.
        for error in ended:
            if isinstance(error, Exception):
                raise error
        return self._ending

    async def _serve(self, app: ASGIApp) -> None:
        """Serve the API on two sockets: the first for root and the group, the second for farm-web.

        Every local user may open the second socket. That is safe: callers there need a pass, like callers from the
        network.
        """
        network = api.from_network(app), network_socket(self.server.api_socket)
        async with asyncio.TaskGroup() as servers:
            servers.create_task(
                unix_socket.serve(app, self.server.api_socket, self._stop, unix_socket.OWN, self._passes_sockets_on)
            )
            servers.create_task(unix_socket.serve(*network, self._stop, unix_socket.ANYBODY, self._passes_sockets_on))

    @property
    def has_successor(self) -> bool:
        """Whether this process becomes the next daemon when `run` has returned."""
        if self._ending is Ending.LEFT:  # If farmd ended, systemd would restart it, and it would join again.
            return isinstance(self.launcher, SystemdUnits) or any(
                controller.is_needed for controller in self.controllers
            )
        return self._ending is Ending.RELOAD

    def _passes_sockets_on(self) -> bool:
        """Return whether this process is about to become the next daemon, and that one serves the same sockets."""
        if not self.has_successor:
            return False
        try:
            next_server = reader.without_farm(self._config_path) or reader.load(self._config_path).server
        except FarmError:
            return True  # The next daemon restores the files that this one has used.
        return next_server.api_socket == self.server.api_socket
