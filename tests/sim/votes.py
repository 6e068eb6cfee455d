# SPDX-License-Identifier: Apache-2.0
"""The tiebreaker in the simulator, and each server's farmd that asks it, with the shipped code.

The store may be slow, away, or answer after the one who asked has given up; and a write may be done long after that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from farmd.cluster.protocol.handover import Handover
from farmd.cluster.protocol.tiebreaker import (
    WAY_NS,
    GrantVote,
    ReadVote,
    Tiebreaker,
    VoteCommand,
    VoteRecord,
    WriteVote,
)
from farmd.cluster.protocol.values.commands import Command, WantVote
from farmd.cluster.protocol.values.settings import FAR_NS
from farmd.model.cluster.nodes import NodeId
from tests.sim.host import Host
from tests.sim.world import MS, SECOND, Farm, World

PATIENCE_NS = 3 * SECOND


@dataclass(slots=True)
class Store:
    """One record, and how bad the way to it is."""

    record: VoteRecord = field(default_factory=VoteRecord)
    away: set[NodeId] = field(default_factory=set)
    loss: float = 0.0
    late: float = 0.0
    """Share of questions and answers that are late by up to 20 s."""
    slow_ns: int = 0
    """Each way takes so much longer."""

    def swap(self, asked: WriteVote) -> bool:
        if asked.old != self.record:
            return False
        self.record = asked.new
        return True


class VotingWorld(World):
    """A farm of two whose tiebreaker is a store."""

    keeper = Tiebreaker
    """Mutants put another one here."""

    def __init__(self, seed: int, farm: Farm) -> None:
        super().__init__(seed, farm)
        self.store = Store()
        self.voices: dict[NodeId, Tiebreaker] = {}
        self.wanted: dict[NodeId, bool] = {}

    def boot(self, name: NodeId, handover: Handover | None = None) -> None:
        self.wanted[name] = False
        super().boot(name, handover)
        self.restart_daemon(name)

    def crash(self, name: NodeId) -> None:
        """farmd asks for nobody while there is no engine."""
        self.voices.pop(name, None)
        super().crash(name)

    def restart_daemon(self, name: NodeId) -> None:
        """Another farmd, which knows nothing of what the last one asked."""
        if self.hosts[name].node is None:
            return
        host = self.hosts[name]
        self.voices[name] = voice = self.keeper(name, self.farm.timing.clock_error)
        self._carry_out(host, voice, voice.want(self._local(name), self.wanted[name]))

    def _execute(self, host: Host, commands: list[Command] | list[object]) -> None:
        super()._execute(host, [one for one in commands if not isinstance(one, WantVote)])
        for one in commands:
            if isinstance(one, WantVote):
                self.wanted[host.id] = one.wanted
                if (voice := self.voices.get(host.id)) is not None:
                    self.at(self.now_ns + MS, self._want, host, voice, one.wanted)

    def _want(self, host: Host, voice: Tiebreaker, wanted: bool) -> None:
        if self.voices.get(host.id) is voice:
            self._carry_out(host, voice, voice.want(self._local(host.id), wanted))

    def give_way(self, name: NodeId) -> None:
        """This node's farmd finds that the other one should have the vote; it looks again after that one's time."""
        if (voice := self.voices.get(name)) is not None:
            self.at(self.now_ns + MS, self._find, name, voice, True)
            self.at(self.now_ns + WAY_NS + 2 * MS, self._find, name, voice, False)

    def _find(self, name: NodeId, voice: Tiebreaker, gives_way: bool) -> None:
        if self.voices.get(name) is voice:
            commands = voice.want(self._local(name), self.wanted[name], gives_way=gives_way)
            self._carry_out(self.hosts[name], voice, commands)

    def _carry_out(self, host: Host, voice: Tiebreaker, commands: Sequence[VoteCommand]) -> None:
        """The shell: in order, and each grant has reached the engine before anything else is done."""
        for place, command in enumerate(commands):
            if isinstance(command, GrantVote):
                if host.stalled_until_ns > self.now_ns:
                    self.at(host.stalled_until_ns + 1, self._go_on, host, voice, commands[place:])
                    return
                if host.node is not None:
                    self._execute(host, host.node.vote(self._local(host.id), command.until_ns))
            else:
                self._ask(host, voice, command)
        wake_ns = voice.next_ns()
        if wake_ns < FAR_NS:
            self.at(max(self.now_ns + MS, host.clock.true(wake_ns)), self._wake_voice, host, voice)

    def _go_on(self, host: Host, voice: Tiebreaker, commands: Sequence[VoteCommand]) -> None:
        if self.voices.get(host.id) is voice:
            self._carry_out(host, voice, commands)

    def _wake_voice(self, host: Host, voice: Tiebreaker) -> None:
        if self.voices.get(host.id) is voice and (commands := voice.step(self._local(host.id))):
            self._carry_out(host, voice, commands)

    # ---- the way to the store and back ----

    def _ask(self, host: Host, voice: Tiebreaker, command: ReadVote | WriteVote) -> None:
        open_question = [True]
        self.at(self.now_ns + PATIENCE_NS, self._settle, host, voice, open_question, None)
        if host.id not in self.store.away and self.random.random() >= self.store.loss:
            self.at(self.now_ns + self._way_ns(), self._at_store, host, voice, open_question, command)

    def _at_store(
        self, host: Host, voice: Tiebreaker, open_question: list[bool], command: ReadVote | WriteVote
    ) -> None:
        answer = self.store.record if isinstance(command, ReadVote) else self.store.swap(command)
        if host.id not in self.store.away and self.random.random() >= self.store.loss:
            self.at(self.now_ns + self._way_ns(), self._settle, host, voice, open_question, answer)

    def _settle(
        self, host: Host, voice: Tiebreaker, open_question: list[bool], answer: VoteRecord | bool | None
    ) -> None:
        if not open_question[0] or self.voices.get(host.id) is not voice:
            return
        open_question[0] = False
        now_ns = self._local(host.id)
        if answer is None:
            commands = voice.failed(now_ns)
        elif isinstance(answer, VoteRecord):
            commands = voice.read(now_ns, answer)
        else:
            commands = voice.wrote(now_ns, answer)
        self._carry_out(host, voice, commands)

    def _way_ns(self) -> int:
        if self.store.late and self.random.random() < self.store.late:
            return self.random.randrange(20 * SECOND)
        return self.random.randrange(5 * MS, 40 * MS) + self.store.slow_ns
