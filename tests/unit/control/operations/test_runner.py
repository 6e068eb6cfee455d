# SPDX-License-Identifier: Apache-2.0
"""What the runner gives every kind of operation. The kind and the cluster here are stand-ins."""

from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.rolling import ROLL_BUSY
from farmd.control.operations import book, clock
from farmd.control.operations.progress import Progress, done, wait
from farmd.control.operations.runner import NoState, OperationKind, conduct
from farmd.model.operations import STEP_S, OperationPhase


@dataclass
class Painted:
    finished: list[str] = field(default_factory=list)


class Job:
    """An operation that paints each member, with its book, its cluster and its clock."""

    def __init__(self):
        self.members, self.fails_at, self.log, self.now_s = ["a", "b", "c"], "", [], 1000.0
        self.kind = OperationKind(
            NoState, Painted, self.paint, str, "paint", plan=None, undo=self.wipe, node_fields=("finished",)
        )
        self.book = book.OperationBook()
        names = {"kind": "paint", "what": "painting", "command": "paint", "by": "ops", "leader": "a"}
        self.book.merge(self.book.new_record(self.now_s, order={}, **names))

    @property
    def record(self):
        return self.book.find("paint")

    def client(self):
        return self

    def status(self):
        return SimpleNamespace(data={"members": [{"name": name} for name in self.members]})

    def sleep(self, seconds):
        self.now_s += seconds

    def paint(self, run):
        for node in run.members():
            if node not in run.state.finished:
                yield Progress("paint", f"{node}: is painted", node)
                if node == self.fails_at:
                    raise Refused(node, "it is wet", "Wait")
                self.log.append(node)
                run.state.finished.append(node)
                run.save()
        yield done("all are painted")

    def wipe(self, run):
        self.log += [f"wipe {node}" for node in run.state.finished]
        yield done("all are wiped")

    def steps(self, **kind):
        return conduct(replace(self.kind, **kind), self.record, self, self.book.save)

    def steps_until(self, node):
        steps = self.steps()
        while next(steps).node != node:
            pass
        return steps

    def resume(self, leader="a", **changes):
        self.book.merge(book.next_run(self.record, leader, self.now_s, **changes))

    def codes(self):
        return [finding.kind.code for finding in book.findings_about(self.record, self.now_s, has_lock=True)]


@pytest.fixture
def job(monkeypatch):
    job = Job()
    monkeypatch.setattr(clock, "now_s", lambda: job.now_s)
    monkeypatch.setattr(clock, "wall_s", lambda: job.now_s)
    monkeypatch.setattr(clock, "sleep", job.sleep)
    return job


def test_the_end_is_stored_before_the_only_step_with_an_outcome(job):
    def twice(run):
        yield done("the inner one is done")
        yield from job.paint(run)

    seen = [(step.outcome, job.record.phase) for step in job.steps(steps=twice)]
    assert seen == [("", OperationPhase.RUNNING)] * 4 + [("done", OperationPhase.DONE)]


@pytest.mark.parametrize(("node", "phase"), [("a", OperationPhase.FAILED), ("b", OperationPhase.STOPPED)])
def test_only_a_failure_after_a_change_leaves_something_to_resume(job, node, phase):
    job.fails_at = node
    assert list(job.steps())[-1].values["cause"] == "it is wet"
    assert (job.record.phase, job.record.failure) == (phase, "it is wet")


def test_a_resumed_operation_goes_on_with_todays_members(job):
    job.fails_at = "c"
    list(job.steps())
    job.members, job.fails_at = ["a", "c", "d"], ""
    job.resume("c")
    list(job.steps())
    assert (job.log, job.record.state) == (["a", "b", "c", "d"], {"finished": ["a", "c", "d"]})


@pytest.mark.parametrize(
    ("request_", "log", "phase"),
    [("cancel", ["a"], OperationPhase.STOPPED), ("abort", ["a", "wipe a"], OperationPhase.FAILED)],
)
def test_a_cancel_stops_and_an_abort_undoes(job, request_, log, phase):
    steps = job.steps_until("b")
    job.book.request(job.record, request_)
    assert [steps.throw(KeyboardInterrupt()), *steps][-1].step == "interrupted"
    assert (job.log, job.record.phase) == (log, phase)


