# SPDX-License-Identifier: Apache-2.0
"""Beside Debian's keepalived: the imported module reacts alike to the same faults, and takes the VIP over."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from farmd.lab.farm import Farm
from tests.lab.conftest import MakeFarm
from tests.lab.floating import FLOATING, NODES, calls, described_on_failure, farmctl_on, hook_script, shell
from tests.lab.traffic import curl

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.long]

PAIR = NODES[:2]
CONF = """
global_defs {
    script_user root
}
$INTERVAL=1
include conf.d/*.conf
vrrp_instance VI_1 {
    interface eth0
    virtual_router_id 51
    @node1 priority 150
    @node2 priority 120
    virtual_ipaddress {
        VIP/24
    }
    virtual_routes {
        10.98.0.0/24 via 10.77.0.254 dev eth0
    }
    track_script {
        alive
        fast weight -60
    }
    notify_master "HOOK 'became master'"
    notify_fault "HOOK fault"
    notify HOOK
}
"""
SCRIPTS = """
~LST(NAME, alive, fast) $SCRIPT
"""
SCRIPT = """$SCRIPT= \\
vrrp_script ${NAME} { \\
    script "/usr/bin/test ! -e FOLDER/not-${NAME}-${_INSTANCE}" \\
    interval $INTERVAL \\
}
"""
CLIENT = f"""
import http.client, select, sys, time
kept = http.client.HTTPConnection("{FLOATING}", timeout=20)
def resent():
    names, values = (line.split() for line in open("/proc/net/snmp") if line.startswith("Tcp:"))
    return values[names.index("RetransSegs")]
longest = 0.0
while not select.select([sys.stdin], [], [], 0.02)[0]:
    began, before = time.monotonic(), resent()
    for connection in (kept, http.client.HTTPConnection("{FLOATING}", timeout=20)):
        connection.request("GET", "/")
        connection.getresponse().read()
    if resent() != before:  # Else it has only waited for a processor.
        longest = max(longest, time.monotonic() - began)
print(longest)
"""


class Keepalived:
    """keepalived on the first two nodes."""

    def __init__(self, farm: Farm) -> None:
        self.farm, self.folder = farm, farm.lab.plan.directory
        self.file = self.folder / "keepalived.conf"
        (self.folder / "conf.d").mkdir()
        (self.folder / "conf.d" / "scripts.conf").write_text((SCRIPT + SCRIPTS).replace("FOLDER", str(self.folder)))
        self.file.write_text(CONF.replace("VIP", FLOATING).replace("HOOK", str(hook_script(farm))))
        own = f"n=node$(ip netns identify | tail -c 2); p={self.folder}/$n"
        # It must outlive the control group of the script that starts it, as it does under systemd.
        escape = f"echo 0 >{_own_group()}/cgroup.procs"
        self.start = f"{own}; {escape}; keepalived -P -f {self.file} -i $n -p $p.pid -r $p-vrrp.pid </dev/null"
        self.stop = f"{own}; kill $(cat $p.pid); while [ -e $p.pid ]; do sleep 0.05; done"
        for node in PAIR:
            shell(farm, node, self.start)

    def holders(self) -> list[str]:
        return [node for node in PAIR if shell(self.farm, node, f"ip -o address show dev eth0 to {FLOATING}")]

    def runs_on(self) -> list[str]:
        return [node for node in PAIR if (self.folder / f"{node}.pid").exists()]

    def take_over(self, stop: str) -> subprocess.CompletedProcess[str]:
        options = ["--yes", "--stop-command", stop, "--start-command", self.start]
        return farmctl_on(self.farm, "node2", "import", "take-over", str(self.folder / "out"), *options)


def _own_group() -> str:
    from farmd.host import cgroups

    return f"{cgroups.mount()}{cgroups.group_of('self')}"


def settle(farm: Farm, node: str) -> None:
    """Wait until `node` answers, and its last script has run."""

    def is_settled() -> bool:
        lasts = [[call for call in calls(farm, one) if call.startswith("INSTANCE")][-1:] for one in PAIR]
        is_told = all(lasts) and [" MASTER " in last[0] for last in lasts] == [one == node for one in PAIR]
        return is_told and curl(farm, "client1", f"http://{FLOATING}/", "-m", "1")[1] == node

    farm.wait(f"{node} is master", is_settled, seconds=45)
    farm.wait(
        "it has the route", lambda: [one for one in PAIR if shell(farm, one, "ip route show 10.98.0.0/24")] == [node]
    )


def react_to_faults(farm: Farm) -> list[list[list[str]]]:
    """For each fault and its end, the script calls of each node. keepalived runs those of one change side by side."""
    found = []
    for name in ("not-alive-node1", "not-fast-node1"):
        flag = farm.lab.plan.directory / name
        for change, master in ((flag.touch, "node2"), (flag.unlink, "node1")):
            known = [len(calls(farm, node)) for node in PAIR]
            change()
            settle(farm, master)
            found.append([sorted(calls(farm, node)[first:]) for node, first in zip(PAIR, known, strict=True)])
    return found


@contextmanager
def undisturbed_client(farm: Farm) -> Iterator[None]:
    """A client with one lasting connection, and ever new ones. None is reset, and no lost packet costs a second."""
    command = farm.lab.command("client2", [sys.executable, "-c", CLIENT])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        yield
        longest_s, _ = client.communicate("", timeout=30)
    print("the longest wait in seconds:", longest_s)
    assert client.returncode == 0
    assert float(longest_s) < 1


def test_farmd_takes_over_from_keepalived_and_behaves_alike(make_farm: MakeFarm) -> None:
    farm = make_farm(console=True)
    with described_on_failure(farm):
        keepalived = Keepalived(farm)
        settle(farm, "node1")
        expected = react_to_faults(farm)
        assert expected[2][0] == ["INSTANCE VI_1 BACKUP 90"]

        files = [f"{node}={keepalived.file}" for node in PAIR]
        imported = farmctl_on(farm, "node2", "import", "keepalived", *files, "-o", str(keepalived.folder / "out"))
        assert imported.returncode == 0, imported.stderr

        with undisturbed_client(farm):
            failed = keepalived.take_over(f"ip netns identify | grep -q n2 && {{ {keepalived.stop}; }}")
            print(failed.stderr)
        assert "keepalived runs as before" in " ".join(failed.stderr.split())
        assert (keepalived.runs_on(), keepalived.holders()) == (PAIR, ["node1"])
        assert farm.lab.api("node1").modules().data["modules"] == []

        with undisturbed_client(farm):
            done = keepalived.take_over(keepalived.stop)
            assert done.returncode == 0, done.stderr
        assert (keepalived.runs_on(), keepalived.holders()) == ([], [])
        settle(farm, "node1")
        farm.wait("the backup is told", lambda: calls(farm, "node2")[-1] == "INSTANCE VI_1 BACKUP 120")
        assert react_to_faults(farm) == expected
