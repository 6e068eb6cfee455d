# SPDX-License-Identifier: Apache-2.0
"""Asks other nodes for their status, as its readers do, and reports those that give none. Compares the clocks, too.

A reader cannot tell a restart from a fault that lasts. This node's status can, so all readers go by its findings.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from math import inf

from farmd.base.clock import CLOCK_SET, wall_lead_s
from farmd.base.errors import FarmError, PeerError, TimedOut
from farmd.base.findings.catalogue.accounts import PASS_EXPIRED
from farmd.base.findings.catalogue.founding import PEER_CERTIFICATE_REJECTED
from farmd.base.findings.catalogue.unasked import NODE_UNASKED
from farmd.base.net.tcp_probe import refusal
from farmd.base.phrases import duration
from farmd.client import read_answer
from farmd.config.farm.values import API_PORT, FarmConfig, Member
from farmd.control.access.passes import VALID_S
from farmd.control.revisions.files import AUTHORITY
from farmd.daemon.policy.peer_record import SKEW_S, Obstacle, PeerRecord, PeerReply
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.cluster.nodes import NodeId

_CALM_S = 15.0
"""Seconds between two rounds while all answer. With `PATIENCE_S`, a fault shows within a minute."""
_ANSWER_S = 2.0
"""As long as `farmctl status` waits."""
_CONNECT_S = 0.5


class PeerWatch(Controller):
    """Runs on every member. Nothing is moved for what it finds."""

    name = "unasked"
    every_s = 3.0
    first_s = 3.0
    tolerates = (FarmError, OSError)

    def __init__(
        self,
        config: FarmConfig,
        nodes: ClusterNodes,
        heard: Callable[[], Awaitable[Collection[NodeId]]],
        emit: EmitEvent,
        *,
        has_farm_web: bool,
    ) -> None:
        """`heard` returns the members that send heartbeats. `has_farm_web` says that systemd runs farm-web here."""
        super().__init__(emit)
        self._config = config
        self._nodes = nodes
        self._heard = heard
        self._has_farm_web = has_farm_web
        self._record = PeerRecord(config.me.name, VALID_S, config.timing.slack)
        self._doubted: set[str] = set()
        self._due_s = -inf
        self._lead_s = wall_lead_s()
        nodes.on_unanswered = self._doubted.add

    async def step(self) -> StepResult:
        """Ask the nodes that are due, and return the findings about them."""
        has_jumped = self._note_jump()
        now_s = asyncio.get_running_loop().time()
        is_due = has_jumped or not self._record.is_calm or now_s >= self._due_s
        ring = await self._ring() if is_due or self._doubted else {}
        if is_due or ring.keys() & self._doubted:
            self._due_s = now_s + _CALM_S - self.every_s / 2
            names = self._record.to_ask(list(ring), self._doubted)
            replies = await asyncio.gather(*(self._ask(ring[name]) for name in names))
            self._record.record(dict(zip(names, replies, strict=True)), now_s)
            self._nodes.far_clocks_s = self._record.far_clocks_s
        self._doubted.clear()
        findings = list(self._record.findings(asyncio.get_running_loop().time()))
        return StepResult(findings, [{"node": node} for node in self._record.failing])

    def _note_jump(self) -> bool:
        """Return whether this node's clock was set since the last step, and tell the other controllers."""
        before_s, self._lead_s = self._lead_s, wall_lead_s()
        jump_s = self._lead_s - before_s
        if abs(jump_s) <= SKEW_S:
            return False
        direction = "forward" if jump_s > 0 else "back"
        self._emit(CLOCK_SET, f"this node's clock was set {direction} by {duration(abs(jump_s))}", {"seconds": jump_s})
        return True

    async def _ring(self) -> dict[str, Member]:
        """Return the other members that send heartbeats, by name, beginning with the next one."""
        me = self._config.me
        heard = await self._heard() if await self._do_nodes_ask() else ()
        others: Sequence[Member] = [member for member in self._config.members if member.id in heard and member != me]
        return {member.name: member for member in sorted(others, key=lambda member: (member.id < me.id, member.id))}

    async def _do_nodes_ask(self) -> bool:
        """Return False in a cluster that was set up by hand, without an authority or without farm-web."""
        if not self._has_farm_web:
            self._has_farm_web = await refusal(self._config.me.addresses[0], API_PORT, _CONNECT_S) is None
        return self._has_farm_web and (self._config.path.parent / AUTHORITY).exists()

    async def _ask(self, member: Member) -> PeerReply:
        """Ask `member` for its status. If it gives none, find out why."""
        try:
            return await self._fetch(member, has_small_segments=False)
        except FarmError as error:
            if PEER_CERTIFICATE_REJECTED.matches(error):
                return PeerReply(Obstacle.CERTIFICATE, error.cause)
            if not isinstance(error, TimedOut | PeerError):
                return PeerReply(Obstacle.OTHER, error.cause)
            cause = error.cause
        errors = await asyncio.gather(*(refusal(address, API_PORT, _CONNECT_S) for address in member.addresses))
        if all(errors):
            is_refused = any(isinstance(error, ConnectionRefusedError) for error in errors)
            return PeerReply(Obstacle.NOT_LISTENING if is_refused else Obstacle.SILENT, cause)
        with suppress(FarmError):
            reply = await self._fetch(member, has_small_segments=True)
            return replace(reply, obstacle=reply.obstacle or Obstacle.LARGE_PACKETS)
        return PeerReply(Obstacle.HANGS, cause)

    async def _fetch(self, member: Member, *, has_small_segments: bool) -> PeerReply:
        """Request the status of `member` once. Raises FarmError if not even a refusal comes."""
        within_s = _ANSWER_S * self._config.timing.slack
        lead_s = wall_lead_s()
        answer = await self._nodes.probe_status(member, within_s, has_small_segments=has_small_segments)
        ahead_s = _ahead_s(answer.body) if abs(wall_lead_s() - lead_s) < 1 else None
        try:
            status = read_answer(answer.status, answer.body, f"farmd on {member.name}").data
        except FarmError as error:
            return PeerReply(Obstacle.CLOCK if PASS_EXPIRED.matches(error) else Obstacle.OTHER, error.cause, ahead_s)
        me = self._config.me.name
        values = (problem["values"] for problem in status["problems"] if NODE_UNASKED.matches(problem))
        about_me = next((entry for entry in values if entry.get("peer") == me), None)
        return PeerReply(ahead_s=ahead_s, misses_me={"node": me} in status.get(self.name, ()), about_me=about_me)


def _ahead_s(body: bytes) -> float | None:
    """Return how far the time in the envelope `body` is ahead of this node's clock; None if it has none."""
    try:
        return datetime.fromisoformat(json.loads(body)["generatedAt"]).timestamp() - time.time()
    except (ValueError, LookupError, TypeError):
        return None
