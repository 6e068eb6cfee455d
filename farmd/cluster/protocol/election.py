# SPDX-License-Identifier: Apache-2.0
"""Rule 4: when the view should change, who changes it, and how: ask, propose, start.

One voter at a time leads: the lowest that hears a majority both ways. Each other voter waits two leases for every
possible leader with a lower number, and then replaces a leader that cannot do its work. Asking (pre-vote) disturbs
nobody; it collects how long each voter still stands by the silent node, so that the proposal goes out just before
fewer than a majority do.
"""

from __future__ import annotations

from dataclasses import replace
from enum import Enum

from farmd.cluster.protocol.asking import Inbox
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.next_view import (
    NextView,
    Poll,
    is_calm,
    is_voter_ahead,
    next_suspicion_ns,
    next_view,
    recast,
    unchanged,
)
from farmd.cluster.protocol.serving import adopt, start_of, start_view
from farmd.cluster.protocol.values.commands import Send
from farmd.cluster.protocol.values.intent import ViewIntent
from farmd.cluster.protocol.values.messages import Fetch, PreVote, PreVoteReply, Promise, Propose
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, NO_VOTER_SET, Ballot, View, VoterSet, successor

_PATIENCE = 3
"""After this many failed attempts the proposer no longer waits for every node that it hears to write a voter set."""
_CALM_PATIENCE_NS = 600_000_000_000
"""How long the proposer waits for those disks if all is fine. Every farmd may still be starting, and a node without
the voter set delays all leases. An engine that has lost its farmd for good leaves the farm much sooner."""


class Stage(Enum):
    """How far a change has got."""

    IDLE = 0
    ASKING = 1
    PROPOSING = 2


