# SPDX-License-Identifier: Apache-2.0
"""The console says that data are safe, or that a takeover will happen, only if that is so."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest

from farmd.model.answers import ThirdVoteData
from tests.support.problems import made_up
from tests.unit.interfaces.console.browsing import answers, words
from tests.unit.interfaces.console.stage import NODES, Cluster, Stage, close_website

Read = Callable[[str], str]


@pytest.fixture
def site(tmp_path: Path) -> Stage:
    return Stage(tmp_path, "calm")


@pytest.fixture
def cluster(site: Stage) -> Cluster:
    return site.cluster


@pytest.fixture
def read(site: Stage) -> Read:
    """A page of node1's console."""

    async def story(path: str) -> str:
        await site.sign_in("admin")
        return await site.page(path)

    return lambda path: asyncio.run(story(path))


def change_replicas(cluster: Cluster, *nodes: str, **report: Any) -> None:
    for node in nodes:
        cast(dict[str, Any], cluster.said[node]["mirrors"][0]).update(report)


def keep_two(cluster: Cluster, profile: str) -> None:
    """The cluster has only node1 and node2."""
    for node in NODES[2:]:
        del cluster.said[node]
    for status in cluster.said.values():
        status["members"], status["profile"] = status["members"][:2], profile
        status["groups"].remove("nfs")
        del status["pairs"]["nfs"]
    cluster.have("node1", "report-job", "light", "ALONE", "Ready")


def without_module(cluster: Cluster, name: str) -> None:
    """A person runs this mirror."""
    for status in cluster.said.values():
        status["modules"] = [one for one in status["modules"] if one["name"] != name]
        status["groups"].remove(name)
        del status["pairs"][name]


# ---- data ----


@pytest.mark.parametrize("has_module", [True, False])
@pytest.mark.parametrize(
    ("ack", "said"), [("async", "may lack the last writes"), ("barrier", "has what programs made durable")]
)
def test_only_a_strict_mirror_has_every_write(
    cluster: Cluster, read: Read, ack: str, said: str, has_module: bool
) -> None:
    change_replicas(cluster, "node2", ack=ack)  # The primary's mode counts.
    if not has_module:
        without_module(cluster, "shopdb")
    page = words(read("/modules/shopdb" if has_module else "/mirrors/shopdb"))
    assert f"node1 {said}." in page
    assert [one for one in ("every write", "replicas are equal") if one in page] == []
    assert ("is safe" in page) is (ack == "barrier")
    assert f"Ready {said}" in words(read("/"))
    assert ("All mirrored data is on two nodes" in read("/")) is (ack == "barrier")


def test_the_standby_of_a_light_module_has_none_of_its_data(read: Read) -> None:
    page = read("/modules/report-job")
    assert answers(page)[1] == "Each node has its own files"
    assert "every write" not in page


@pytest.mark.parametrize("has_rules", [True, False])
def test_a_module_whose_two_servers_are_silent_stays_on_the_overview(
    cluster: Cluster, read: Read, has_rules: bool
) -> None:
    cluster.have("node1", "report-job", "light", "ALONE", "Ready")
    cluster.lose("node3", "node4")
    if not has_rules:
        cluster.said["node1"]["rules"].pop()
    assert answers(read("/")) == ["nfs is down", "No node of nfs answers", "Switch node3, node4 on"]
    page = read("/modules/nfs")
    assert answers(page) == ["Nobody serves it", "No node of nfs answers", "Switch node3, node4 on"]


def test_two_silent_servers_may_have_a_mirror_that_no_other_knows(cluster: Cluster, read: Read) -> None:
    without_module(cluster, "nfs")
    cluster.lose("node3", "node4")
    assert answers(read("/"))[1] == "Nothing is known of the data on node3, node4"


