# SPDX-License-Identifier: Apache-2.0
"""Asks the farm's voters for registers, over TLS, by the rules of `farmd.registers.majority`.

Questions and answers are the lines of `farmd.base.net.rpc_format`. `farmd.registers.server` answers.
"""

from __future__ import annotations

import asyncio
import json
import random
import secrets
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.registers import (
    NO_MAJORITY_ANSWERS,
    REGISTER_CONTENDED,
    WITNESS_HAS_OTHER_KEYS,
    WITNESS_SILENT,
)
from farmd.base.net.rpc_format import Message, answer_or_error, request_line
from farmd.model.cluster.nodes import NodeId
from farmd.registers.copying import CopyRegisters
from farmd.registers.majority import Change
from farmd.registers.store import ANSWER_S, StoredValue, hashed
from farmd.registers.voter import CAN_VOTE, VoterAnswer, VoterAsk
from farmd.registers.voter_json import ask_data, read_answer

Places = Mapping[NodeId, tuple[str, int]]
"""Host and port of each voter."""
_ROUND_S = 0.7
"""If no answer comes for this many seconds, the caller begins its attempt again."""
_WRITE_S = 2.0
"""Replaces `_ROUND_S` while voters write and none has refused: a new attempt would make a slow disk write again."""
_SWAP_S = 5.0
"""Seconds for a whole change, in which each voter writes twice.

This must stay well below the 10 s for which a voter with a new disk waits before it counts (rule 5 in `majority`).
"""
_MOST_BYTES = 1 << 16
_Asked = asyncio.Task[tuple[NodeId, VoterAnswer | None]]


