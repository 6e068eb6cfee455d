# SPDX-License-Identifier: Apache-2.0
"""A new build, a changed farm.toml, planned moves, all under load: nothing is lost where nothing moves, and nobody
answers twice."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.lab.builds import another_layout, another_program, has_successor, new_build, upgrade
from tests.lab.conftest import MakeFarm
from tests.lab.filters import filters_of
from tests.lab.numbered import has_rule, numbered, serve_echo
from tests.lab.reloads import reload, rewrite
from tests.lab.traffic import PATIENCE_S, curl, traffic

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2", "node3"]
SECOND_VIP = "10.77.0.101"


def counted(farm: Farm, node: str) -> dict[tuple[str | None, str], int]:
    found = farm.lab.api(node).counters().data["counters"]
    return {(one["rule"], one["reason"]): one["packets"] for one in found}


@pytest.mark.rotates(1, group="builds")
def test_a_new_build_is_loaded_in_place_and_no_packet_is_lost(make_farm: MakeFarm, tmp_path: Path) -> None:
    package = new_build(tmp_path, another_program)
    farm = make_farm()
    serve_echo(farm)
    with traffic(farm) as running, numbered(farm) as stream:
        view = farm.status("node1")["view"]
        before, began = running.tally(), time.time_ns()
        for node in NODES:
            counters, old = counted(farm, node), filters_of(farm, node)["eth0"]
            upgrade(farm, node, package)
            assert filters_of(farm, node)["eth0"] != old
            assert farm.status(node)["filter"][0]["reattached"]
            after = counted(farm, node)
            assert all(after[key] >= packets for key, packets in counters.items())
            assert sum(after.values()) > sum(counters.values())
            farm.lab.api(node).reload()
            time.sleep(1)
            farm.wait("it serves", lambda node=node: farm.serves(node))  # type: ignore[misc]
        farm.wait("enough datagrams were sent", lambda: stream.sent > 1000)
        running.assert_all_answered(began)
        assert running.tally().since(before).whole
        assert farm.status("node1")["view"] == view
    assert (stream.lost(), stream.twice()) == ([], {})
    assert set(stream.by_node()) == set(NODES)


@pytest.mark.rotates(1, group="builds")
def test_nobody_notices_a_build_whose_maps_have_another_layout(make_farm: MakeFarm, tmp_path: Path) -> None:
    """Another engine fills the new maps and takes the old one's place, on one server after the other."""
    package = new_build(tmp_path, another_layout)
    farm = make_farm()
    serve_echo(farm)
    with traffic(farm) as running, numbered(farm) as stream:
        view = farm.status("node1")["view"]
        before, began = running.tally(), time.time_ns()
        for node in NODES:
            last = farm.last_event(node)
            upgrade(farm, node, package)
            farm.wait("its successor is here", lambda node=node, last=last: has_successor(farm, node, last), seconds=60)  # type: ignore[misc]
            farm.wait(f"{node} serves", lambda node=node: farm.serves(node))  # type: ignore[misc]
            assert "began with fresh maps: the last run had layout" in farm.status(node)["filter"][0]["reason"]
            time.sleep(1)
        running.assert_all_answered(began)
        assert running.tally().since(before).whole
        assert farm.status("node1")["view"] == view
    assert (stream.lost(), stream.twice()) == ([], {})
    assert set(stream.by_node()) == set(NODES)


@pytest.mark.rotates(1, group="variants")
def test_rules_and_vips_change_under_load(make_farm: MakeFarm) -> None:
    farm = make_farm()
    serve_echo(farm)
    more = f'\n[[vip]]\naddress = "{SECOND_VIP}"\n\n[[rule]]\nname = "second"\nvip = "{SECOND_VIP}"\n'
    more += 'protocol = "tcp"\nport = 80\n'
    with traffic(farm) as running, numbered(farm) as stream:
        before, began = running.tally(), time.time_ns()
        rewrite(farm, NODES, lambda text: text + more)
        reload(farm, NODES)
        farm.wait("the rule is there", lambda: all(has_rule(farm, node, "second") for node in NODES), seconds=60)
        farm.wait("the second VIP serves", lambda: curl(farm, "client2", f"http://{SECOND_VIP}/")[1] in NODES)
        rewrite(farm, NODES, lambda text: text.replace(more, ""))
        reload(farm, NODES)
        farm.wait("the rule is gone", lambda: not any(has_rule(farm, node, "second") for node in NODES), seconds=60)
        farm.wait("all serve", lambda: all(farm.serves(node) for node in NODES))
        running.assert_all_answered(began)
        assert running.tally().since(before).whole
        farm.wait("the VIP is gone", lambda: SECOND_VIP not in farm.lab.exec("node1", ["ip", "address"]).stdout)
    assert (stream.lost(), stream.twice()) == ([], {})


