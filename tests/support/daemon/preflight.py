# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/daemon/policy/test_preflight.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from farmd.cluster.engine.report import EngineReport
from farmd.daemon.changes import rules
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.daemon.policy.prediction import Prediction
from farmd.model.cluster.nodes import MemberState, NodeId
from tests.unit import farms

ONE, TWO, THREE = farms.NODES
FARM = farms.config()


def seen(states: Mapping[NodeId, MemberState], drained: frozenset[NodeId] = frozenset()) -> EngineReport:
    """Node 0's report: the others in these states, up unless said; who is silent is in no view."""
    silent = {MemberState.FAILED, MemberState.LEFT, MemberState.UNSEEN}
    members = frozenset(node for node in farms.NODES if states.get(node) not in silent)
    report = farms.report(farms.view(members, drained))
    peers = tuple(replace(peer, state=states.get(peer.id, MemberState.UP)) for peer in report.peers)
    return replace(report, peers=peers)


def check_served(now, after, view) -> None:
    rules.check(Proposal(Via.DIFF, now, after, serving=Prediction(now, view)))