class Election:
    """The proposer's part of one node. `wake_ns` is when `step` wants to be called next."""

    def __init__(self, state: State, inbox: Inbox) -> None:
        self._state = state
        self._inbox = inbox
        self.stage = Stage.IDLE
        self.wake_ns = FAR_NS
        self._needed_ns = NEVER_NS
        self._unhurried = False
        self._pause_until_ns = NEVER_NS
        self._failures = 0
        self._ballot = NO_BALLOT
        self._outbid = NO_BALLOT
        """The highest ballot that a voter named when it refused ours."""
        self._begun_ns = 0
        self._resend_ns = 0
        self._fetch_ns = NEVER_NS
        self._past = NO_BALLOT
        """The highest view that we were sent and cannot adopt, because our disk has a later voter set."""
        self._poll = Poll()
        self._promised: dict[NodeId, Promise] = {}
        self._voter_set = NO_VOTER_SET
        """The voter set in our question."""
        self._refusers: dict[NodeId, VoterSet] = {}
        """Voters that refuse our set, with the voter sets on their disks."""
        self._latest = NO_BALLOT
        """The newest set on any disk that we heard of."""
        self._blocked = False
        """Without the refusing voters there was no quorum."""

    @property
    def is_idle(self) -> bool:
        """Whether the last step found that no new view is needed."""
        return self.stage is Stage.IDLE and self._needed_ns == NEVER_NS

    # ---- driving ----

    def step(self, now_ns: int) -> None:
        """Advance the election of a new view by pre-vote, proposal and start, and set `wake_ns` for the next call.

        Does so only if this node hears a majority, the view needs a change, and the voters with lower numbers have had
        their time to propose.
        """
        state = self._state
        self.wake_ns = FAR_NS
        has_majority, members = state.hears_majority(now_ns), state.view.members
        state.patience.track_outage(
            now_ns,
            members,
            state.unfit_nodes() & members,
            (state.peers[node].mutual_ns for node in members if node != state.me),
            has_majority=has_majority,
            notice_ns=state.contact_ns + state.heartbeat_ns,
            promise_ns=state.promise_ns,
        )
        if not has_majority:
            self.stage, self._needed_ns = Stage.IDLE, NEVER_NS
            return
        if self.stage is Stage.PROPOSING:
            self._advance_proposal(now_ns)
            if self.stage is Stage.PROPOSING:
                return
        if state.waits_outside(now_ns):
            self.stage, self._needed_ns = Stage.IDLE, NEVER_NS
            return
        view_intent = self._inbox.view_intent(state, now_ns)
        if not self._is_change_needed(now_ns, view_intent):
            self.stage, self._needed_ns = Stage.IDLE, NEVER_NS
            self.wake_ns = next_suspicion_ns(state)
            if self.wake_ns <= now_ns:  # A new view's proposer has its time, even if a node becomes suspect meanwhile.
                self.wake_ns = now_ns + state.settings.retry_ns
            return
        unhurried = self._changes_only_voter_set(now_ns, view_intent)
        if self._needed_ns == NEVER_NS or (self._unhurried and not unhurried):
            self._needed_ns = now_ns
            if self._unhurried:
                self.stage, self._pause_until_ns = Stage.IDLE, NEVER_NS
        self._unhurried = unhurried
        patience_ns = _CALM_PATIENCE_NS if unhurried else 2 * state.settings.timing.lease_ns
        turn_ns = self._needed_ns + patience_ns * self._rank(now_ns)
        start_ns = max(turn_ns, self._pause_until_ns)
        if now_ns < start_ns:
            self.wake_ns = min(start_ns, max(next_suspicion_ns(state), now_ns + state.settings.retry_ns))
            return
        if self.stage is Stage.IDLE:
            self._start_prevote(now_ns, view_intent)
        self._tally_prevote(now_ns, view_intent)

    def _is_change_needed(self, now_ns: int, view_intent: ViewIntent) -> bool:
        """Return whether the adopted view should change, as far as this node can tell without asking the voters.

        `view_intent` has the drains, weights and departures that were requested for the next view.
        """
        state = self._state
        if not state.started or is_voter_ahead(state, now_ns):
            return self._stuck(now_ns)
        if next_suspicion_ns(state) <= now_ns:
            return True
        return self._needs_new_voter_set(now_ns, view_intent) or next_view(state, now_ns, view_intent, None).changes(
            state
        )

    def _changes_only_voter_set(self, now_ns: int, view_intent: ViewIntent) -> bool:
        """Return whether the voter set is the only thing that may need to change, so that there is no hurry.

        Several voters that proposed such a change would outbid each other on slow disks.
        """
        state = self._state
        if not state.started or is_voter_ahead(state, now_ns) or next_suspicion_ns(state) <= now_ns:
            return False
        return not next_view(state, now_ns, view_intent, None).changes(state)

    def _needs_new_voter_set(self, now_ns: int, view_intent: ViewIntent) -> bool:
        return self._next_voter_set(now_ns, view_intent) != self._state.view.voter_set

    def _stuck(self, now_ns: int) -> bool:
        """Return whether the adopted view has waited too long for its START. A live proposer gets more time.

        If no view was adopted yet, returns whether a first one can be proposed.
        """
        state = self._state
        heartbeat_ns = state.heartbeat_ns
        proposer = state.view.ballot.proposer
        is_proposer_alive = proposer != state.me and proposer in state.peers and state.alive(now_ns, proposer)
        if state.view.ballot == NO_BALLOT:
            return next_view(state, now_ns, self._inbox.view_intent(state, now_ns), None).changes(state)
        return now_ns - state.adopted_ns >= (3 * heartbeat_ns if is_proposer_alive else heartbeat_ns)

    def _rank(self, now_ns: int) -> int:
        """Return how many live voters with a lower number could propose before this node.

        A voter that only this node's disk has dropped counts too: it may be proposing that very change.
        """
        state = self._state
        lower = (node for node in state.voter_set.voters | state.present_voter_set.voters if node < state.me)
        silent_ns = state.promise_ns - state.heartbeat_ns // 2
        return sum(
            1
            for node in lower
            if state.peers[node].proposes
            and not state.peers[node].left
            and now_ns - state.peers[node].mutual_ns < silent_ns
        )

    # ---- asking ----

    def _start_prevote(self, now_ns: int, view_intent: ViewIntent) -> None:
        """Start a pre-vote: choose the ballot and voter set to ask the voters about. `_tally_prevote` sends it."""
        state = self._state
        self.stage = Stage.ASKING
        if not self._can_reuse_ballot():
            self._ballot = self._new_ballot()
        voter_set = self._next_voter_set(now_ns, view_intent)
        if self._voter_set.since == self._ballot and voter_set != self._voter_set:
            self._ballot = self._new_ballot()  # A ballot names one voter set.
            voter_set = self._next_voter_set(now_ns, view_intent)
        self._voter_set = voter_set
        state.record_ballot(self._ballot)
        state.reserved = self._ballot
        self._begun_ns = now_ns
        self._poll = Poll()
        self._resend_ns = now_ns

    def _can_reuse_ballot(self) -> bool:
        """Return whether the last ballot may be used for another pre-vote. A voter's refusal of a ballot is final."""
        state, ballot = self._state, self._ballot
        return ballot == state.reserved > max(state.view.ballot, self._outbid) and ballot.counter >= state.top_counter

    def _new_ballot(self) -> Ballot:
        """Return a ballot above every ballot seen. The boot id makes it unique among this node's engine runs."""
        state = self._state
        return Ballot(max(state.top_counter, state.reserved.counter) + 1, state.me, state.boot)

    def _next_voter_set(self, now_ns: int, view_intent: ViewIntent) -> VoterSet:
        """Return the voter set for the next view: the one in force, or one step nearer to what farm.toml wants.

        See `farmd.model.cluster.view.VoterSet`.
        """
        state, ballot, asked = self._state, self._ballot, self._voter_set
        base, target = state.voter_set, state.settings.voters
        if state.disk is None or state.is_invited(now_ns):
            return base if state.disk is None else state.present_voter_set
        if self._blocked:
            more = [
                voters
                for voter_set in self._refusers.values()
                if not base.covers(voter_set)
                for voters in voter_set.lists
            ]
            if more:
                return base.adding(ballot, *(voters for voters in more if voters not in base.lists))
        # Write a real set at once: a restarted node with only the first one on its disk would wait for every server.
        if base.since == NO_BALLOT:
            return base.adding(ballot) if state.proven == NO_BALLOT else base
        strays = [
            voter_set
            for node, voter_set in self._refusers.items()
            if state.alive(now_ns, node) and not base.covers(voter_set)
        ]
        if not strays and base.lists == (target,) and base == state.view.voter_set:
            return base
        # Never change the voter set while buckets move: nobody would serve them until all disks have written.
        if (
            not state.started
            or not is_calm(state, now_ns)
            or next_view(state, now_ns, view_intent, None).changes(state)
        ):
            return base if self._blocked else state.quickest_voter_set(now_ns)
        if asked.since == ballot and asked != base and asked in self._refusers.values():
            # Some disk has this voter set. With a new voter set each time, slow disks would never catch up.
            return asked
        proven = base == state.view.voter_set and state.proven == base.since
        if strays:  # These sets never came into force. A disk gives such a voter set up for a newer voter set that did.
            if any(voter_set.since > base.since for voter_set in strays):
                return base.covering(ballot, strays, target)
            return self._without_old_lists(base) if proven else base
        if base.lists[-1] != target:
            # A node that has our view has a disk that is not empty, and can found no other farm.
            in_view = [
                node
                for node in target
                if node == state.me or (state.alive(now_ns, node) and state.peers[node].ballot == state.view.ballot)
            ]
            return base.adding(ballot, target) if 2 * len(in_view) > len(target) else base
        return self._without_old_lists(base) if proven else base

    def _without_old_lists(self, base: VoterSet) -> VoterSet:
        """Return the voter set `base` with only its newest list of voters, which completes a change of voters.

        While some disk has a newer voter set and would refuse that, returns `base` with all its lists under this node's
        ballot instead. A disk that has written the very set that we ask for does not count as newer. Otherwise quick
        disks would make us ask for a new voter set each time, and a slow disk would never catch up.
        """
        ended = base.ended(self._ballot)
        disks = [peer.disk for peer in self._state.peers.values() if peer.disk is not None]
        is_asked = ended == self._voter_set and all(map(ended.covers, (*self._refusers.values(), *disks)))
        return base.adding(self._ballot) if self._latest > base.since and not is_asked else ended

    def on_reply(self, now_ns: int, sender: NodeId, reply: PreVoteReply) -> None:
        """Handle the `reply` of the voter `sender` to this node's pre-vote or proposal, and advance the election.

        Records the voter set on that voter's disk. Backs off if the voter has agreed to a higher ballot.
        """
        state = self._state
        state.record_ballot(reply.highest)
        state.peers[sender].disk = reply.voter_set
        if reply.voter_set is not None:
            self._latest = max(self._latest, reply.voter_set.since)
            # A voter that wrote the set we ask for is not a refuser, unless it had a stray set before: then it stays
            # listed, so that our set is still proposed.
            if state.voter_set.covers(reply.voter_set) or (
                reply.voter_set == self._voter_set and sender not in self._refusers
            ):
                self._refusers.pop(sender, None)
            else:
                self._refusers[sender] = reply.voter_set
                state.record_ballot(reply.voter_set.since)
        if reply.ballot != self._ballot:
            return
        if not reply.granted and reply.highest < self._ballot:
            pass  # The voter refuses our set, not our ballot: the other voters may be enough.
        elif not reply.granted:
            self._outbid = max(self._outbid, reply.highest)
            if self.stage is not Stage.IDLE:
                self._back_off(now_ns)
        elif self.stage is Stage.ASKING:
            self._poll.add(now_ns, sender, reply)
        self.step(now_ns)

    def _tally_prevote(self, now_ns: int, view_intent: ViewIntent) -> None:
        """Count the replies to this node's pre-vote, and go on to plan the next view once a quorum agrees.

        Also sends the pre-vote to the nodes that have not replied. Fetches the newest view first if the quorum needs a
        voter that is ahead, and backs off after two heartbeats without a result.
        """
        state, settings, voter_set = self._state, self._state.settings, self._voter_set
        steps = state.started and voter_set != state.view.voter_set
        beside = state.peers_serving_outside(now_ns)  # Their disks write our set while they serve.
        others = voter_set.voters.union(beside, state.view.members if steps else ()) - {state.me}
        missing = [node for node in others if node not in self._poll.replies and not state.peers[node].left]
        waited = now_ns - self._begun_ns
        absent_count = sum(not state.alive(now_ns, node) for node in missing)
        replies = self._poll.replies
        granted = voter_set.quorum({state.me, *replies})
        agreeing = {node for node, reply in replies.items() if reply.adopted <= max(state.view.ballot, self._past)}
        refusing = {node for node, disk in self._refusers.items() if node not in replies and not voter_set.covers(disk)}
        slow = not refusing & set(missing)  # A node that refuses the voter set never writes it.
        calm = next_suspicion_ns(state) > now_ns  # A node that was silent for a moment is no reason to hurry.
        unhurried = slow and calm and now_ns - self._needed_ns < _CALM_PATIENCE_NS
        patient = (steps and unhurried) or ((steps or beside) and self._failures < _PATIENCE)
        complete = len(missing) == absent_count or (waited >= settings.lead_ns and not patient)
        self.wake_ns = self._resend_ns = self._repeat(now_ns, missing)
        if granted and complete:
            self._blocked = False
            if voter_set.quorum({state.me, *agreeing}):
                self._decide(now_ns, view_intent)
                return
            self._fetch(now_ns)
        if waited >= settings.timing.heartbeat_ns * 2:
            self._blocked = not granted and bool(refusing)
            self._back_off(now_ns)

    def _repeat(self, now_ns: int, missing: list[NodeId]) -> int:
        """Send the pre-vote to the `missing` nodes if a repetition is due, and return the time of the next one."""
        if now_ns < self._resend_ns:
            return self._resend_ns
        for node in missing:
            self._state.out.append(Send(node, PreVote(self._ballot, self._voter_set)))
        return now_ns + self._state.settings.retry_ns

    def _fetch(self, now_ns: int) -> None:
        """Ask the voter that has reported the newest view to send it, at most once per retry interval.

        Called when there is no quorum without a voter that knows a newer view: the next view must build on it.
        """
        if now_ns < self._fetch_ns:
            return
        self._fetch_ns = now_ns + self._state.settings.retry_ns
        self.wake_ns = min(self.wake_ns, self._fetch_ns)
        newest = max(self._poll.replies, key=lambda node: self._poll.replies[node].adopted)
        self._state.out.append(Send(newest, Fetch()))

    def _decide(self, now_ns: int, view_intent: ViewIntent) -> None:
        """Plan the next view after a successful pre-vote, and propose it if it changes anything.

        Waits instead while the voters' promises to a silent node still run, and backs off if this node lacks the
        planned configuration.
        """
        state = self._state
        plan = next_view(state, now_ns, view_intent, self._poll)
        view = state.view
        if self._voter_set != view.voter_set and state.opened and plan.members >= view.members and state.has_config:
            plan = unchanged(state)  # The farm serves: no bucket should wait for disks.
        if plan.config_id not in state.configs:
            self._back_off(now_ns)  # A node with that configuration will propose, or soon no change is needed.
        elif plan.not_before_ns > now_ns:
            self.wake_ns = min(self.wake_ns, plan.not_before_ns)
            if now_ns - self._begun_ns >= state.heartbeat_ns * 2:
                self.stage = Stage.IDLE
        elif (
            plan.changes(state)
            or self._voter_set != state.view.voter_set
            or not state.started
            or is_voter_ahead(state, now_ns)
        ):
            self._propose(now_ns, plan)
        else:
            # A silent node that a majority still hears: ask again, but not at once.
            self.stage = Stage.IDLE
            self._pause_until_ns = self.wake_ns = now_ns + state.heartbeat_ns // 2

    def _back_off(self, now_ns: int) -> None:
        """Abandon this attempt to change the view and pause, because another node proposes or no node answers.

        Each voter pauses for a different time, which grows with its failed attempts.
        """
        state = self._state
        self.stage = Stage.IDLE
        self._failures = min(self._failures + 1, 3)
        place = sum(node < state.me for node in state.voter_set.voters)
        wait_ns = (1 + place) * state.heartbeat_ns // 2 << (self._failures - 1)
        self._pause_until_ns = self.wake_ns = now_ns + wait_ns

    # ---- proposing ----

    def _propose(self, now_ns: int, plan: NextView) -> None:
        """Build the view for `plan`, adopt it, and propose it to the peers.

        If its voter set is not on this node's disk yet, only have that written first.
        """
        state, view_intent, voter_set = self._state, plan.view_intent, self._voter_set
        if not state.has_voter_set(voter_set):
            state.remember(voter_set)
            return
        before = replace(
            recast(state, plan.config_id, view_intent.weights), voter_set=voter_set, departures=view_intent.departures
        )
        if plan.config_id == state.view.config_id:  # Another configuration numbers its groups anew.
            before = view_intent.with_gifts(before)
        view = successor(
            before,
            self._ballot,
            plan.members,
            drained=view_intent.drained,
            lacking=plan.lacking,
            unavailable=view_intent.unavailable,
        )
        self.stage = Stage.PROPOSING
        self._begun_ns = self._resend_ns = now_ns
        self._promised = {}
        adopt(state, now_ns, Propose(view, False, view_intent.answered))
        self._advance_proposal(now_ns)

    def accepts(self, ballot: Ballot) -> bool:
        """Return whether this voter may adopt an unstarted view with `ballot`: none below the highest it agreed to.

        Exception: the highest ballot is our own, and we have not proposed it yet. Then we build on the lower view.
        """
        is_own_unproposed = self.stage is not Stage.PROPOSING and self._state.reserved == self._ballot
        return is_own_unproposed or ballot >= self._state.reserved

    def record_refused_view(self, view: View) -> None:
        """Record that this node's disk refuses the started `view`.

        If the disk has a later voter set, the next view need not build on `view`.
        """
        disk = self._state.disk
        if disk is not None and disk.covers(view.voter_set):
            self._past = max(self._past, view.ballot)

    def on_promise(self, now_ns: int, sender: NodeId, promise: Promise) -> None:
        """Count the `promise` by which `sender` has adopted this node's proposed view, and advance the election.

        Ignores a promise for any other ballot than the one being proposed.
        """
        if self.stage is Stage.PROPOSING and promise.ballot == self._ballot:
            self._promised[sender] = promise
            self.step(now_ns)

    def _advance_proposal(self, now_ns: int) -> None:
        """Start the proposed view once a quorum has promised; until then, resend the proposal.

        Waits up to half a heartbeat for the other live nodes' promises. Backs off after one lease without a quorum, and
        ends the attempt if another view was adopted meanwhile.
        """
        state, settings = self._state, self._state.settings
        if state.view.ballot != self._ballot or state.started:
            self.stage = Stage.IDLE
            return
        missing = [node for node in state.peers if node not in self._promised]
        expected = [node for node in missing if state.alive(now_ns, node) and not state.peers[node].left]
        voting = {state.me, *(node for node, promise in self._promised.items() if promise.voting)}
        waited = now_ns - self._begun_ns
        if state.view.voter_set.quorum(voting) and (not expected or waited >= settings.timing.heartbeat_ns // 2):
            self._start(now_ns)
        elif waited >= settings.timing.lease_ns:
            self._back_off(now_ns)
        else:
            if now_ns >= self._resend_ns:
                self._send_proposal(now_ns, missing, expected)
            self.wake_ns = self._resend_ns

    def _send_proposal(self, now_ns: int, missing: list[NodeId], expected: list[NodeId]) -> None:
        """Send the proposed view to the nodes that have not promised yet.

        The first time it goes to all of them (`missing`), later only to the live ones (`expected`).
        """
        state = self._state
        for node in missing if self._resend_ns == self._begun_ns else expected:
            state.out.append(Send(node, Propose(state.view, False, state.answered)))
        self._resend_ns = now_ns + state.settings.retry_ns

    def _start(self, now_ns: int) -> None:
        """Send START for the proposed view to all nodes, and start the view on this node (rule 6)."""
        self.stage = Stage.IDLE
        self._failures = 0
        self._needed_ns = NEVER_NS
        start = start_of(self._state, self._promised)
        self._state.out.append(Send(None, start))
        start_view(self._state, now_ns, start)
