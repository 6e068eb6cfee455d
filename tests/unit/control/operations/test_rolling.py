# SPDX-License-Identifier: Apache-2.0
"""Restarts and deployments on made-up nodes, which note what is done to them while they have clients."""

import threading
from contextlib import AbstractContextManager
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.errors import NotFound, PeerError, TimedOut
from farmd.base.findings.catalogue import rolling as found
from farmd.base.findings.catalogue.sync import SYNC_UNDONE
from farmd.client import Answer
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.deploy import find_target, run_release_order
from farmd.control.operations.deploying.orphan import go_back_alone
from farmd.control.operations.progress import Progress, run
from farmd.control.operations.rolling import RollPace
from farmd.model.rolling import ModuleRollOrder, ReleaseOrder
from tests.raising import raises_kind
from tests.support.operations import conducted

CLUSTER = Clients(Path())
PACE = RollPace(0, 0)


def answer(**data):
    return Answer(data, "a", "", (), {"data": data})


class Node:
    lease = ""
    stage = "serving"
    keeps = ()
    files = "old"
    fails_with = ""
    state = "up"
    is_old = False
    is_primary = False
    ends_with = ""
    has_ended = False
    wanted = True

    def __init__(self, name, site):
        self.name = name
        self.site = site

    def is_well(self):
        is_in = self.stage in ("serving", "canary") or bool(self.keeps)
        return self.state == "up" and is_in and self.passes()

    def passes(self):
        return self.files != self.fails_with and self.wanted and not self.has_ended

    def status(self):
        common = {"role": "node", "groups": []}
        return answer(
            members=[{"name": it.name, "state": it.state, "self": it is self} | common for it in self.site.all]
        )

    def begin_roll(self, roll, *_, **__):
        if self.is_old:
            raise NotFound("", "", "")
        if self.lease not in ("", roll):
            raise found.ROLL_BUSY.error()
        self.lease = roll
        return self.roll(roll)

    def roll(self, _):
        if self.state != "up":
            raise PeerError("", "", "")
        has_relief = any(one.is_well() for one in self.site.all if one is not self)
        group = {"name": "web", "serves": self.is_well() or not has_relief, "is_well": self.is_well()}
        groups = [group | {"has_peers": len(self.site.all) > 1, "has_relief": has_relief}]
        return answer(
            stage=self.stage,
            groups=groups,
            modules=["web"],
            is_drained=False,
            is_primary=self.is_primary,
            is_weighed=True,
            connections=0,
        )

    def steer_roll(self, roll, command, stage="serving", keeps=(), cuts=False, **_):
        self.site.cut += [self.name] * cuts
        if roll == self.lease and command in ("stage", "end"):
            self.stage = stage
            self.keeps = keeps
            self.lease = roll if command == "stage" else ""

    def run_checks(self, modules):
        return answer(checks=[{"module": "web", "check": "http.1", "passes": self.passes(), "said": "500"}])

    def canary(self, _):
        return answer(failure="its clients got errors")

    def module(self, name):
        well = {"state": "UP", "readiness": "Ready", "trouble": "", "waits_for": "", "checks": []}
        return answer(name=name, wanted=self.wanted, serving=self.is_well(), **well)

    def order_module(self, *_):
        self.change("restarted")
        self.has_ended, self.wanted = False, True
        return answer(accepted=True, text="web restarts")

    def change(self, files):
        self.site.log.append(f"{self.name} {files}" + " with clients" * self.is_well())
        self.files = files
        self.has_ended |= files == self.ends_with


class Site(AbstractContextManager):
    """The nodes, and the staged release."""

    nodes = "abc"
    paths = ("/www",)
    version = 2
    is_loaded = True
    has_migrated = False

    def __init__(self):
        self.failing = {}
        self.all = [Node(name, self) for name in self.nodes]
        self.log = []
        self.cut = []

    def __getitem__(self, name):
        return self.all[self.nodes.index(name)]

    def __exit__(self, *_):
        assert self["a"].lease, "the release must end before the clients return"

    def prepare(self):
        yield Progress("prepared", "")
        return True

    def switch(self, node, files="new"):
        self[node].change(files)
        yield Progress(files, "", node)
        return True

    def revert(self, node):
        return self.switch(node, "old")

    def commit(self):
        self.log.append("commit")
        yield Progress("done", "")


@pytest.fixture
def site(monkeypatch):
    site = Site()
    monkeypatch.setattr(Clients, "client", lambda it: site[it.node or "a"])
    monkeypatch.setattr("farmd.control.operations.deploying.deploy.StagedRelease", lambda *_, **__: site)
    monkeypatch.setattr("farmd.control.operations.deploying.deploy._RELOAD_S", 0)
    monkeypatch.setattr("farmd.control.operations.rolling._MOVE_S", 0)
    yield site
    assert {one.lease for one in site.all} <= {"", "another"}


def restart():
    return conducted("restart", ModuleRollOrder("web", within_seconds=0, check_timeout_seconds=0), CLUSTER, "a")


def deployment(action="deploy", **wanted):
    return run_release_order(
        CLUSTER, ReleaseOrder(action, ["/www"], within_seconds=0, check_timeout_seconds=0, **wanted)
    )


def test_each_node_switches_without_clients_and_a_primary_last(site):
    site["b"].is_primary = True
    run(deployment())
    assert site.log == ["c new", "a new", "b new", "commit"]


def test_a_failure_on_the_second_node_takes_both_back(site):
    site["c"].fails_with = "new"
    with raises_kind(found.ROLL_CHECK_FAILED, node="c", said="500"):
        run(deployment())
    assert site.log == ["b new", "c new", "c old", "b old"]


