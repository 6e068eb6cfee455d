# SPDX-License-Identifier: Apache-2.0
"""The reports that nodes exchange about their clients, and their binary form. Pure."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf

from farmd.cluster.balancing.streaks import COUNTED
from farmd.cluster.balancing.tallies import NO_TALLIES, Symptom, Tallies, Votes, Window
from farmd.model.cluster.view import ConfigId

_FORMAT = 2
_MOST_FAILURES = 0xFFFF
_HEAD = struct.Struct(">BQ")
_GROUP = struct.Struct(f">BBB??b{len(COUNTED)}H{2 * len(Symptom) * len(Window)}H")


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One node's report on how its clients in one group fare, and on how much of its weight it takes."""

    node: int
    at_s: float
    """When it was made or has arrived, by this node's clock."""
    ceiling: int
    """The weight that people have given the node."""
    percent: int
    """How much of that it takes."""
    has_sessions: bool
    """The node has had clients of a rule that keeps each client on one node."""
    tallies: Tallies
    symptom: Symptom | None = None
    """Why it takes less."""
    failures: tuple[int, ...] = (0,) * len(COUNTED)
    """The number of the node's recent failed requests, for each symptom of `COUNTED`."""
    blames_clients: bool = False
    """The node has given failing requests away, and they have failed on the other nodes too."""
    streaks: Mapping[Symptom, Votes] = field(default_factory=dict)
    """The ways in which most of its requests fail. Peers are not told."""
    errors_s: tuple[float, float] = (inf, -inf)
    """When its streak of errors began, and when it last had an error. Peers are not told."""
    since_errors: Tallies = NO_TALLIES
    """`tallies` without the good answers from before its errors began. Peers are not told."""
    has_outage: bool = False
    """Errors have taken the place of a steady flow of good answers. Peers are not told."""


def pack_reports(config_id: ConfigId, reports: Mapping[int, NodeReport]) -> bytes:
    """Serialize this node's `reports`, given by group, for its peers. The inverse of `unpack_reports`."""
    packed = _HEAD.pack(_FORMAT, config_id)
    for group, report in reports.items():
        numbers = [min(count, _MOST_FAILURES) for count in report.failures]
        numbers += (number for windows in report.tallies for votes in windows for number in votes)
        symptom = -1 if report.symptom is None else report.symptom
        flags = (report.has_sessions, report.blames_clients)
        packed += _GROUP.pack(group, report.ceiling, report.percent, *flags, symptom, *numbers)
    return packed


def unpack_reports(config_id: ConfigId, node: int, at_s: float, packed: bytes) -> dict[int, NodeReport]:
    """Parse the bytes `packed` from the peer `node` into its reports by group. The inverse of `pack_reports`.

    `at_s` is when they arrived, by this node's clock. Returns an empty dict if they have another format, or another
    configuration than `config_id`.
    """
    if not packed.startswith(_HEAD.pack(_FORMAT, config_id)) or (len(packed) - _HEAD.size) % _GROUP.size:
        return {}
    reports = {}
    for group, ceiling, percent, has_sessions, blames, number, *numbers in _GROUP.iter_unpack(packed[_HEAD.size :]):
        failures = tuple(numbers[: len(COUNTED)])
        votes = tuple(map(Votes, numbers[len(COUNTED) :: 2], numbers[len(COUNTED) + 1 :: 2]))
        tallies = tuple(votes[start : start + len(Window)] for start in range(0, len(votes), len(Window)))
        symptom = Symptom(number) if 0 <= number < len(Symptom) else None
        reports[group] = NodeReport(node, at_s, ceiling, percent, has_sessions, tallies, symptom, failures, blames)
    return reports
