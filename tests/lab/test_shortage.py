# SPDX-License-Identifier: Apache-2.0
"""A farmd has no file descriptors left."""

from __future__ import annotations

import resource

import pytest

from farmd.lab import netns
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import PORT_BY_CONNECTION, VIP
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import curl
from tests.support.lab.delivery import url_of
from tests.support.lab.host import everybody_is_served, on

pytestmark = [pytest.mark.root, pytest.mark.lab]


def test_a_node_whose_vip_vanishes_meanwhile_hands_over(make_farm: MakeFarm) -> None:
    farm = make_farm()
    running = netns.processes(farm.lab.plan.host("node2").namespace)
    (pid,) = (one.pid for one in running if one.part is ProcessRole.DAEMON)
    farm.wait("everybody is served", lambda: everybody_is_served(farm))
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    on(farm, "node2", "ip", "addr", "del", f"{VIP}/32", "dev", "lo")
    farm.wait("node2 owns nothing", lambda: not farm.buckets("node1").get("node2"), seconds=12)
    assert {curl(farm, "client1", url_of(VIP, PORT_BY_CONNECTION))[1] for _ in range(20)} == {"node1", "node3"}
    resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
    farm.wait("everybody is served", lambda: bool(farm.buckets("node1").get("node2")) and everybody_is_served(farm))
