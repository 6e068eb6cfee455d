# SPDX-License-Identifier: Apache-2.0
"""What farmd makes of another node's answer."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import BadRequest
from farmd.base.findings.catalogue.api import NO_SUCH_FIELD, VALUE_MISSING
from farmd.base.findings.finding import FindingKind
from farmd.config.farm.keyring import KeyRing
from farmd.daemon.runtime import peers
from tests.unit import farms


@pytest.mark.parametrize(
    ("node", "kind", "is_old"),
    [
        ("node2", NO_SUCH_FIELD, True),
        ("node2", VALUE_MISSING, False),
        ("node1", NO_SUCH_FIELD, False),
    ],
)
async def test_a_peer_that_does_not_know_a_field_needs_an_upgrade(
    monkeypatch: pytest.MonkeyPatch, node: str, kind: FindingKind, is_old: bool
) -> None:
    nodes = peers.ClusterNodes(farms.config(), KeyRing.new())
    monkeypatch.setattr(nodes, "_exchange", AsyncMock())
    monkeypatch.setattr(peers, "read_answer", Mock(side_effect=kind.error(name="new_mirrors", known="", expected="")))
    with pytest.raises(BadRequest, match="new_mirrors") as caught:
        await nodes.call(node, "POST", "/v1/any", {"new_mirrors": "db"})
    assert ("Give node2 the version of node1 with `farmctl upgrade`" in caught.value.next_step) == is_old
    assert (caught.value.cause != kind.text) == is_old
