# SPDX-License-Identifier: Apache-2.0
"""Clients of applications that count durably: what each was told is noted outside of the servers.

An application tells a number when its disk has it, and behind that the number that it had found when it started. So a
start that lacks what somebody was told is seen, and so is an older server that still answers.

Each number must be higher than the one before. A client that only reads a file may get the same number again. It notes
a third number: the one that it read, which the disk may still lack. That one must not be lower than any that was told.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise, product
from pathlib import Path

from farmd.base.errors import FarmError, TimedOut
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from tests.promises import never
from tests.servers.database import PAIR, add_module, must

_COUNTER = """\
import contextlib, os, socket, sys
file = os.open("number", os.O_RDWR | os.O_CREAT | os.O_SYNC)
number = found = int(os.read(file, 16) or b"0", 16)
server = socket.create_server(("", int(sys.argv[1])))
while True:
    with server.accept()[0] as client:
        number += 1
        os.pwrite(file, b"%16x" % number, 0)
        with contextlib.suppress(OSError):
            client.sendall(b"%x %x\\n" % (number, found))
"""
_UNIT = "[Service]\nWorkingDirectory=/srv/{name}\nExecStart=python3 /opt/counter.py {port}\n"
# `read` leaves out a line that its server did not end.
_NOTE = 'while :; do {ask} | while read -r line; do echo "$EPOCHREALTIME $line"; done; sleep .05; done'


@dataclass(frozen=True, slots=True)
class Told:
    """What one application told its clients."""

    name: str
    ledger: Path

    def lines(self) -> list[tuple[float, int, int]]:
        """When, the number, and what its application had found when it started."""
        return [(at, number, found) for at, (number, found, *_) in self._noted()]

    def _noted(self) -> list[tuple[float, list[int]]]:
        fields = [line.split() for line in self.ledger.read_text().splitlines()]
        return [(float(line[0]), [int(each, 16) for each in line[1:]]) for line in fields if len(line) in (3, 4)]

    def pause_s(self, after: float) -> float:
        """The longest time since then in which it told nothing."""
        times = [after, *(at for at, *_ in self.lines() if at > after)]
        return max(later - earlier for earlier, later in pairwise(times))

    def wrong(self) -> list[tuple[int, int]]:
        """What it told after something that it did not know."""
        newest, start, wrong = 0, 0, []
        for _, (number, found, *read) in self._noted():
            is_behind = read[0] < newest if read else number <= newest
            if is_behind or (found != start and found < newest):
                wrong.append((number, newest))
            newest, start = max(newest, number), found
        return wrong


@contextlib.contextmanager
def asking(lab: Lab, folder: Path, asks: dict[str, str]) -> Iterator[list[Told]]:
    """Ask each application again and again: `asks` has a command of bash for each name. AssertionError if one lacks
    what it told, or does not go on in the end.
    """
    told, clients = [Told(name, folder / name) for name in asks], []
    try:
        for one in told:
            script = ["bash", "-c", _NOTE.format(ask=asks[one.name])]
            with one.ledger.open("w") as ledger:
                inside = netns.enter(lab.plan.host("client1").namespace, script)
                clients.append(
                    subprocess.Popen(inside, stdout=ledger, stderr=subprocess.DEVNULL, start_new_session=True)
                )
        go_on(lab, told)
        yield told
        go_on(lab, told)
    finally:
        for client in clients:
            os.killpg(client.pid, signal.SIGKILL)
            client.wait()
    never({one.name: one.wrong() for one in told if one.wrong()}, "an application lacked a number that it had told")


def go_on(lab: Lab, told: list[Told]) -> None:
    """Until each has told ten more numbers."""
    goals = {one: len(one.lines()) + 10 for one in told}
    try:
        Farm(lab).wait("all go on", lambda: all(len(one.lines()) >= goal for one, goal in goals.items()), seconds=120)
    except TimedOut as error:
        lacking = {one.name: lack for one, goal in goals.items() if (lack := goal - len(one.lines())) > 0}
        error.add_note(f"numbers that are missing: {lacking}")
        sockets = ["ss", "-tnpi", "exclude", "time-wait"]
        error.add_note(subprocess.check_output(netns.enter(lab.plan.host("client1").namespace, sockets), text=True))
        for node, command in product(PAIR, (sockets, ["farmctl", "status"], ["farmctl", "events"])):
            with contextlib.suppress(FarmError):  # That server may be off.
                error.add_note(f"{node}:\n{lab.server(node).run(command).stdout}")
        raise


def add_counter(lab: Lab, name: str, port: int) -> None:
    """A module of mode `mirror` whose application tells each client the next number."""
    for node in PAIR:
        lab.server(node).path("/opt/counter.py").write_text(_COUNTER)
        lab.server(node).path(f"/etc/systemd/system/{name}.service").write_text(_UNIT.format(name=name, port=port))
        must(lab, node, "sh", "-c", "systemctl daemon-reload && sync -f /opt")
    must(lab, "node1", "mkdir", f"/srv/{name}")
    must(lab, "node1", "systemctl", "start", name)
    add_module(lab, "mirror", name, f"--service {name} --port {port}/tcp")


def ask_counter(address: str, port: int) -> str:
    """The command of bash that asks it."""
    return f"timeout 1 bash -c 'cat < /dev/tcp/{address}/{port}'"
