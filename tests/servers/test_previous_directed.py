# SPDX-License-Identifier: Apache-2.0
"""Nodes of the previous release and of this one send clients on to each other. The tests build on each other."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from farmd.config.farm import reader
from farmd.config.farm.values import Delivery
from farmd.filter.routes import KernelRoutes
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import Host
from tests.lab.builds import ROOT, upgrade
from tests.lab.conftest import MakeFarm, module_farm  # noqa: F401 - a fixture
from tests.released import recordings
from tests.support.lab.delivery import change_in_order, counted
from tests.support.lab.faults import NODES

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The modules of the last release that does not mark the frames which it sends on."""
    folder = tmp_path_factory.mktemp("previous")
    subprocess.run(["dpkg-deb", "--extract", recordings.package(recordings.FORMAT_2), folder], check=True)
    return next(folder.glob("usr/lib/farmd/lib/*/site-packages"))


@pytest.fixture(scope="module")
def farm(module_farm: MakeFarm, previous: Path) -> Farm:  # noqa: F811
    """node2 is of the previous release."""

    def start(lab: Lab, host: Host, _: object) -> None:
        home, package = lab.plan.home(host), previous if host.name == "node2" else ROOT
        argv = [sys.executable, "-P", "-m", "farmd.daemon", "--config", str(home / "farm.toml")]
        netns.start_detached(host.namespace, argv, log=home / "farmd.log", environment={"PYTHONPATH": str(package)})

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Lab, "_start_daemon", start)
        return module_farm(delivery=Delivery.DIRECTED, balance=False)


def unmarked_peers(farm: Farm, node: str) -> set[str]:
    """To whom `node` sends on under its own address."""
    config = reader.load(farm.lab.plan.home(farm.lab.plan.host(node)) / "farm.toml")
    with closing(KernelRoutes(config.pin_dir)) as routes:
        return {peer.name for peer in config.nodes if routes.reads_ttl(0, peer.id)}


def errors(farm: Farm, node: str) -> list[str]:
    return [one["text"] for one in farm.status(node)["problems"] if one["severity"] == "error"]


def assert_in_order(farm: Farm) -> None:
    change_in_order(farm)
    for node in NODES:
        assert counted(farm, node, "accept-claim") == 0
    farm.wait("no node has an error", lambda: not any(errors(farm, node) for node in NODES))


def test_planned_changes_reset_nothing(farm: Farm) -> None:
    assert_in_order(farm)

    assert [unmarked_peers(farm, node) for node in NODES] == [{"node3"}, set(), {"node1"}]


def test_status_names_the_node_whose_marked_frames_the_switch_drops(farm: Farm) -> None:
    plan, view = farm.lab.plan, farm.status("node1")["view"]
    link = plan.host("node2").links[0]
    rule = f'iifname "{link.port}" ether saddr != {link.mac_text} drop'
    netns.nft(plan.switch, f"table bridge strict {{\nchain c {{\ntype filter hook forward priority 0; {rule}\n}}\n}}\n")
    try:
        farm.wait("both peers notice it", lambda: all(errors(farm, node) for node in ("node1", "node3")), seconds=30)
        for node in ("node1", "node3"):
            (text,) = errors(farm, node)
            assert text.startswith(f"frames sent on by node2 do not reach {node} on eth0")
        assert errors(farm, "node2") == []
        assert farm.status("node1")["view"] == view
    finally:
        netns.nft(plan.switch, "delete table bridge strict\n")
    farm.wait("the error is gone", lambda: not any(errors(farm, node) for node in NODES))


def test_an_upgrade_ends_marked_frames_and_a_downgrade_brings_them_back(farm: Farm, previous: Path) -> None:
    upgrade(farm, "node2", ROOT)
    upgrade(farm, "node3", previous)

    wanted = [{"node2"}, {"node1"}, set()]
    farm.wait("only node3 has marked frames", lambda: [unmarked_peers(farm, node) for node in NODES] == wanted)
    assert_in_order(farm)
