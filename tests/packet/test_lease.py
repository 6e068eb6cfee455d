# SPDX-License-Identifier: Apache-2.0
"""The lease ends by itself, neither early nor late."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from farmd.base.clock import boot_ns
from farmd.base.findings.catalogue.interfaces import NO_FILTER_PINNED
from farmd.cluster.filter.bitmaps import KernelBitmaps
from tests.packet.rig import Rig
from tests.raising import raises_kind
from tests.support.packet.decision import packet

pytestmark = pytest.mark.root

FRAME = packet("syn", 4)
GIVE_UP_S = 20


@pytest.mark.parametrize("length_ms", [5, 20, 60, 61, 65, 99, 150, 300, 301, 303, 500])
def test_it_ends_by_itself_and_never_late(rig: Rig, length_ms: int) -> None:
    deadline = boot_ns() + length_ms * 1_000_000
    rig.control.renew(deadline)
    give_up = time.monotonic() + GIVE_UP_S
    accepted_after = None
    while True:
        asked = boot_ns()
        told = rig.run(rig.filter.probe, FRAME)
        if told.verdict == "drop":
            break
        if asked >= deadline:
            accepted_after = asked - deadline
            break
        assert time.monotonic() < give_up
    assert accepted_after is None
    assert boot_ns() >= deadline
    assert told.reason == "drop-lease-over"
    assert rig.control.lease_left_ns() <= 0


def test_what_is_left_is_never_more_than_was_given(rig: Rig) -> None:
    for length_ms in range(1, 400, 7):
        deadline = boot_ns() + length_ms * 1_000_000
        rig.control.renew(deadline)
        asked = boot_ns()
        assert rig.control.lease_left_ns() <= max(0, deadline - asked)


def test_a_long_lease_is_given_nearly_whole(rig: Rig) -> None:
    rig.control.renew(boot_ns() + 60_000_000_000)
    assert rig.control.lease_left_ns() > 58_900_000_000


@pytest.mark.parametrize("deadline", [0, 1])
def test_zero_and_the_past_close_at_once(rig: Rig, deadline: int) -> None:
    rig.control.renew(deadline)
    assert rig.classify(FRAME).reason == "drop-lease-over"
    assert rig.control.lease_left_ns() <= 0


def test_a_shorter_lease_replaces_a_longer_one(rig: Rig) -> None:
    rig.hold_lease(3600)
    rig.hold_lease(1)
    assert 0 < rig.control.lease_left_ns() < 1_000_000_000


def test_it_can_be_renewed_after_it_ended(rig: Rig) -> None:
    rig.control.renew(0)
    rig.hold_lease()
    assert rig.classify(FRAME).reason == "accept-own"


def test_without_a_filter_there_is_nothing_to_open(tmp_path: Path) -> None:
    with raises_kind(NO_FILTER_PINNED, pin_dir=tmp_path):
        KernelBitmaps(tmp_path)
