# SPDX-License-Identifier: Apache-2.0
"""A start or a planned move is no outage, until it has lasted too long. Each node's real `GapBook` says which it is."""

import json

import pytest

from farmd.base.findings.catalogue.mirrors import MIRROR_DISK_FULL
from farmd.base.findings.catalogue.modules import MODULE_NOT_SERVING, MODULE_WAITS
from farmd.base.net.codec import from_json, to_json
from farmd.model.gaps import PLANNED_S
from farmd.model.measured.proxy import RequestCounts
from farmd.modules.gaps import Gap, GapBook, ModuleSeen
from farmd.status.diagnosis import ClusterDiagnosis
from farmd.status.stories.changes import ToldFaults, VerdictWatch
from tests.support.diagnosing import judge, report
from tests.unit.interfaces.console.stage import NODES, Cluster, visit_website

SERVES = ModuleSeen(is_wanted=True, serves=True, runs=True)
BUSY = ModuleSeen(is_wanted=True, runs=True)
UNWELL = ModuleSeen(is_wanted=True, runs=True, is_unwell=True)
STANDS_BY = ModuleSeen(is_wanted=True, stands_by=True)
STARTING, DOWN = ("at-risk", "service-starting"), ("down", "service-down")
TOO_LONG_S = PLANNED_S + 1


class Site(Cluster):
    def __init__(self, *, is_new=False):
        super().__init__()
        self.now_s = 0.0
        self.books = {node: GapBook({}, {"website": is_new, "shopdb": False}, 0.0) for node in NODES}
        for node, book in self.books.items():
            book.observe("website", BUSY if is_new else SERVES, 0.0)
            book.observe("shopdb", SERVES if node == "node2" else STANDS_BY, 0.0)
        self.now_s = 0.0 if is_new else 1000.0

    def see(self, node, name, seen):
        self.books[node].observe(name, seen, self.now_s)
        mode, runs = ("mirror", "PRIM") if name == "shopdb" else ("farm", "UP")
        state = "SECOND" if seen.stands_by else runs
        self.have(node, name, mode, state, "Ready" if seen.serves or seen.stands_by else "Transient")
        if seen.runs and not seen.serves:
            report(self, node, MODULE_NOT_SERVING(module=name, cause="it has not answered"))

    def diagnosis(self, after_s=0) -> ClusterDiagnosis:
        self.now_s += after_s
        for node, status in self.said.items():
            status["gaps"] = list(self.books[node].data(self.now_s))
        return judge(self)[0]

    def state(self, name, after_s=0):
        """Return the service's state, and the code of the first reason that is about it."""
        health = self.diagnosis(after_s)
        reasons = (reason["code"] for reason in health.reasons if reason.get("module") == name)
        return health.of(name).state, next(reasons, "")


def added():
    site = Site(is_new=True)
    for node in NODES:
        site.see(node, "website", BUSY)
    return site


def switched():
    site = Site()
    site.see("node2", "shopdb", BUSY)
    return site


def test_a_new_module_is_starting_and_then_down():
    site = added()
    assert site.state("website", 30) == STARTING
    assert [(cause.impact, cause.code) for cause in site.diagnosis().causes] == [("planned", "service-starting")]
    assert site.state("website", 16) == DOWN


@pytest.mark.parametrize(("failing", "state"), [((), STARTING), (NODES, DOWN)])
def test_a_new_module_whose_clients_are_served_is_never_down(failing, state):
    visit_website(site := added(), failing=failing)
    assert site.state("website", 600) == state


def test_a_new_module_that_fails_is_down_at_once():
    site = added()
    site.books["node1"].fail("website", 0.0)
    assert site.state("website", 1) == DOWN


def test_many_new_modules_may_take_long_while_one_after_the_other_comes_up():
    names = [f"site{number}" for number in range(99)]
    book = GapBook({}, dict.fromkeys(names, True), 0.0)
    for number, name in enumerate(names[:-1], 1):
        book.observe(name, SERVES, 3.0 * number)

    def age_s(now_s):
        return next(gap["seconds"] for gap in book.data(now_s) if gap["module"] == names[-1])

    assert age_s(300.0) < PLANNED_S < age_s(300.0 + PLANNED_S)


