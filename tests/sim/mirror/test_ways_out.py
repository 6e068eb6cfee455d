# SPDX-License-Identifier: Apache-2.0
"""No state without a way out that `status` names: an administrator who only does what it says gets a primary."""

from __future__ import annotations

import re

import pytest

from farmd.mirror.protocol.commands import RequestRefused
from farmd.mirror.protocol.events import DiskFailed, Requested
from farmd.mirror.protocol.requests import Accept, Demote, GiveUp, MirrorRequest, Promote
from farmd.mirror.protocol.state import MirrorPhase
from tests.sim.batches import batches
from tests.sim.mirror.ledger import Ledger
from tests.sim.mirror.storm import History
from tests.sim.mirror.world import Host

STEP = re.compile(
    r"(?P<start>\bstart (it|node \d))|(?P<give_up>--give-up(` on node \d)?)|see the status of node (?P<see>\d)"
    r"|promote (?P<whom>this node|either node|node \d|the node with the right files)"
    r"(( with|:) --accept (?P<accept>\w+))?",
    re.IGNORECASE,
)
REST_STEPS = 600
MOST_ADVICE = 4
BATCH = 100


@pytest.mark.parametrize("batch", batches(4))
def test_who_does_what_status_says_gets_a_primary(batch: int) -> None:
    followed = [_follow_status(_left_alone(seed), seed) for seed in range(batch * BATCH, (batch + 1) * BATCH)]

    assert sum(map(bool, followed)) > BATCH // 2, "most pairs had a primary: their status says little"


def _left_alone(seed: int) -> History:
    """A pair that is new or has been through a storm. Replicas may be given up or distrusted, and a node may be
    down."""
    history = History(seed)
    world, dice = history.world, history.random
    if dice.random() < 0.95:
        history.form()
        history.storm()
    world.busy = world.cut = False
    if dice.random() < 0.5:  # Else a resync may end first.
        for host in history.hosts:
            world.crash(host, power=False)
    for host in history.hosts:
        host.arbiter, host.stalled = True, False
        world.power_on(host)
    _rest(history)
    for host in history.hosts:
        _order(history, host, Demote())
    for host in history.hosts:
        mishap = dice.random()
        if mishap < 0.15:
            _order(history, host, GiveUp())
        elif mishap < 0.3 and host.core is not None:
            host.tell(DiskFailed("a bad sector", is_log=False))
    _rest(history)
    if dice.random() < 0.3:
        world.crash(dice.choice(history.hosts), power=True)
        _rest(history)
    return history


def _follow_status(history: History, seed: int) -> list[str]:
    """Do the first step that one node names, until a node is primary. Returns what was read."""
    read: list[str] = []
    running = [host for host in history.hosts if host.core is not None]
    host = history.random.choice(running or history.hosts)
    history.world.power_on(host)
    _rest(history)
    while not any(each.phase is MirrorPhase.PRIMARY for each in history.hosts):
        texts = {each: each.core.status().why for each in history.hosts if each.core is not None}
        assert [text for text in texts.values() if not STEP.search(text)] == [], f"seed {seed}: no step is named"
        read.append(f"node {host.me}: {texts[host]}")
        assert len(read) <= MOST_ADVICE, f"seed {seed}: the steps lead nowhere: {read}"
        host, refusal = _do(history, host, texts[host])
        is_replica_lost = any(each.core is not None and not each.core.record.consistent for each in history.hosts)
        if is_replica_lost and refusal.endswith(
            "--accept stale"
        ):  # Only the arbiter knows that the lost replica was newer.
            refusal = _order(history, host, Promote(Accept.STALE))
        assert not refusal, f"seed {seed}: the step is refused: {read}"
    return read


def _do(history: History, host: Host, text: str) -> tuple[Host, str]:
    """The first step of a text from `host`. Returns where the administrator is then, and why the step was refused."""
    step, peer = STEP.search(text), history.world.other(host)
    assert step is not None
    if step["see"]:
        return peer, ""
    if step["start"]:
        history.world.power_on(peer)
        _rest(history)
        return host, ""
    if step["give_up"]:
        return host, _order(history, peer if step["give_up"].endswith(f"node {peer.me}") else host, GiveUp())
    there = peer if step["whom"] == f"node {peer.me}" else host
    return there, _order(history, there, Promote(Accept[(step["accept"] or "nothing").upper()]))


def _order(history: History, host: Host, order: MirrorRequest) -> str:
    """Give the order, wise or not, and wait. Returns the text of the refusal, or ""."""
    if isinstance(order, GiveUp) or (isinstance(order, Promote) and order.accept):
        history.world.ledger, host.half_synced = Ledger(), False  # The administrator has accepted the loss.
    host.answers.clear()
    if host.core is not None:
        host.tell(Requested(order))
    _rest(history)
    return "".join(str(answer.error) for answer in host.answers if isinstance(answer, RequestRefused))


def _rest(history: History) -> None:
    for _ in range(REST_STEPS):
        history.step()
