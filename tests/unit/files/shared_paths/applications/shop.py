# SPDX-License-Identifier: Apache-2.0
"""An application on two real sync agents. No user is made and no unit runs: `prepare` is a function here."""

import shutil
import sqlite3
import time
from contextlib import closing

from farmd.config.shared_paths import SharedPath
from farmd.files.shared_paths.gate import SyncGate
from farmd.files.shared_paths.trees import TICK_NS
from farmd.modules.apps.places import BUILD_MARK
from tests.unit.files.shared_paths.cluster import Cluster, Deploying

APP = 'name = "shop"\nhosts = ["shop.example.com"]\nweb.command = "true"\nprepare = "build"\n'


def next_tick():
    """Wait until a file would get a later time than all so far."""
    time.sleep(TICK_NS / 1e9)


def make_database(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path)) as database:
        database.execute(f"create table t{time.time_ns()} (id)")


def write(folder, name, text=""):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)


def _build(release):
    write(release, "made/always", "built")
    write(release, "venv2/pyvenv.cfg")


class Shop:
    def __init__(self, folder, monkeypatch):
        self.source = folder / "source"
        (self.source / "public").mkdir(parents=True)
        self.cluster = Cluster(folder, 2, (SharedPath("site", application="shop"),))
        self.first, self.second = self.cluster.agents
        for agent in self.cluster.agents:
            (agent.home / "home").mkdir()
        self.also_prepare = lambda release: None

        self.builds = []
        """The node of each `prepare`."""
        self.secrets = "first"
        monkeypatch.setattr("farmd.files.shared_paths.live.make_account", lambda name: None)
        monkeypatch.setattr("farmd.files.shared_paths.building.prepare_build", self._prepare)
        monkeypatch.setattr("farmd.files.shared_paths.building.build_settings", lambda *_: self.secrets)
        monkeypatch.setattr("farmd.files.shared_paths.node.load_application", self._load)

    def _prepare(self, _shared, me, _daemon, _digest, build, _report):
        self.builds.append(me)
        _build(build / "release")
        self.also_prepare(build / "release")
        return self.secrets

    def _load(self, _shared, me, *_, **__):
        ((self.first if me == "node1" else self.second).home / "prepared").touch()
        next_tick()

    def begin_as_release_7227c079(self):
        """Publish a release without the mark. The second node has files from before its `prepare`, and after."""
        self.first.write("farm-app.toml", APP)
        self.first.write("public/index.html", "")
        self.first.do(paths=["site"])
        for name in ("media/old.png", "staticfiles/old.css", "tmp/pid", "venv2/lib/a.py"):
            self.second.write(name, "")
        next_tick()
        for agent in self.cluster.agents:
            (agent.site / "farm-app.toml").chmod((agent.site / "farm-app.toml").stat().st_mode)  # As a switch does.
            _build(agent.site)
            self._load(None, agent.settings.me)
            shutil.rmtree(agent.home / "builds")
            for part in (agent.site, agent.home / "home"):
                (part / BUILD_MARK).unlink()
            (agent.home / "strays.json").unlink(missing_ok=True)
        self.second.write("public/new.txt", "")
        self.second.write("notes/a", "", "home")
        self.second.write(".cache/a", "", "home")

    def deploy(self, lines="", end="commit", **wanted):
        """Return the error's code, or None."""
        (self.source / "farm-app.toml").write_text(f"{APP}{lines}\n# {time.time_ns()}")
        deploying = Deploying(self.first, self.source, **wanted)
        for node in self.first.node.members:
            deploying.job.turns.commands.put(("switch", node))
        self.deploying = deploying
        return deploying.end(end)

    def findings(self, agent):
        tree = agent.node.trees["site"]
        agent.poll()
        agent.node.refresh(tree, scan=True)
        status = {"paths": [agent.node.path_status(tree)], "lagging": [], "silent": {}, "sure_ns": 1}
        findings = SyncGate(0, status).findings(agent.settings.me, has_lease=True)
        return {finding.kind.code: list(finding.values["names"]) for finding in findings}
