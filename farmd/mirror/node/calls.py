# SPDX-License-Identifier: Apache-2.0
"""Answers the calls to a mirror's agent: for its status, and with requests of `farmctl mirror` or for a module."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from dataclasses import replace
from typing import Any

from farmd.base.clock import utc_of_s
from farmd.base.errors import FarmError, Refused
from farmd.base.findings.catalogue.agent import (
    DIRECTORY_IN_USE,
    PREPARATION_TIMED_OUT,
    REPLICA_UNREADABLE,
    STILL_PACKING,
    UNKNOWN_CALL,
    WAITS_FOR_DISK,
)
from farmd.base.findings.catalogue.api import NOT_A_LOSS, NOT_A_RATE
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MIRROR_COMMAND
from farmd.base.findings.catalogue.roles import REPLICA_STALE
from farmd.base.findings.finding import reworded
from farmd.base.net.rpc_format import Message
from farmd.base.tasks import Tasks
from farmd.base.waiting import in_loose_thread
from farmd.files.copying.checksum import PassMode
from farmd.mirror.connection.agent_calls import (
    CheckVerb,
    GetAgentStatus,
    IsReplaced,
    MirrorAgentCall,
    PausePrimary,
    PauseReplica,
    RunVerb,
    TakeWrites,
    VerbOptions,
)
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.packing import pack
from farmd.mirror.node import changing
from farmd.mirror.node.agent import Agent
from farmd.mirror.node.local.absence import last_write_s
from farmd.mirror.node.local.disk import refuse_read_only, why_shut_down
from farmd.mirror.node.monitors.programs import who_uses
from farmd.mirror.node.peer_messages import AskHandover, AskHandoverIfIdle, TakesOver
from farmd.mirror.node.replication.primary import FORCED_IDLE_WAIT_S, IDLE_WAIT_S
from farmd.mirror.node.status import agent_status, may_restore_snapshot
from farmd.mirror.protocol.requests import (
    Accept,
    Demote,
    GiveUp,
    MirrorRequest,
    Promote,
    ResyncRequest,
    Stop,
    VerifyRequest,
)
from farmd.mirror.protocol.state import MirrorPhase
from farmd.model.mirror.agent_status import PromotionAdvice
from farmd.model.mirror.generation import BLANK, Generation

REQUEST_S = 40.0
"""Seconds for which a caller waits until the core has carried out a request."""
_PACK_S = 20.0
"""Seconds that a promotion waits while the directory's files are copied into the image."""
_WAIT_FOR_PEER_S = 3.0
"""Seconds after the agent's start in which a person's promotion waits for the peer."""
_SEARCH_S = 2.0
"""Seconds that a refusal waits for the time of the last write."""
_CLAIM_S = 5.0
"""A person's promotion waits this long for the end of another one."""
_POLL_S = 0.05


