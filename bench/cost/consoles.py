# SPDX-License-Identifier: Apache-2.0
"""What open consoles cost a node, how fast a page is there, and how soon it shows a change.

    sudo .venv/bin/python -m bench.cost.consoles [--consoles 100] [--seconds 20]

A lab of three nodes; every console is a connection of its own to node1's farm-web that is told what changes, and reads
it. The cost is that of farm-web and farmd on node1, less what they cost without any console.
"""

from __future__ import annotations

import argparse
import http.client
import os
import ssl
import sys
import threading
import time
from contextlib import suppress
from urllib.parse import urlencode

from bench.report import publish, spread, table
from farmd.joining.caller import PORT
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import LabPlan

GOALS = {"CPU": "5 %", "first paint": "200 ms", "change shown": "1 s", "dead": "1 s and the takeover's 0.5 s"}
_PAINTS = 20
_LOOKING = 10
_PASSWORD = "only for this bench"


class Consoles:
    """So many open pages on node1, between `__enter__` and `__exit__`."""

    def __init__(self, farm: Farm, count: int, word: bytes = b"drain") -> None:
        """They wait for `word`."""
        self._word = word
        self._farm = farm
        self._count = count
        self._address = str(farm.lab.plan.serving[0].addresses[0].ip)
        self._cookie = self._sign_in()
        self._closing = False
        self._open: list[http.client.HTTPSConnection] = []
        self.seen: list[float] = []
        """When a console was told."""

    def connect(self) -> http.client.HTTPSConnection:
        """To node1's farm-web, from a client."""
        anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(self._address, PORT, timeout=10, context=anybody)
        netns.in_namespace(self._farm.lab.plan.client_hosts[0].namespace, connection.connect)
        return connection

    def page_ms(self) -> float:
        """How long the overview takes on a connection that is there."""
        connection = self.connect()
        began = time.monotonic()
        connection.request("GET", "/", headers={"Cookie": self._cookie})
        assert connection.getresponse().read()
        took_ms = (time.monotonic() - began) * 1000
        connection.close()
        return took_ms

    def __enter__(self) -> Consoles:
        for _ in range(self._count):
            connection = self.connect()
            connection.request("GET", "/live?at=%2F", headers={"Cookie": self._cookie})
            self._open.append(connection)
            threading.Thread(target=self._read, args=[connection], daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing = True
        for connection in self._open:
            connection.close()

    def _read(self, connection: http.client.HTTPSConnection) -> None:
        with suppress(OSError, ValueError, AttributeError, http.client.HTTPException):
            answer = connection.getresponse()
            while line := answer.readline():
                if self._word in line.lower():
                    self.seen.append(time.monotonic())
                    return

    def wait(self, began: float) -> list[float]:
        """How many seconds after `began` each was told, for at most 20 s."""
        while len(self.seen) < self._count and time.monotonic() < began + 20:
            time.sleep(0.05)
        return [at - began for at in self.seen]

    def _sign_in(self) -> str:
        self._farm.lab.api("node1").set_user("bench", role="monitor", password=_PASSWORD)
        connection = self.connect()
        form = urlencode({"name": "bench", "password": _PASSWORD})
        ours = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
        connection.request("POST", "/login", form, ours)
        answer = connection.getresponse()
        cookie = answer.headers["Set-Cookie"].partition(";")[0]
        connection.close()
        return cookie


def cpu_s(farm: Farm) -> float:
    """What farm-web and farmd on node1 have used."""
    ticks = 0
    for process in netns.processes(farm.lab.plan.serving[0].namespace):
        if process.part in (ProcessRole.WEB, ProcessRole.DAEMON):
            with open(f"/proc/{process.pid}/stat") as file:
                fields = file.read().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def share(farm: Farm, seconds: float) -> float:
    """Of a core, in percent, from now on for so long."""
    before = cpu_s(farm)
    time.sleep(seconds)
    return 100 * (cpu_s(farm) - before) / seconds


def main() -> None:
    """Measure, print, and write down."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--consoles", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=20.0)
    arguments = parser.parse_args()
    lab = Lab(LabPlan(name="webcons", console=True))
    lab.up()
    try:
        farm = Farm(lab)
        farm.wait_serving(["node1", "node2", "node3"], seconds=180)
        alone = share(farm, arguments.seconds)
        consoles = Consoles(farm, arguments.consoles)
        with consoles:
            paints = [consoles.page_ms() for _ in range(_PAINTS)]
            cost = share(farm, arguments.seconds) - alone
            asked = time.monotonic()
            lab.api("node2").drain("node3")
            shown = consoles.wait(asked)
        with Consoles(farm, _LOOKING, b"switch node2 on") as looking:
            time.sleep(1)  # They are connected, and read the page as it was.
            killed = time.monotonic()
            lab.kill("node2")
            dead_s = spread(looking.wait(killed), 2)
    finally:
        lab.down()
    paint_ms, shown_s = spread(paints), spread(shown, 2)
    rows = [
        [f"CPU for {arguments.consoles} consoles", f"{cost:.1f} % of a core", GOALS["CPU"]],
        ["first paint, median", f"{paint_ms['p50']} ms", GOALS["first paint"]],
        ["a change on another node is shown, median", f"{shown_s['p50']} s", GOALS["change shown"]],
        ["a server is killed, and the first page says so, median", f"{dead_s['p50']} s", GOALS["dead"]],
        ["consoles that showed the change", f"{len(shown)} of {arguments.consoles}", "all"],
    ]
    sys.stdout.write(table(["", "measured", "goal"], rows) + "\n")
    figures = {"cpu_percent": round(cost, 1), "paint_ms": paint_ms, "shown_s": shown_s, "told": len(shown)}
    publish("consoles", {"consoles": arguments.consoles, "dead_s": dead_s, **figures})


if __name__ == "__main__":
    main()
