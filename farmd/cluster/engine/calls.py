# SPDX-License-Identifier: Apache-2.0
"""The daemon's calls to the engine, and the engine's replies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Annotated

from farmd.base.net.codec import FLAT, SPARSE, WireForm, WireName
from farmd.base.net.declared import DeclaredCall, Reply
from farmd.cluster.engine.longest_pauses import SeenPauses
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.requests import arguments_of, request_of
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.protocol.values.requests import Request
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from farmd.model.network.rules import Address


@dataclass(frozen=True, slots=True)
class VersionedReport:
    """The engine's report, and its release."""

    report: EngineReport
    version: str | None = None
    maps: Annotated[int, SPARSE] = 0
    """Names the report's view and bitmaps, for `GetReport.known_maps`."""


@dataclass(frozen=True, slots=True)
class VoteIntent:
    """Whether the engine wants the tiebreaker's vote. `boot` changes when another engine has started."""

    is_wanted: Annotated[bool, WireName("wanted")]
    boot: int


@dataclass(frozen=True, slots=True)
class HeardTraffic:
    """A peer's latest `TrafficReports`, and when they arrived."""

    node: NodeId
    at_ns: int
    packed: bytes


class EngineCall(DeclaredCall[Reply]):
    """A call from the daemon to the engine."""


class GetReport(EngineCall[VersionedReport], name="report"):
    """Return the engine's state. Its view and bitmaps are left out if they still are the `known_maps`."""

    known_maps: Annotated[int, SPARSE] = 0


class TakePauses(EngineCall[SeenPauses], name="pauses"):
    """Return the longest pauses since the last such call."""


class Pulse(EngineCall[None], name="pulse"):
    """Show that daemon and engine are both alive. For `announced` see `BgpDeputy.record_renewal`."""

    announced: Annotated[Mapping[str, Sequence[str]] | None, SPARSE] = None


class RequestView(EngineCall[None], name="request"):
    """Ask for a view that carries `request` out. `is_lasting`: a person gave it, so the engine does not give up."""

    request: Annotated[Request, FLAT, WireForm(arguments_of, request_of)]
    is_lasting: Annotated[bool, WireName("lasting"), SPARSE] = False


class SetHealth(EngineCall[None], name="hinder"):
    """Report whether this node can serve the group. `is_commanded`: an administrator has caused the change."""

    group: int
    is_unavailable: Annotated[bool, WireName("there")]
    is_commanded: Annotated[bool, WireName("ordered")] = False
    is_last_resort: Annotated[bool, SPARSE] = False
    """Though unavailable, the node can serve if no node is healthy."""


class SetHost(EngineCall[None], name="host"):
    """Say whether this host can answer clients."""

    serves: bool


class SetSilent(EngineCall[None], name="silent"):
    """Report the rules for which no socket listens on this node."""

    rules: list[int]


class SetUnanswered(EngineCall[None], name="unanswered"):
    """Name the rules whose probes fail here and pass elsewhere. Only if `EngineReport.unanswered` is not None."""

    rules: list[int]


class SetGateway(EngineCall[None], name="gateway"):
    """Say whether the gateway has answered a question that was sent at `asked_ns`."""

    is_reachable: Annotated[bool, WireName("reachable")]
    asked_ns: int


class SetConnections(EngineCall[None], name="connections"):
    """Give the count of this node's connections, as it was taken under the view `ballot`."""

    established: int
    held: int
    ballot: str


class ForgetHeld(EngineCall[None], name="forget-held"):
    """Name the held buckets that had no connection left under the view `ballot`: one bitmap for each group."""

    bitmaps: Annotated[list[Annotated[int, WireForm("{:x}".format, lambda text: int(text, 16))]], WireName("planes")]
    ballot: str


class ExchangeTraffic(EngineCall[list[HeardTraffic]], name="traffic", reply_key="heard"):
    """Send these reports, if any, to all peers, and return theirs."""

    packed: bytes
    wants_reply: bool


class SetVips(EngineCall[None], name="service"):
    """Say what the daemon has set up on this host. `mac` is empty if there is no virtual MAC."""

    vips: tuple[Annotated[Address, WireForm(str, ip_address)], ...]
    interfaces: tuple[str, ...]
    mac: bytes
    reads_ttl: bool = True
    """Only an engine of release 7227c079 reads this."""


class AnnounceVips(EngineCall[None], name="announce"):
    """Tell the neighbours where the VIPs are. `is_claimed`: another host has claimed one."""

    is_claimed: Annotated[bool, WireName("claimed"), SPARSE] = False
    spokesman_only: Annotated[bool | None, SPARSE] = None


class TiebreakerVote(EngineCall[VoteIntent], name="vote"):
    """Return whether the engine wants the vote. With `until_ns`, first grant it that of the tiebreaker `store`."""

    until_ns: Annotated[int | None, SPARSE] = None
    store: Annotated[str | None, SPARSE] = None


class GetUnwritten(EngineCall[str | None], name="unwritten", reply_key="roll"):
    """Return the voter set that must be written to the disk, if there is one."""


class ConfirmWritten(EngineCall[None], name="written"):
    """Say that the disk has this voter set."""

    voter_set: Annotated[str, WireName("roll")]


class OfferConfigs(EngineCall[None], name="offer"):
    """Offer configurations, the newest first, and the key file's text. `undo_due_ns`: see `late_undo`."""

    configs: Annotated[
        list[Annotated[EngineConfig, WireForm(EngineConfig.encode, EngineConfig.decode)]], WireName("terms")
    ]
    keys: str
    undo_due_ns: Annotated[int | None, SPARSE] = None
    is_undo: Annotated[bool, WireName("undo"), SPARSE] = False


class WithdrawOffer(EngineCall[ConfigId], name="withdraw", reply_key="file"):
    """Take back the offer of a new configuration, and return the one that the engine uses."""


class StartSuccessor(EngineCall[None], name="hand-over"):
    """Start a successor with this PYTHONPATH. If that works, the engine ends without an answer."""

    path: str
