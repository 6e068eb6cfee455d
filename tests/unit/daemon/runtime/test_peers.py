# SPDX-License-Identifier: Apache-2.0
"""What farmd makes of another node's answer."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import BadRequest
from farmd.config.farm.keyring import KeyRing
from farmd.daemon.runtime import peers
from tests.unit import farms


@pytest.mark.parametrize(
    ("node", "cause", "is_old"),
    [
        ("node2", "there is no such field", True),
        ("node2", "it is missing", False),
        ("node1", "there is no such field", False),
    ],
)
async def test_a_peer_that_does_not_know_a_field_needs_an_upgrade(
    monkeypatch: pytest.MonkeyPatch, node: str, cause: str, is_old: bool
) -> None:
    nodes = peers.ClusterNodes(farms.config(), KeyRing.new())
    monkeypatch.setattr(nodes, "_exchange", AsyncMock())
    monkeypatch.setattr(peers, "read_answer", Mock(side_effect=BadRequest("new_mirrors", cause, "")))
    with pytest.raises(BadRequest, match="new_mirrors") as caught:
        await nodes.call(node, "POST", "/v1/any", {"new_mirrors": "db"})
    assert ("Give node2 the version of node1 with `farmctl upgrade`" in caught.value.next_step) == is_old
    assert (caught.value.cause != cause) == is_old
