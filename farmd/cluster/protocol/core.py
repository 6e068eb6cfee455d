# SPDX-License-Identifier: Apache-2.0
"""Quorum leases over heartbeats: the membership protocol of one node, without sockets, clocks or disks.

**Property.** For every bucket, at every instant, at most one node has it in its `own` bitmap with an unexpired
deadline.

**Assumptions.** Clock rates are within `Timing.clock_error` of true time; CLOCK_BOOTTIME counts pauses; messages are
authentic; what a disk reported as written is still there. Nothing is assumed about the network (loss, delay,
duplication, reordering, one-way links) nor about stalls and crashes. A disk is needed only when the voters change:
ballots carry the boot id of their proposer.

**Rules.** H is the heartbeat, L the lease, rho the `clock_error`, Lp = L(1+rho)/(1-rho) the promise.

1. *Heartbeat.* Every H, and at once when something changed, send who I am, my view, whom I hear, and whose heartbeats
   I stand by (echoes). The clock is read before sending. `beating` and `resting` make that cheap, and
   `hurrying` sends more while many are lost.
2. *Support.* A voter that gets a heartbeat under its own ballot, from a node that hears it, promises to stand by that
   node for Lp and echoes the heartbeat. Otherwise neither. Lp counts from the arrival, or from any later time.
3. *Lease.* When a majority of *clear* voters (rule 6) has echoed a heartbeat under the view that I have adopted, my
   deadline is its sending time + L. Never its echo's arrival + L.
4. *Propose.* The lowest voter that hears a majority both ways proposes when the members should change: a member
   leaves when no majority can stand by it any more, a newcomer joins after its hold-down. It asks first (pre-vote),
   which disturbs nobody; a voter that agrees refuses lower ballots from then on, so no started view is ever forgotten
   by the next.
5. *Release first.* On a higher ballot: close what it does not give me (everything, if my deadline is over), write
   that to the kernel, adopt the ballot, and only then say so. From here on no older view extends my deadline.
6. *Clear, start.* A voter is clear under its ballot once every promise that it gave under a lower one is over, or the
   node that got the promise has adopted this very ballot and so has released. The proposer needs the message PROMISE
   from a majority, and waits up to H/2 for the others that it hears. Then it sends START with the buckets in which live
   nodes have connections. A node opens what it gained when it has START *and* a lease under the new view.
7. *Restart.* Close everything at the start; stay silent as a voter until every earlier promise is over, + 50 ms.
8. *Stall.* After an own stall > L/2 the shell drops what waits in its socket before calling here; a deadline that
   passed meanwhile closes everything before anything else is done.
9. *Leave.* Ask the proposer for a view without me, and adopt it, so nobody waits for a promise; then say goodbye.
10. *Shares.* `farmd.model.cluster.view.successor`: exact balance by weight, fewest moves.
11. *Voter set.* A majority is one of each list of the view's set (`VoterSet`). A node adopts a view with
   another set only when that set is on the node's disk. A disk replaces its set only by a set that covers it: the
   new set has all lists of the old one, or was made after the old one had been replaced for good.
12. *Configuration.* A view names the configuration by which buckets are counted and leases last. A node that does not
   have it owns nothing. If a new configuration hashes a group's clients differently, adopting it closes the whole
   group, because the buckets mean other clients now. Connections stay on the node that has their socket. A new
   configuration comes into force when all members want it.

**Why it is safe.** Say i has a valid lease under b and j one under b' > b, and a bucket is open at both. Some voter v
is in both majorities: under one set any two majorities share a voter; for two sets see `VoterSet`. If v
echoed i before it adopted b', then v became clear under b' only when its promise to i was over, and then i's lease is
over as well (rule 3 counts from the sending, the promise from the receipt); or when i adopted b', and then i has
released what b' gives to j (rule 5). If v echoed j first and i later, v has restarted in between, since ballots only
rise; and rule 7 lets j's lease run out first. Leases under one ballot share no bucket, as a ballot names one view, and
a view names one configuration: no client is in two buckets of a group.
"""

from __future__ import annotations

