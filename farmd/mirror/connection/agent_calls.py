# SPDX-License-Identifier: Apache-2.0
"""The calls that a mirror's agent accepts from the daemon and from a drill (`trial`)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from farmd.base.net.codec import SPARSE
from farmd.base.net.declared import DeclaredCall, Reply
from farmd.base.net.rpc_format import Message


@dataclass(frozen=True, slots=True)
class StreamWrites:
    """The 64 KiB ranges of a replica that the replication stream, or on a primary its programs, have written."""

    pieces: list[int]
    turn: int
    """Changes with each resync, repair, stream and mount. The replica may then have changes that no piece names."""


@dataclass(frozen=True, slots=True)
class VerbOptions:
    """The options of `RunVerb`. Only those that are given are sent."""

    accept: Annotated[str | None, SPARSE] = None
    alone: Annotated[bool, SPARSE] = False
    """Stop only when the register says that the peer is stale."""
    force: Annotated[bool | None, SPARSE] = None
    """Go on although programs use the files and, unless `lossless`, although the disk hangs."""
    lossless: Annotated[bool, SPARSE] = False
    is_peer_off: Annotated[bool, SPARSE] = False
    """See `Promote.is_peer_off`."""
    by_itself: Annotated[bool, SPARSE] = False
    """farmd asks, and no person. The request never expires: a late failover still helps. A verify spares clients."""
    for_removal: Annotated[bool, SPARSE] = False
    give_up: Annotated[bool | None, SPARSE] = None
    rate_bytes_s: Annotated[int | None, SPARSE] = None
    repair: Annotated[bool | None, SPARSE] = None
    image_bytes: Annotated[int | None, SPARSE] = None


NO_OPTIONS = VerbOptions()


@dataclass(frozen=True, slots=True)
class TrialRequest:
    """The parameters of a drill, which the daemon writes to the file `TRIAL_WANTED`."""

    script: str
    within_s: float
    environment: dict[str, str]
    user_ids: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    group_ids: Mapping[str, tuple[int, ...]] = field(default_factory=dict)


class MirrorAgentCall(DeclaredCall[Reply]):
    """A call to a mirror's agent."""


class GetAgentStatus(MirrorAgentCall[Message], name="status", reply_key="data"):
    """Return the `AgentStatus`."""


class IsReplaced(MirrorAgentCall[bool], name="is-replaced", reply_key="data"):
    """Return whether the register shows a takeover or, unless `by_register`, this node is no primary."""

    by_register: bool = False


class RunVerb(MirrorAgentCall[Message], name="order", reply_key="data"):
    """Carry out a command of `farmctl mirror`, or of a module. The answer is that of the API."""

    verb: str
    body: VerbOptions


class CheckVerb(MirrorAgentCall[bool], name="check", reply_key="data"):
    """Raise what `RunVerb` would raise, as far as that can be known, and change nothing.

    Return whether the command would give up a replica that is, or may be, the newer one.
    """

    verb: str
    body: VerbOptions


class PauseReplica(MirrorAgentCall[None], name="pause"):
    """Stop applying changes to a secondary's replica for `ms` milliseconds. 0 resumes at once."""

    ms: int


class PausePrimary(MirrorAgentCall[None], name="pause-primary"):
    """Make the changes of a primary's programs wait for `ms` milliseconds. 0 resumes at once."""

    ms: int


class TakeWrites(MirrorAgentCall[StreamWrites], name="written", reply_key="data"):
    """Return where a secondary's stream, or a primary's programs, have written since the last such call."""
