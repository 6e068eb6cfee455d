# SPDX-License-Identifier: Apache-2.0
"""The sync agent's process: `python -m farmd.files.shared_paths.agent SETTINGS`.

farmd starts it, and asks it over a Unix socket.

It is the only process of farmd that writes to shared paths. It outlives farmd, and so does a publication.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from farmd.base.clock import utc_of_s
from farmd.base.envelope import error_data
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.sync import NO_SUCH_SYNC_JOB, SYNC_FAILED
from farmd.base.log import log
from farmd.base.net.codec import from_json
from farmd.base.net.rpc import LineServer
from farmd.base.net.rpc_format import Message
from farmd.base.waiting import is_set_within
from farmd.client import Client
from farmd.files.shared_paths import agent_calls as calls
from farmd.files.shared_paths.deployment import ReleaseJob
from farmd.files.shared_paths.gate import SyncStatus
from farmd.files.shared_paths.node import SyncNode, SyncWork, ViewSeen
from farmd.files.shared_paths.publication import Publication
from farmd.files.shared_paths.sandbox import in_thread
from farmd.files.shared_paths.serving import serve
from farmd.files.shared_paths.settings import SyncSettings
from farmd.files.shared_paths.turns import SteeredTurns
from farmd.files.shared_paths.upkeep import SyncUpkeep
from farmd.files.shared_paths.versions import Version, rejected_in
from farmd.model.rolling import ROLL_RENEW_S, CheckOutcome
from farmd.model.sync import RejectedData, SyncJob, VersionData

_KEPT_JOBS = 20
_WAIT_S = 1.0


class SyncAgent:
    """Passes farmd's calls on to threads, so that it always answers at once."""

    def __init__(self, settings: SyncSettings, loop: asyncio.AbstractEventLoop) -> None:
        self._settings, self._loop = settings, loop
        self._server = LineServer(Path(settings.socket), self._answer)
        self._node = SyncNode(settings, self._emit, self._run_checks)
        self._node.go_back_alone = self._go_back_alone
        self._node.keeping_turn = self._keeping_turn
        self._upkeep = SyncUpkeep(self._node, partial(self._publish, {"type": ""}))
        self._jobs: dict[str, SyncJob] = {}
        self._turns: dict[str, SteeredTurns] = {}
        self._awaited: set[str] = set()
        """The jobs that must be over before this agent ends. A build may take long, and its operation repeats it."""
        self._progress = asyncio.Event()
        self._stop = asyncio.Event()

    async def run(self) -> None:
        """Answer farmd and the other nodes' agents until farmd says `end`, or SIGTERM comes.

        Also starts the background upkeep of the shared paths. Raises OSError and FarmError.
        """
        address = self._settings.addresses[self._settings.me]
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        listener = socket.create_server((address, self._settings.port), family=family)
        serving = in_thread(partial(serve, self._node, listener, self._upkeep.wake))
        serving.add_done_callback(lambda _: self._loop.call_soon_threadsafe(self._stop.set))
        self._loop.add_signal_handler(signal.SIGTERM, self._stop.set)
        self._upkeep.start()
        await self._server.start()
        await self._stop.wait()
        self._node.end()
        await self._server.close()
        if serving.done():
            serving.result()

    def _run_checks(self, within_s: float) -> Sequence[CheckOutcome]:
        """Have farmd run the modules' checks for up to `within_s`, and return the outcomes; [] if
        it does not answer.
        """
        with suppress(FarmError):  # A farmd that restarts says nothing against a version.
            return Client(Path(self._settings.api_socket)).run_checks(within_s).data["checks"]
        return []

    def _go_back_alone(self, roll: str, paths: Sequence[str], revert: Callable[[], None] | None) -> None:
        """End this node's part in the dead rolling operation `roll`, and call `revert` while the node is drained.

        `paths` are the shared paths that it was deploying. With `revert` None, only the operation's lease is ended.
        """
        from farmd.control.operations.clients import Clients  # Seldom needed, and this process stays small.
        from farmd.control.operations.deploying.orphan import go_back_alone

        go_back_alone(Clients(Path(self._settings.api_socket)), roll, paths, revert)

    @contextmanager
    def _keeping_turn(self, roll: str) -> Iterator[None]:
        """Renew this node's lease in the rolling operation `roll` for the duration of the block; not if `roll` is "".

        That keeps clients from a half-loaded release, even if the operation dies during a long command.
        """
        ended = threading.Event()

        def renew() -> None:
            while roll and not ended.wait(ROLL_RENEW_S):
                with suppress(FarmError):
                    Client(Path(self._settings.api_socket)).steer_roll(roll, "renew")

        in_thread(renew)
        try:
            yield
        finally:
            ended.set()

    def _emit(self, kind: str, text: str, data: Mapping[str, Any]) -> None:
        self._publish({"type": kind, "text": text, "data": dict(data)})

    def _publish(self, event: Message) -> None:
        """Send `event` to farmd, from any thread. An event without a type only wakes farmd."""
        if event["type"] or self._server.is_called:
            self._loop.call_soon_threadsafe(self._server.publish, event)

    def _answer(self, what: str, asked: Message) -> Message | Awaitable[Message]:
        match call := calls.SyncAgentCall[Any].decode(asked, what):
            case calls.GetSyncStatus():
                return call.reply(self._status(call))
            case calls.BeginSyncJob():
                return self._begin_job(call.verb, call.request)
            case calls.GetSyncJob():
                return self._poll_job(call.job, call.after)
            case calls.SteerSyncJob():
                if turns := self._turns.get(call.job):
                    turns.commands.put((call.command, call.cause if call.command == "abort" else call.node))
                return {**self._find_job(call.job), "steps": []}
            case calls.GetSyncHistory():
                return call.reply({"versions": self._history(), "rejected": self._rejected()})
            case calls.EndSyncAgent() if self._node.work in (SyncWork.NOTHING, SyncWork.LOOKING) and not self._awaited:
                self._stop.set()
        return {}

    def _status(self, call: calls.GetSyncStatus) -> SyncStatus:
        """Store the view that farmd's `call` reports, and return the agent's status."""
        node, before = self._node, self._node.view
        node.view = ViewSeen(frozenset(call.members), max(call.away_ns, before.away_ns), time.monotonic())
        if node.view.members != before.members or not before.received_s:
            self._upkeep.wake()
        return {
            "settings": self._settings.digest,
            "sure_ns": self._upkeep.sure_ns,
            "paths": self._upkeep.paths,
            "away_ns": node.view.away_ns,
            "nodes": {
                name: max(peer_versions.held.values()).number
                for name, peer_versions in self._upkeep.heard.items()
                if peer_versions.held
            },
            "lagging": self._upkeep.lagging(),
            "silent": {name: why for name, why in self._upkeep.silent.items() if name in node.view.members},
        }

    def _begin_job(self, verb: str, request: calls.SyncRequest) -> Message:
        """Start a sync job in a thread, and return its initial state, which has the job's name.

        `verb` is `publish`, `deploy`, `compare`, `rollback` or `discard`; for an application also `clear`,
        `describe`, `export` or `restate`. Of the finished jobs, only the last `_KEPT_JOBS` are kept.
        """
        job = SyncJob(job=secrets.token_hex(8), steps=[], is_over=False)

        def on_step(step: str, node: str, values: Message) -> None:
            job["steps"].append({"step": step, "node": node, "values": values})
            self._loop.call_soon_threadsafe(self._progress.set)

        if verb in ("deploy", "clear", "describe", "export", "restate") or (verb == "compare" and request.source):
            release = ReleaseJob(self._node, request, on_step)
            self._turns[job["job"]] = release.turns
            verbs = {"deploy": release.deploy, "clear": release.clear, "describe": release.describe}
            work = (verbs | {"export": release.export, "restate": release.restate}).get(verb, release.compare)
        else:
            publication = Publication(self._node, request, on_step)
            self._turns[job["job"]] = publication.turns
            verbs = {"publish": publication.publish, "compare": publication.compare, "discard": publication.discard}
            work = publication.roll_back if verb == "rollback" else verbs[verb]

        def run() -> None:
            """Do the job's work, record any failure, and mark the job as over."""
            try:
                work()
            except FarmError as error:
                job["failure"] = dict(error_data(error))
            except Exception as error:
                log(self._settings.me, "sync.failed", traceback.format_exc())
                failure = SYNC_FAILED.error(path="sync", me=self._settings.me, cause=repr(error))
                job["failure"] = dict(error_data(failure))
            self._turns.pop(job["job"], None)
            self._upkeep.wake()
            self._upkeep.survey()
            job["is_over"] = True
            self._awaited.discard(job["job"])
            self._loop.call_soon_threadsafe(self._progress.set)

        over = [name for name, old in self._jobs.items() if old["is_over"]]
        for name in over[:-_KEPT_JOBS]:
            del self._jobs[name]
        self._jobs[job["job"]] = job
        if not request.only_builds:
            self._awaited.add(job["job"])
        in_thread(run)
        return {**job, "steps": [], "is_over": False}

    def _find_job(self, name: str) -> SyncJob:
        """Return the sync job `name`. Raises FarmError if there is no such job."""
        if (job := self._jobs.get(name)) is None:
            raise NO_SUCH_SYNC_JOB.error()
        return job

    async def _poll_job(self, name: str, after: int) -> Message:
        """Return the sync job `name` without its first `after` steps, waiting a moment if it has no newer ones.

        The call also tells the job that the operation which steers it is alive. Raises FarmError if there is no such
        job.
        """
        job = self._find_job(name)
        if turns := self._turns.get(name):
            turns.asked_s = time.monotonic()
        if len(job["steps"]) <= after and not job["is_over"]:
            self._progress.clear()
            await is_set_within(self._progress, _WAIT_S)
        return {**job, "steps": job["steps"][after:]}

    def _history(self) -> list[VersionData]:
        """Return the versions that this node keeps of all shared paths, newest first."""
        paths_by_version: dict[Version, dict[str, int]] = {}
        rejected: set[int] = set()
        migrated: set[Version] = set()
        for path in self._node.trees:
            history = self._node.ledger[path].history
            rejected.update(rejected_in(history))
            migrated.update(version for version in history if version.has_migration)
            for version in history:
                paths_by_version.setdefault(version, {})[path] = version.changes
        return [
            VersionData(
                number=version.number,
                at=utc_of_s(version.at_ns / 1e9, "seconds"),
                node=version.node,
                by=version.by,
                note=version.note,
                paths=paths_by_version[version],
                is_rejected=version.at_ns in rejected,
                has_migration=version in migrated,
            )
            for version in sorted(paths_by_version, reverse=True)
        ]

    def _rejected(self) -> list[RejectedData]:
        """Return the failed releases that this node has recorded, newest first."""
        failures = []
        for path in self._node.trees:
            for failed in self._node.ledger[path].failed:
                version = failed.version
                at = utc_of_s(version.at_ns / 1e9, "seconds")
                failures.append(
                    RejectedData(
                        at=at,
                        node=version.node,
                        by=version.by,
                        note=version.note,
                        path=path,
                        cause=failed.cause,
                        has_migration=version.has_migration,
                    )
                )
        return sorted(failures, key=lambda rejected: rejected["at"], reverse=True)


async def _run(settings: SyncSettings) -> None:
    await SyncAgent(settings, asyncio.get_running_loop()).run()


def main() -> None:
    """Run the sync agent until farmd or a signal ends it. Every step survives that, as it does a power cut."""
    os.umask(0o022)
    try:
        with suppress(KeyboardInterrupt):
            asyncio.run(_run(from_json(SyncSettings, json.loads(Path(sys.argv[1]).read_text()))))
    except (FarmError, OSError) as error:
        sys.exit(f"sync agent: {reason_and_file(error)}")
    os._exit(0)  # The threads must not go on while Python shuts down.


if __name__ == "__main__":
    main()
