# SPDX-License-Identifier: Apache-2.0
"""A farm from pipx. It gets the build's wheel; `tests/acceptance` compiles one. The tests build on each other."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.conftest import MakeServers
from tests.servers.installing import NODES, assert_served_by, download_for_pipx, form, must

pytestmark = pytest.mark.lab

ROOT = Path(__file__).parents[2]
PIPX = "PIP_NO_INDEX=1 PIP_FIND_LINKS=/var/tmp/from/wheels pipx"
FARMCTL = "~/.local/bin/farmctl"


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Lab:
    """The servers have no network to the outside, so the locked wheels are brought to them."""
    folder = tmp_path_factory.mktemp("from")
    download_for_pipx(folder / "wheels")
    shutil.copy(max(package.parent.glob("farmd-*.whl"), key=lambda path: path.stat().st_mtime), folder)
    lab = module_servers(2, clients=1, debian=(13,), packages=("pipx",))
    for node in NODES:
        shutil.copytree(folder, lab.server(node).path("/var/tmp/from"))
        must(lab, node, f"{PIPX} install /var/tmp/from/*.whl")
    return lab


def test_init_and_join_install_what_the_package_would_and_say_so(lab: Lab) -> None:
    said = form(lab, f"umask 077; {FARMCTL}")

    assert said.count("installed farmd") == 2
    assert_served_by(lab, NODES)
    for node in NODES:
        assert must(lab, node, "systemctl is-active farmd farm-web farm-drain farm-engine") == "active\n" * 4
        assert must(lab, node, "systemctl is-enabled farmd farm-web farm-drain farm-cover") == "enabled\n" * 4
        curl = "curl -sk --retry 60 --retry-connrefused --retry-delay 1 -o /dev/null -w '%{http_code}'"
        assert must(lab, node, f"{curl} https://127.0.0.1:4807/login") == "200"


def test_installing_again_restarts_farmd_and_leaves_its_engine(lab: Lab) -> None:
    def pids() -> list[str]:
        return must(lab, "node1", "systemctl show --value --property=MainPID farmd farm-engine").split()

    before = pids()
    must(lab, "node1", f"{FARMCTL} node install")

    assert [old == new for old, new in zip(before, pids(), strict=True)] == [False, True]
    assert_served_by(lab, NODES)


def test_a_server_comes_back_from_a_reboot_also_without_pipx(lab: Lab) -> None:
    must(lab, "node2", "pipx uninstall farmd")
    lab.server("node2").reboot()

    assert_served_by(lab, NODES)


def test_the_package_takes_the_place_of_the_replica(lab: Lab, package: Path) -> None:
    lab.server("node1").install(package)

    assert_served_by(lab, NODES)
    assert must(lab, "node1", "dpkg --verify farmd") == ""
    assert "apt-get remove farmd" in lab.server("node1").run(["sh", "-c", f"{FARMCTL} node uninstall"]).stderr


def test_one_command_hands_over_and_removes_all(lab: Lab) -> None:
    assert "farmd is removed" in must(lab, "node2", "farmctl node uninstall --purge")

    assert_served_by(lab, ["node1"])
    assert str(VIP) not in must(lab, "node2", "ip address")
    assert "farmd" not in must(lab, "node2", "cat /etc/group")
    left = must(lab, "node2", "find /etc /usr /var/lib /run -name '*farm*'").splitlines()
    assert [path for path in left if not path.startswith(("/etc/nginx", "/run/systemd/units"))] == []
    assert must(lab, "node2", "systemctl is-system-running") == "running\n"
