# SPDX-License-Identifier: Apache-2.0
"""Registers on the disks of a farm's voters: compare-and-swap while a majority answers. No sockets, no files.

**How it works.** Node 1 wants the register to change from "" to "n1". It asks all voters, in three rounds. Voter 3 is
off, and two of three are a majority:

    look      what do you have?               voters 1, 2: nothing yet
    promise   refuse everything below 7       voters 1, 2: promised; we have accepted nothing
    accept    write "n1" under 7              voters 1, 2: it is on disk.   Done: the register holds "n1"

Say node 2 tries the same at that moment, with the higher ballot 8. A voter that promises 8 before it has accepted "n1"
refuses node 1, and node 1 must start over. A voter that has accepted "n1" first reports that to node 2. Node 2 must
then finish writing "n1" instead of its own value, and learns that it came too late.

**Property.** The changes of a register are linearizable: to its callers the register behaves like a single value on one
machine.

**Assumptions.** What a disk reported as written is there. A voter that has lost its disk says so (rule 5). Messages may
be lost, late, repeated, in any order; every process may die at any time.

**Rules.** They are those of CASPaxos (Rystsov, 2018); the voters change by the farm's set (`VoterSet`).

1. *Promise.* Each attempt has a ballot of its own. A voter promises to refuse lower ballots, and reports what it has
   accepted.
2. *Decide.* With the promises of a quorum, the caller takes the value that was accepted under the highest ballot. If
   that is the expected value, the caller sends the new value to be accepted. Otherwise it sends the value that it
   found: so far only a minority may have that value, and a "no" must not rest on a value that can still vanish.
3. *Accept.* When a quorum has the value on disk, the change is done. No voter answers before its disk has it.
4. *Voter set.* A voter promises and accepts only if the question has the same lists of voters as the set on its disk.
   The sets' numbers may differ. A voter writes a set that drops an old list only after every register was copied to a
   quorum of both the old and the new list (`copying`). If copying fails, one change of voters may go ahead without it,
   provided that every old majority shares a voter with every new one. The next change must wait for a copy.
5. *Forgotten.* A voter that lost its disk has forgotten its promises. So it does not count towards a majority until it
   has every register, and old changes have timed out. If too few voters remember, the register is blank, and a change
   is done only when *every* voter has written it.

**Why it is safe.** Under one set any two quorums share a voter. So a later caller sees what was accepted, or has made
it impossible. Say the lists change from V to V and W, then to W. A value written under V is on a majority of V. The
first attempt under both lists hears from a voter of that majority, and copies the value to a majority of W. No change
can succeed under V alone any more, because a majority of V has the newer set.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import Ballot, Voters, VoterSet
from farmd.registers.voter import VoterAnswer, VoterAsk, needs_same_quorum

NOBODY: frozenset[NodeId] = frozenset()
Answers = Mapping[NodeId, VoterAnswer]


class Change:
    """One compare-and-swap. With `expected` None it only reads, and makes sure that a quorum has the value read.

    Send `asks` to all voters and give their answers to `take_answer`, until `done`. If that takes too long, call
    `restart`, after a random delay: otherwise two callers that want the same register outbid each other forever. A
    change that the caller has given up may still take effect.
    """

    def __init__(
        self,
        name: str,
        expected: bytes | None,
        new: bytes,
        random_bits: Callable[[], int],
        needed: frozenset[NodeId] = NOBODY,
    ) -> None:
        """Prepare to change the register `name` from `expected` to `new`, or with `expected` None only to read it.

        `new` must differ from every value that the register ever had. `random_bits` returns 64 random bits.

        `needed`: these voters' disks must have the value, besides a quorum.
        """
        self.value: bytes | None = None
        """The register's value at the end of this change: `new`, or the value that was found. None until then."""
        self._name, self._expected, self._new = name, expected, new
        self._random_bits, self._needed = random_bits, needed
        self._was_sent = False
        """`new` was sent to the voters. It may be on some disk, and another caller may have finished writing it."""
        self._highest = 0
        """The highest ballot counter in any voter's answer."""
        self.restart()

    def restart(self) -> None:
        """Begin again with the first round. The next ballot will be higher than any that a voter has reported."""
        self.ask = VoterAsk(self._name)
        self._answers: dict[NodeId, VoterAnswer] = {}
        """The voters' answers to `self.ask`."""
        self._must_have = self._needed
        """These voters must have the value, besides a quorum."""

    def asks(self) -> Iterator[VoterAsk]:
        """Yield the question to send to all voters in the current round."""
        yield self.ask

    @property
    def done(self) -> bool:
        """Whether the change has finished, so that `value` is known."""
        return self.value is not None

    @property
    def granted(self) -> bool | None:
        """Whether the register got the new value. None means unknown: it may have got the value and changed again."""
        if self.done and self.value == self._new:
            return True
        return None if self._was_sent or not self.done else False

    @property
    def is_outbid(self) -> bool:
        """Whether so many voters have refused this attempt that only `restart` helps."""
        voter_set = self.ask.voter_set
        refused = {voter for voter, answer in self._answers.items() if not answer.granted}
        return voter_set is not None and bool(refused) and not voter_set.quorum(voter_set.voters - refused)

    def take_answer(self, voter: NodeId, answer: VoterAnswer) -> None:
        """Process the `answer` of `voter`.

        Then the change is `done`, or goes on with the next round, or waits for more answers.
        """
        if self.done or answer.ask != self.ask:
            return
        self._answers[voter] = answer
        self._highest = max(self._highest, answer.cell.promised.counter)
        voter_set, granted = (
            self.ask.voter_set,
            {answerer: reply for answerer, reply in self._answers.items() if reply.granted},
        )
        if voter_set is None:
            self._after_poll()
        elif self.ask.value is None:
            self._after_promises(voter_set, granted)
        elif self._is_settled(voter_set, granted):
            self.value = self.ask.value

    def _after_poll(self) -> None:
        """Evaluate the first round: finish a read if a quorum has accepted the same ballot, else ask for promises.

        In that case no newer change was complete before these voters were asked, so the reader need not write.
        """
        if (voter_set := voter_set_in_force(self._answers)) is None:
            return
        if self._expected is None:
            agreeing = {
                voter: answer
                for voter, answer in self._answers.items()
                if needs_same_quorum(voter_set, answer.voter_set)
            }
            for cell in dict.fromkeys(answer.cell for answer in agreeing.values()):
                same = {voter: answer for voter, answer in agreeing.items() if answer.cell.accepted == cell.accepted}
                if self._is_settled(voter_set, same):
                    self.value = cell.value
                    return
        self._next_round(
            VoterAsk(self._name, voter_set, Ballot(self._highest + 1, NodeId(0), BootId(self._random_bits())))
        )

    def _after_promises(self, voter_set: VoterSet, granted: Answers) -> None:
        """Once enough voters have promised, choose the value that they should accept, and begin the accept round.

        `granted` are the answers of those that have promised. The value is `new` if the register holds the expected
        value, and else the value that it holds (rule 2).
        """
        if majority_remembers(voter_set, granted):
            held = max((answer.cell for answer in granted.values()), key=lambda cell: cell.accepted).value
        elif granted.keys() >= voter_set.voters:  # Rule 5: too few voters remember the register's old value.
            cells = {answer.cell.accepted: answer.cell.value for answer in granted.values()}
            held, self._must_have = next(iter(cells.values())) if len(cells) == 1 else b"", voter_set.voters
        else:
            return
        proposed = self._new if held == self._expected else held
        self._was_sent |= proposed == self._new
        self._next_round(replace(self.ask, value=proposed))

    def _next_round(self, ask: VoterAsk) -> None:
        """Make `ask` the question of the next round, and forget the answers to the last."""
        self.ask, self._answers = ask, {}

    def _is_settled(self, voter_set: VoterSet, having: Answers) -> bool:
        """Return whether enough voters have a value on disk. `having` holds the answers of those that have it."""
        return having.keys() >= voter_set.voters or (
            having.keys() >= self._must_have and majority_remembers(voter_set, having)
        )


def voter_set_in_force(answers: Answers) -> VoterSet | None:
    """Return the newest voter set whose lists a quorum of its voters has on disk; None if `answers` show none.

    At most one set of lists can be in force.
    """
    candidates = dict.fromkeys(answer.voter_set for answer in answers.values())
    for voter_set in sorted(candidates, key=lambda voter_set: voter_set.since, reverse=True):
        if voter_set.quorum(
            {voter for voter, answer in answers.items() if needs_same_quorum(voter_set, answer.voter_set)}
        ):
            return voter_set
    return None


def majority_remembers(voter_set: VoterSet, answers: Answers) -> bool:
    """Return whether the voters in `answers` are a majority of each list of `voter_set`.

    Voters that have lost their disk do not count (rule 5).
    """

    def count(voters: Voters) -> int:
        """Return how many of `voters` have answered and have not lost their disk."""
        return sum(voter in voters and voters not in answer.forgot for voter, answer in answers.items())

    return all(2 * count(voters) > len(voters) for voters in voter_set.lists)
