# SPDX-License-Identifier: Apache-2.0
"""What two nodes conclude from each other's settings and readings of the register."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.agent import PEER_LACKS_ARBITER, PRIMARY_NEEDS_THIS_NODE
from farmd.config.mirror.reader import MODULE_KEYS, Directory, MirrorConfig
from farmd.mirror.node.arbitration.readiness import FailoverCheck
from farmd.mirror.node.monitors.no_primary import PrimaryMonitor
from farmd.mirror.protocol.events import PeerSaid
from farmd.mirror.protocol.messages import Hello, Resigned
from farmd.mirror.protocol.state import MirrorPhase
from farmd.model.mirror.arbiter import Register
from farmd.model.mirror.generation import Generation
from tests.raising import raises_variant

CONFIG = MirrorConfig("db", "00" * 16, 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800", "file:/a/db")
NOW = Generation(3, 33)


def _pair() -> tuple[MagicMock, MagicMock]:
    """Two connected agents, which both find their generation in the register. Node 1 was primary last."""
    one, two = (MagicMock(config=replace(CONFIG, node=node)) for node in (1, 2))
    for agent, other in ((one, two), (two, one)):
        agent.core.record = MagicMock(generation=NOW, consistent=True, history=[MagicMock(node=1)])
        agent.arbiter.read = AsyncMock(return_value=Register(NOW))
        agent.peer.handlers = {}
        agent.peer.send_message = lambda message, other=other: other.peer.handlers["register"](message)
        agent.failover = FailoverCheck(agent)
    for agent in (one, two):
        agent.failover.notify_peer()
    return one, two


@pytest.mark.parametrize(
    ("found", "is_shared"),
    [(NOW, True), (Generation(4, 1), True), (Generation(3, 1), False), (Generation(0, 0), False)],
)
async def test_the_reading_shows_whether_an_arbiter_is_shared_and_its_name_does_not(
    found: Generation, is_shared: bool
) -> None:
    one, two = _pair()
    two.config = replace(two.config, arbiter="file:/a/db" if not is_shared else "file:/mounted/elsewhere/db")
    two.arbiter.read.return_value = Register(found)
    await two.failover.read()
    two.failover.notify_peer()

    assert [not each.failover.why_unready() for each in (one, two)] == [is_shared] * 2


async def test_a_primary_that_is_cut_off_from_the_arbiter_may_hand_over() -> None:
    """Its peer has the clients then, and asks for that."""

    one, two = _pair()
    one.arbiter.read.side_effect = OSError("no route")
    with pytest.raises(Refused, check=PRIMARY_NEEDS_THIS_NODE.matches):
        await two.failover.refuse_stop()
    await one.failover.refuse_swap()


async def test_an_arbiter_that_hangs_is_trouble_and_is_not_asked_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("farmd.mirror.node.arbitration.readiness._READ_S", 0.01)

    one, two = _pair()
    two.arbiter.read.side_effect = asyncio.Event().wait
    for _ in range(2):
        with raises_variant(PEER_LACKS_ARBITER) as caught:
            await one.failover.refuse_swap()
        assert caught.value.values["cause"].startswith("node 2 gets no answer")
    assert two.arbiter.read.call_count == 1


async def test_a_peer_of_an_earlier_release_is_no_trouble_and_is_not_waited_for() -> None:
    one, _ = _pair()
    one.peer.send_message = MagicMock()
    one.peer.handlers["register"]({"place": CONFIG.arbiter})

    await one.failover.refuse_swap()
    assert (one.failover.why_unready(), one.failover.peer_arbiter) == ("", CONFIG.arbiter)


def test_a_primary_that_promised_more_does_not_hinder_a_promotion() -> None:
    one, two = _pair()
    two.config = replace(two.config, ack="async")
    two.failover.notify_peer()

    two.failover.refuse_promotion()
    assert "node 2 has ack async" in one.failover.why_unready()


def test_a_check_that_fails_does_not_make_an_unwritable_replica_look_good(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = _pair()
    two.hanging_disk = two.receiver_hang = ""
    monkeypatch.setattr(
        "farmd.mirror.node.arbitration.readiness.why_unwritable", MagicMock(side_effect=["read-only", OSError])
    )
    two.failover.notify_peer()
    two.failover.notify_peer()
    assert one.failover.is_peer_replica_unwritable


def test_the_end_of_the_primary_is_reported_once_after_a_claim_was_denied() -> None:
    agent = MagicMock()
    watch = PrimaryMonitor(agent)
    agent.core.phase = MirrorPhase.SECONDARY
    watch.observe(PeerSaid(1, MagicMock(Hello, primary=True)))
    agent.core.phase = MirrorPhase.CLAIMING
    watch.observe(PeerSaid(1, MagicMock(Resigned)))
    assert agent.publish_event.call_count == 0
    agent.core.phase = MirrorPhase.WAITING
    watch.observe(None)
    watch.observe(None)
    assert agent.publish_event.call_count == 1


@pytest.mark.parametrize("keys", [MODULE_KEYS, "own-keys"])
async def test_only_a_mirror_without_a_module_is_told_to_mend_its_arbiter(tmp_path: Path, keys: str) -> None:
    one, _ = _pair()
    one.folder, one.config = tmp_path / "mirrors" / "db", replace(one.config, keys=str(tmp_path / keys))
    one.arbiter.read.return_value = Register(Generation(3, 1))
    await one.failover.read()

    assert f"generation {NOW}" in one.failover.why_unready()
    assert ("mirror.toml" in one.failover.why_unready()) == (keys != MODULE_KEYS)
