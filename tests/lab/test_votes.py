# SPDX-License-Identifier: Apache-2.0
"""Two nodes and a store: when the cable between them is cut, one serves everybody and the other nobody."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from farmd.lab.plan import PORT_BY_ADDRESS, VIP
from farmd.model.cluster.buckets import BUCKETS
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import replaced, rewrite, wait_in_force
from tests.lab.traffic import curl, traffic
from tests.unit.fake_farmd import farmctl

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2"]
PATIENCE_S = 120


def test_the_store_decides_who_goes_on(make_farm: MakeFarm, tmp_path: Path) -> None:
    farm = make_farm(nodes=2, console=True)
    (store := tmp_path / "store").mkdir()
    rewrite(farm, ["node1"], replaced("[farm]\n", f'[farm]\nthird_vote = "file:{store}"\n'))
    applied = farmctl("--socket", str(farm.lab.api("node1").path), "apply")
    assert applied.returncode == 0, applied.stderr
    farm.wait_serving(NODES, seconds=PATIENCE_S)

    def leases() -> list[bool]:
        return sorted(farm.status(node)["lease"]["valid"] for node in NODES)

    with traffic(farm):  # It fails if a SYN is answered twice.
        farm.lab.cut("node1", "node2")
        farm.lab.cut("node2", "node1")
        farm.wait("one has the lease", lambda: leases() == [False, True], seconds=PATIENCE_S)
        farm.wait("it has all clients", lambda: any(farm.serves(n) and farm.buckets(n)[n] == BUCKETS for n in NODES))
        answers = {curl(farm, "client1", f"http://{VIP}:{PORT_BY_ADDRESS}/") for _ in range(5)}
        assert [status for status, _ in answers] == [0]
        assert all(farm.status(node)["exclusive"] for node in NODES)
        farm.lab.heal()
        farm.wait_serving(NODES, seconds=PATIENCE_S)
    before = farm.status("node1")["config_hash"]
    (store := tmp_path / "another").mkdir()
    moved = farmctl("--socket", str(farm.lab.api("node1").path), "cluster", "tiebreaker", f"file:{store}")
    assert moved.returncode == 0, moved.stderr
    wait_in_force(farm, NODES, before)
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    for lost, well in (NODES, reversed(NODES)):
        farm.lab.link_down(lost)
        farm.wait(f"{well} serves", lambda node=well: farm.status(node)["lease"]["valid"], seconds=25)
        farm.wait("it answers", lambda node=well: curl(farm, "client1", f"http://{VIP}/") == (0, node))
        farm.lab.link_up(lost)
        farm.wait_serving(NODES, seconds=PATIENCE_S)

    (part,) = store.iterdir()
    subprocess.run(["chattr", "+i", part], check=True)  # Its files can be read and locked, but not replaced.
    try:
        left = farmctl("--socket", str(farm.lab.api("node2").path), "node", "leave", "--within", "0")
    finally:
        subprocess.run(["chattr", "-i", part], check=True)
    assert "the tiebreaker refuses writes" in left.stderr

    store.rename(tmp_path / "gone")  # node1 learns that only at its next poll.
    left = farmctl("--socket", str(farm.lab.api("node2").path), "node", "leave", "--within", "0")
    assert "the tiebreaker does not answer" in left.stderr
    farm.wait_serving(NODES, seconds=PATIENCE_S)