@pytest.mark.parametrize(("goes_on", "log"), [(True, ["a", "b", "c"]), (False, ["a", "wipe a"])])
def test_after_a_cut_off_it_goes_on_or_is_undone(job, goes_on, log):
    job.steps_until("b").close()
    job.book.merge(book.after_cut_off(job.record, job.now_s, goes_on=goes_on))
    list(job.steps(goes_on=goes_on))
    assert (job.log, job.record.is_open) == (log, False)


def test_it_waits_for_a_person_after_a_long_absence_or_repeated_crashes(job):
    job.steps_until("b").close()
    assert book.after_cut_off(job.record, job.now_s + STEP_S + 1, goes_on=True).phase is OperationPhase.STOPPED
    for _ in range(4):
        job.book.merge(book.after_cut_off(job.record, job.now_s, goes_on=True))
    assert job.record.phase is OperationPhase.STOPPED


def test_a_process_that_was_taken_over_neither_goes_on_nor_undoes(job):
    steps = job.steps_until("b")
    job.resume("c", request="abort")
    assert list(steps)[-1].values["finding"] == "operation-taken-over"
    assert (job.log, job.record.leader, job.record.state) == (["a", "b"], "c", {"finished": ["a"]})


def test_a_new_run_waits_until_the_leases_of_the_last_have_lapsed(job):
    def when_free(run):
        if job.now_s < 1030:
            raise ROLL_BUSY.error()
        yield from job.paint(run)

    job.resume()
    assert list(job.steps(steps=when_free))[-1].outcome == "done"


@pytest.mark.parametrize(("within_s", "is_overdue"), [(2 * STEP_S, False), (float("inf"), True)])
def test_a_step_is_overdue_unless_it_waits_within_a_limit(job, within_s, is_overdue):
    def hang(_):
        yield Progress("command", "b: runs the command", "b")
        yield from wait(lambda: False, within_s, what="the command", every_s=5)

    steps = job.steps(steps=hang)
    while job.now_s < 1000 + 1.5 * STEP_S:
        next(steps)
    assert job.codes() == ["operation-under-way"] + ["operation-overdue"] * is_overdue


@pytest.mark.parametrize(("away_s", "phase"), [(60, OperationPhase.DONE), (3600, OperationPhase.STOPPED)])
def test_a_leader_that_has_left_as_before_its_reboot_does_not_take_all_nodes_for_removed(job, away_s, phase):
    steps = job.steps_until("b")
    steps.close()
    back_s, status = job.now_s + away_s, job.status
    job.status = lambda: status() if job.now_s >= back_s else SimpleNamespace(data={"members": []})

    list(job.steps())

    assert (job.record.phase, job.log) == (phase, ["a", "b", "c"] if phase is OperationPhase.DONE else ["a"])
    assert "a" in job.record.state["finished"]


def test_an_operation_that_stands_aside_holds_up_only_its_own_subject():
    records = book.OperationBook()

    def record_for(name):
        fields = {"kind": "application", "what": name, "command": "deploy", "by": "root", "leader": "node1"}
        return records.new_record(0, order={"name": name}, **fields)

    building = records.merge(replace(record_for("shop"), is_aside=True))
    records.lock(other := record_for("blog"), records.records, 0)

    assert records.find(building.ident) == building
    assert book.ahead_of(building, records.records) == [other]
    assert building in book.ahead_of(record_for("shop"), records.records)


@pytest.mark.parametrize(
    ("lined_up_s", "is_known", "has_begun", "is_overtaken"),
    [(1000, False, True, True), (1011, False, True, False), (1000, True, True, False), (1000, False, False, False)],
)
def test_a_place_that_a_node_never_heard_of_is_lost_to_a_later_run(lined_up_s, is_known, has_begun, is_overtaken):
    node = book.OperationBook()
    names = {"kind": "paint", "what": "painting", "command": "paint", "by": "ops", "order": {}}
    waiting = book.in_line(node.new_record(1000, leader="a", **names), "patch", lined_up_s)
    later = node.new_record(1010, leader="b", **names)
    node.merge(later if has_begun else book.in_line(later, "patch", 1010))
    if is_known:
        node.merge(waiting)

    assert node.is_overtaken(waiting) == is_overtaken
