# SPDX-License-Identifier: Apache-2.0
"""A job with a virtual IP: it runs on one node, and another one takes it over."""

from __future__ import annotations

from itertools import groupby

import pytest

from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import VIP, VIP6
from tests.lab.application import PORT, LabModule
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import curl
from tests.support.lab.delivery import url_of
from tests.support.lab.modules import answers

pytestmark = [pytest.mark.root, pytest.mark.lab]


def owner(farm: Farm, web: LabModule, asked: str) -> str:
    """The only node that has the module's clients, and says that it is well; "" if that is not so."""
    having = {node for node, buckets in farm.buckets(asked, group="web").items() if buckets}
    ready = {node for node in having if web.data(node)["serving"]}
    return having.pop() if len(having) == 1 and ready == having else ""


def states(web: LabModule) -> list[str]:
    return sorted(f"{web.data(node)['state']} {web.data(node)['readiness']}" for node in web.nodes)


def reached_from(farm: Farm, *nodes: str) -> set[str]:
    """Which nodes answer when programs on `nodes` connect to the VIPs."""
    return {curl(farm, node, url_of(vip, PORT), "-m", "2")[1] for node in nodes for vip in (VIP, VIP6)}


def test_a_light_module_runs_on_one_node_and_moves(make_farm: MakeFarm) -> None:
    farm = make_farm(clients=1)
    web = LabModule(farm, f'mode = "light"\n[[vip]]\naddress = "{VIP6}"\n', add=False)
    for node in web.nodes:
        web.add_to(node)
    farm.wait("one node serves it", lambda: bool(owner(farm, web, "node1")), seconds=60)
    farm.wait("the others are ready", lambda: states(web) == ["ALONE Ready", "SECOND Ready", "SECOND Ready"])
    first = owner(farm, web, "node1")
    assert answers(farm) == {first}
    farm.wait("all nodes reach it", lambda: reached_from(farm, *web.nodes) == {first})
    farm.wait("nothing is wrong", lambda: not any(farm.status(node)["problems"] for node in web.nodes))

    standby = next(node for node in web.nodes if node != first)
    assert [one["text"] for one in farm.events(standby) if "STANDBY" in one["text"]] == ["web is STANDBY (Ready)"]
    farm.lab.api(first).set_weight(standby, 50)
    (member,) = (one for one in farm.status(first)["members"] if one["name"] == standby)
    assert {one["group"]: one["weight"] for one in member["groups"] if one["weight"] != 50} == {"web": 0}

    farm.lab.api(first).order_module("web", "stop")
    farm.wait("another one serves it", lambda: owner(farm, web, first) not in ("", first))
    second = owner(farm, web, first)
    assert answers(farm) == {second}
    farm.wait("all nodes reach it there", lambda: reached_from(farm, *web.nodes) == {second})

    farm.lab.api(first).order_module("web", "start")
    farm.wait("it may come back", lambda: web.data(first)["state"] == "SECOND")
    assert owner(farm, web, first) == second

    old = web.master(second)
    web.kill(second)
    farm.wait("another nginx runs", lambda: web.master(second) not in (0, old))
    farm.wait("it runs again where it was", lambda: owner(farm, web, first) == second)

    farm.lab.kill(second)
    farm.wait("the next one serves it", lambda: owner(farm, web, first) not in ("", second))
    assert answers(farm) == {owner(farm, web, first)}


@pytest.mark.rotates(1, group="jobs")
def test_a_job_without_clients_runs_on_one_node_too(make_farm: MakeFarm) -> None:
    """An invoice run that starts on each server writes each invoice three times."""
    farm = make_farm()
    nodes = [host.name for host in farm.lab.plan.serving]
    for node in nodes:
        folder = farm.lab.plan.home(farm.lab.plan.host(node)) / "modules" / "job"
        (folder / "bin").mkdir(parents=True)
        (folder / "module.toml").write_text('mode = "light"\n')
        (folder / "bin" / "start_both").write_text("#!/bin/sh\n")
        (folder / "bin" / "start_both").chmod(0o755)
        farm.lab.api(node).reload()

    def states(nodes: list[str]) -> list[str]:
        return sorted(farm.lab.api(node).module("job").data["state"] for node in nodes)

    farm.wait("it runs once", lambda: states(nodes) == ["ALONE", "SECOND", "SECOND"], seconds=60)
    first = next(node for node in nodes if states([node]) == ["ALONE"])
    farm.lab.kill(first)
    left = [node for node in nodes if node != first]
    farm.wait("another one takes it over", lambda: states(left) == ["ALONE", "SECOND"], seconds=30)


_TICKING = """#!/bin/sh
setsid sh -c 'while :; do echo NODE >>TICKS; sleep 0.05; done' >/dev/null 2>&1 </dev/null &
"""


@pytest.mark.rotates(1, group="jobs")
def test_a_job_never_runs_beside_its_successor(make_farm: MakeFarm) -> None:
    farm = make_farm(clients=1)
    nodes, ticks = [host.name for host in farm.lab.plan.serving], farm.lab.plan.directory / "ticks"
    ticks.touch()
    for node in nodes:
        folder = farm.lab.plan.home(farm.lab.plan.host(node)) / "modules" / "job"
        (folder / "bin").mkdir(parents=True)
        (folder / "module.toml").write_text('mode = "light"\n')
        (folder / "bin" / "start_both").write_text(_TICKING.replace("NODE", node).replace("TICKS", str(ticks)))
        (folder / "bin" / "start_both").chmod(0o755)
        farm.lab.api(node).reload()

    def turns() -> list[str]:
        return [node for node, _ in groupby(ticks.read_text().split())]

    def is_settled() -> bool:
        return sorted(farm.lab.api(node).module("job").data["state"] for node in nodes) == ["ALONE", "SECOND", "SECOND"]

    farm.wait("it runs", lambda: is_settled() and bool(turns()), seconds=60)
    ticks.write_text("")
    farm.wait("it ticks", lambda: bool(turns()))
    for count, lose in enumerate((farm.lab.link_down, lambda node: farm.lab.freeze(node, [ProcessRole.ENGINE])), 2):
        lose(lost := turns()[-1])
        farm.wait("another node runs it", lambda count=count: len(turns()) >= count)
        farm.lab.heal()
        farm.lab.thaw(lost, [ProcessRole.DAEMON, ProcessRole.ENGINE])
        farm.wait("the lost node is a standby", is_settled, seconds=60)
        assert len(turns()) == count, turns()