def test_a_replica_that_may_be_stale_is_not_said_to_have_the_data(cluster: Cluster, read: Read) -> None:
    """A stale replica is consistent, too."""
    cluster.lose("node2")
    cluster.have("node1", "shopdb", "mirror", "WAIT", "NotReady")
    change_replicas(cluster, "node1", consistent=True)
    for path in ("/", "/modules/shopdb"):
        assert answers(read(path))[1] == "The newest data may be on node2"


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        ({"newer": "peer"}, {"newer": "this"}, "shopdb is on node2 only"),
        ({"newer": "neither"}, {"newer": "neither"}, "Neither replica is newer than the other"),
        ({}, {}, "It is not known which replica of shopdb is the newest"),
        ({"role": "primary", "serving": False}, {"role": "primary", "serving": True}, "shopdb is on node2 only"),
        ({"role": "primary", "serving": True}, {"role": "primary", "serving": True}, "It is not known which replica"),
        ({"role": "primary", "serving": True, "split": True}, {"split": True}, "It is not known which replica"),
    ],
)
def test_of_two_replicas_only_the_newest_is_named(
    cluster: Cluster, read: Read, first: dict[str, Any], second: dict[str, Any], said: str
) -> None:
    for node, report in (("node1", first), ("node2", second)):
        cluster.have(node, "shopdb", "mirror", "WAIT", "NotReady")
        change_replicas(cluster, node, consistent=True, **report)
    assert said in words(read("/"))


def test_a_ready_replica_is_not_safe_if_the_primary_has_gone_on_alone(cluster: Cluster, read: Read) -> None:
    cluster.have("node2", "shopdb", "mirror", "ALONE", "Ready")
    page = read("/modules/shopdb")
    assert answers(page)[1] == "A replica is missing"
    assert "every write" not in page


def test_data_on_a_disk_in_trouble_is_not_called_safe(cluster: Cluster, read: Read) -> None:
    change_replicas(cluster, "node1", has_disk_trouble=True, trouble="this node's disk hangs")
    for path in ("/", "/modules/shopdb"):
        assert answers(read(path))[1] == "A replica of shopdb is in trouble"


def test_data_outside_of_the_mirror_is_not_called_safe(cluster: Cluster, read: Read) -> None:
    text = "module shopdb has data in /srv/more, and node1 gets no copy of that data"
    cluster.said["node2"]["problems"].append(made_up("error", text, "", module="shopdb"))
    assert answers(read("/modules/shopdb"))[1] == "Its mirrored data is on two nodes"


# ---- what runs ----


@pytest.mark.parametrize(("name", "mode", "nodes"), [("website", "farm", NODES), ("shopdb", "mirror", NODES[:2])])
def test_a_stopped_module_does_not_count_as_running(
    cluster: Cluster, read: Read, name: str, mode: str, nodes: tuple[str, ...]
) -> None:
    for node in nodes:
        cluster.have(node, name, mode, "STOP", "NotReady", wanted=False)
    assert f"{name} is stopped Running: 3 services on 4 nodes." in words(read("/"))
    assert "take over" not in read(f"/modules/{name}")


def test_a_mirror_without_a_primary_does_not_count_as_running(cluster: Cluster, read: Read) -> None:
    cluster.lose("node2")
    cluster.have("node1", "shopdb", "mirror", "WAIT", "NotReady")
    without_module(cluster, "shopdb")
    assert answers(read("/"))[0] == "shopdb is down"


def test_nobody_is_said_to_serve_behind_a_closed_firewall(cluster: Cluster, read: Read) -> None:
    close_website(cluster, *NODES)
    assert answers(read("/"))[0] == "website is down"
    who, _, step = answers(read("/modules/website"))
    assert who == "Nobody serves it"
    assert step.startswith("node1 does not answer at 192.0.2.100")


# ---- takeovers ----


def test_a_takeover_is_promised_when_all_is_well(read: Read) -> None:
    assert "shopdb Serves, primary node1 takes over" in words(read("/nodes/node2"))
    assert "report-job Runs Another node runs it" in words(read("/nodes/node3"))
    assert "If node3 fails, another node runs it." in words(read("/modules/report-job"))
    assert "If a node fails, the others take over its clients." in words(read("/modules/website"))