@pytest.mark.rotates(1, group="variants")
def test_planned_moves_answer_no_datagram_twice(make_farm: MakeFarm) -> None:
    farm = make_farm()
    serve_echo(farm)
    with traffic(farm) as running, numbered(farm) as stream:
        before = running.tally()
        for _ in range(3):
            farm.lab.api("node1").drain("node2")
            farm.wait("node2 is drained", lambda: farm.buckets("node1")["node2"] == 0)
            farm.lab.api("node1").ready("node2")
            farm.wait_serving(NODES)
            farm.lab.api("node1").set_weight("node3", 10)
            farm.wait("node3 has little", lambda: farm.buckets("node1")["node3"] < 400)
            farm.lab.api("node1").set_weight("node3", 100)
            farm.wait("node3 has a third", lambda: farm.buckets("node1")["node3"] > 1300, seconds=PATIENCE_S)
        assert running.tally().since(before).whole
    assert stream.twice() == {}
    assert len(stream.lost()) < stream.sent / 20, "release comes before acquire: only what falls between is lost"


FOREIGN = """
#include <linux/bpf.h>
__attribute__((section("xdp"), used)) int somebody_elses(struct xdp_md *ctx) { (void)ctx; return XDP_PASS; }
char _license[] __attribute__((section("license"), used)) = "GPL";
"""


@pytest.mark.parametrize("mode", ["xdpgeneric", "xdpdrv"])
@pytest.mark.rotates(1, group="variants")
def test_a_foreign_program_is_named_with_the_way_out(make_farm: MakeFarm, tmp_path: Path, mode: str) -> None:
    farm = make_farm()
    home = farm.lab.plan.home(farm.lab.plan.host("node1"))
    settings = ["--config", str(home / "farm.toml")]
    farm.lab.kill("node1")
    assert farm.lab.exec("node1", [sys.executable, "-m", "farmd.daemon", *settings, "--purge"]).returncode == 0
    (tmp_path / "foreign.c").write_text(FOREIGN)
    compiler = ["clang", "-O2", "-g", "-target", "bpf", "-I/usr/include/x86_64-linux-gnu"]
    subprocess.run([*compiler, "-c", "foreign.c", "-o", "foreign.o"], cwd=tmp_path, check=True)
    attach = ["ip", "link", "set", "dev", "eth0", mode, "obj", str(tmp_path / "foreign.o"), "sec", "xdp"]
    done = farm.lab.exec("node1", attach)
    assert done.returncode == 0, done
    (link,) = json.loads(farm.lab.exec("node1", ["ip", "-j", "link", "show", "eth0"]).stdout)
    number = link["xdp"]["prog"]["id"]
    way_out = f"ip link set dev eth0 {mode} off"

    refused = farm.lab.exec("node1", [sys.executable, "-m", "farmd.daemon", *settings])
    assert refused.returncode == 1
    assert f"somebody_elses (id {number})" in refused.stdout + refused.stderr
    assert way_out in refused.stdout + refused.stderr
    assert str(VIP) not in farm.lab.exec("node1", ["ip", "address", "show", "lo"]).stdout
    doctor = farm.lab.exec("node1", [sys.executable, "-m", "farmd.interfaces.cli", "doctor", "--json", *settings])
    (finding,) = [one for one in json.loads(doctor.stdout)["data"]["findings"] if one["check"] == "foreign-xdp"]
    assert finding["level"] == "fail"
    assert f"somebody_elses (id {number}," in finding["text"]
    assert way_out in finding["fix"]

    assert farm.lab.exec("node1", way_out.split()).returncode == 0
    farm.lab.start("node1")
    farm.wait_serving(NODES, seconds=60)
