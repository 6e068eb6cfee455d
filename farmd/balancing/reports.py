# SPDX-License-Identifier: Apache-2.0
"""What nodes tell each other of their clients, and its form on the wire. Pure."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass

from farmd.balancing.tallies import Symptom, Tallies, Votes, Window
from farmd.model.view import ConfigId

_FORMAT = 1
_HEAD = struct.Struct(">BQ")
_GROUP = struct.Struct(f">BBB?b{2 * len(Symptom) * len(Window)}H")


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One node in one group."""

    node: int
    at_s: float
    """When it was made or has arrived, by this node's clock."""
    ceiling: int
    """The weight that people have given the node."""
    percent: int
    """How much of that it takes."""
    has_sessions: bool
    """It has had clients of a rule that promises them one node."""
    tallies: Tallies
    symptom: Symptom | None = None
    """Why it takes less."""


def pack_reports(config_id: ConfigId, reports: Mapping[int, NodeReport]) -> bytes:
    """Return this node's reports, given by group, as bytes."""
    packed = _HEAD.pack(_FORMAT, config_id)
    for group, one in reports.items():
        numbers = (number for windows in one.tallies for votes in windows for number in votes)
        symptom = -1 if one.symptom is None else one.symptom
        packed += _GROUP.pack(group, one.ceiling, one.percent, one.has_sessions, symptom, *numbers)
    return packed


def unpack_reports(config_id: ConfigId, node: int, at_s: float, packed: bytes) -> dict[int, NodeReport]:
    """Return a peer's reports by group; none if they are of another format or configuration."""
    if not packed.startswith(_HEAD.pack(_FORMAT, config_id)) or (len(packed) - _HEAD.size) % _GROUP.size:
        return {}
    reports = {}
    for group, ceiling, percent, has_sessions, number, *numbers in _GROUP.iter_unpack(packed[_HEAD.size :]):
        votes = tuple(map(Votes, numbers[::2], numbers[1::2]))
        tallies = tuple(votes[at : at + len(Window)] for at in range(0, len(votes), len(Window)))
        symptom = Symptom(number) if 0 <= number < len(Symptom) else None
        reports[group] = NodeReport(node, at_s, ceiling, percent, has_sessions, tallies, symptom)
    return reports
