# SPDX-License-Identifier: Apache-2.0
"""A Debian 12 and a Debian 13 guest go from the README's commands through power cuts to SELinux: `make vms`.

Each test builds on the one before.
"""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.lab.conftest import lab_name
from tests.servers.conftest import newest_package
from tests.servers.database import ETCD, PAIR, etcd_runs
from tests.servers.documents import ROOT, blocks
from tests.vms.guests import PATIENCE_S, GuestLab, wait

pytestmark = [pytest.mark.lab, pytest.mark.timeout(4 * PATIENCE_S)]

FARMCTL = "farmctl --timeout 60"
DATA = "/var/www/notes"
MODULE = f"""\
mode = "mirror"
nodes = ["node1", "node2"]
directories = ["{DATA}"]
vip = [{{ address = "{VIP}" }}]
rule = [{{ port = 8080 }}]

[[check]]
command = 'user=$(id -un); echo "${{user}} has 100%"'
user = "www-data"
interval = "30s"
timeout = "30s"
"""
START = f'#!/bin/sh\nuname --nodename >>{DATA}/starts && sync {DATA}/starts && echo "start noted"'


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def run(lab: GuestLab, node: str, script: str, typed: str = "") -> str:
    """What a shell script writes that has to succeed in a guest."""
    say(f"{node}# {script}")
    done = lab.server(node).run(["sh", "-ec", script], text=typed, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wait_answered_by(lab: GuestLab, nodes: list[str]) -> None:
    """Until each of these nodes has clients of the VIP, and every client is answered."""
    curl = ["curl", "-s", "--max-time", "10", f"http://{VIP}/", "--interface"]
    sources = [str(address.ip) for address in lab.plan.host("client1").addresses if address.version == 4]

    def answers() -> set[str]:
        return {lab.exec("client1", [*curl, source]).stdout.strip() for source in sources}

    wait(f"{nodes} serve", lambda: answers() == set(nodes))
    say(f"clients are answered by {', '.join(nodes)}")


def wait_ready(lab: GuestLab, node: str, state: str) -> None:
    wanted = {"state": state, "readiness": "Ready"}
    wait(f"notes is {state} on {node}", lambda: wanted.items() <= lab.module(node, "notes").items())


def quick_upgrade(lab: GuestLab, folder: Path) -> Path:
    """The same package as version 9.9.9. node2 is spared minutes of compiling, and of packing the old version."""
    script = """
        dpkg-deb --raw-extract "$0" tree
        sed -i 's/^Version: .*/Version: 9.9.9/' tree/DEBIAN/control
        sed -i '/^ *compile_bytecode$/d' tree/DEBIAN/postinst
        dpkg-deb -Zgzip -z1 --build tree new.deb"""
    subprocess.run(["sh", "-ec", script, newest_package()], cwd=folder, check=True)
    run(lab, "node2", "sed -i 's/else drop_bytecode;//' /var/lib/dpkg/info/farmd.prerm")
    run(lab, "node2", "install -D farmd_*.deb /var/lib/farmd/upgrade/old.deb")
    return folder / "new.deb"


def note(lab: GuestLab, name: str) -> str:
    """A mirrored file, as a client gets it from nginx; "" if it gets none."""
    return lab.exec("client1", ["curl", "-sf", "--max-time", "30", f"http://{VIP}:8080/{name}"]).stdout


def readme_commands(lab: GuestLab) -> list[str]:
    """The README's commands for an installation, with the lab's addresses and more patience."""
    (block,) = (one for one in blocks(ROOT / "README.md") if "farmctl init" in one)
    block = block.replace("192.0.2.100", str(VIP)).replace("192.0.2.11", str(lab.plan.host("node1").addresses[0].ip))
    return [line.partition("#")[0].strip().replace("farmctl", FARMCTL) for line in block.splitlines()]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuestLab]:
    lab = GuestLab(lab_name(), newest_package())
    try:
        lab.up(say)
        with etcd_runs(lab, tmp_path_factory.mktemp("etcd")):
            yield lab
    finally:
        if lab.plan.directory.exists():
            lab.keep_logs(ROOT / ".build" / "vms")
        lab.down()


