# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/servers/test_cluster.py` shares with other tests."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from farmd.lab.connections import Connections, Tally
from farmd.lab.lab import Lab
from farmd.lab.newcomers import Fate, Newcomers
from farmd.lab.observer import Observer
from farmd.lab.plan import PORT_BY_ADDRESS

NODES = ["node1", "node2", "node3"]


def ctl(lab: Lab, node: str, *words: str) -> str:
    done = lab.server(node).run(["farmctl", *words])
    assert done.returncode == 0, f"farmctl {' '.join(words)}: {done.stdout}{done.stderr}"
    return done.stdout


@contextmanager
def nobody_notices(lab: Lab, *, but: str = "") -> Iterator[list[Tally]]:
    """No connection is reset, no SYN answered twice, no new client refused or slow; `but`: that server's own end."""
    found: list[Tally] = []
    with (
        Observer(lab.plan) as observer,
        Connections(lab.plan, 60, ports=(PORT_BY_ADDRESS,)) as connections,
        Newcomers(lab.plan, 0.02, PORT_BY_ADDRESS, ipv6=False) as newcomers,
    ):
        time.sleep(1)
        before, began = connections.tally(), time.time_ns()
        yield found
        time.sleep(1)
        tally = connections.tally().since(before)
        found.append(tally)
        seen, came = observer.observation(began), newcomers.since(began)
    assert tally.lost_except(but) == 0, tally
    assert not tally.strays, tally
    assert seen.doubles == 0, seen
    assert came
    assert [one for one in came if one.fate is not Fate.ANSWERED] == []
    # TCP asks again after a second: who waited for that was forgotten. A wait alone may be this machine's.
    assert [one for one in came if one.resent and one.wait_ms > 900] == []


def wipe(lab: Lab, node: str) -> None:
    """As if the server were new."""
    server = lab.server(node)
    server.run(["systemctl", "stop", "farmd", "farm-engine", "farm-web", "farm-drain"])
    server.run(["farmd", "--purge"])
    server.run(["sh", "-c", "rm -rf /etc/farmd/* /var/lib/farmd/*"])
