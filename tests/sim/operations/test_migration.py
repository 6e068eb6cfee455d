# SPDX-License-Identifier: Apache-2.0
"""A deployment and a rollback in maintenance under the runner, with a failure or a dead leader at each step.

The steps and the runner are the shipped ones. The nodes are a model: a database, its copies, and a release.
"""

import itertools
from contextlib import nullcontext
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.migrations import MIGRATION_HAS_NO_COPY
from farmd.base.findings.catalogue.provisions import TASK_FAILED
from farmd.config.app.values import AppConfig
from farmd.control.operations.apps import migration
from farmd.control.operations.apps.rehearsal import Outlook
from farmd.control.operations.progress import done
from farmd.control.operations.runner import OperationKind, conduct
from farmd.model.migrations import DataLineage
from farmd.model.operations import OperationPhase, OperationRecord
from farmd.model.plans import Needs
from farmd.model.rolling import ReleaseOrder
from farmd.modules.databases.job import MigrationAction

APP = AppConfig("shop", ("shop.example",), "true")
FIRST = DataLineage("old", {"first": "before_270101000000"})
CLUSTER = SimpleNamespace(client=lambda: SimpleNamespace(modules=lambda: SimpleNamespace(node="node1")))


class LeaderDied(BaseException):
    pass


@dataclass(slots=True)
class State:
    maintenance: migration.Migrating | None = None


class Nodes:
    """Stands in for all that `migration` asks. At its `fault_at`th moment, `fault` is raised."""

    def __init__(self, fault_at, fault):
        self.code, self.lineage, self.lone_commit = "old", FIRST, None
        self.data = ("old", {"early", "late"})
        self.copies = {FIRST.copies["first"]: ("first", {"early"})}
        self.is_suspended = self.is_dead = self.has_failed = False
        self.record = OperationRecord("1", "application", "deployment", "deploy", "root", "node1", {})
        self._moments, self._fault_at, self._fault = itertools.count(), fault_at, fault

    def moment(self):
        assert self.is_suspended or self.data[0] == self.code
        if self.is_dead:
            raise LeaderDied
        if next(self._moments) == self._fault_at:
            self.has_failed, self.is_dead = True, self._fault is LeaderDied
            raise LeaderDied if self.is_dead else TASK_FAILED.error(cause="a node is lost")

    def effect(self, *changes):
        """Make each of `changes`, with a moment before, between and after them."""
        for change in changes:
            self.moment()
            for name, value in change.items():
                setattr(self, name, value)
        self.moment()
        yield from ()

    def store(self, record):
        if self.is_dead:
            raise LeaderDied
        self.record = record
        return record

    def on_primary(self, _, action, copy):
        others = {name: data for name, data in self.copies.items() if name != copy}
        if action is MigrationAction.KEEP:
            return self.effect({"copies": others | {copy: ("half", set())}}, {"copies": others | {copy: self.data}})
        if action is MigrationAction.RESTORE:
            return self.effect({"data": ("half", set())}, {"data": self.copies[copy]})
        if action is MigrationAction.PUT_BACK and copy in self.copies:
            return self.effect({"data": ("half", set())}, {"data": self.copies[copy], "copies": others})
        return self.effect({"copies": others})

    def run_job(self, _, __, job, ___):
        if job.action is MigrationAction.MIGRATE:
            return self.effect({"data": ("half", self.data[1])}, {"data": ("new", self.data[1])})
        return self.effect()

    def stage(self, _, action, __, data, **___):
        published = {"code": "first" if action == "rollback" else "new", "lineage": DataLineage(**data)}

        def commit():
            yield from self.effect({"lone_commit": published}, published | {"lone_commit": None})
            yield done("published")

        return nullcontext(SimpleNamespace(prepare=lambda: answer(True), commit=commit))

    def install(self, monkeypatch):
        store = SimpleNamespace(server=True, on_primary=self.on_primary, place_of=str)
        store.await_primary = lambda _: answer("node1")
        seams = {
            "stores_of": lambda *_: [store],
            "module_texts": lambda _: {"shop": "site.port = 20000"},
            "data_lineage": lambda _, __, version=0, **___: DataLineage("first") if version else self.lineage,
            "living_nodes": lambda _: [],
            "run_job": self.run_job,
            "StagedRelease": self.stage,
            "sync": lambda *_, **__: self.effect({"lone_commit": None}),
            "maintenance": SimpleNamespace(
                EXPECTED_S=0,
                suspend=lambda *_: self.effect({"is_suspended": True}),
                resume=lambda *_: self.effect({"is_suspended": False}),
            ),
        }
        for name, value in seams.items():
            monkeypatch.setattr(migration, name, value)


