# SPDX-License-Identifier: Apache-2.0
"""Changes of a member's number, name or address."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.changes import MEMBER_RENUMBERED, NUMBER_TAKEN
from farmd.config.farm.config_id import agreed_text, with_agreed
from farmd.config.farm.values import FarmConfig
from farmd.daemon.changes.cluster_rules import check_members, check_numbers
from farmd.model.cluster.nodes import NodeId
from tests.raising import raises_kind
from tests.unit import farms

BEFORE = farms.config()


def numbered(*numbers: int) -> FarmConfig:
    members = tuple(replace(one, id=NodeId(number)) for one, number in zip(BEFORE.members, numbers, strict=True))
    return replace(BEFORE, members=members, me=members[0])


@pytest.mark.parametrize("after", [numbered(1, 0, 2), numbered(1, 2, 3)])
def test_a_server_cannot_get_the_number_of_another_server(after: FarmConfig) -> None:
    with raises_kind(NUMBER_TAKEN, node="node1", number=1, owner="node2"):
        check_numbers(BEFORE, after)
    with pytest.raises(ValueError, match="node1 is not in it"):
        with_agreed(after, agreed_text(BEFORE))


def test_a_refusal_of_too_many_new_numbers_speaks_of_the_number() -> None:
    with raises_kind(MEMBER_RENUMBERED, node="node1", number=7):
        check_members(BEFORE, numbered(7, 8, 2))


def test_a_server_may_get_a_free_number_or_a_new_name() -> None:
    check_numbers(BEFORE, numbered(7, 1, 2))
    me = replace(BEFORE.me, name="web1")
    renamed = replace(BEFORE, me=me, members=(me, *BEFORE.members[1:]))
    check_numbers(BEFORE, renamed)
    assert with_agreed(renamed, agreed_text(BEFORE)).me == BEFORE.me