def test_ctrl_c_takes_the_nodes_back(site):
    def interrupt(progress):
        if (progress.step, progress.node) == ("drain", "c"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(deployment(), interrupt)
    assert site.log == ["b new", "b old"]


def test_a_failed_canary_goes_back(site):
    with raises_kind(found.CANARY_FAILED, node="b"):
        run(deployment(canary_percent=5))
    assert site.log == ["b new", "b old"]


def test_a_site_that_fails_everywhere_can_be_mended(site):
    for node in site.all:
        node.fails_with = "old"
    run(deployment())
    assert site.log == ["b new", "c new", "a new", "commit"]


def test_connections_leave_every_node_unless_nothing_restarts_and_the_release_has_passed(site):
    run(deployment())
    site.is_loaded = False
    run(deployment())
    assert site.cut == ["b", "c", "a", "b"]


def test_what_a_release_has_stopped_is_started_again_before_it_gets_clients(site):
    site["b"].ends_with = "new"
    with raises_kind(found.ROLL_CHECK_FAILED):
        run(deployment())
    assert site.log == ["b new", "b old", "b restarted"]


def test_a_module_that_was_given_up_is_started_with_the_release(site):
    site["b"].wanted = False
    site.failing = {"b": {("web", "http.1")}}
    run(deployment())
    assert site.log == ["b new", "b restarted", "c new", "a new", "commit"]


def test_a_rollback_need_not_mend_a_check_that_failed_before(site):
    site["b"].has_ended = True
    site.failing = {"b": {("web", "http.1")}}
    run(deployment("rollback"))
    assert site.log[-1] == "commit"


def test_an_edit_is_loaded_last_where_it_was_made_and_is_set_aside_if_it_fails(site, monkeypatch):
    def sync(_, action, paths, **options):
        site.log.append(f"{action} {paths[0]}")
        yield Progress(action, "")
        return []

    monkeypatch.setattr("farmd.control.operations.deploying.deploy.sync", sync)
    site["b"].is_primary = True
    site["b"].fails_with = "new"
    with raises_kind(SYNC_UNDONE, peer="b"):
        run(deployment("publish"))
    assert site.log == ["c new", "b new", "b old", "c old", "discard /www"]


@pytest.mark.parametrize("stage", ["out", "serving"])
def test_an_orphan_goes_back_at_once_if_it_has_no_clients_and_else_after_the_others(site, monkeypatch, stage):
    def other_finishes(_):
        site.log.append("b is done")
        site["b"].lease = ""

    monkeypatch.setattr("farmd.control.operations.clock.sleep", other_finishes)
    site["a"].lease = site["b"].lease = "dead"
    site["a"].stage = stage
    go_back_alone(CLUSTER, "dead", ["/www"], lambda: site["a"].change("old"))
    assert site.log == (["a old"] if stage == "out" else ["b is done", "a old"])
    site["b"].lease = ""


def test_nodes_that_die_are_skipped_and_the_last_takes_a_proven_release(site):
    def cut_power(progress):
        if progress.node == "c":
            site["b"].state = site["c"].state = "failed"

    run(deployment(), cut_power)
    assert site.log == ["b new", "a new with clients", "commit"]


def test_the_last_living_node_needs_force_and_an_only_node_does_not(site):
    site["b"].state = site["c"].state = "failed"
    with raises_kind(found.ROLL_LAST_NODE, node="a"):
        run(deployment())
    run(deployment(force=True))
    del site.all[1:]
    run(deployment())
    assert site.log == ["a new with clients", "commit"] * 2


def test_two_operations_exclude_each_other(site):
    site["b"].lease = "another"
    with raises_kind(found.ROLL_BUSY):
        run(restart())
    assert site.log == []


def test_a_restart_answers_for_each_node(site):
    answers = [step.answer["data"] for step in restart() if step.answer]
    assert site.log == ["b restarted", "c restarted", "a restarted"]
    assert answers == [{"accepted": True, "text": "web restarts"}] * 3


def test_an_overloaded_farmd_is_awaited_and_gets_its_order_once(site, monkeypatch):
    status, order = site["a"].status, site["b"].order_module
    has_timed_out = threading.Event()

    def silence():
        site["a"].status = status
        has_timed_out.set()
        raise TimedOut("", "", "")

    def slow_order(*words):
        if not has_timed_out.is_set():
            site["a"].status = silence
        answer = order(*words)
        has_timed_out.wait(60)
        return answer

    monkeypatch.setattr("farmd.control.operations.roll_leases._DOUBT_S", 0.01)
    site["b"].order_module = slow_order
    run(restart())
    assert site.log == ["b restarted", "c restarted", "a restarted"]


def test_one_site_does_not_replace_all_sites_by_default(tmp_path):
    for name in ("www/shop", "www/blog", "build/shop/images", "build/blog"):
        (tmp_path / name).mkdir(parents=True)
    www = str(tmp_path / "www")
    paths = answer(paths=[{"directory": www, "path": "www", "is_certbots": False}])
    cluster = SimpleNamespace(client=lambda: SimpleNamespace(sync=lambda: paths))
    assert find_target(cluster, str(tmp_path / "build"), None) == www
    assert find_target(cluster, "", f"{www}/shop") == f"{www}/shop"
    with raises_kind(found.DEPLOY_TARGET_NEEDED):
        find_target(cluster, str(tmp_path / "build/shop"), None)
    with raises_kind(found.DEPLOY_TARGET_UNSHARED):
        find_target(cluster, "", f"{www}2")


def test_a_restart_that_misses_a_node_restarts_the_others_and_fails(site):
    site["b"].state = "failed"
    with raises_kind(found.RESTART_MISSED, missed=["b"]):
        run(restart())
    assert site.log == ["c restarted", "a restarted"]