def answer(value):
    yield from ()
    return value


def kind_for(release, check_stopped=lambda _: None):
    def saver(run):
        def save(state):
            run.state.maintenance = state
            run.save()

        return save

    def undo(run):
        if state := run.state.maintenance:
            yield from migration.settle(run.cluster, "shop", state, saver(run), is_ordered=False)

    def steps(run):
        try:
            outlook = Outlook({"node1": "/b"})
            yield from migration.switch_in_maintenance(run.cluster, APP, release, outlook, saver(run), check_stopped)
        except FarmError:
            yield from undo(run)
            raise

    return OperationKind(State, State, steps, str, "deploy", plan=None, undo=undo, goes_on=False)


@pytest.mark.parametrize("fault", [LeaderDied, FarmError])
@pytest.mark.parametrize("release", [ReleaseOrder(), ReleaseOrder("rollback", version=1)], ids=["deploy", "rollback"])
def test_code_and_data_match_and_no_write_is_lost(monkeypatch, release, fault):
    endings = set()
    for fault_at in itertools.count():
        nodes = Nodes(fault_at, fault)
        nodes.install(monkeypatch)
        try:
            list(conduct(kind_for(release), nodes.record, CLUSTER, nodes.store))
        except LeaderDied:
            nodes.is_dead = False
            list(conduct(kind_for(release), replace(nodes.record, run=2, cut_offs=1), CLUSTER, nodes.store))

        assert nodes.record.phase in (OperationPhase.DONE, OperationPhase.FAILED), fault_at
        assert (nodes.is_suspended, nodes.lone_commit, nodes.data[0]) == (False, None, nodes.code), fault_at
        replaced = nodes.copies[nodes.lineage.copies["old"]] if nodes.code == "first" else nodes.data
        assert replaced[1] == {"early", "late"}, fault_at
        endings.add(nodes.code)
        if not nodes.has_failed:
            break

    assert (len(endings), fault_at > 10) == (2, True)


def test_a_node_that_has_missed_the_suspension_leaves_the_data_untouched(monkeypatch):
    nodes = Nodes(None, None)
    nodes.install(monkeypatch)
    before = (nodes.code, nodes.data, dict(nodes.copies))

    def refuse(_):
        assert nodes.is_suspended
        raise TASK_FAILED.error(cause="a node is cut off")

    list(conduct(kind_for(ReleaseOrder(), refuse), nodes.record, CLUSTER, nodes.store))

    assert (nodes.record.phase, nodes.is_suspended) == (OperationPhase.FAILED, False)
    assert (nodes.code, nodes.data, nodes.copies) == before


def test_without_a_copy_the_old_release_starts_only_on_a_persons_order(monkeypatch):
    nodes, saved = Nodes(None, None), []
    nodes.install(monkeypatch)
    nodes.is_suspended, copies = True, dict(nodes.copies)
    state = migration.Migrating("270108120000", 60, may_differ=True)

    with pytest.raises(FarmError) as refusal:
        list(migration.settle(None, "shop", state, saved.append, is_ordered=False))
    assert (MIGRATION_HAS_NO_COPY.matches(refusal.value), nodes.is_suspended, saved) == (True, True, [])

    list(migration.settle(None, "shop", state, saved.append, is_ordered=True))
    assert (nodes.is_suspended, saved[-1], nodes.copies) == (False, None, copies)


@pytest.mark.parametrize(("copies", "code"), [(FIRST.copies, "writes-dropped"), ({}, "schema-stays")])
def test_a_rollback_across_a_migration_needs_the_code_of_what_it_does_to_the_data(monkeypatch, copies, code):
    nodes = Nodes(None, None)
    nodes.install(monkeypatch)
    nodes.lineage = DataLineage("old", copies)

    risk = migration.dropped_writes(None, "shop", 1)

    assert (risk.code, risk.needs) == (code, Needs.CODE)
