# SPDX-License-Identifier: Apache-2.0
"""Runs keepalived on the first two nodes of a lab, and plays scenarios against whoever has the VIPs."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import cycle, pairwise
from pathlib import Path

from farmd.base.errors import TimedOut
from farmd.host import cgroups
from farmd.lab import netns
from tests.lab.floating import NODES, farmctl_on, shell
from tests.lab.keepalived.scenarios import CLOCK, ONE, Scenario, Step

PAIR = NODES[:2]
_PORTS = cycle(range(10000, 60000))
"""IPVS drops a connection whose port it remembers for a real server that has failed since."""
CLIENT = """
import http.client, select, sys, time
kept = http.client.HTTPConnection(sys.argv[1], timeout=20)
def resent():
    names, values = (line.split() for line in open("/proc/net/snmp") if line.startswith("Tcp:"))
    return values[names.index("RetransSegs")]
longest = 0.0
while not select.select([sys.stdin], [], [], 0.02)[0]:
    began, before = time.monotonic(), resent()
    for connection in (kept, http.client.HTTPConnection(sys.argv[1], timeout=20)):
        connection.request("GET", "/")
        connection.getresponse().read()
    if resent() != before:  # Else it has only waited for a processor.
        longest = max(longest, time.monotonic() - began)
print(longest)
"""


@contextmanager
def undisturbed_client(farm, vip):
    """A client with one lasting connection, and ever new ones. None is reset, and no lost packet costs a second."""
    command = farm.lab.command("client2", [sys.executable, "-c", CLIENT, vip])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        yield
        longest_s, _ = client.communicate("", timeout=30)
    print("the longest wait in seconds:", longest_s)
    assert client.returncode == 0
    assert float(longest_s) < 1


def who_serves(farm, vip, port=80, source="", kind=socket.SOCK_STREAM):
    """The node that answers client1; "" if none does."""

    def ask():
        with suppress(OSError), socket.socket(type=kind) as client:
            client.settimeout(0.5)
            client.bind((source, next(_PORTS)))
            client.connect((vip, port))
            client.settimeout(3)
            client.send(b"GET / HTTP/1.0\r\n\r\n")
            return re.search(r"node\d|$", client.recv(4096).decode())[0]
        return ""

    return netns.in_namespace(farm.lab.plan.host("client1").namespace, ask)


@contextmanager
def visitor(farm, vip, port):
    """Yields the list of who has answered each new connection meanwhile, and prints the longest gap."""
    answers = []
    served_s = [time.monotonic()]
    is_over = threading.Event()

    def visit():
        while not is_over.wait(0.05):
            answers.append(who_serves(farm, vip, port))
            served_s.extend([time.monotonic()] * bool(answers[-1]))

    thread = threading.Thread(target=visit)
    thread.start()
    try:
        yield answers
    finally:
        is_over.set()
        thread.join()
        gaps_s = sorted(round(later - earlier, 1) for earlier, later in pairwise(served_s))
        print(f"visitor: {answers.count('')} of {len(answers)} failed; the longest gaps in seconds: {gaps_s[-3:]}")


class Keepalived:
    """keepalived with one file on both nodes. `start` and `stop` are commands for either."""

    def __init__(self, farm, conf):
        self.farm = farm
        self.folder = farm.lab.plan.directory
        self.file = self.folder / "keepalived.conf"
        self.file.write_text(conf)
        own = f"s=$(ip netns identify); n=node${{s##*n}}; p={self.folder}/$n"
        # It must outlive the control group of the script that starts it, as it does under systemd.
        escape = f"echo 0 >{cgroups.mount()}{cgroups.group_of('self')}/cgroup.procs"
        # The kernel reports processes only in the first namespace, so keepalived begins there.
        outside = f"nsenter --net=/proc/{os.getpid()}/ns/net setsid -f"
        options = f"-nlP -f {self.file} -s $s -i $n -p $p.pid -r $p-vrrp.pid"
        self.start = f"{own}; {escape}; {outside} keepalived {options} </dev/null >>$p-keepalived.log 2>&1"
        self.stop = f"{own}; kill $(cat $p.pid); while [ -e $p.pid ]; do sleep 0.05; done"

    @contextmanager
    def running(self, vips):
        try:
            shell(self.farm, "node1", self.start)
            self.farm.wait("node1 is master", lambda: all(who_serves(self.farm, one) for one in vips), seconds=60)
            shell(self.farm, "node2", self.start)
            self.farm.wait("node2 is backup", lambda: "BACKUP STATE" in self.log("node2"))
            yield self
        except BaseException:
            print(*map(self.log, PAIR), sep="\n")
            raise
        finally:
            for node in self.runs_on():
                shell(self.farm, node, self.stop)

    def log(self, node):
        path = self.folder / f"{node}-keepalived.log"
        return path.read_text() if path.exists() else ""

    def runs_on(self):
        return [node for node in PAIR if (self.folder / f"{node}.pid").exists()]

    def import_files(self):
        files = [f"{node}={self.file}" for node in PAIR]
        done = farmctl_on(self.farm, "node2", "import", "keepalived", *files, "-o", str(self.folder / "out"))
        assert done.returncode == 0, done.stderr

    def take_over(self, *options, stop=""):
        commands = ["--stop-command", stop or self.stop, "--start-command", self.start]
        done = farmctl_on(
            self.farm, "node2", "import", "take-over", str(self.folder / "out"), "--yes", *commands, *options
        )
        print(done.stdout, done.stderr)
        return done


@dataclass(frozen=True)
class Placed:
    """A scenario with its own names, addresses and folder in the lab `lab`."""

    scenario: Scenario
    index: int
    lab: str
    parent: Path

    def fill(self, text):
        number = 110 + 2 * self.index
        values = {"N": f"{self.lab}{self.index:02}", "I": number, "J": number + 1, "D": self.parent / str(self.index)}
        values |= {"V": f"10.77.0.{number}", "W": f"10.77.0.{number + 1}"}
        return re.sub("%([NIJDVW])", lambda found: str(values[found[1]]), text)

    @property
    def vips(self):
        return [self.fill(one) for one in ("%V", "%W") if one in self.scenario.conf]

    def run(self, command):
        """Whether the command succeeds."""
        folder = Path(self.fill("%D"))
        folder.mkdir(exist_ok=True)
        hosts = "".join(f'{one}() {{ ip netns exec fl-{self.lab}-{one} "$@"; }}\n' for one in ("n1", "n2", "c1", "sw"))
        return not command or not subprocess.call(["sh", "-ec", hosts + self.fill(command)], cwd=folder, timeout=30)


def play(farm, turn: list[Placed], under):
    """Take the steps of all scenarios in lockstep. After each, all must be right at the same time."""
    length = max(len(one.scenario.steps) for one in turn if one.scenario is not CLOCK)
    rest = Step("", ONE)
    for number in range(-1, length + length % 2):
        steps = [(one, dict(enumerate(one.scenario.steps)).get(number, rest)) for one in turn]
        for one, step in steps:
            assert one.run(step.command), (one.scenario.name, step.command)
        wrong = _settle(farm, steps, under)
        assert not wrong, f"under {under}, after step {number + 1}: {wrong}"


def _settle(farm, steps, under):
    wrong = {}

    def is_right():
        wrong.clear()
        for one, step in steps:
            expected = (under == "farmd" and step.farmd_serves) or step.serves
            serving = {who_serves(farm, vip) for vip in one.vips}
            if not serving <= set(expected):
                wrong[one.scenario.name] = f"{serving} serves {one.vips}"
            elif not one.run(step.holds):
                wrong[one.scenario.name] = one.fill(step.holds)
        return not wrong

    with suppress(TimedOut):
        took_s = farm.wait("all are right", is_right, seconds=60)
        print(f"{under}: {steps[0][0].scenario.name}: right after {took_s:.1f} s")
    return wrong
