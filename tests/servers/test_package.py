# SPDX-License-Identifier: Apache-2.0
"""The package on bare servers, as a new user has them: installed, upgraded, removed. `make deb` builds it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from farmd.config.farm.keyring import KeyRing
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from tests.servers.conftest import MakeServers, newer

pytestmark = pytest.mark.lab
mishap = pytest.mark.rotates(2, group="mishap")

NODES = ["node1", "node2"]
FARM_TOML = f"""\
[farm]
name = "web"
key_file = "farm.key"
profile = "available"
gateway = "{GATEWAY}"
[[member]]
name = "node1"
number = 0
addresses = ["10.77.0.11"]
[[member]]
name = "node2"
number = 1
addresses = ["10.77.0.12"]
[[vip]]
address = "{VIP}"
[[rule]]
name = "http"
vip = "{VIP}"
protocol = "tcp"
port = 80
"""
MOST_EXPOSED = 3.0
"""What `systemd-analyze security` may say of a unit that can be confined."""


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = module_servers(len(NODES), clients=1, debian=(13, 12))
    for node in NODES:
        lab.server(node).install(package)
    return lab


def test_an_installed_server_is_healthy_and_in_no_farm(lab: Lab) -> None:
    server = lab.server("node1")

    assert server.run(["systemctl", "is-system-running"]).stdout == "running\n"
    Farm(lab).wait("it is healthy", lambda: "is in no cluster\n" in server.run(["farmctl", "status"]).stdout)
    assert server.run(["sh", "-c", "command -v cc gcc clang pip"]).stdout == ""


def test_lintian_has_nothing_to_say(package: Path) -> None:
    done = subprocess.run(["lintian", "--allow-root", package], capture_output=True, text=True, check=False)

    assert done.stdout == ""


def test_units_are_confined(lab: Lab) -> None:
    for unit in ("farmd", "farm-engine"):
        said = lab.server("node1").run(["systemd-analyze", "security", "--no-pager", unit]).stdout.splitlines()[-1]
        found = re.search(r"\d+\.\d", said)
        assert found is not None
        assert float(found[0]) < MOST_EXPOSED, said


def test_a_mirror_competes_for_the_cpu_with_the_other_services(lab: Lab) -> None:
    shown = lab.server("node1").run(["systemctl", "show", "--property=Slice,CPUWeight", "farm-mirror@db"]).stdout

    assert set(shown.split()) == {"Slice=system.slice", "CPUWeight=1000"}


def test_two_servers_with_a_file_and_a_key_serve_the_vip(lab: Lab) -> None:
    key = KeyRing.new().render()
    for node in NODES:
        server = lab.server(node)
        server.run(["sh", "-c", "umask 077; cat > /etc/farmd/farm.key"], text=key)
        server.run(["sh", "-c", "cat > /etc/farmd/farm.toml"], text=FARM_TOML)
        assert server.run(["systemctl", "restart", "farmd"]).returncode == 0
    Farm(lab).wait_serving(NODES, seconds=120)

    assert {_answer(lab, client) for client in range(201, 213)} == {"node1\n", "node2\n"}


def test_systemctl_reload_fails_for_an_error_and_only_then(lab: Lab) -> None:
    server, before = lab.server("node1"), _pids(lab)
    for text, fails in ((FARM_TOML.replace("port", "prot"), True), (FARM_TOML, False)):
        server.run(["sh", "-c", "cat > /etc/farmd/farm.toml"], text=text)
        assert bool(server.run(["systemctl", "reload", "farmd"]).returncode) == fails
    assert _pids(lab) == before
    assert server.run(["sh", "-c", "systemctl restart farmd && systemctl reload farmd"]).returncode == 0
    Farm(lab).wait_serving(NODES, seconds=120)


@pytest.mark.parametrize(
    "typo",
    [FARM_TOML.replace('"web"', '"wbe"'), f'{FARM_TOML}[node]\ninterfaces = ["eht0"]\n', ""],
    ids=["name", "interface", "empty"],
)
@mishap
def test_a_reboot_does_not_bring_in_an_edit_that_a_reload_refuses(lab: Lab, typo: str) -> None:
    server = lab.server("node1")
    Farm(lab).wait_serving(NODES, seconds=120)
    server.run(["sh", "-c", "cat > /etc/farmd/farm.toml"], text=typo)
    assert server.run(["farmctl", "node", "leave", "--within", "0"]).returncode == 0  # As every shutdown does.
    server.reboot()

    Farm(lab).wait_serving(NODES, seconds=120)
    assert Farm(lab).status("node1")["farm"] == "web"
    Farm(lab).wait("status names the edit", lambda: "farm.toml.edited" in server.run(["farmctl", "status"]).stdout)


@mishap
def test_an_edit_after_a_leave_may_rename_the_farm(lab: Lab) -> None:
    for node, verb in zip(NODES, ("--version", "node reload"), strict=True):
        edit = "sed -i s/web/shop/ /etc/farmd/farm.toml"
        script = f"farmctl node leave --force --within 0 && {{ farmctl {verb}; {edit}; }}"
        assert lab.server(node).run(["sh", "-c", script]).returncode == 0
    for node in NODES:
        lab.server(node).run(["systemctl", "restart", "farmd"])
    Farm(lab).wait_serving(NODES, seconds=120)
    assert {Farm(lab).status(node)["farm"] for node in NODES} == {"shop"}


def test_an_upgrade_restarts_farmd_and_leaves_its_engine(lab: Lab, package: Path, tmp_path: Path) -> None:
    server, file = lab.server("node1"), newer(package, tmp_path)
    before = _pids(lab)

    server.install(file)

    daemon, engine = _pids(lab)
    assert daemon != before[0]
    assert engine == before[1]
    assert "9.9.9" in server.run(["dpkg-query", "--show", "farmd"]).stdout
    Farm(lab).wait_serving(NODES, seconds=60)


@mishap
def test_systemd_ends_a_farmd_that_hangs_and_starts_another(lab: Lab) -> None:
    hangs, engine = _pids(lab)
    lab.server("node1").run(["kill", "-STOP", hangs.strip()])

    Farm(lab).wait("another one runs", lambda: _pids(lab)[0] not in ("0\n", hangs), seconds=120)
    Farm(lab).wait_serving(NODES, seconds=60)
    assert _pids(lab)[1] == engine


def test_a_removed_farmd_hands_over_and_a_purged_one_was_never_there(lab: Lab) -> None:
    server = lab.server("node1")

    removed = server.run(["apt-get", "-qy", "remove", "farmd"])
    assert removed.returncode == 0, removed.stderr
    assert str(VIP) not in server.run(["ip", "address"]).stdout
    assert "xdp" not in server.run(["ip", "link"]).stdout
    assert {_answer(lab, client) for client in range(201, 213)} == {"node2\n"}
    assert server.run(["test", "-e", "/etc/farmd/farm.key"]).returncode == 0

    assert server.run(["apt-get", "-qy", "purge", "farmd"]).returncode == 0
    left = server.run(["find", "/etc", "/usr", "/var", "/run", "-name", "*farm*"]).stdout.splitlines()
    # The lab's site for nginx, and dpkg's list of what it has purged.
    assert [path for path in left if not path.startswith(("/etc/nginx", "/var/lib/dpkg"))] == []
    assert server.run(["systemctl", "is-system-running"]).stdout == "running\n"


def _answer(lab: Lab, client: int) -> str:
    command = ["curl", "-s", "--max-time", "5", "--interface", f"10.77.0.{client}", f"http://{VIP}/"]
    return lab.exec("client1", command).stdout


def _pids(lab: Lab) -> list[str]:
    shown = [["systemctl", "show", "--value", "--property=MainPID", unit] for unit in ("farmd", "farm-engine")]
    return [lab.server("node1").run(command).stdout for command in shown]
