# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/servers/test_deciding.py` shares with other tests."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from farmd.base.files.handles import scoped
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from tests.servers.database import (
    NODES,
    PAIR,
    primary,
    state,
)

PORT, WITNESS = 8081, NODES[2]

FIFREEZE, FITHAW = 0xC0045877, 0xC0045878


def in_order(lab: Lab) -> str:
    """The primary, when both servers are in the farm and both replicas are in sync."""
    Farm(lab).wait_serving(PAIR, seconds=180)
    wanted = {"PRIM (Ready)", "SECOND (Ready)"}
    Farm(lab).wait("it is in sync", lambda: {state(lab, node) for node in PAIR} == wanted, seconds=180)
    return primary(lab)


@contextlib.contextmanager
def with_frozen_disk(lab: Lab, node: str) -> Iterator[None]:
    """Its only file system takes no changes, and reports no error."""
    with scoped(os.open(lab.server(node).path("/srv"), os.O_RDONLY)) as fd:
        assert os.fstat(fd).st_dev != Path("/srv").stat().st_dev
        fcntl.ioctl(fd, FIFREEZE, 0)
        try:
            yield
        finally:
            fcntl.ioctl(fd, FITHAW, 0)


def wait_said(lab: Lab, node: str, *words: str) -> None:
    """Until `farmctl status` there has all of them."""

    def is_said() -> bool:
        said = " ".join(lab.server(node).run(["farmctl", "status"]).stdout.split())
        return all(one in said for one in words)

    Farm(lab).wait(f"{node} says {words}", is_said, seconds=120)
