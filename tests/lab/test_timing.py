# SPDX-License-Identifier: Apache-2.0
"""Heartbeat and lease change while the farm serves, and the doctor knows the pauses that its nodes had."""

from __future__ import annotations

import os
import signal
import time

import pytest

from farmd.config.farm import reader
from farmd.interfaces.doctor import timing
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import file_of, replaced, rewrite
from tests.support.lab.apply import PATIENCE_S, ctl
from tests.support.lab.faults import part_pid
from tests.support.lab.reload import nobody_notices

pytestmark = [pytest.mark.root, pytest.mark.lab]

OWN = "heartbeat_ms = 20\nlease_ms = 400"


@pytest.fixture(scope="module")
def farm(module_farm: MakeFarm) -> Farm:
    return module_farm(console=True)


def stop_farmd(farm: Farm, node: str) -> None:
    farm.lab.stop(node)
    namespace = farm.lab.plan.host(node).namespace
    farm.wait("it has ended", lambda: all(one.part is not ProcessRole.DAEMON for one in netns.processes(namespace)))


@pytest.mark.real_time
def test_nobody_notices_a_faster_timing_nor_the_way_back(farm: Farm) -> None:
    """A virtual machine may pause for longer than `fastest` outlasts, so the simulator tries the change to that."""
    now = 'timing = "default"'
    for then, lease_ms in ((OWN, 400), ('timing = "default"', 500)):
        rewrite(farm, ["node1"], replaced(now, then))
        with nobody_notices(farm):
            applied = ctl(farm, "node1", "apply")
            assert applied.returncode == 0, applied.stderr
        assert 0 < farm.status("node2")["lease"]["left_seconds"] * 1000 <= lease_ms
        now = then


@pytest.mark.real_time
def test_the_doctor_knows_of_a_pause_on_another_node_after_its_farmd_has_restarted(farm: Farm) -> None:
    def pause_ms() -> int:
        record = timing.ask(reader.load(file_of(farm, "node1")))["node2"]
        return record["engine_pause"]["milliseconds"] if record else 0

    engine = part_pid(farm, "node2", ProcessRole.ENGINE)
    os.kill(engine, signal.SIGSTOP)
    time.sleep(0.35)
    os.kill(engine, signal.SIGCONT)
    farm.wait("node2 has recorded it", lambda: pause_ms() >= 250, seconds=PATIENCE_S)
    stop_farmd(farm, "node2")
    farm.lab.start("node2")
    farm.wait("the next farmd knows it", lambda: pause_ms() >= 250, seconds=PATIENCE_S)
    (said,) = timing.diagnose(timing.ask(reader.load(file_of(farm, "node1"))))
    assert said.code == "pause-outlasts-timing"


@pytest.mark.real_time
def test_the_fastest_timing_comes_into_force(farm: Farm) -> None:
    rewrite(farm, ["node1"], replaced('timing = "default"', 'timing = "fastest"'))
    applied = ctl(farm, "node1", "apply")
    assert applied.returncode == 0, applied.stderr
    farm.wait("node2 has a short lease", lambda: 0 < farm.status("node2")["lease"]["left_seconds"] <= 0.06)