def test_nothing_is_taken_over_without_a_majority(cluster: Cluster, read: Read) -> None:
    cluster.lose("node2")
    cluster.have("node1", "shopdb", "mirror", "ALONE", "Ready")
    for node in ("node3", "node4"):
        assert words(read(f"/nodes/{node}")).count("It stops: the quorum is lost") == 3
    for name in ("nfs", "report-job"):
        page = read(f"/modules/{name}")
        assert answers(page)[2] == "Switch node2 on"
        assert "If one more is lost, all nodes stop serving." in page


def test_two_servers_without_a_tiebreaker_need_each_other(cluster: Cluster, read: Read) -> None:
    keep_two(cluster, "exclusive")
    for name in ("website", "shopdb", "report-job"):
        assert "If one more is lost, all nodes stop serving." in read(f"/modules/{name}")


@pytest.mark.parametrize(("answers_node2", "said"), [(True, "node2 takes over"), (False, "nobody serves")])
def test_a_store_votes_only_if_both_servers_reach_it(
    cluster: Cluster, read: Read, answers_node2: bool, said: str
) -> None:
    keep_two(cluster, "exclusive")
    for node, answers_it in (("node1", True), ("node2", answers_node2)):
        cluster.said[node]["third_vote"] = [ThirdVoteData(store="etcd://store:2379", answers=answers_it)]
    assert answers(read("/nodes/node1"))[1] == f"If it fails, {said}"


def test_the_last_server_needs_its_witness(cluster: Cluster, read: Read) -> None:
    for status in cluster.said.values():
        status["members"].pop()
        status["members"][2]["role"] = "witness"
    cluster.lose("node2", "node4")
    assert answers(read("/nodes/node3"))[1:] == ["If it fails, nobody serves", "Leave it on"]


@pytest.mark.parametrize("why", ["no tiebreaker", "manual"])
def test_no_takeover_is_promised_that_needs_a_person(cluster: Cluster, read: Read, why: str) -> None:
    keep_two(cluster, "available")
    if why == "manual":
        cluster.have("node1", "shopdb", "mirror", "SECOND", "Ready", takeover="manual")
        assert "shopdb stays here" in read("/order/drain?member=node2")
    else:
        change_replicas(cluster, "node1", "node2", arbiter="operator")
    said = "It stops until a person makes node1 primary"
    page = read("/nodes/node2")
    assert answers(page)[1] == "If it fails, shopdb may stop"
    assert f"shopdb Serves, primary {said}" in words(page)
    assert f"If node2 fails: {said}." in words(read("/modules/shopdb"))


def test_no_takeover_is_promised_by_a_standby_that_could_not_start(cluster: Cluster, read: Read) -> None:
    text = "module shopdb could not start on this node: postgresql is masked"
    cluster.said["node1"]["problems"].append(made_up("error", text, "", module="shopdb"))
    assert "shopdb Serves, primary It may stop" in words(read("/nodes/node2"))


@pytest.mark.parametrize(("name", "mode"), [("website", "farm"), ("report-job", "light")])
def test_a_server_where_a_module_is_stopped_does_not_take_it_over(
    cluster: Cluster, read: Read, name: str, mode: str
) -> None:
    for node in ("node1", "node2", "node4"):
        cluster.have(node, name, mode, "STOP", "NotReady", wanted=False)
    for status in cluster.said.values():
        status["mirrors"], status["pairs"], status["groups"] = [], {}, [name]
        status["modules"] = [one for one in status["modules"] if one["name"] == name]
    assert answers(read("/nodes/node3"))[1] == f"If it fails, {name} may stop"
    assert answers(read("/"))[1] == f"If node3 fails, {name} may stop"
    assert "If node3 fails: It stops." in words(read(f"/modules/{name}"))
