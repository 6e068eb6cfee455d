# SPDX-License-Identifier: Apache-2.0
"""The messages between a mirror's two agents, besides those of the core (`farmd.mirror.protocol.messages`).

The source of a pass is the primary, or the node that runs `farmctl mirror diff`. The other node is its target.
"""

from __future__ import annotations

from typing import Annotated

from farmd.base.net.codec import FLAT, SPARSE, WireName
from farmd.base.net.declared import Declared
from farmd.base.net.rpc_format import Message
from farmd.files.copying.checksum import PassMode, Reads
from farmd.mirror.connection.control import MESSAGE_NAME
from farmd.mirror.node.local.worker_calls import PassCounted, PassEnded, PassFound

ANNOUNCE = "announce"


class AnnouncedConnection(Declared):
    """From the source: expect a connection with this token. The names are those of `ConnectionKind.wire_name`."""

    TAG = "kind"
    IS_STRICT = True

    def encode(self) -> Message:
        """Serialize this announcement for the peer. All kinds share the message name "announce", and so one handler."""
        return {MESSAGE_NAME: ANNOUNCE} | super().encode()


class ExpectStream(AnnouncedConnection, name="stream"):
    """The connection will bring the stream of changes."""

    token: int
    epoch: int


class ExpectResync(AnnouncedConnection, name="log_resync"):
    """The connection will bring a resync from the log. `shape`: see `MirrorConfig.shape`."""

    token: int
    shape: Message
    expected_bytes: Annotated[int, SPARSE] = 0
    """How many bytes of contents the source's log names."""


class ExpectPass(AnnouncedConnection, name="checksum_pass"):
    """The connection will bring a pass. `only`: it compares only the `PassPaths`."""

    token: int
    mode: PassMode
    reads: Reads
    probe_bytes: Annotated[int, WireName("probe")]
    shape: Message
    only: bool


ExpectedConnection = ExpectStream | ExpectResync | ExpectPass


class AgentMessage(Declared):
    """A message for one of `MirrorPeer.handlers`."""

    TAG = MESSAGE_NAME
    IS_STRICT = True


class PassPaths(AgentMessage, name="names"):
    """From the source: some of the paths that the pass with this token compares."""

    token: int
    paths: list[bytes]


class PassPace(AgentMessage, name="pace"):
    """From the source: how fast the pass may read."""

    read_bytes_s: int


class TargetCounted(AgentMessage, name="progress"):
    """From the target: the counters of its running pass."""

    event: Annotated[PassCounted, FLAT]


class TargetFound(AgentMessage, name="found"):
    """From the target: some findings of its pass."""

    event: Annotated[PassFound, FLAT]


class TargetEnded(AgentMessage, name="answer"):
    """From the target: its pass or resync has ended, or it refuses the connection."""

    event: Annotated[PassEnded, FLAT]


class VerifyFinding(AgentMessage, name="verified"):
    """From the primary: what the last verify has found. Both nodes also store it in this form."""

    differences: int
    not_compared: int
    unreadable_on: int


class AskHandover(AgentMessage, name="asks"):
    """To the primary: hand over, even if programs use the files."""


class AskHandoverIfIdle(AgentMessage, name="asks-if-idle"):
    """To the primary: hand over, if no program uses the files."""


class TakesOver(AgentMessage, name="takes-over"):
    """To the primary: the farm no longer hears its server, so the sender wants to be primary."""


class OldApplicationState(AgentMessage, name="old-application"):
    """Whether a module's application may still run on the sender."""

    may_run: bool = False


class FailoverReadiness(AgentMessage, name="register"):
    """The sender's settings, and why its claim would fail. `asks` and `answers` number a question: read it now."""

    arbiter: Annotated[str, WireName("place")] = ""
    ack: str = ""
    fault: str = ""
    asks: Annotated[int, SPARSE] = 0
    answers: Annotated[int, SPARSE] = 0
    is_unwritable: Annotated[bool, WireName("is_unreachable")] = False
    has_files: bool = False
    receiver_hangs: bool = False
