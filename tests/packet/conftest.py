# SPDX-License-Identifier: Apache-2.0
"""One loaded filter for all tests of a module; each test finds a node that owns every bucket and holds its lease."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.conftest import missing_privilege
from tests.packet.rig import CLIENT4, CLIENT6, VIP4, VIP6, Rig


@pytest.fixture(scope="module")
def loaded(request: pytest.FixtureRequest) -> Iterator[Rig]:
    if lacking := missing_privilege():
        pytest.fail(lacking, pytrace=False)
    with Rig(request.module.__name__.rpartition("_")[2]) as rig:
        yield rig


@pytest.fixture
def rig(loaded: Rig) -> Rig:
    loaded.reset()
    return loaded


@pytest.fixture(scope="module")
def local_addresses(loaded: Rig) -> None:
    """VIPs and clients all live on the node's lo: a connection between them is found like one from outside."""
    for four, six in ((VIP4, VIP6), (CLIENT4, CLIENT6)):
        loaded.node.ip(f"addr add {four}/32 dev lo")
        loaded.node.ip(f"addr add {six}/128 dev lo nodad")


@pytest.fixture(params=[4, 6])
def version(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture(params=[False, True], ids=["fast lane", "detour"])
def detour(request: pytest.FixtureRequest) -> bool:
    return request.param