from farmd.cluster.protocol import alone
from farmd.cluster.protocol.asking import Asker, Inbox
from farmd.cluster.protocol.election import Election
from farmd.cluster.protocol.handover import Handover, export_state, import_state
from farmd.cluster.protocol.hurrying import hurry_if_starved
from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import ConfigStatus, State
from farmd.cluster.protocol.offering import offer, withdraw
from farmd.cluster.protocol.penalty import mark_unavailable, reported_fitness, update_guard
from farmd.cluster.protocol.replaying import replay_later
from farmd.cluster.protocol.resting import find_rest, may_doze, rest_on
from farmd.cluster.protocol.serving import (
    adopt,
    beat,
    beat_regularly,
    bring_up,
    check_clear,
    close,
    echo,
    expire,
    promise,
    send_view,
    start_view,
)
from farmd.cluster.protocol.settling import check_held, check_settled, drop_held, record_claims
from farmd.cluster.protocol.status import MemberStates
from farmd.cluster.protocol.tiebreaker import GRANT_NS
from farmd.cluster.protocol.values.commands import Command, Halt, NodeStatus, Send, WriteBitmaps, WriteLease
from farmd.cluster.protocol.values.messages import (
    Ask,
    ClusterMessage,
    Fetch,
    Goodbye,
    Heartbeat,
    PreVote,
    PreVoteReply,
    Promise,
    Propose,
    Repeat,
    Start,
)
from farmd.cluster.protocol.values.requests import Leave, Request
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS, Settings
from farmd.cluster.protocol.voting import on_prevote, reply, support
from farmd.model.cluster.buckets import BitmapOf, bitmap_of
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.routes import spokesman
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import View, VoterSet
from farmd.model.runtime.events import EventType