class AgentCalls:
    """Handles the calls that come over `farmd.base.net.rpc`."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._tasks = Tasks()
        self._peer_deadline_s = time.monotonic() + _WAIT_FOR_PEER_S
        self._packing: asyncio.Task[None] | None = None
        self._searches: dict[Generation, asyncio.Future[float | None]] = {}
        """The search for the last write in this replica, by the stale generation for which it was made."""
        agent.peer.handlers |= AskHandover.handled_by(self._on_handover_request)
        agent.peer.handlers |= AskHandoverIfIdle.handled_by(self._on_handover_request)

    async def answer(self, what: str, arguments: Message) -> Message:
        """Decode the call named `what` with its `arguments`, carry it out, and return the reply. Raises FarmError."""
        match call := MirrorAgentCall[Any].decode(arguments, what):
            case GetAgentStatus():
                return call.reply({**await agent_status(self._agent), **self._packing_status()})
            case IsReplaced():
                return call.reply(await (self._has_peer_claimed() if call.by_register else self._is_replaced()))
            case RunVerb(verb, body):
                until_s = math.inf if body.by_itself else time.monotonic() + REQUEST_S
                return call.reply(await self._carry_out(verb, body, until_s))
            case CheckVerb(verb, body):
                await self._check(verb, body)
                is_split = self._agent.core.status().split_brain  # Then neither is newer, even if the peer is away.
                return call.reply(bool(body.give_up and not is_split and self._warning_of_giving_up()))
            case PauseReplica():
                await self._agent.secondary.pause(call.ms)
                return {}
            case PausePrimary():
                await self._agent.primary.pause(call.ms)
                return {}
            case TakeWrites():
                side = self._agent.primary if self._agent.primary.is_mounted else self._agent.secondary
                return call.reply(await side.written())
        raise UNKNOWN_CALL.error(what=repr(what))

    async def _is_replaced(self) -> bool:
        """Return whether this node is not primary any more, or the register says that the peer has taken over.

        In the second case this node disconnects the peer. A primary then claims the register, is denied, and steps
        down.

        The register alone cannot tell: once the new primary has resynced this node, both have the same generation.
        """
        if await self._has_peer_claimed():
            self._agent.peer.drop("the tiebreaker says that the peer has taken over")
            return True
        return self._agent.core.phase is not MirrorPhase.PRIMARY

    async def _has_peer_claimed(self) -> bool:
        """Return whether the register names a generation of the peer that is newer than this replica."""
        agent = self._agent
        register = await agent.arbiter.read()
        return register.generation.epoch > agent.core.record.generation.epoch and register.holder != agent.config.node

    def _on_handover_request(self, question: AskHandover | AskHandoverIfIdle) -> None:
        """Start handing the primary role over, because the peer has asked for it."""
        self._tasks.start(self._hand_over(force=isinstance(question, AskHandover)))

    async def _hand_over(self, *, force: bool) -> None:
        """Hand the primary role over to the peer, which has asked for it. A refusal is ignored: the peer asks again.

        With `force`, hand over even if programs use the files. The peer asks for that if clients reach only the peer,
        and this node's farmd has not answered its request to end the application.

        Without `force`, hand over only if no program uses the files. The peer sends this kind of request if no farmd
        manages the module here. If the application has ended, only the peer can then start it again.
        """
        with contextlib.suppress(FarmError):  # If the swap is refused, the peer asks again.
            # `force` waits only briefly for programs. With `lossless` the swap is still refused while the disk hangs.
            await self._carry_out("swap", VerbOptions(force=force, lossless=True))

    async def _check(self, verb: str, body: VerbOptions) -> None:
        """Raise the FarmError that `_carry_out` would raise, as far as that is known beforehand. Change nothing."""
        agent, register = self._agent, None
        if verb in ("swap", "verify", "diff"):
            await agent.primary.refuse_if_moved()
        if verb in ("verify", "diff"):
            agent.comparisons.refuse_to_begin(PassMode[verb.upper()], connected=agent.peer.control is not None)
        if verb == "resync" and body.rate_bytes_s is not None:
            _refuse_bad_rate(body.rate_bytes_s)
            return
        if verb in _WITHOUT_CORE or (body.give_up and agent.release_for_resync()):
            return
        request = VerifyRequest(bool(body.repair)) if verb == "verify" else self._request_for(verb, body)
        await self._refuse_request(verb, body, request, time.monotonic() + REQUEST_S)
        if isinstance(request, Promote):
            request = await self._check_promotion(request, force=bool(body.force))
            if request.accept is Accept.STALE and request.has_snapshot:  # The replica would be whole by then.
                request = replace(request, accept=Accept.INCONSISTENT)
            # Only the end of an interrupted resync shows whether it has changed the replica.
            await agent.wait_for_turn(REQUEST_S / 4)
            register = await agent.failover.read()
            await self._wait_for_other_promotion(request)
        if (refusal := agent.core.foreseen_refusal(request, register)) is not None:
            raise await self._with_last_write(refusal)

    async def _carry_out(self, verb: str, body: VerbOptions, until_s: float = math.inf) -> Message:
        """Carry out the mirror command `verb` with the options `body`, and return its answer. Raises FarmError.

        `until_s` is the monotonic time at which the caller stops waiting. A request to the state machine that is not
        prepared by then raises TimedOut instead of being made.
        """
        if verb in ("swap", "verify", "diff"):
            await self._agent.primary.refuse_if_moved()  # The agent's own check runs only once a second.
        if verb in ("verify", "diff"):
            agent, repair = self._agent, bool(body.repair)
            connected = agent.peer.control is not None
            job = await agent.comparisons.begin(
                PassMode[verb.upper()], REQUEST_S, connected=connected, repair=repair, is_gentle=body.by_itself
            )
            return {"text": f"{verb} has begun", "job": job.number}
        if verb == "resync" and body.rate_bytes_s is not None:
            return await self._limit(body.rate_bytes_s)
        if verb == "peer-gone":
            self._agent.peer.send_message(TakesOver().encode())
            self._agent.peer.drop("the cluster no longer hears the peer's node")
            return {"text": _DONE[verb]}
        if verb == "application-ended":
            # On a primary this report is out of date: the application may have been started again since.
            if self._agent.core.phase is not MirrorPhase.PRIMARY:
                self._agent.old_application.mark_ended()
            return {"text": _DONE[verb]}
        if verb == "check-swap":
            await self._agent.failover.refuse_swap()
            return {"text": _DONE[verb]}
        if verb in _HANDOVER_REQUESTS:
            self._agent.peer.send_message(_HANDOVER_REQUESTS[verb].encode())
            return {"text": _DONE[verb]}
        return await self._change(verb, body) or await self._give_to_core(verb, body, until_s)

    async def _change(self, verb: str, body: VerbOptions) -> Message | None:
        """Carry out `verb` if it is a step of `farmctl module change`, and return its answer; otherwise return None.

        The steps are `check-change`, `grow` with `body.image_bytes`, and `stop` with `body.alone`.
        """
        if verb == "check-change":
            await changing.refuse_without_arbiter(self._agent)
        elif verb == "grow" and body.image_bytes is not None:
            await changing.grow_image(self._agent, body.image_bytes)
        elif verb == "stop" and body.alone:
            async with changing.without_peer(self._agent):
                return {**await self._give_to_core(verb, body, math.inf), "alone": True}
        else:
            return None
        return {"text": "done"}

    async def _give_to_core(self, verb: str, body: VerbOptions, until_s: float) -> Message:
        """Check the command `verb` with the options `body`, have the state machine carry it out, and return the answer.

        `verb` is promote, demote, swap, stop or resync. Raises FarmError if it is refused. If the checks last beyond
        the monotonic time `until_s`, the caller is gone: TimedOut is raised, and the request is not made.
        """
        agent, request = self._agent, self._request_for(verb, body)
        await self._refuse_request(verb, body, request, until_s)
        if isinstance(request, Demote | Stop):
            agent.primary.idle_wait_s = FORCED_IDLE_WAIT_S if body.force else IDLE_WAIT_S
        if isinstance(request, Promote):
            request = await self._prepare_promotion(request, force=bool(body.force))
            await self._wait_for_other_promotion(request)
        was_primary, served = agent.core.phase is MirrorPhase.PRIMARY, bool(agent.primary.data_path_pid)
        if time.monotonic() > until_s:
            raise PREPARATION_TIMED_OUT.error(verb=verb, within_s=REQUEST_S)
        done = _GIVEN_UP + self._warning_of_giving_up() if isinstance(request, GiveUp) else _DONE[verb]
        try:
            await agent.submit(request, REQUEST_S)
        except Refused as refusal:
            if verb == "demote" and was_primary and agent.stepped_down:  # for example, its disk failed the last sync
                return {"text": agent.stepped_down}
            raise await self._with_last_write(refusal) from None
        if isinstance(request, ResyncRequest):  # Else the status would blame this resync for earlier failures.
            agent.failure = None
            agent.resync.forget_failures()
        if isinstance(request, Demote | Stop) and served and agent.hanging_disk and agent.stepped_down:
            return {"text": f"{_DONE[verb]}, without waiting for its disk: {_MAY_LACK}"}
        if isinstance(request, Promote) and was_primary:  # Add the status: this primary's writes may be suspended.
            return {"text": f"this node is primary already: {agent.core.status().why}"}
        return {"text": done}

    async def _refuse_request(self, verb: str, body: VerbOptions, request: MirrorRequest, until_s: float) -> None:
        """Raise FarmError if something that the state machine cannot see forbids a resignation or a resync."""
        agent = self._agent
        if isinstance(request, Demote | Stop):
            await self._refuse_if_nobody_would_serve(verb, body)
            if agent.hanging_disk and agent.primary.data_path_pid and not request.force:
                raise WAITS_FOR_DISK.error(verb=verb, cause=agent.hanging_disk)
            if not body.force:
                await asyncio.to_thread(self._refuse_if_in_use, verb, until_s)
        is_resync = isinstance(request, ResyncRequest) and agent.core.phase is MirrorPhase.PRIMARY
        if is_resync and (cause := why_shut_down(agent.config, agent.folder)):
            raise REPLICA_UNREADABLE.error(verb=verb, cause=cause)

    async def _wait_for_other_promotion(self, request: Promote) -> None:
        # farmd tries a module's refused promotion again and again. A person's request must not fail for that.
        for _ in range(round(_CLAIM_S / _POLL_S) if request.by_person else 0):
            if self._agent.core.phase is not MirrorPhase.CLAIMING:
                break
            await asyncio.sleep(_POLL_S)

    async def _with_last_write(self, refusal: FarmError) -> FarmError:
        """Return `refusal`, with the time of this replica's last write added if it says that the replica is stale.

        Generations do not tell how much is lost. The time is left out if the search for it fails, or takes over
        `_SEARCH_S`.
        """
        if not REPLICA_STALE.matches(refusal):
            return refusal
        agent, generation = self._agent, self._agent.core.record.generation
        if (search := self._searches.get(generation)) is None:  # A module repeats its promotion every few seconds.
            search = asyncio.ensure_future(in_loose_thread(lambda: last_write_s(agent.config, agent.folder)))
            self._searches = {generation: search}
            await asyncio.wait({search}, timeout=_SEARCH_S)
        if not search.done() or search.exception() or (at_s := search.result()) is None:
            return refusal
        cause = f"{refusal.cause}. The files here were last written at about {utc_of_s(at_s, 'seconds')}"
        return reworded(refusal, cause=cause)

    def _warning_of_giving_up(self) -> str:
        """Return a warning with the way back if the replica being given up may be the newer one; otherwise ""."""
        peer_hello, record, name = self._agent.peer.hello, self._agent.core.record, self._agent.config.name
        word = (Accept.FIRST if self._agent.config.arbiter == "operator" else Accept.STALE).word
        if peer_hello is None and record.consistent and record.peer_stale:
            return ".\n" + _WAS_NEWER.format(name, "may have been", word)
        if peer_hello is None or self._agent.core.status().newer != "this":
            return ""
        return ".\n" + (_WAS_LAST if peer_hello.generation == BLANK else _WAS_NEWER).format(name, "was", word)

    async def _refuse_if_nobody_would_serve(self, verb: str, body: VerbOptions) -> None:
        """Raise Refused if nobody would be primary after the request, because the peer's claim would fail.

        Only `swap` on a primary and `stop` on a secondary are checked. A `stop` passes if it has `force` or
        `for_removal`. farmd sets `for_removal` when it removes a module. A `swap` passes while this disk hangs.
        """
        agent, is_overruled = self._agent, body.force or body.for_removal
        # Check during a resync, too: the resync may end before the core gets the request.
        if verb == "swap" and agent.core.phase is MirrorPhase.PRIMARY and not agent.hanging_disk:
            await agent.failover.refuse_swap()
        elif verb == "stop" and agent.core.phase is MirrorPhase.SECONDARY and not is_overruled:
            await agent.failover.refuse_stop()

    async def _prepare_promotion(self, request: Promote, *, force: bool) -> Promote:
        """Check that this node may be promoted, prepare its replica, and return `request` for the state machine.

        A first promotion in image mode moves the files into the image, and one that accepts a stale replica restores
        its snapshot. Raises FarmError.
        """
        request = await self._check_promotion(request, force=force)
        if self._agent.config.image_bytes and self._is_first(request):
            await self._pack()
        if request.accept is Accept.STALE and request.has_snapshot:
            await self._agent.restore_snapshot()
        return request

    def _is_first(self, request: Promote) -> bool:
        """Return whether the promotion `request` makes this node's files the mirror's first content."""
        agent = self._agent
        return agent.core.record.is_blank and request.accept is not Accept.NOTHING and not agent.secondary.receiving

    async def _check_promotion(self, request: Promote, *, force: bool) -> Promote:
        """Raise FarmError if something that the state machine cannot see forbids the promotion `request`.

        `force` allows an empty replica as the first content. The result says whether a snapshot exists, and whether a
        verify doubts this replica.
        """
        agent = self._agent
        if (silence := agent.questions.error_while_claiming()) is not None:
            raise silence
        await agent.primary.keep_guarded()
        needs_peers_word = agent.config.arbiter == "operator" and not request.is_peer_off
        if request.by_person and (request.accept is Accept.NOTHING or needs_peers_word):
            await self._wait_for_first_hello()
        await self._wait_for_peer_or_its_loss()
        peer_is_primary = agent.peer.hello is not None and agent.peer.hello.primary  # Then the core refuses.
        if not (agent.primary.is_mounted or agent.hanging_disk):  # With a hanging disk the core refuses.
            await asyncio.to_thread(refuse_read_only, agent.config, agent.folder, peer_is_primary=peer_is_primary)
        if request.accept is Accept.NOTHING and agent.core.record.consistent and not peer_is_primary:
            agent.failover.refuse_promotion()
        # Beside a blank peer there is no primary to end, and a new mirror's register may still be starting.
        is_peer_blank = agent.peer.hello is not None and agent.peer.hello.generation == BLANK
        if request.accept >= Accept.STALE and agent.core.phase is MirrorPhase.WAITING and not is_peer_blank:
            await agent.failover.refuse_if_arbiter_is_silent()
        if self._is_first(request) and not force:
            await agent.failover.refuse_empty_content()
        if agent.core.record.is_mixed:
            await agent.snapshot.check()
        differs = agent.resync.last_verify.doubts_this_replica(agent.core.record.history)
        return replace(request, has_snapshot=may_restore_snapshot(agent), differs=differs)

    async def _pack(self) -> None:
        """Move this node's files into the image. Raises FarmError; after TimedOut the work goes on."""
        config, folder = self._agent.config, self._agent.folder
        if self._packing is None:
            place = backing(folder, config.directories[0])
            self._packing = asyncio.create_task(asyncio.to_thread(pack, place, config.image_bytes, folder))
        packing = self._packing
        await asyncio.wait({packing}, timeout=_PACK_S)
        if not packing.done():
            raise STILL_PACKING.error()
        self._packing = None
        packing.result()

    def _packing_status(self) -> Message:
        """Return the status fields that say files are being copied into the image, or {} if that is not under way."""
        if self._packing is None or self._packing.done():
            return {}
        step = "If that stalls, see `dmesg`, and look in `lslocks` for a program that holds a lease on one of them"
        why = f"its files are being copied into the image; it can become primary after that. {step}"
        return {"why": why, "promotion_advice": PromotionAdvice.NONE}

    async def _wait_for_first_hello(self) -> None:
        """Wait until the peer's Hello has arrived, but no longer than three seconds after the agent's start.

        Only the peer can say whether its replica is newer, or was unguarded.
        """
        while time.monotonic() < self._peer_deadline_s:
            if self._agent.peer.hello is not None:
                return
            await asyncio.sleep(_POLL_S)

    async def _wait_for_peer_or_its_loss(self) -> None:
        """Wait for the next message of a peer that claims to be primary, or for its loss, to learn whether it is alive.

        The core refuses a promotion while the peer is primary, but the peer may have died a moment ago.
        """
        # This call reveals a dead data path on this node, so that the core hears of it before it gets the request.
        await self._agent.primary.stats()
        control, hello = self._agent.peer.control, self._agent.peer.hello
        if control is not None and hello is not None and hello.primary:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REQUEST_S / 2):
                    await control.wait_for_message()

    async def _limit(self, rate_bytes_s: int) -> Message:
        """Limit resyncs from this node to `rate_bytes_s` (0: no limit), and return the answer.
        Raises for a bad rate.
        """
        _refuse_bad_rate(rate_bytes_s)
        await self._agent.resync.limit(rate_bytes_s)
        limit = f"sends at most {rate_bytes_s / 1e6:,.1f} MB/s" if rate_bytes_s else "has no limit"
        return {"text": f"from now on a resync from this node {limit}"}

    def _request_for(self, verb: str, body: VerbOptions) -> MirrorRequest:
        """Translate the command `verb` and its options into a request for the state machine. Raises FarmError."""
        match verb:
            case "promote":
                word = ("nothing" if body.accept is None else body.accept).upper()
                if word not in Accept.__members__:
                    known = ", ".join(choice.word for choice in Accept)
                    raise NOT_A_LOSS.error(word=repr(word.lower()), known=known)
                return Promote(Accept[word], by_person=not body.by_itself, is_peer_off=body.is_peer_off)
            case "demote" | "swap" | "stop":
                force = bool(body.force) and not body.lossless
                return Stop(force) if verb == "stop" else Demote(verb == "swap", force)
            case "resync":
                return GiveUp() if body.give_up else ResyncRequest()
        raise NO_SUCH_MIRROR_COMMAND.error(verb=verb, known=_DONE)

    def _refuse_if_in_use(self, verb: str, until_s: float) -> None:
        """Raise Refused about the command `verb` if programs or loop devices use the mounted directory.

        Raises TimedOut if the search lasts beyond the monotonic time `until_s`.
        """
        agent, folder = self._agent, self._agent.folder.resolve()
        if agent.primary.is_mounted and (cause := who_uses(agent.config, folder, agent.files.image, until_s)):
            raise DIRECTORY_IN_USE.error(verb=verb, cause=cause)


