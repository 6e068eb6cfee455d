# SPDX-License-Identifier: Apache-2.0
"""A VIP that a provider routes to one node. The provider is a stand-in for Hetzner's API, and sets the lab's router."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.member_commands import LAST_NODE
from farmd.config.farm.values import Delivery
from farmd.lab import netns
from farmd.lab.plan import PORT_BY_ADDRESS, Routing
from farmd.status.diagnosis import diagnose
from tests.lab.conftest import MakeFarm
from tests.lab.floating import NODES, described_on_failure, owner, wait_owner
from tests.lab.traffic import curl
from tests.support.config.ocf import hetzner_template
from tests.unit.modules.hetzner_api import READ_ONLY, TOKEN, HetznerApi

pytestmark = [pytest.mark.root, pytest.mark.lab]

FLOATING, ROUTER = "203.0.113.50", "10.77.0.254"
PACE = 'routes_vip = true\ninterval = "1s"\nstart_timeout = "10s"'


class Cloud:
    """Three /32 hosts behind a router. They see the same files, so each has its own module.toml, token and state."""

    def __init__(self, farm, api: HetznerApi) -> None:
        self.farm, self.api = farm, api
        for node in NODES:
            (folder := self.home(node) / "modules/front").mkdir(parents=True)
            text = hetzner_template(FLOATING, PORT_BY_ADDRESS, api.endpoint).replace("routes_vip = true", PACE)
            text = text.replace("/etc/hcloud", str(self.home(node)))
            head = f'priorities = {{ node1 = 150, node2 = 120 }}\nenvironment.HA_RSCTMP = "{self.home(node)}/ocf"\n'
            (folder / "module.toml").write_text(f'{head}{text}[[ocf]]\nagent = "Dummy"\ninterval = "1s"\n')
            self.give(node, TOKEN)
            farm.lab.api(node).reload()

    def home(self, node: str) -> Path:
        return self.farm.lab.plan.home(self.farm.lab.plan.host(node))

    def give(self, node: str, token: str) -> None:
        (self.home(node) / "token").write_text(token)

    def answers(self) -> str:
        return curl(self.farm, "client1", f"http://{FLOATING}:{PORT_BY_ADDRESS}/", "-m", "1")[1]

    def wait_reached(self, node: str) -> None:
        wait_owner(self.farm, "front", node)
        self.farm.wait(f"a client reaches {node}", lambda: self.answers() == node, seconds=45)

    def wait_finding(self, node: str, code: str) -> None:
        codes = lambda: [one["code"] for one in self.farm.status(node)["problems"]]  # noqa: E731
        self.farm.wait(f"{node} has {code}", lambda: code in codes(), seconds=45)

    def wait_healthy(self, *nodes: str) -> None:
        self.farm.wait(
            "all is well", lambda: all(diagnose(self.farm.status(one)).is_healthy for one in nodes), seconds=45
        )

    def runs(self) -> dict[str, int]:
        """Where the application runs, and since when."""
        states = {node: self.home(node) / "ocf/Dummy-front-Dummy.state" for node in NODES}
        return {node: state.stat().st_mtime_ns for node, state in states.items() if state.exists()}

    def passed_over(self, asked: str) -> set[str]:
        problems = self.farm.status(asked)["problems"]
        return {one["values"]["standby"] for one in problems if one["code"] == "ocf-standby-unfit"}

    def told(self, node: str, kind: str) -> int:
        return sum(event["type"] == kind for event in self.farm.events(node))

    def settle(self) -> tuple[str, list[str]]:
        """The owner once it is reached, and the standbys by priority."""
        self.farm.wait("it has an owner", lambda: bool(owner(self.farm, "front")), seconds=60)
        self.wait_healthy(*NODES)
        self.wait_reached(first := owner(self.farm, "front"))
        self.farm.wait("its start has ended", lambda: self.told(first, "module.routed") > 0)
        return first, [node for node in NODES if node != first]


@pytest.fixture
def cloud(make_farm: MakeFarm) -> Iterator[Cloud]:
    farm = make_farm(routing=Routing.HOSTS, delivery=Delivery.EXTERNAL, balancer=False, clients=1, console=True)
    api = netns.in_namespace(farm.lab.plan.switch, lambda: HetznerApi(ROUTER, FLOATING, route=farm.lab.route_vip))
    with api:
        yield Cloud(farm, api)
        assert farm.lab.foreign_frames() == {}
        assert not any(TOKEN in (farm.lab.plan.directory / node / "farmd.log").read_text() for node in NODES)


def test_the_route_follows_the_owner_and_is_repaired_without_a_restart(cloud: Cloud) -> None:
    farm, api = cloud.farm, cloud.api
    with described_on_failure(farm):
        first, (second, third) = cloud.settle()
        running = cloud.runs()
        assert list(running) == [first]

        api.assign(third)  # A person.
        cloud.wait_reached(first)
        farm.wait("it is logged", lambda: cloud.told(first, "module.route_repaired") == 1)
        farm.lab.api(first).reload()
        (cloud.home(third) / "ocf/Dummy-front-Dummy.state").touch()
        farm.wait("the stray application is stopped", lambda: cloud.runs() == running)

        # The owner's next call hangs at the provider, and the owner dies. The provider is slow, and refuses at first.
        api.late_for = first
        api.assign(third)
        farm.wait("the call has arrived", api.is_holding.is_set)
        api.slow_s = 0.3
        api.refusals.extend([409, 423, 429])
        farm.lab.link_down(first)
        farm.wait(f"a client reaches {second}", lambda: cloud.answers() == second, seconds=45)
        farm.wait("its start has ended", lambda: cloud.told(second, "module.routed") > 0)
        assert not api.refusals
        started = cloud.runs()[second]
        api.go_on.set()
        farm.wait("the late call is undone", lambda: cloud.told(second, "module.route_repaired") == 1)
        assert cloud.answers() == second

        farm.lab.link_up(first)
        cloud.wait_healthy(*NODES)
        farm.wait("only the owner runs it", lambda: cloud.runs() == {second: started})
        assert cloud.answers() == second


def test_an_api_that_refuses_moves_nothing_and_a_standby_with_a_bad_token_is_passed_over(cloud: Cloud) -> None:
    farm, api = cloud.farm, cloud.api
    with described_on_failure(farm):
        first, (second, third) = cloud.settle()
        running = cloud.runs()

        api.down = 429
        cloud.wait_finding(first, "route-unconfirmed")
        for node in (second, third):
            cloud.wait_finding(node, "ocf-standby-unfit")
        farm.wait("the owner knows", lambda: cloud.passed_over(first) == {second, third})
        assert [farm.lab.api(node).module("front").data["state"] for node in (second, third)] == ["SECOND"] * 2
        with pytest.raises(Refused, check=LAST_NODE.matches):
            farm.lab.api(first).drain(first)
        farm.lab.api(first).drain(first, force=True)
        asked = len(api.requests)
        farm.wait("all have asked again and again", lambda: len(api.requests) > asked + 12)
        assert (owner(farm, "front"), cloud.answers(), cloud.runs()) == (first, first, running)
        farm.lab.api(first).ready(first)
        api.down = 0
        cloud.wait_healthy(*NODES)
        assert cloud.runs() == running

        cloud.give(second, READ_ONLY)
        cloud.wait_finding(second, "ocf-standby-unfit")
        farm.wait("the owner knows", lambda: cloud.passed_over(first) == {second})
        assert not diagnose(farm.status(first)).is_healthy
        farm.lab.link_down(first)
        farm.wait(f"a client reaches {third}", lambda: cloud.answers() == third, seconds=45)

        # With no fit node left, it still takes the module, and routes the VIP as soon as it can.
        farm.lab.api(third).order_module("front", "stop")
        cloud.wait_finding(second, "route-unconfirmed")
        cloud.give(second, TOKEN)
        farm.wait(f"a client reaches {second}", lambda: cloud.answers() == second, seconds=45)
