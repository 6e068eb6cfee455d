# SPDX-License-Identifier: Apache-2.0
"""What the daemon, and the test start of an application (`trial`), may ask of a mirror's agent."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.base.net.declared import DeclaredCall, Reply
from farmd.base.net.rpc_format import Message


@dataclass(frozen=True, slots=True)
class StreamWrites:
    """The 64 KiB ranges that the stream has written."""

    pieces: list[int]
    turn: int
    """Rises when a resync, a repair or a new stream begins. The replica may then have changes that no piece names."""


class MirrorAgentCall(DeclaredCall[Reply]):
    """A call to a mirror's agent."""


class GetAgentStatus(MirrorAgentCall[Message], name="status", reply_key="data"):
    """Return the `AgentStatus`."""


class IsReplaced(MirrorAgentCall[bool], name="is-replaced", reply_key="data"):
    """Return whether the register shows a takeover or, unless `by_register`, this node is no primary."""

    by_register: bool = False


class RunVerb(MirrorAgentCall[Message], name="order", reply_key="data"):
    """Carry out a command of `farmctl mirror`, or of a module. `body` and the answer are those of the API."""

    verb: str
    body: Message


class PauseReplica(MirrorAgentCall[None], name="pause"):
    """Keep a secondary's replica as it is for this long; 0: go on at once."""

    ms: int


class TakeWrites(MirrorAgentCall[StreamWrites], name="written", reply_key="data"):
    """Return where a secondary's stream has written since the last such call."""
