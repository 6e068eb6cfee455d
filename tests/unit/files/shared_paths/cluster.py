# SPDX-License-Identifier: Apache-2.0
"""Sync agents without farmd: real directories, TLS on loopback, and a view that the test sets."""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory

import pytest

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.cluster.node_tls.keys import make_from_farm
from farmd.config.shared_paths import SharedPath
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.deployment import ReleaseJob
from farmd.files.shared_paths.node import SyncNode, SyncWork, ViewSeen
from farmd.files.shared_paths.publication import Publication
from farmd.files.shared_paths.sandbox import in_thread
from farmd.files.shared_paths.serving import serve
from farmd.files.shared_paths.settings import SyncSettings
from farmd.files.shared_paths.upkeep import SyncUpkeep

SITE = SharedPath("site")


def contents(root):
    """Every file's text, link's target and directory below `root`."""
    return {
        str(one.relative_to(root)): f"-> {os.readlink(one)}" if one.is_symlink() else one.is_dir() or one.read_bytes()
        for one in root.rglob("*")
    }


def refusal(agent, verb="publish", **request):
    with pytest.raises(FarmError) as caught:
        agent.do(verb, **request)
    return caught.value


def assert_equal(cluster, version):
    for one in cluster.agents:
        said = one.poll()
        assert (said["state"], said["version"], said["changes"]) == ("current", version, []), one.settings.me
        assert contents(one.site) == contents(cluster.agents[0].site) == one.stored()
        assert not list(one.home.glob(".farmd-stage*"))


class Agent:
    def __init__(self, settings):
        self.settings, self.home, self.events = settings, Path(settings.base), []
        self.site = self.home / "site"
        self.checked = None
        """A file. Its node's check fails while it says "broken"."""
        self.start()

    def run_checks(self, _):
        said = [self.checked.read_text()] if self.checked else []
        return [{"module": "web", "check": "page", "passes": "broken" not in one, "said": one} for one in said]

    def stored(self):
        """The `contents` of the version in its store."""
        tree = self.node.trees["site"]
        version = self.node.current(tree)
        with TemporaryDirectory(dir=self.home) as folder:
            self.node.extractor(tree, version).extract(Path(folder), version.listing(version.root))
            return contents(Path(folder))

    def start(self):
        self.node = SyncNode(self.settings, lambda kind, text, data: self.events.append((kind, data)), self.run_checks)
        self.upkeep = SyncUpkeep(self.node)
        self.listener = socket.create_server((self.settings.addresses[self.settings.me], self.settings.port))
        self.serving = in_thread(partial(serve, self.node, self.listener, lambda: None))

    def stop(self):
        with suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        self.serving.exception()
        self.listener.close()
        with self.node.locked(SyncWork.LOOKING, 30):
            for tree in self.node.trees.values():
                tree.live.close()
                tree.store.packs.close()

    def write(self, name, text, path="site"):
        file = self.home / path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(text if isinstance(text, bytes) else text.encode())
        return file

    def do(self, verb="publish", **request):
        self.steps = []
        getattr(Publication(self.node, SyncRequest(**request), lambda *step: self.steps.append(step)), verb)()
        return self.steps

    def poll(self):
        """As the agent does some seconds later."""
        with self.node.locked(SyncWork.LOOKING, 30):
            pass
        self.upkeep.poll(time.monotonic() + 20)
        self.upkeep.survey()
        return self.upkeep.paths[0] if self.upkeep.paths else None


class Deploying:
    def __init__(self, agent, source, target="site", **wanted):
        self.steps = SimpleQueue()
        request = SyncRequest([target], source=str(source), **wanted)
        self.job = ReleaseJob(agent.node, request, lambda step, _, values: self.steps.put((step, values)))
        self.ended = in_thread(self.job.deploy)

    def until(self, wanted):
        while (step := self.steps.get(timeout=60))[0] != wanted:
            pass
        return step[1]

    def tell(self, command, node):
        self.job.turns.commands.put((command, node))
        return self.until("steered")

    def end(self, command):
        self.job.turns.commands.put((command, ""))
        error = self.ended.exception(60)
        return error and error.finding


class Cluster:
    def __init__(self, folder, count, shared, witnesses=()):
        make_from_farm(folder / "keys", "test", [b"k" * 32])
        with socket.socket() as free:
            free.bind(("", 0))  # Free on every address: an earlier cluster's sockets may linger on the nodes' own.
            port = free.getsockname()[1]
        addresses = {f"node{number}": f"127.0.60.{number}" for number in range(1, count + 1)}
        self.agents = []
        for name in addresses:
            home = folder / name
            home.mkdir(exist_ok=True)
            places = [str(one) for one in (home, home / "state", home / "kept", folder / "keys/witness", home / "sock")]
            self.agents.append(Agent(SyncSettings(name, addresses, witnesses, shared, *places, port=port)))
        self.view(*self.agents)

    def view(self, *members):
        names = frozenset(one.settings.me for one in members)
        for one in self.agents:
            seen = (names, one.node.view.away_ns) if one in members else (frozenset(), boot_ns())
            one.node.view = ViewSeen(*seen, time.monotonic() + 3600)

    def close(self):
        for one in self.agents:
            one.stop()