class VoterConnections:
    """The connections to all voters. They stay open, so that a takeover does not wait for TLS handshakes."""

    def __init__(self, places: Places, tls: Callable[[], ssl.SSLContext], server_name: str) -> None:
        """Prepare a connection to each voter in `places`.

        `tls` returns a context with the caller's current certificate. The voters' certificates have `server_name`.
        """
        self._lines = [_VoterConnection(voter, place, tls, server_name) for voter, place in places.items()]
        self._asked: set[_Asked] = set()

    async def carry_out(self, caller: Change | CopyRegisters, within_s: float = ANSWER_S) -> None:
        """Ask the voters in rounds until the change or copy `caller` is done.

        Raises PeerError after `within_s`; the change may still take effect.
        """
        before = set(self._asked)
        try:
            async with asyncio.timeout(within_s):
                while not caller.done:
                    await self._round(caller)
        except TimeoutError:
            why = "; ".join(f"{line.address}: {line.standing()}" for line in self._lines)
            if len(self._lines) == 1:  # It is the witness of a mirror without a cluster.
                kind = WITNESS_HAS_OTHER_KEYS if self._lines[0].has_other_keys else WITNESS_SILENT
                raise kind.error(cause=why) from None
            raise NO_MAJORITY_ANSWERS.error(cause=why) from None
        finally:
            asyncio.get_running_loop().call_later(_ROUND_S, _give_up, self._asked - before)

    async def failure_of(self, voter: NodeId, within_s: float) -> str:
        """Ask `voter` whether it could vote now, and return why not; "" if it could.

        No answer within `within_s` counts as a failure.
        """
        line = next(line for line in self._lines if line.voter == voter)
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await line.ask(CAN_VOTE)
        return line.failure

    async def close(self) -> None:
        """Cancel the open questions, and close the connections to all voters."""
        _give_up(self._asked)
        await asyncio.gather(*self._asked, return_exceptions=True)
        for line in self._lines:
            await line.close()

    async def _round(self, caller: Change | CopyRegisters) -> None:
        """Send the current questions of `caller` to all voters, and return as soon as it is done or has new ones.

        A slow voter gets the new questions later. If `caller` is outbid or gets too few answers, it is restarted after
        a random delay.
        """
        asks = list(caller.asks())
        answered = waiting = {asyncio.create_task(line.ask(ask)) for line in self._lines for ask in asks}
        for task in waiting:
            self._asked.add(task)
            task.add_done_callback(self._asked.discard)
        patience_s = _WRITE_S if any(ask.voter_set is not None for ask in asks) else _ROUND_S
        while waiting and answered and not caller.is_outbid:
            answered, waiting = await asyncio.wait(waiting, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
            for task in answered:
                voter, answer = task.result()
                if answer is not None:
                    caller.take_answer(voter, answer)
                    patience_s = patience_s if answer.granted else _ROUND_S
            if caller.done or list(caller.asks()) != asks:
                return
        await asyncio.sleep(random.uniform(0.01, 0.1))  # else two callers could outbid each other forever
        caller.restart()


def _give_up(asked: set[_Asked]) -> None:
    for task in list(asked):
        task.cancel()


class _VoterConnection:
    """A connection to one voter, for one question at a time."""

    def __init__(
        self, voter: NodeId, place: tuple[str, int], tls: Callable[[], ssl.SSLContext], server_name: str
    ) -> None:
        self.voter, self.address = voter, f"{place[0]}:{place[1]}"
        self.failure = ""
        """Why the last question has no answer."""
        self.has_other_keys = False
        """The last attempt to connect has failed at the voter's certificate."""
        self._standing = ""
        """The words for this voter if it has answered the last question that has ended."""
        self._asked_s = 0.0
        self._place, self._tls, self._server_name = place, tls, server_name
        self._free = asyncio.Lock()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    def standing(self) -> str:
        """Return the words for this voter in an error. A question that has only just left says nothing against it."""
        is_due = time.monotonic() - self._asked_s > _ROUND_S
        return self.failure if not self._standing or (self.failure and is_due) else self._standing

    async def ask(self, ask: VoterAsk) -> tuple[NodeId, VoterAnswer | None]:
        """Send `ask` to the voter, and return the voter's id with its answer; None for the answer if it fails.

        `failure` then says why. A connection that was idle is opened anew once.
        """
        async with self._free:
            while True:
                was_open = self._streams is not None
                if not self.failure:
                    self.failure, self._asked_s = "no answer", time.monotonic()
                try:
                    answer = read_answer(ask, await self._talk(ask_data(ask)))
                    self.failure, self.has_other_keys = "", False
                    self._standing = "answers, but is new and does not count yet" if answer.forgot else "answers"
                    return self.voter, answer
                except (OSError, FarmError, ValueError, LookupError, TypeError) as error:
                    await self.close()
                    if not was_open:  # Else the voter may have closed an idle connection: connect again.
                        self.failure = error.cause if isinstance(error, FarmError) else reason(error)
                        self._standing, self.has_other_keys = "", isinstance(error, ssl.SSLCertVerificationError)
                        return self.voter, None
                except asyncio.CancelledError:
                    self._hang_up()
                    raise

    async def _talk(self, question: Message) -> Message:
        """Send `question` to the voter, connecting first if needed, and return the answer. Raises its refusal."""
        if self._streams is None:
            tls = await asyncio.to_thread(self._tls)
            self._streams = await asyncio.open_connection(
                *self._place,
                ssl=tls,
                server_hostname=self._server_name,
                limit=_MOST_BYTES,
                ssl_shutdown_timeout=_ROUND_S,
            )
        reader, writer = self._streams
        writer.write(request_line("register", 1, question))  # Only one request is under way, so one number will do.
        answer = answer_or_error(json.loads(await reader.readline()))
        if isinstance(answer, FarmError):
            raise answer
        return answer

    async def close(self) -> None:
        """Close the connection to the voter. The next question reconnects."""
        if (writer := self._hang_up()) is not None:
            with suppress(OSError):
                await writer.wait_closed()

    def _hang_up(self) -> asyncio.StreamWriter | None:
        """Abort the connection without waiting, and return its writer; None if there was no connection."""
        streams, self._streams = self._streams, None
        if streams is None:
            return None
        streams[1].transport.abort()
        return streams[1]


class VotersStore:
    """Implements `farmd.registers.store.RegisterStore`. Never call its methods in the event loop's thread."""

    def __init__(self, voters: VoterConnections, loop: asyncio.AbstractEventLoop) -> None:
        self._voters, self._loop = voters, loop

    def read(self, name: str) -> StoredValue:
        """Return the current value of the register `name`, as a quorum of the voters has it. Raises PeerError."""
        return hashed(self._carry_out(Change(name, None, b"", random_bits), ANSWER_S).value or b"")

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """Write `new` to the register `name` if it still holds `old`, and return it with its tag; otherwise None.

        The value is on the disks of a majority on return. Raises an error if the outcome is unknown.
        """
        change = self._carry_out(Change(name, old.data, new, random_bits), _SWAP_S)
        if change.granted is None:
            raise REGISTER_CONTENDED.error()
        return hashed(new) if change.granted else None

    def _carry_out(self, change: Change, within_s: float) -> Change:
        """Run `change` in the voters' event loop, block until it is done, and return it. Raises PeerError after
        `within_s`.
        """
        asyncio.run_coroutine_threadsafe(self._voters.carry_out(change, within_s), self._loop).result()
        return change


def random_bits() -> int:
    """Return 64 random bits, which make a ballot unique."""
    return secrets.randbits(64)