class Node:
    """One node of a farm. Every method takes the time and returns what the node's shell must do, in order."""

    def __init__(
        self,
        settings: Settings,
        boot: BootId,
        now_ns: int,
        bitmap_of: BitmapOf = bitmap_of,
        *,
        voter_set: VoterSet | None = None,
        older: Settings | None = None,
        handover: Handover | None = None,
        promised_until_ns: int = NEVER_NS,
    ) -> None:
        """Start the protocol for one run of an engine, with the boot id `boot`.

        - `bitmap_of`: computes the bitmap of the buckets that a node owns.

        - `voter_set`: the voter set that was last written to the disk.

        - `older`: the configuration that was last in force, if farm.toml (`settings`) is newer.

        - `handover`: the state of the engine that this engine replaces. Without it, the filter is closed first.

        - `promised_until_ns`: when the promises of earlier engines end.
        """
        self._state = state = State(settings, boot, now_ns, bitmap_of, voter_set)
        state.promised_until_ns = promised_until_ns
        if older is not None:
            state.learn(older)
        self._member_states = MemberStates()
        self._inbox = Inbox()
        self._asker = Asker()
        self._election = Election(state, self._inbox)
        self._next_beat_ns = now_ns
        self._halt_ns = FAR_NS
        if handover is None:  # Rule 7: the kernel may still have what an earlier incarnation wrote.
            state.out += [WriteLease(0), WriteBitmaps(state.bitmaps)]
        else:
            import_state(state, now_ns, handover)

    def export_state(self) -> Handover | None:
        """Halt this node and return its state for a successor engine; None while it writes to its disk or leaves.

        All commands so far must have been carried out. See `farmd.cluster.protocol.handover`.
        """
        self._state.pace.rest = None
        return export_state(self._state)

    # ---- events ----

    def receive(
        self, now_ns: int, sender: NodeId, message: ClusterMessage, arrived_ns: int | None = None
    ) -> list[Command]:
        """Handle `message` from `sender`, and return the commands to carry out.

        `arrived_ns` is when the message arrived, if it has waited. Never give a time that may be before its real
        arrival: a promise counts from it.
        """
        state = self._state
        peer = state.peers.get(sender)
        if peer is None or state.halted:
            return self._take_commands()
        arrived_ns = now_ns if arrived_ns is None else arrived_ns
        expire(state, now_ns)
        if type(message) is Repeat:
            self._on_heartbeat(now_ns, arrived_ns, peer, message)
            return self._take_commands()
        state.pace.rest = None
        match message:
            case Heartbeat():
                self._on_heartbeat(now_ns, arrived_ns, peer, Repeat(message, message.seq, ()))
            case PreVote():
                on_prevote(self._state, now_ns, sender, message)
            case PreVoteReply():
                self._election.on_reply(now_ns, sender, message)
            case Fetch():
                send_view(state, now_ns, peer, started=state.started)
            case Propose():
                self._on_propose(now_ns, sender, message)
            case Promise():
                record_claims(state, peer, message)
                self._election.on_promise(now_ns, sender, message)
            case Start():
                start_view(state, now_ns, message)
                self._asker.step(state, now_ns, self._inbox)
            case Goodbye():
                self._on_goodbye(now_ns, peer, message)
            case Ask():
                self._inbox.put(now_ns, message)
                self._election.step(now_ns)
        return self._take_commands()

    def tick(self, now_ns: int) -> list[Command]:
        """Do the timed work that is due, and return the commands. Call this at or after `next_wakeup_ns`."""
        rest = self._state.pace.rest
        if rest is None:
            return self._tick(now_ns)
        if now_ns >= self._next_beat_ns:
            if not rest_on(self._state, now_ns, rest):
                return self._tick(now_ns)
            self._plan_beat(now_ns)
        return self._take_commands()

    def _tick(self, now_ns: int) -> list[Command]:
        """Run all timed work (lease expiry, requests, heartbeat, election), and return the commands to carry out.

        Unlike `tick`, takes no shortcut for a node at which nothing has changed.
        """
        state = self._state
        state.pace.rest = None
        if state.halted:
            return self._take_commands()
        expire(state, now_ns)
        if not state.voting and now_ns >= state.silent_until_ns:
            state.voting = True
        check_clear(state, now_ns)
        replay_later(state, now_ns)
        if now_ns >= state.fitness.next_ns() and state.fitness.recompute(now_ns):
            beat(state, now_ns)
        self._asker.step(state, now_ns, self._inbox)
        alone.step(state, now_ns, self._inbox)
        if self._leave(now_ns):
            return self._take_commands()
        if is_due := now_ns >= self._next_beat_ns:
            self._beat(now_ns)
        elif now_ns >= state.pace.extra_ns:
            beat_regularly(state, now_ns, is_extra=True)
        self._election.step(now_ns)
        if is_due and self._election.is_idle and not self._asker.is_asking():
            state.pace.rest = find_rest(state, now_ns)
        return self._take_commands()

    @property
    def may_doze(self) -> bool:
        """Whether routine heartbeats may stay in the socket until the engine next wakes.

        They must then be passed to `receive` before any other event, with their times of arrival.
        """
        return may_doze(self._state, self._next_beat_ns)

    def next_wakeup_ns(self) -> int:
        """Return the latest time at which `tick` must be called next."""
        state = self._state
        if state.halted:
            return FAR_NS
        if state.pace.rest is not None:
            return self._next_beat_ns
        times = [
            self._next_beat_ns,
            self._election.wake_ns,
            self._asker.next_ns(),
            alone.next_ns(state),
            self._halt_ns,
            state.replay_ns,
            state.pace.extra_ns,
            state.fitness.next_ns(),
        ]
        if state.lease.deadline_ns:
            times.append(state.lease.deadline_ns)
        if state.voting and not state.clear:
            times.append(state.clear_at_ns)
        if not state.voting:
            times.append(state.silent_until_ns)
        return min(times)

    def request(self, now_ns: int, request: Request, *, is_lasting: bool = False) -> list[Command]:
        """Ask the cluster for a change such as a drain, and return the commands. An event reports the outcome.

        With `is_lasting`, the node keeps asking until there is a majority.
        """
        if isinstance(request, Leave) and not self._state.leaving:
            self._state.leaving = True
            # Tell everybody before the view does, so that nobody takes this for a failure.
            beat(self._state, now_ns)
        self._asker.want(self._state, now_ns, request, is_lasting=is_lasting)
        return self._tick(now_ns)

    def forget_held(self, now_ns: int, group: int, buckets: int) -> list[Command]:
        """Stop holding `buckets` (a bitmap) of `group` for their old connections, and return the commands.

        The daemon has seen that no connection is left in them.
        """
        self._state.pace.rest = None
        drop_held(self._state, group, buckets)
        return self._take_commands()

    def offer(self, now_ns: int, *known: Settings) -> list[Command]:
        """Tell the node that it can use the configurations `known` from now on, and return the commands.

        The first of them is that of its farm.toml.
        """
        offer(self._state, now_ns, known)
        return self._tick(now_ns)

    def withdraw(self, now_ns: int) -> list[Command]:
        """Restrict the node to the configuration that its filter uses now, until the next `offer`;
        return the commands.
        """
        withdraw(self._state, now_ns)
        return self._tick(now_ns)

    def remembered(self, now_ns: int, voter_set: VoterSet) -> list[Command]:
        """Record that `voter_set` is durably on the disk, resume a proposal that waited for it, and return the
        commands.

        This follows a `Remember`, or an administrator's decision to give the other voters up.
        """
        state = self._state
        state.disk, state.writing, state.pace.rest = voter_set, None, None
        state.record_ballot(voter_set.since)
        if state.waiting is not None and state.waiting[1].view.voter_set == voter_set:
            (sender, proposal), state.waiting = state.waiting, None
            expire(state, now_ns)
            self._on_propose(now_ns, sender, proposal)
        self._election.step(now_ns)
        return self._take_commands()

    def report_connections(self, established: int, held: int) -> None:
        """Store this node's connection counts, which the next heartbeat carries to every node's status.

        `established` counts all its connections, and `held` those in buckets that have moved to another node.
        """
        state = self._state
        if (state.established, state.held, state.counted) != (established, held, True):
            state.established, state.held, state.counted, state.pace.rest = established, held, True, None

    def gateway(self, now_ns: int, reachable: bool, asked_ns: int = FAR_NS, is_flooded: bool = False) -> list[Command]:
        """Record whether the gateway has answered the probe sent at `asked_ns`, and return the commands.

        The profile `available` serves alone by this answer. Without `asked_ns` the answer never ages. `is_flooded` says
        that forged datagrams may hide the peer; see `alone.record_gateway_answer`.
        """
        alone.record_gateway_answer(self._state, now_ns, reachable, asked_ns, is_flooded=is_flooded)
        return self._tick(now_ns)

    def vote(self, now_ns: int, until_ns: int, store: str = "") -> list[Command]:
        """Record that this node has the vote of the tiebreaker `store` until `until_ns`, and return the commands.

        An `until_ns` of 0 ends the vote. An empty `store` means the one in force; any other store's vote counts as
        none. A vote that was granted before a pause of this machine ends earlier by that pause.
        """
        state = self._state
        if until_ns - GRANT_NS <= state.paused_at_ns:
            until_ns = max(0, until_ns - state.missed_ns)
        state.vote_until_ns = until_ns if store in ("", state.settings.store) else 0
        return self._tick(now_ns)

    def service(self, now_ns: int, usable: bool, deaf: bool = False) -> list[Command]:
        """Record whether clients can reach this node (`usable`), tell the peers of a change, and return the commands.

        `deaf` says that heartbeats arrive only on other networks than the clients'.
        """
        self._state.deaf = deaf
        if self._state.unfit != (not usable):
            self._state.unfit, self._state.unfit_since_ns = not usable, now_ns
            beat(self._state, now_ns)
        return self._tick(now_ns)

    def mark_unavailable(
        self, now_ns: int, group: int, cause: Unavailability, count: int, *, is_commanded: bool = False
    ) -> list[Command]:
        """Record that this node cannot serve `count` rules of `group` for `cause`, and return the commands.

        A `count` of 0 clears the cause. The peers are told at once. `is_commanded` says that a person has caused the
        change, so that it does not count as flapping (`Fitness.change`).
        """
        mark_unavailable(self._state, now_ns, group, cause, count, is_commanded=is_commanded)
        beat(self._state, now_ns)
        return self._tick(now_ns)

    def set_overloaded(self, is_overloaded: bool) -> None:
        """Record whether this engine is short of processor time. It then sends no extra heartbeats,
        and asks for none.
        """
        self._state.pace.is_overloaded = is_overloaded

    def set_last_resort(self, group: int, is_last_resort: bool) -> None:
        """Set whether this node, though unavailable, may serve `group` if no node is healthy.

        Call `mark_unavailable` next. See `Fitness.set_last_resort`.
        """
        self._state.fitness.set_last_resort(group, is_last_resort)

    @property
    def last_resort(self) -> frozenset[int]:
        """The groups that this node serves only if no node is healthy."""
        return self._state.fitness.last_resort

    def stalled(self, now_ns: int, for_ns: int) -> list[Command]:
        """Handle a stall in which this process did not run for `for_ns`, and return the commands.

        Peers are not blamed for that silence, and a long stall is logged. The caller has already dropped the datagrams
        that waited in its sockets (rule 8).
        """
        state = self._state
        if for_ns > state.settings.timing.lease_ns // 2:
            milliseconds = for_ns // 1_000_000
            text = f"the engine did not run for {milliseconds} ms"
            state.emit(EventType.ENGINE_STALLED, text, milliseconds=milliseconds)
        for peer in state.peers.values():
            peer.forgive(now_ns, for_ns)
        return self._tick(now_ns)

    def paused(self, now_ns: int, for_ns: int) -> list[Command]:
        """Handle a pause of this machine and its clock that lasted `for_ns`, and return the commands.

        The lease and the tiebreaker's vote end that much earlier. A long pause is logged.
        """
        state = self._state
        state.lease.set_back(for_ns)
        if state.written_deadline_ns:
            state.written_deadline_ns = state.lease.deadline_ns
            state.out.append(WriteLease(state.written_deadline_ns))
        state.vote_until_ns = max(0, state.vote_until_ns - for_ns)
        earlier_ns = state.missed_ns if now_ns - state.paused_at_ns < GRANT_NS else 0
        state.paused_at_ns, state.missed_ns = now_ns, earlier_ns + for_ns
        if for_ns > state.settings.timing.lease_ns // 2:
            milliseconds = for_ns // 1_000_000
            text = f"this virtual machine was paused for {milliseconds} ms"
            state.emit(EventType.ENGINE_STALLED, text, milliseconds=milliseconds)
        return self._tick(now_ns)

    @property
    def config_status(self) -> ConfigStatus:
        """The state of configurations and voters, which the engine needs to choose its sockets and peers."""
        return self._state.config_status()

    @property
    def view(self) -> View:
        """The view that this node has adopted. Cheaper than a whole `status`."""
        return self._state.view

    def expects_each_heartbeat(self, node: NodeId) -> bool:
        """Return whether `node` sends this node every heartbeat, as it does if either of them votes (see `beating`)."""
        voters = self._state.settings.voters
        return self._state.me in voters or node in voters

    @property
    def speaks(self) -> bool:
        """Whether this node announces the VIPs on behalf of all members of the started view."""
        return self._state.started and spokesman(self._state.view) == self._state.me

    def status(self, now_ns: int) -> NodeStatus:
        """Return an immutable snapshot of this node's state and of what it knows about its peers."""
        return self._member_states.status(self._state, now_ns, is_asking=self._asker.is_asking())

    def check_invariants(self) -> None:
        """Raise AssertionError if the node contradicts itself (for tests and simulation)."""
        self._state.check_invariants()

    # ---- messages ----

    def _on_heartbeat(self, now_ns: int, arrived_ns: int, peer: Peer, message: Repeat) -> None:
        """Process a heartbeat of `peer`: record it, renew the lease by its echo, and promise to support the peer.

        A full heartbeat comes wrapped in a `Repeat`, too. One that is outdated is ignored. A peer whose view is behind
        is brought up to date.
        """
        state, heartbeat, before = self._state, message.of, peer.last
        if heartbeat is not before or arrived_ns - peer.heard_ns > state.contact_ns:
            state.pace.rest = None
        # Around news, a peer also spends numbers on heartbeats for others. So does one that spares us.
        is_gap = message.seq > peer.seq + 1 and heartbeat is before and self.expects_each_heartbeat(peer.id)
        if not peer.accept(arrived_ns, message, state.me, state.boot):
            return
        peer.update_loss(is_gap)
        hurry_if_starved(state, now_ns, peer)
        if heartbeat is not before:
            if reported_fitness(heartbeat) != reported_fitness(before):
                update_guard(state)
                self._election.step(now_ns)
            state.record_ballot(heartbeat.ballot)
        is_same_ballot = heartbeat.ballot == state.view.ballot
        if (echo_of_me := peer.mine) is not None:
            peer.record_mutual_contact(arrived_ns, state.contact_ns)
            if is_same_ballot and echo_of_me.supported:
                echo(state, now_ns, peer.id, peer.mine_seq, heartbeat.clear)
            if is_same_ballot and state.voting:
                support(state, now_ns, arrived_ns, peer, heartbeat)
            if heartbeat.unfit:
                peer.steady_ns = arrived_ns  # Its hold-down begins when clients can reach it again.
                self._election.step(now_ns)
        if state.pace.rest is not None:
            return  # All that follows was done for the heartbeat that this one repeats.
        if is_same_ballot and not state.clear:
            check_clear(state, now_ns)
        if is_same_ballot and heartbeat.leased and not heartbeat.alone:
            state.mark_voter_set_proven()
        idle = is_same_ballot and heartbeat.started and not heartbeat.leased
        peer.idle_ns = (arrived_ns if peer.idle_ns == NEVER_NS else peer.idle_ns) if idle else NEVER_NS
        if (heartbeat.ballot < state.view.ballot or (is_same_ballot and not heartbeat.started)) and state.started:
            bring_up(state, now_ns, peer)
        if heartbeat is not before and not heartbeat.holding:
            check_settled(state, now_ns)

    def _on_propose(self, now_ns: int, sender: NodeId, proposal: Propose) -> None:
        """Handle the view that `sender` proposes: adopt it if it is newer and acceptable, or else refuse it as a voter.

        A view with a new voter set waits until that set is on the disk. A repeated proposal of the adopted view is
        promised again.
        """
        state = self._state
        ballot = proposal.view.ballot
        state.record_ballot(ballot)
        config = state.configs.get(proposal.view.config_id)
        if config is not None and len(proposal.view.owners) != len(config.weights):
            return
        if ballot == state.view.ballot:
            if sender == ballot.proposer and not proposal.started:
                promise(state, sender)
        elif (
            ballot > state.view.ballot
            and (proposal.started or self._election.accepts(ballot))
            and state.agrees(proposal.view.voter_set, started=proposal.started)
        ):
            if state.has_voter_set(proposal.view.voter_set):
                adopt(state, now_ns, proposal)
            elif state.writing is None:
                state.waiting = (sender, proposal)
                state.remember(proposal.view.voter_set)
        elif state.voting and (not proposal.started or ballot > state.view.ballot):
            if proposal.started:
                self._election.record_refused_view(proposal.view)
            reply(state, now_ns, sender, ballot, granted=False)
        self._election.step(now_ns)

    def _on_goodbye(self, now_ns: int, peer: Peer, message: Goodbye) -> None:
        """Handle a peer that has left and closed its filter: end the promise to it, so that no view waits for that."""
        state = self._state
        state.promises.forget(peer.id, (peer.line if peer.boot == message.boot else None) or message.boot)
        if peer.boot in (message.boot, None):
            peer.gone_boot = message.boot
        check_clear(state, now_ns)
        check_settled(state, now_ns)
        self._election.step(now_ns)

    # ---- time ----

    def _plan_beat(self, now_ns: int) -> None:
        """Schedule the next regular heartbeat one interval after the last, or after `now_ns` if that has passed."""
        heartbeat_ns = self._state.heartbeat_ns
        self._next_beat_ns += heartbeat_ns
        if self._next_beat_ns <= now_ns:
            self._next_beat_ns = now_ns + heartbeat_ns

    def _beat(self, now_ns: int) -> None:
        """Send the regular heartbeat, and do the checks of held buckets and member states that go with it."""
        state = self._state
        self._plan_beat(now_ns)
        check_held(state, now_ns)
        check_settled(state, now_ns)
        alone.extend_lease(state, now_ns)
        beat_regularly(state, now_ns)
        self._member_states.update_states(state, now_ns)

    def _leave(self, now_ns: int) -> bool:
        """Advance this node's leave (rule 9), and return True once it has halted.

        When the cluster goes on without this node, or has not agreed in time, it closes the filter and sends `Goodbye`.
        """
        state = self._state
        if not state.leaving:
            return False
        out = state.started and not state.serves
        if self._halt_ns == FAR_NS and (out or not self._asker.is_leaving()):
            # Stay a heartbeat longer as a voter, so that the others' new view gets its first echoes.
            self._halt_ns = now_ns + (state.heartbeat_ns if out else 0)
        if now_ns >= self._halt_ns:
            close(state)
            state.halted = True
            state.out += [Send(None, Goodbye(state.boot)), Halt()]
        return state.halted

    def _take_commands(self) -> list[Command]:
        commands, self._state.out = self._state.out, []
        return commands