def test_a_restart_of_farmd_does_not_begin_the_time_anew():
    site = added()
    for node, book in site.books.items():
        stored = from_json(dict[str, Gap], json.loads(json.dumps(to_json(book.gaps, dict[str, Gap]))))
        site.books[node] = GapBook(stored, {"website": False}, 40.0)
    assert site.state("website", TOO_LONG_S) == DOWN


def test_a_switchover_is_no_outage_at_any_step():
    site = switched()
    assert site.state("shopdb", 1) == STARTING
    site.see("node2", "shopdb", STANDS_BY)
    assert site.state("shopdb", 1) == STARTING
    site.see("node1", "shopdb", BUSY)
    assert site.state("shopdb", 1) == STARTING
    site.see("node1", "shopdb", SERVES)  # The view still has the clients on node2.
    assert site.state("shopdb", 1) == STARTING


def test_the_time_of_a_switchover_counts_from_its_stop():
    site = switched()
    site.now_s += 40
    site.see("node2", "shopdb", STANDS_BY)
    site.see("node1", "shopdb", BUSY)
    assert site.state("shopdb", 6) == DOWN
    assert site.state("shopdb", 38) == DOWN
    assert site.state("shopdb", 2) == DOWN


@pytest.mark.parametrize(
    "fault",
    [
        lambda site: site.books["node1"].fail("shopdb", site.now_s + 0.5),
        lambda site: site.lose("node1"),
        lambda site: report(site, "node2", MIRROR_DISK_FULL(mirror="shopdb")),
    ],
)
def test_a_fault_in_a_switchover_is_an_outage_at_once(fault):
    fault(site := switched())
    assert site.state("shopdb", 1) == DOWN


def test_a_primary_whose_check_fails_is_down_at_once():
    (site := Site()).see("node2", "shopdb", UNWELL)
    assert site.state("shopdb") == DOWN


@pytest.mark.parametrize(("fails_after_s", "state"), [(-30, DOWN), (2, STARTING), (30, DOWN)])
def test_an_application_may_pause_while_its_database_is_moved(fails_after_s, state):
    site = Site()
    moves_s = site.now_s + 30
    site.now_s = moves_s + fails_after_s
    for node in NODES:
        site.see(node, "website", UNWELL)
    site.now_s = moves_s
    site.see("node2", "shopdb", BUSY)
    assert site.state("website", 31) == state


def test_a_guest_that_serves_while_its_memory_is_saved_alarms_nobody():
    (site := Site()).have("node2", "shopdb", "mirror", "PRIM", "Transient", serving=True, guest="booted")
    report(site, "node2", MODULE_WAITS(module="shopdb", cause="its memory is saved"))
    assert [cause.impact for cause in site.diagnosis(300).causes] == ["planned"]


def test_people_hear_of_a_switchover_only_if_it_hangs():
    site, watch = switched(), VerdictWatch()
    news = {second: watch.observe(site.diagnosis(1), ToldFaults(), second) for second in range(1, 90)}
    first_s = min(second for second, change in news.items() if change)
    assert first_s > PLANNED_S
    assert ("service-down", "shopdb") in {(fault.code, fault.service) for fault in news[first_s].told.faults}


@pytest.mark.parametrize(("good", "is_healthy"), [((), False), (["node4"], True)])
def test_a_site_whose_only_client_gets_nothing_but_errors_is_not_healthy(good, is_healthy):
    visit_website(site := Site(), failing=set(NODES).difference(good), clients=1)
    assert site.diagnosis().is_healthy is is_healthy


@pytest.mark.parametrize(("answered", "lost", "state"), [(0, 6, "down"), (0, 2, "served"), (1, 6, "served")])
def test_a_quiet_application_whose_every_request_fails_is_down(answered, lost, state):
    site = Site()
    counts = {"recent": RequestCounts(lost=1).as_data(), "lately": RequestCounts(answered, 0, lost).as_data()}
    behind = {"node": "node1", "standing": "up", "waiting": 0, "response_mean_seconds": 0.1, **counts}
    for node, status in site.said.items():
        status["traffic"] = []
        status["proxies"] = [{"module": "proxy", "application": "website", "seconds": 10, "nodes": []}]
        status["proxies"][0]["nodes"] += [behind] * (node == "node1")
    assert site.diagnosis().of("website").state == state
