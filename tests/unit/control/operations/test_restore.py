# SPDX-License-Identifier: Apache-2.0
"""`farmctl module restore` on the real runner, routes and tasks, with tar. The module and its mirror are made up."""

import asyncio
import subprocess
from types import SimpleNamespace

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import restoring
from farmd.config.farm.keyring import KeyRing
from farmd.control.operations.progress import run
from farmd.control.operations.restore import module
from farmd.daemon.modules.on_mirrors.restores import RestoreRoutes
from farmd.host.launch import PlainProcesses
from tests.raising import raises_kind
from tests.support.operations import conducted

pytestmark = pytest.mark.root


class PairNode:
    """One node's API. Its application runs while it is primary, wanted and not held, unless its rows are "broken"."""

    def __init__(self, top, role):
        self.rows, self.role = top / "data/rows", role
        self.is_wanted, self.is_held, self.are_backups_allowed = True, False, False
        self._routes = RestoreRoutes(top, PlainProcesses())

    def module(self, name):
        runs = self.role == "primary" and self.is_wanted and not self.is_held
        fails = runs and self.rows.read_text() == "broken"
        state = "PRIM" if runs else "WAIT" if self.role == "primary" else "SECOND" if self.is_wanted else "STOP"
        data = {"name": name, "mode": "mirror", "state": state, "readiness": "Ready", "wanted": self.is_wanted}
        data |= {"serving": runs and not fails, "fails": fails, "waits_for": "bad rows" * fails, "restarts": 3 * fails}
        return SimpleNamespace(data=data | {"trouble": "", "checks": []})

    def mirror(self, _name):
        return SimpleNamespace(data={"role": self.role, "restoring": self.is_held, "in_sync": True})

    def order_mirror(self, _name, verb, _body):
        self.is_held = verb == "begin-restore"

    def order_module(self, _name, verb):
        self.is_wanted = {"start": True, "stop": False}.get(verb, self.is_wanted)
        self.are_backups_allowed |= verb == "allow-backups"

    def start_restore_task(self, restore, task, job):
        assert self.is_held or task in ("fetch", "clean"), "the application would run on half of the files"
        asyncio.run(self._routes.routes[1].answer(restore, task, job=job))

    def restore_task(self, restore, task):
        return SimpleNamespace(data=asyncio.run(self._routes.routes[0].answer(restore, task)))


class Pair:
    """The clients of two nodes with the module db, and its backups `latest` and `broken`."""

    def __init__(self, top):
        self.primary, self.standby = PairNode(top, "primary"), PairNode(top, "secondary")
        self.rows = self.primary.rows
        self.rows.parent.mkdir()
        for backup in ("latest", "broken"):
            self.rows.write_text(backup)
            subprocess.run(["tar", "-cf", top / backup, self.rows.parent], capture_output=True, check=True)
        self.rows.write_text("present")
        self.farm_toml = top / "etc/farm.toml"
        (top / "etc/modules/db").mkdir(parents=True)
        members = [f'[[member]]\nname = "node{n + 1}"\nnumber = {n}\naddresses = ["192.0.2.{n + 1}"]\n' for n in (0, 1)]
        self.farm_toml.write_text(f'[farm]\nname = "web"\n{"".join(members)}[node]\nname = "node1"\n')
        (top / "etc/farm.key").write_text(KeyRing.new().render())
        (top / "etc/modules/db/module.toml").write_text(
            f'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["{self.rows.parent}"]\nservices = ["db"]\n'
            f"[backup]\ncommand = 'true'\nrestore = 'tar -xf {top}/${{1:-latest}}'\n"
        )

    def patient(self, _timeout_s):
        return self

    def on(self, node):
        return SimpleNamespace(client=lambda: {"node1": self.standby, "node2": self.primary}[node])

    def restore(self, backup="", show=lambda _: None):
        run(conducted("restore", module.RestoreOrder("db", self.farm_toml, backup), self), show)

    def states(self):
        return [(node.is_wanted, node.is_held) for node in (self.primary, self.standby)]


@pytest.fixture
def pair(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_POLL_S", 0.01)
    return Pair(tmp_path)


def test_the_newest_backup_serves_and_the_present_data_are_named(pair, tmp_path):
    steps = []
    pair.restore(show=steps.append)

    assert (pair.rows.read_text(), pair.primary.are_backups_allowed) == ("latest", True)
    assert (tmp_path / f"{steps[-1].values['set_aside_in']}{pair.rows}").read_text() == "present"
    assert pair.states() == [(True, False), (True, False)]


@pytest.mark.parametrize(("backup", "words"), [("unknown", "Nothing has changed"), ("broken", "in place again")])
def test_a_failure_leaves_the_present_data_serving(pair, backup, words):
    with pytest.raises(FarmError) as failure:
        pair.restore(backup)

    assert words in failure.value.next_step
    assert (pair.rows.read_text(), pair.primary.are_backups_allowed) == ("present", False)
    assert pair.states() == [(True, False), (True, False)]


def test_a_module_that_was_held_or_stopped_before_stays_so_after_a_failure(pair):
    pair.primary.is_held = pair.standby.is_held = True
    pair.standby.is_wanted = False
    with raises_kind(restoring.RESTORE_COMMAND_FAILED):
        pair.restore("broken")
    assert (pair.rows.read_text(), pair.states()) == ("present", [(True, True), (False, True)])


def test_without_a_primary_it_is_refused(pair):
    pair.primary.role = "waiting"
    with raises_kind(restoring.RESTORE_NEEDS_PRIMARY, module="db"):
        pair.restore()
