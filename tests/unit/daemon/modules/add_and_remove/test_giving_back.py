# SPDX-License-Identifier: Apache-2.0
"""What becomes of a module's units on one node when the module is removed. systemd is a set of running units."""

import asyncio
from types import SimpleNamespace

import pytest

from farmd.base.clock import boot_id
from farmd.base.errors import KernelError
from farmd.config.module.folder import load_any
from farmd.daemon.modules.add_and_remove import giving_back
from farmd.model.cluster.nodes import Role
from farmd.modules import memory


class Node:
    def __init__(self, top, monkeypatch):
        self.top, self.running, self.is_broken = top, set(), False
        systemd = SimpleNamespace(present=lambda: True, show=self._show, start=self._start)
        monkeypatch.setattr(giving_back, "systemd", systemd)
        monkeypatch.setattr(giving_back, "stop_if_loaded", self._stop)

    async def _show(self, unit):
        return SimpleNamespace(runs=unit in self.running, has_job=False)

    async def _start(self, unit):
        if self.is_broken:
            raise KernelError(unit, "it fails", "Fix it")
        self.running.add(unit)

    async def _stop(self, unit):
        self.running.discard(unit)

    def start_farmd(self, **units_by_module):
        """Run a new farmd's first step with these modules, and return its findings."""
        modules = []
        for name, units in units_by_module.items():
            (folder := self.top / "modules" / name).mkdir(parents=True, exist_ok=True)
            (folder / "module.toml").write_text(f"services = {units!r}\n")
            modules.append(load_any(folder))
        me = SimpleNamespace(name="node1", role=Role.NODE)
        config = SimpleNamespace(me=me, modules=modules, state_dir=self.top / "state", path=self.top / "farm.toml")
        controller = giving_back.ServicesGivenBack(config, lambda *_: None)
        controller.prepare()
        return asyncio.run(controller.step()).findings

    def supervise(self, name, units, *, wanted=True):
        remembered = memory.ModuleMemory(boot=boot_id(), wanted=wanted, services=tuple(units))
        memory.save(self.top / "state/modules" / name, remembered)
        self.running = self.running | set(units) if wanted else self.running - set(units)


@pytest.fixture
def node(tmp_path, monkeypatch):
    return Node(tmp_path, monkeypatch)


def test_only_what_ran_before_runs_afterwards(node):
    node.running = {"nginx", "cron"}
    node.start_farmd(web=["nginx", "php"])
    node.supervise("web", ["nginx", "php"])
    node.start_farmd(web=["nginx", "php", "cron"])
    node.running.remove("nginx")
    node.start_farmd()
    assert node.running == {"nginx", "cron"}


def test_the_units_of_a_module_from_the_last_release_are_left_alone(node):
    node.supervise("web", ["nginx", "php"])
    node.running.remove("php")
    node.start_farmd(web=["nginx", "php"])
    node.start_farmd()
    assert node.running == {"nginx"}


def test_a_module_that_a_person_has_stopped_stays_stopped(node):
    node.running = {"nginx"}
    node.start_farmd(web=["nginx"])
    node.supervise("web", ["nginx"], wanted=False)
    node.start_farmd()
    assert node.running == set()


def test_a_renamed_module_keeps_its_units(node):
    node.start_farmd(web=["nginx"])
    node.supervise("web", ["nginx"])
    node.start_farmd(www=["nginx.service"])
    assert node.running == {"nginx"}


def test_a_failure_is_reported_and_the_next_farmd_finishes_once(node):
    node.running = {"nginx"}
    node.start_farmd(web=["nginx"])
    node.running, node.is_broken = set(), True
    assert [finding.kind.code for finding in node.start_farmd()] == ["services-not-given-back"]
    node.is_broken = False
    assert not node.start_farmd()
    assert node.running == {"nginx"}
    node.running = set()
    node.start_farmd()
    assert node.running == set()
