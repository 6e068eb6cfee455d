# SPDX-License-Identifier: Apache-2.0
"""A person sets a module back to a snapshot of one whole server, by the steps of its runbook."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab import serverdisk
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.conftest import MakeServers
from tests.servers.counting import add_counter, ask_counter
from tests.servers.database import PAIR, form_farm, get_power, lose_power, must, wait_state
from tests.support.servers.deciding import PORT, in_order, wait_said, with_frozen_disk

pytestmark = pytest.mark.lab


def _counted(lab: Lab) -> list[int]:
    """The next number, and the one that the application found when it started."""
    again = f"until {ask_counter(str(VIP), PORT)} | grep .; do sleep .2; done"
    return [int(word, 16) for word in lab.exec("client1", ["bash", "-c", again], timeout=60).stdout.split()]


def test_a_module_goes_back_to_the_moment_of_a_snapshot(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), clients=1)
    form_farm(lab, package)
    add_counter(lab, "db", PORT)
    restored, newer = PAIR
    server, earlier = lab.server(restored), _counted(lab)[0]
    with with_frozen_disk(lab, restored):
        serverdisk.copy(server.home / "disk.img", server.home / "snapshot.img")
    # farmd may be starting anew after a long freeze.
    Farm(lab).wait("it swaps", lambda: not server.run(["farmctl", "module", "swap", "db"]).returncode, seconds=180)
    wait_state(lab, newer, "PRIM (Ready)")
    later, _ = _counted(lab)

    lose_power(lab, *PAIR)
    (server.home / "snapshot.img").replace(server.home / "disk.img")
    get_power(lab, restored)
    server.wait_up()
    wait_said(lab, restored, "`farmctl recover`")
    must(lab, restored, "farmctl", "recover", "--yes", "--off", newer, "--accept-loss", "db")
    _, found = _counted(lab)
    assert earlier <= found < later  # The module's own checks make the application count, too.

    get_power(lab, newer)
    lab.server(newer).wait_up()
    wait_said(lab, newer, "[split-brain]")
    must(lab, newer, "farmctl", "recover", "--yes", "--keep", f"db={restored}", "--accept-loss", "db")
    assert in_order(lab) == restored
    assert _counted(lab)[1] == found
