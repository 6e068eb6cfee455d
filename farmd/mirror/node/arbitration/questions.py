# SPDX-License-Identifier: Apache-2.0
"""Puts the core's questions to the arbiter: claims and readings of the register. The answers go back as events."""

from __future__ import annotations

import asyncio

from farmd.base.errors import FarmError, reason, reason_and_file
from farmd.base.findings.catalogue.agent import ARBITER_FAILED, ARBITER_UNREACHABLE, PROMOTION_AWAITS_ARBITER
from farmd.base.findings.finding import Finding
from farmd.mirror.node.arbitration.arbiters import Arbiter
from farmd.mirror.node.context import AgentContext
from farmd.mirror.node.peer_messages import TakesOver
from farmd.mirror.protocol.commands import ClaimRegister, ReadRegister
from farmd.mirror.protocol.events import ClaimAnswered, RegisterRead
from farmd.mirror.protocol.state import MirrorPhase
from farmd.model.mirror.arbiter import ClaimReason

_CLAIM_DELAY_S = 2.0
"""Seconds for which a primary delays its claim to go on alone, after the peer has said that it takes over."""


class ArbiterQuestions:
    """Keeps the questions that are under way. If the last question got no answer, also keeps the reason."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._under_way: set[tuple[Arbiter, ClaimRegister | ReadRegister]] = set()
        self._error: FarmError | None = None
        """Why the arbiter has not answered the last question; None if it has."""
        self._may_claim_alone = asyncio.Event()
        """This node may ask the arbiter to go on without the peer. `_delay_claim` clears it for a while."""
        self._may_claim_alone.set()
        self._delay: asyncio.TimerHandle | None = None
        agent.peer.handlers |= TakesOver.handled_by(self._delay_claim)

    async def ask(self, question: ClaimRegister | ReadRegister) -> Finding | None:
        """Put `question` to the arbiter, and post the answer to the state machine. Return a finding if no answer comes.

        The state machine then repeats its question. The result is None after an answer, and also if the same question
        is already under way.

        If the agent has changed its arbiter meanwhile, the answer is dropped, and the result is None. Otherwise: 1. the
        new arbiter lets the peer be primary; 2. the old arbiter's late answer lets this node be primary, too.
        """
        agent, arbiter = self._agent, self._agent.arbiter
        if (arbiter, question) in self._under_way:
            return None  # On a busy server, duplicates would slow each other down.
        self._under_way.add((arbiter, question))
        answer: ClaimAnswered | RegisterRead | FarmError
        try:
            answer = await self._answer_to(question, arbiter)
        except OSError as error:
            answer = ARBITER_UNREACHABLE.error(cause=reason(error))
        except FarmError as error:
            answer = error
        finally:
            self._under_way.discard((arbiter, question))
        if arbiter is not agent.arbiter:
            return None
        if isinstance(answer, FarmError):
            self._error = answer
            return ARBITER_FAILED(cause=reason_and_file(answer))
        agent.post(answer)
        self._error = None
        return None

    @property
    def is_answered(self) -> bool:
        """Whether the arbiter has answered the last question that has ended."""
        return self._error is None

    def error_while_claiming(self) -> FarmError | None:
        """Return the error to show while a promotion waits for an arbiter that does not answer; otherwise None."""
        if self._error is None or self._agent.core.phase is not MirrorPhase.CLAIMING:
            return None
        return PROMOTION_AWAITS_ARBITER.error(cause=self._error.cause, remedy=self._error.next_step)

    def end_delay(self) -> None:
        """End the delay that `_delay_claim` has begun: this node may claim to go on alone."""
        self._may_claim_alone.set()

    async def _answer_to(
        self, question: ClaimRegister | ReadRegister, arbiter: Arbiter
    ) -> ClaimAnswered | RegisterRead:
        """Send a claim or a read to `arbiter`, and return its answer as an event for the state machine.

        A claim to go on alone first waits for the end of the delay that the peer's announced takeover has begun.
        """
        if isinstance(question, ReadRegister):
            return RegisterRead(await arbiter.read())
        if question.claim.reason is ClaimReason.ALONE:
            await self._may_claim_alone.wait()
        with self._agent.promotion_times.part(ClaimRegister):
            answer = await arbiter.claim(question.claim, question.requested, question.mark)
        return ClaimAnswered(question.claim, answer)

    def _delay_claim(self, _: TakesOver) -> None:
        """Hold back this node's claim to go on alone for two seconds, because the peer has announced a takeover.

        The peer sends that when the farm no longer hears this server, and then ends the mirror's connection.
        Without the delay: 1. this node claims first and goes on alone, though no client reaches it; 2. the arbiter
        denies the peer's claim, so the only node that clients reach cannot serve.
        """
        self._may_claim_alone.clear()
        if self._delay is not None:
            self._delay.cancel()
        self._delay = asyncio.get_running_loop().call_later(_CLAIM_DELAY_S, self.end_delay)