def test_each_guest_has_the_kernel_and_libbpf_of_its_release(lab: GuestLab) -> None:
    versions = "uname --kernel-release; dpkg-query --show libbpf1"
    assert re.match(r"6\.1\..*\n.*\t1:1\.1\.", run(lab, "node1", versions))
    assert re.match(r"6\.12\..*\n.*\t1:1\.5\.", run(lab, "node2", versions))


def test_the_commands_of_the_readme_make_both_serve_at_one_vip(lab: GuestLab) -> None:
    install, init, join, status = readme_commands(lab)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: run(lab, node, install, typed="y\n"), PAIR))

    (token,) = re.findall(r"farmctl join \S+ (\S+)", run(lab, "node1", f"{init} --timing slow"))
    run(lab, "node2", join.replace("TOKEN", token))

    wait_answered_by(lab, PAIR)
    assert "node2" in run(lab, "node1", status)


def test_the_website_survives_a_power_cut_of_debian_12_which_comes_back(lab: GuestLab) -> None:
    lab.power("node1", Power.CUT)
    wait_answered_by(lab, ["node2"])

    lab.power("node1", Power.ON)
    wait_answered_by(lab, PAIR)


def test_the_website_survives_a_power_cut_of_debian_13_which_comes_back_with_selinux(lab: GuestLab) -> None:
    lab.power("node2", Power.CUT)
    wait_answered_by(lab, ["node1"])

    lab.server("node2").enforce_selinux()
    lab.power("node2", Power.ON)
    wait_answered_by(lab, PAIR)
    assert run(lab, "node2", "getenforce") == "Enforcing\n"


def test_selinux_allows_a_mirror_to_be_made(lab: GuestLab) -> None:
    run(lab, "node1", f"{FARMCTL} cluster tiebreaker {ETCD}")
    run(lab, "node2", f"mkdir {DATA}")
    run(lab, "node1", f"mkdir -p {DATA} notes/bin; cat >notes/module.toml", typed=MODULE)
    run(lab, "node1", "cat >notes/bin/start_prim; chmod +x notes/bin/start_prim", typed=START)

    promote = f"{FARMCTL} node promote notes --accept first --yes --wait {PATIENCE_S}"
    run(lab, "node1", f"{FARMCTL} module add ./notes; {promote}")

    wait_ready(lab, "node1", "PRIM")
    wait_ready(lab, "node2", "SECOND")
    assert note(lab, "starts") == "node1\n"


def test_after_a_power_cut_a_confined_nginx_serves_what_was_flushed_to_the_mirror(lab: GuestLab) -> None:
    written = run(lab, "node1", f"seq 10000 | tee {DATA}/last; sync {DATA}/last {DATA}")
    lab.power("node1", Power.CUT)

    wait("node2 has the clients", lambda: note(lab, "starts") == "node1\nnode2\n")
    assert note(lab, "last") == written
    assert ":httpd_sys_content_t:" in run(lab, "node2", f"stat --format=%C {DATA}/last")
    assert ":httpd_t:" in run(lab, "node2", "ps -o label= -C nginx")


def test_selinux_lets_the_output_of_a_command_check_and_of_a_script_through(lab: GuestLab) -> None:
    wait("the check speaks", lambda: "www-data has 100%" in str(lab.module("node2", "notes")))
    assert run(lab, "node2", "cat /var/lib/farmd/modules/notes/logs/*start_prim*") == "start noted\n"


def test_selinux_allows_an_upgrade(lab: GuestLab, tmp_path: Path) -> None:
    with quick_upgrade(lab, tmp_path).open("rb") as package:
        subprocess.run(lab.command("node2", ["sh", "-c", "cat >new.deb"]), stdin=package, check=True)

    # An emulated farmd that answers the command's questions would leave apt no processor time.
    run(lab, "node2", "systemctl set-property --runtime farmd CPUWeight=100")
    run(lab, "node2", f"{FARMCTL} upgrade --force ./new.deb")  # node1 is still off.

    assert run(lab, "node2", "dpkg-query --show farmd; getenforce") == "farmd\t9.9.9\nEnforcing\n"
    wait_answered_by(lab, ["node2"])
