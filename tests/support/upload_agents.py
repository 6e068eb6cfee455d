# SPDX-License-Identifier: Apache-2.0
"""Real agents of an upload folder, with the real Syncthing, on loopback addresses. A thread plays systemd's part."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.net.codec import from_json
from farmd.files.upload_folders.records import AgentSettings, AgentState, CopyStatus, PeerDevice

_PROGRAM = [sys.executable, "-m", "farmd.files.upload_folders"]


def wait(what, is_true, seconds=90):
    deadline_s = time.monotonic() + seconds
    while not is_true():
        assert time.monotonic() < deadline_s, f"waited in vain until {what}"
        time.sleep(0.05)


class UploadNode:
    """A node with its upload folder and its state below `top`."""

    def __init__(self, top: Path, address: str):
        self.name, self.folder, self.log = top.name, top / "media", top / "log"
        self.folder.mkdir(parents=True)
        self.settings = AgentSettings(
            str(self.folder), str(top / "homes/media"), str(top / "status"), "share", address, 4900
        )
        self._settings_file = top / "settings"
        self._status = CopyStatus("", 0, AgentState.STARTING)
        self._lock = threading.Lock()
        self._process = None

    def start(self):
        with self._lock:
            self._spawn()

    def _spawn(self):
        self._settings_file.write_text(self.settings.text())
        Path(self.settings.status_file).unlink(missing_ok=True)
        self._status = CopyStatus("", 0, AgentState.STARTING)
        with self._settings_file.open() as settings, self.log.open("a") as log:
            self._process = subprocess.Popen(
                [*_PROGRAM, "run"], stdin=settings, stdout=log, stderr=log, start_new_session=True
            )
        threading.Thread(target=self._restart_after, args=(self._process,), daemon=True).start()

    def _restart_after(self, process):
        process.wait()
        time.sleep(0.5)
        with self._lock:
            if self._process is process:
                self._spawn()

    def stop(self, *, kill=False):
        with self._lock:
            process, self._process = self._process, None
        if process:
            if not kill:
                process.terminate()
                process.wait()
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def learn(self, nodes):
        """Restart with the others of `nodes` as peers if their keys are new, as farmd has it do."""
        wait("all have keys", lambda: all(node.status.device for node in nodes))
        peers = {node.name: PeerDevice(node.settings.address, node.status.device) for node in nodes if node is not self}
        if peers != self.settings.peers:
            self.stop()
            self.settings = replace(self.settings, peers=peers)
            self.start()

    def order(self, command, **request):
        """Run the program with which farmd answers a call of its API."""
        file = self._settings_file.with_name("request")
        file.write_text(json.dumps(request))
        output = subprocess.run([*_PROGRAM, command, self._settings_file, file], check=True, stdout=subprocess.PIPE)
        return json.loads(output.stdout or "null")

    @property
    def status(self):
        with suppress(OSError, ValueError), open(self.settings.status_file) as file:
            self._status = from_json(CopyStatus, json.loads(file.readline()))
        return self._status

    @property
    def is_connected(self):
        status = self.status
        return status.state is AgentState.RUNNING and all(peer.is_connected for peer in status.peers.values())

    def store(self, *names):
        for name in names:
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(name)

    def files(self):
        paths = (Path(top, name) for top, _, names in os.walk(self.folder) for name in names if name[0] != ".")
        return {str(path.relative_to(self.folder)) for path in paths}


def connect(nodes):
    for node in nodes:
        node.learn(nodes)
    wait("all are connected", lambda: all(node.is_connected for node in nodes))


def wait_files(nodes, names, seconds=90):
    wait(f"all have the {len(names)} files", lambda: all(node.files() == names for node in nodes), seconds)
