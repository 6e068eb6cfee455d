# SPDX-License-Identifier: Apache-2.0
"""A change that nobody confirms goes away, also if one node cannot undo it."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

import pytest

from farmd.lab.farm import Farm
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import file_of
from tests.lab.traffic import traffic
from tests.support.lab.apply import PATIENCE_S, ctl, ports, with_port

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(400)]

LATE = "node1"
"""The node with the lowest number: it proposes the views."""
_CONFIRM_S = 30
_UNDONE_S = _CONFIRM_S + 45
"""Less than the 90 s after which an engine without its farmd leaves the farm anyway."""


@contextmanager
def full_disk(farm: Farm) -> Iterator[None]:
    """The archive of the late node is on a disk of its own, which is full."""
    archive = file_of(farm, LATE).with_name("state") / "revisions"
    files = {path: path.read_bytes() for path in archive.iterdir()}
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "farmd", str(archive)], check=True)
    try:
        for path, data in files.items():
            path.write_bytes(data)
        with suppress(OSError):
            (archive / "ballast").write_bytes(bytes(1 << 20))
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(archive)], check=True)


@contextmanager
def dead_farmd(farm: Farm) -> Iterator[None]:
    farm.lab.kill_daemon(LATE)
    yield
    farm.lab.start(LATE)


def problems(farm: Farm, node: str) -> str:
    return "\n".join(problem["text"] for problem in farm.status(node)["problems"])


@pytest.mark.parametrize(("count", "fault"), [(3, full_disk), (2, dead_farmd)])
@pytest.mark.rotates(1, group="faults")
def test_the_undo_goes_on_without_a_node_that_cannot_follow(
    make_farm: MakeFarm, count: int, fault: Callable[[Farm], AbstractContextManager[None]]
) -> None:
    """In a farm of two, the other node needs the late node's vote for that."""
    farm = make_farm(nodes=count, console=True)
    nodes = [host.name for host in farm.lab.plan.serving]
    others = nodes[1:]
    with_port(farm, "node2", 8002)
    with traffic(farm, moves=True):  # It fails if a SYN is answered twice.
        assert ctl(farm, "node2", "apply", "--confirm", str(_CONFIRM_S)).returncode == 0
        farm.wait("it is in force", lambda: 8002 in ports(farm, LATE), seconds=PATIENCE_S)
        with fault(farm):
            farm.wait("it is undone", lambda: not any(8002 in ports(farm, node) for node in others), seconds=_UNDONE_S)
            farm.wait_serving(others, seconds=PATIENCE_S)
            assert farm.buckets("node2")[LATE] == 0
            lacks = f"{LATE} lacks the configuration that is in force"
            farm.wait("node2 says why", lambda: lacks in problems(farm, "node2"))
            if fault is full_disk:
                said = problems(farm, LATE)
                assert "has a different configuration than the one in force" in said
                assert "should have undone the unconfirmed change" in said
                assert "No space left on device" in said
        farm.wait("the late node has undone it, too", lambda: 8002 not in ports(farm, LATE), seconds=PATIENCE_S)
        farm.wait_serving(nodes, seconds=PATIENCE_S)


@pytest.mark.rotates(1, group="faults")
def test_a_late_node_stays_while_no_other_could_serve_and_the_others_say_that_the_undo_is_stuck(
    make_farm: MakeFarm,
) -> None:
    farm = make_farm(nodes=2, console=True)
    assert ctl(farm, "node2", "drain", "node2").returncode == 0
    with_port(farm, "node2", 8002)
    assert ctl(farm, "node2", "apply", "--confirm", str(_CONFIRM_S)).returncode == 0
    farm.wait("it is in force", lambda: 8002 in ports(farm, LATE), seconds=PATIENCE_S)
    with full_disk(farm):
        farm.wait("node2 says so", lambda: f"is stuck on {LATE}," in problems(farm, "node2"), seconds=PATIENCE_S)
        farm.wait_serving([LATE])

        assert ctl(farm, "node2", "undrain", "node2").returncode == 0
        farm.wait("it is undone", lambda: 8002 not in ports(farm, "node2"), seconds=PATIENCE_S)
        farm.wait_serving(["node2"], seconds=PATIENCE_S)
