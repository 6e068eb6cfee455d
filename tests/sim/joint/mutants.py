# SPDX-License-Identifier: Apache-2.0
"""The shipped code without one safeguard at a time, and the history that must notice. No mutant touches a model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import Any

from farmd.base.errors import FarmError
from farmd.cluster.protocol import serving
from farmd.cluster.protocol.memory.leases import Lease
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.tiebreaker import Tiebreaker, VoteRecord
from farmd.cluster.protocol.values.settings import NEVER_NS, Settings
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules.on_mirrors import replica
from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby
from farmd.daemon.modules.services import StraySweep
from farmd.daemon.modules.shortage import ShortageMonitor
from farmd.daemon.modules.standby_readiness.readiness import PairReadiness
from farmd.mirror.node.arbitration import arbiters
from farmd.mirror.node.calls import AgentCalls
from farmd.mirror.node.monitors.old_application import OldApplication
from farmd.mirror.protocol.state import MirrorPhase, MirrorState
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import VoterSet
from farmd.model.mirror.arbiter import Claim, Register, RegisterAnswer
from farmd.modules.machine import ModuleCommand, ModuleMachine
from farmd.modules.takeover import pair as takeover
from farmd.modules.takeover.pair import AllowApplication, PairCommand, PairSeen, ReplicaRole, TakeoverMachine
from farmd.registers import majority
from farmd.registers.majority import Answers
from farmd.registers.voter import Voter, VoterAnswer, VoterAsk
from tests.sim.joint import aimed
from tests.sim.joint.daemon import NAME
from tests.sim.joint.history import JointHistory, play
from tests.sim.joint.server import Third
from tests.sim.mirror import mutants as of_mirror
from tests.sim.patching import Patch, patched


class JointMutant(StrEnum):
    """What is wrong."""

    LONG_LEASE = "membership: a lease lasts longer than the promises for it"
    NO_FENCE = "membership: an engine keeps the connections of a database that has moved"
    OLD_VIEW = "membership: a database's group opens again after a gap in the lease, though a voter has restarted"
    ANY_GAP = "membership: after each gap in the lease a database's group waits for farmd"
    HASTY_VOTE = "tiebreaker: taken while the other server's grant lasts"
    VOTE_KEPT = "tiebreaker: a server without the data keeps it"
    ANY_CLAIM = "register: every claim is granted"
    MINORITY = "register: one voter is enough"
    VALUE_IN_MEMORY = "register: a voter answers before its disk has the value"
    ALONE_UNASKED = "mirror: a primary goes on alone before the register allows it"
    NOT_ASKED = "farmd: a primary asks for the clients without reading the register"
    VOUCHES_BLINDLY = "farmd: it goes by a view that the engine doubts if the register is away"
    ONLY_REGISTER = "farmd: it does not ask the other server if the register is away"
    ONLY_NEWER = "agent: a replica that follows the new primary does not count as replaced"
    HANDED_BACK = "agent: the primary does not hear that the old application may still run"
    LATE_IS_DEAD = "farmd: an agent that answers late is taken for ended"
    NOT_STOPPED = "module machine: the application runs on where it is not allowed"
    GIVES_UP = "module machine: it gives up though no other server can run the module"
    NOT_KILLED = "takeover machine: an application without its files is left running"
    NOT_TOLD = "takeover machine: the mirror is not told that the view has dropped its peer"
    LONELY = "takeover machine: a last primary that comes back alone waits for the other server"
    NOT_NEEDED = "takeover machine: a server on which the module is stopped keeps the newest data to itself"
    STAYS_RUN_OUT = "farmd: a primary that fails its clients for lack of processes stays"
    RESTARTS_RUN_OUT = "farmd: it restarts an application on a server that cannot start it"
    PROMOTES_RUN_OUT = "takeover machine: a server that is out of processes is promoted"
    NOT_SWEPT = "farmd: an application counts as ended although its stop has failed"


_extend, _learn, _answer = Lease._extend, Tiebreaker._learn, Voter.answer
_is_replaced = AgentCalls._is_replaced
_advance, _fail, _poll = ModuleMachine._advance, ModuleMachine.fail, TakeoverMachine.poll


def _extend_longer(self: Lease, now_ns: int, voter: NodeId, sent_ns: int | None) -> bool:
    return _extend(self, now_ns, voter, sent_ns and sent_ns + 4 * self._length_ns)


def _doubts_always(state: State) -> None:
    state.vouched = state.vouched if state.written_deadline_ns else frozenset()


def _seen_long_ago(self: Tiebreaker, now_ns: int, record: VoteRecord) -> None:
    _learn(self, now_ns, record)
    self._seen_ns = NEVER_NS


def _grants(register: Register, claim: Claim, node: NodeId, mark: int = 0) -> RegisterAnswer:
    return RegisterAnswer(True, Register(claim.new, node, register.moves + 1))


def _any_roll(answers: Answers) -> VoterSet:
    return next(iter(answers.values())).voter_set


def _writes_nothing(self: Voter, ask: VoterAsk) -> VoterAnswer:
    self._write = lambda *_: None
    return _answer(self, ask)


async def _never(*_: object) -> bool:
    return False


async def _hopes(self: PairReadiness) -> bool:
    with suppress(FarmError):
        return await self._mirrors.is_replaced(NAME)
    return False


async def _only_as_primary(self: AgentCalls) -> bool:
    return await _is_replaced(self) and self._agent.core.phase is MirrorPhase.PRIMARY


def _runs_on(self: ModuleMachine) -> list[ModuleCommand]:
    with patched([(self, "allowed", self.allowed or self.runs)]):
        return _advance(self)


def _counts_on_others(self: ModuleMachine, *what: Any, **how: Any) -> list[ModuleCommand]:
    with patched([(self, "others_can", True)]):
        return _fail(self, *what, **how)


def _without_kill(self: TakeoverMachine, now_s: float, seen: PairSeen) -> list[PairCommand]:
    return [each for each in _poll(self, now_s, seen) if not isinstance(each, AllowApplication) or each.allowed]


def _without_edge(self: TakeoverMachine, now_s: float, seen: PairSeen) -> list[PairCommand]:
    self._peer_was_there = False
    return _poll(self, now_s, seen)


def _lacks_nothing(self: TakeoverMachine, now_s: float, seen: PairSeen) -> list[PairCommand]:
    return _poll(self, now_s, replace(seen, lacking=""))


async def _trusts_the_stop(self: StraySweep, **_: Any) -> None:
    self.may_run = False


@dataclass(frozen=True, slots=True)
class Hunt:
    """How to make a mutant, where to look for it, and what must be said of it."""

    mutated: Callable[[], AbstractContextManager[None]]
    story: Callable[[JointHistory], None]
    third: Third
    told: str


def _with(*patches: Patch) -> Callable[[], AbstractContextManager[None]]:
    return partial(patched, patches)


_M, _TWO_KERNELS, _STUCK = JointMutant, "buckets at", "nobody commits"
HUNTS: dict[JointMutant, Hunt] = {
    _M.LONG_LEASE: Hunt(_with((Lease, "_extend", _extend_longer)), aimed.cut_off, Third.WITNESS, _TWO_KERNELS),
    _M.NO_FENCE: Hunt(_with((Settings, "fenced", frozenset())), aimed.daemons_hang, Third.WITNESS, _TWO_KERNELS),
    _M.OLD_VIEW: Hunt(
        _with((serving, "record_lease_renewal", lambda _: None)),
        aimed.view_is_forgotten,
        Third.WITNESS,
        "with old data",
    ),
    _M.ANY_GAP: Hunt(
        _with((serving, "record_lease_renewal", _doubts_always)), aimed.blink_without_farmd, Third.NODE, _STUCK
    ),
    _M.HASTY_VOTE: Hunt(_with((Tiebreaker, "_learn", _seen_long_ago)), aimed.link_cut, Third.STORE, _TWO_KERNELS),
    _M.VOTE_KEPT: Hunt(
        _with((TakeoverMachine, "is_for_peer", lambda *_: False)), aimed.old_replica_gets_the_vote, Third.STORE, _STUCK
    ),
    _M.ANY_CLAIM: Hunt(
        _with((arbiters, "decide", _grants), (MirrorState, "needs_peer_to_start", False)),
        aimed.old_replica_starts_first,
        Third.NODE,
        "without a synced write",
    ),
    _M.MINORITY: Hunt(
        _with(
            (majority, "voter_set_in_force", _any_roll), (majority, "majority_remembers", lambda _, some: bool(some))
        ),
        aimed.cut_off,
        Third.WITNESS,
        "both nodes acknowledge alone",
    ),
    _M.VALUE_IN_MEMORY: Hunt(
        _with((Voter, "answer", _writes_nothing)), aimed.old_replica_starts_first, Third.WITNESS, _STUCK
    ),
    _M.ALONE_UNASKED: Hunt(
        partial(of_mirror.mutated, of_mirror.Mutant.ALONE_BEFORE_CAS),
        aimed.cut_off,
        Third.STORE,
        "both nodes acknowledge alone",
    ),
    _M.NOT_ASKED: Hunt(_with((Mirrors, "is_replaced", _never)), aimed.daemons_hang, Third.WITNESS, "with old data"),
    _M.VOUCHES_BLINDLY: Hunt(
        _with((PairReadiness, "is_replaced", _hopes)), aimed.view_is_forgotten, Third.WITNESS, "with old data"
    ),
    _M.ONLY_REGISTER: Hunt(
        _with((PairReadiness, "is_replaced", lambda self: self._mirrors.is_replaced(NAME))),
        aimed.engine_restarts_without_register,
        Third.STORE,
        _STUCK,
    ),
    _M.ONLY_NEWER: Hunt(
        _with((AgentCalls, "_is_replaced", _only_as_primary)),
        aimed.farmd_wakes_as_secondary,
        Third.WITNESS,
        "with old data",
    ),
    _M.HANDED_BACK: Hunt(
        _with((OldApplication, "might_run_there", False)),
        aimed.given_back_while_farmd_hangs,
        Third.WITNESS,
        "taken away and came back",
    ),
    _M.LATE_IS_DEAD: Hunt(
        _with((replica, "_ROLES", replica._ROLES | {"silent": ReplicaRole.AWAY})),
        aimed.agent_is_late,
        Third.STORE,
        "the application was ended",
    ),
    _M.NOT_STOPPED: Hunt(_with((ModuleMachine, "_advance", _runs_on)), aimed.swap, Third.STORE, _STUCK),
    _M.GIVES_UP: Hunt(
        _with((ModuleMachine, "fail", _counts_on_others)), aimed.fails_where_it_must_run, Third.STORE, _STUCK
    ),
    _M.NOT_KILLED: Hunt(_with((TakeoverMachine, "poll", _without_kill)), aimed.back_again, Third.WITNESS, _STUCK),
    _M.NOT_TOLD: Hunt(_with((TakeoverMachine, "poll", _without_edge)), aimed.power_cut, Third.NODE, _STUCK),
    _M.LONELY: Hunt(_with((takeover, "BOOT_PATIENCE_S", 1e9)), JointHistory.lose_primary, Third.STORE, _STUCK),
    _M.NOT_NEEDED: Hunt(
        _with((TakeoverMachine, "_is_needed", lambda *_: False)), aimed.stopped_with_newest_replica, Third.STORE, _STUCK
    ),
    _M.STAYS_RUN_OUT: Hunt(
        _with((PrimaryStandby, "_fails_for_lack", lambda _: False)), aimed.primary_runs_out, Third.NODE, _STUCK
    ),
    _M.RESTARTS_RUN_OUT: Hunt(
        _with((ShortageMonitor, "_hold_restarts", lambda _: None)), aimed.both_run_out, Third.NODE, "was ended"
    ),
    _M.PROMOTES_RUN_OUT: Hunt(
        _with((TakeoverMachine, "poll", _lacks_nothing)), aimed.standby_runs_out, Third.NODE, "cannot be mounted"
    ),
    _M.NOT_SWEPT: Hunt(
        _with((StraySweep, "poll", _trusts_the_stop)),
        aimed.outlives_the_handover,
        Third.NODE,
        "taken away and came back",
    ),
}


def exposed(mutant: JointMutant, seed: int) -> str | None:
    """How this seed exposes the mutant, if it does. Another failure than the one that is due does not count."""
    hunt = HUNTS[mutant]
    with hunt.mutated():
        problem = play(seed, hunt.story, hunt.third).problem
    return problem if hunt.told in problem else None
