# SPDX-License-Identifier: Apache-2.0
"""A module on two whole servers, while its standby or a resync holds writes up; and what a removal of farmd leaves."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.conftest import MakeServers
from tests.servers.counting import add_counter, ask_counter, asking
from tests.servers.database import ETCD, PAIR, etcd_runs, form_farm, must
from tests.support.servers.two_mirrors import wait_in_sync

pytestmark = pytest.mark.lab

MODULE, PORT = "/etc/farmd/modules/one", 8081
ASKS = {"one": ask_counter(str(VIP), PORT)}
# As with millions of files, while /run/slow exists.
SLOW_LAST_PASS = """
async def _slowly(resync, *arguments, run=Resync.run_pass, **more):
    if resync.running and resync.running.freezes_changes and os.path.exists("/run/slow"):
        await asyncio.sleep(8)
    return await run(resync, *arguments, **more)

Resync.run_pass = _slowly
"""
EDIT = f"""
mkdir -p {MODULE}/bin
printf '#!/bin/bash\\ngrep -q . </dev/tcp/127.0.0.1/{PORT}\\n' >{MODULE}/bin/counts
chmod +x {MODULE}/bin/counts
printf '[[check]]\\nscript = "counts"\\ninterval = "1s"\\nfall = 2\\n' >>{MODULE}/module.toml
sed -i '1i disk_timeout = "90s"' {MODULE}/module.toml
farmctl apply
"""


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    lab = module_servers(len(PAIR), clients=1)
    with etcd_runs(lab, tmp_path_factory.mktemp("etcd")):
        form_farm(lab, package)
        must(lab, "node1", "farmctl", "cluster", "tiebreaker", ETCD)
        resync = must(lab, "node1", "find", "/usr/lib/farmd", "-path", "*/replication/resync.py").strip()
        with lab.server("node1").path(resync).open("a") as code:
            code.write(SLOW_LAST_PASS)
        must(lab, "node1", "sh", "-c", f"rm -f {Path(resync).parent}/__pycache__/resync.*")
        must(lab, "node2", "sh", "-c", "mkdir /srv/one && echo mine >/srv/one/own")
        add_counter(lab, "one", PORT)
        wait_in_sync(lab, "one")
        must(lab, "node1", "sh", "-ec", EDIT)
        wait_in_sync(lab, "one")
        yield lab


def process(lab: Lab) -> str:
    return must(lab, "node1", "systemctl", "show", "--value", "--property=MainPID", "one")


def test_the_standbys_own_files_were_set_aside(lab: Lab) -> None:
    (place,) = lab.api("node2").mirror("one").data["set_aside"]
    assert must(lab, "node2", "cat", f"{place}/own") == "mine\n"
    for command in (["status", "one"], ["events"]):
        assert place in must(lab, "node2", "farmctl", *command)


def test_the_modules_timer_reaches_both_mirrors(lab: Lab) -> None:
    for node in PAIR:
        file = lab.server(node).path("/var/lib/farmd/mirrors/one/mirror.toml")
        Farm(lab).wait(f"{node} has it", lambda file=file: "disk_timeout_s = 90" in file.read_text())


def test_a_long_freeze_restarts_nothing_but_a_hang_does(lab: Lab, tmp_path: Path) -> None:
    before = process(lab)
    with asking(lab, tmp_path, ASKS) as (told,):
        must(lab, "node1", "sh", "-c", "touch /run/slow && farmctl mirror resync one")
        Farm(lab).wait("writes were held", lambda: told.pause_s(told.lines()[0][0]) > 7, seconds=120)
        wait_in_sync(lab, "one")
    assert process(lab) == before

    must(lab, "node1", "sh", "-c", f"rm /run/slow && kill -STOP {before}")
    Farm(lab).wait("the application is ended", lambda: process(lab) != before, seconds=120)
    wait_in_sync(lab, "one")


def test_deleting_the_state_folder_and_the_package_leaves_the_data(lab: Lab) -> None:
    for node in PAIR:
        lab.server(node).run(["rm", "-rf", "/var/lib/farmd"])
    for node in PAIR:
        assert must(lab, node, "sh", "-c", "ls /run/farmd-mirrors/one-*/apart/backing") == "number\n"
    must(lab, "node2", "sh", "-c", "systemctl stop farmd; systemctl kill -s KILL farm-mirror@one; dpkg --purge farmd")
    assert "/run/farmd-mirrors" not in must(lab, "node2", "cat", "/proc/1/mountinfo")
    assert must(lab, "node2", "ls", "/srv/one") == "number\n"
