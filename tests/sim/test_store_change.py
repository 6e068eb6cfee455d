# SPDX-License-Identifier: Apache-2.0
"""The tiebreaker moves to another store, and the cable fails after each single message of that change in turn."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.tiebreaker import GRANT_NS, StoreAgreement
from farmd.cluster.protocol.values.commands import Send
from farmd.cluster.protocol.values.settings import Settings
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import NO_BALLOT, NO_CONFIG, ConfigId
from tests.sim.calm import status, wait
from tests.sim.host import Host
from tests.sim.world import MS, SECOND, Farm, Violation, World

N0, N1 = NodeId(0), NodeId(1)
OLD, NEW = ConfigId(1), ConfigId(2)
MESSAGES = 30
"""More than a change needs."""


class MovingPair(World):
    """Each configuration has a store of its own, which gives its vote to the first server that asks."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, Farm(2))
        self.messages_left: int | None = None
        self.holders: dict[ConfigId, NodeId] = {}
        self.agreements = {name: StoreAgreement(OLD, is_agreed=True) for name in self.hosts}
        self.boot_all()
        self.run(3 * SECOND)

    def settings(self, name: NodeId) -> Settings:
        return replace(super().settings(name), tiebreaker=True, store=f"file:/{self.file.id}")

    def _send(self, host: Host, targets: object, send: Send) -> None:
        if self.messages_left != 0:
            super()._send(host, targets, send)
        if self.messages_left:
            self.messages_left -= 1

    def move(self, messages: int) -> None:
        """Both servers get the new farm.toml. The cable fails after so many messages."""
        self.file, self.messages_left = replace(self.file, id=NEW), messages
        self.give_newest(self.hosts)
        wait(self, 3 * SECOND)

    def restart_as_before(self, name: NodeId) -> None:
        """The power fails before farmd has noted the new configuration on its disk. See `EngineStart`."""
        self.power_off(name)
        host = self.hosts[name]
        host.node = Node(host.files[OLD], BootId(7), self._local(name), voter_set=host.voter_set, older=host.files[NEW])
        self._offer(host, host.node)

    def ask(self, name: NodeId, *, has_restarted: bool = True) -> None:
        """This server's farmd asks its store, if it may. It restarts for a new configuration, but perhaps late."""
        now = status(self, name)
        if has_restarted and now.view.config_id != self.agreements[name].config_id:
            self.agreements[name] = StoreAgreement(now.view.config_id, is_agreed=False)
        agreement = self.agreements[name]
        in_force, its = NO_CONFIG if now.view.ballot == NO_BALLOT else now.view.config_id, agreement.config_id
        may = agreement.may_ask(in_force, now.peers[1 - name].config_ids, is_moving=its == OLD)
        if may and self.holders.setdefault(its, name) == name:
            self.grant(name, its)

    def grant(self, name: NodeId, config_id: ConfigId) -> None:
        host, now_ns = self.hosts[name], self._local(name)
        assert host.node is not None
        self._execute(host, host.node.vote(now_ns, now_ns + GRANT_NS, f"file:/{config_id}"))


def cut_after(messages: int, mishap: str, victim: NodeId) -> float:
    """The share that is served after the cut. Raises Violation."""
    world = MovingPair(victim)
    world.move(messages)
    if mishap == "power":
        world.restart_as_before(victim)
    for name in world.hosts:
        world.ask(name, has_restarted=(mishap, name) != ("late farmd", victim))
    wait(world, 6 * SECOND)
    return world.served()


def all_cuts(mishap: str) -> list[float]:
    return [cut_after(messages, mishap, victim) for messages in range(MESSAGES) for victim in (N0, N1)]


@pytest.mark.parametrize(
    "mishap", ["none", *(pytest.param(each, marks=pytest.mark.long) for each in ("power", "late farmd"))]
)
def test_two_never_serve_one_client_while_the_store_changes(mishap: str) -> None:
    served = all_cuts(mishap)
    assert served[:2] == served[-2:] == [1.0, 1.0]
    if mishap == "none":
        assert served.count(1.0) >= len(served) - 8  # Nobody goes on if the cut falls between the two confirmations.


@pytest.mark.parametrize("mishap", ["none", "power"])
def test_without_the_agreement_both_serve(mishap: str, monkeypatch: pytest.MonkeyPatch) -> None:
    may_ask = StoreAgreement.may_ask
    mutants = {"none": lambda *_, **__: True, "power": lambda *given, **_: may_ask(*given, is_moving=False)}
    monkeypatch.setattr(StoreAgreement, "may_ask", mutants[mishap])
    with pytest.raises(Violation):
        all_cuts(mishap)


@pytest.mark.parametrize("is_late", [False, True])
def test_the_old_stores_vote_does_not_count_under_the_new_one(is_late: bool) -> None:
    world = MovingPair(1)
    world.grant(N0, OLD)
    world.move(MESSAGES)
    if is_late:
        world.grant(N0, OLD)
    wait(world, 100 * MS)
    assert (status(world, N0).view.config_id, world.served()) == (NEW, 0.0)