def _refuse_bad_rate(rate_bytes_s: object) -> None:
    if type(rate_bytes_s) is not int or not 0 <= rate_bytes_s < 1 << 40:
        raise NOT_A_RATE.error(rate_bytes_s=repr(rate_bytes_s))


_HANDOVER_REQUESTS = {"ask": AskHandover(), "ask-if-idle": AskHandoverIfIdle()}
"""For each of these requests, the message that asks the peer to hand over."""
_WITHOUT_CORE = ("diff", "peer-gone", "application-ended", "check-swap", "check-change", *_HANDOVER_REQUESTS)
"""The commands that give the state machine no request."""
_MAY_LACK = "as after a crash, the last writes may be missing, except those that the mirror's `ack` mode promises"
_GIVEN_UP = "this replica is given up; the other node overwrites it as soon as that node is primary"
_WAS_LAST = (
    "Warning: both replicas are now new or given up. Both nodes still have their files: look at them. Then run "
    "`farmctl node promote {0} --accept {2}` on the node whose files you want to keep"
)
_WAS_NEWER = (
    "Warning: this replica {1} the NEWER one. Its files are still here. To keep them, do not promote the other node: "
    "run `farmctl mirror resync {0} --give-up` there too, and then `farmctl node promote {0} --accept {2}` here"
)
_DONE = {
    "promote": "this node is primary; the directory can be written",
    "demote": "this node is no longer primary",
    "swap": "this node has handed over",
    "stop": "this node is stopped",
    "resync": "both replicas will be compared, and the peer gets what differs",
    "peer-gone": "the peer counts as lost now",
    "application-ended": "the peer may hand the module over to this node",
    "check-swap": "no known fault prevents a promotion of the peer",
    "ask": "the peer is asked to hand over",
    "ask-if-idle": "the peer is asked to hand over if no program uses the files",
    "verify": "",
    "diff": "",
}
"""Each request, and the text that says it is done. `verify` and `diff` have no text: they are answered as they begin.

The requests from `peer-gone` to `ask-if-idle` are not verbs of `farmctl mirror`. farmd gives them for a module.
"""
