# SPDX-License-Identifier: Apache-2.0
"""The engines, as a model: all nodes see the same view at once. The shipped code makes a status of that."""

from dataclasses import dataclass, field, replace
from functools import cache

from farmd.cluster.engine.report import EngineReport, PeerReport
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import NO_OWNERS
from farmd.model.cluster.nodes import MemberState
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import Ballot, View, successor, weights_table
from tests.unit import farms

_NOW_NS = 10**12


@dataclass(frozen=True)
class Situation:
    """What a view depends on. Nodes are numbers; `unwell` has a set of them for each group of `config`."""

    config: object = field(compare=False)
    farm_toml: object
    """The path of the file of `config`, which tells revisions apart."""
    heard: frozenset
    drained: frozenset
    unwell: tuple


@cache
def _group_view(members, heard, drained, unwell):
    """Return the shipped view of one group. Unwell nodes keep their clients if no node is well."""
    nothing = View(
        Ballot(0, 0, 0), frozenset(), frozenset(), (weights_table(dict.fromkeys(members, 100)),), (NO_OWNERS,)
    )
    unavailable = unwell if heard - unwell else frozenset()
    view = successor(nothing, Ballot(7, 0, 1), heard, drained=drained, unavailable=(unavailable,))
    return view, {node: Bitmaps(own=view.share(0, node)) for node in members}


@cache
def report(situation, me):
    """Return what the engine of the node with the number `me` reports."""
    members, heard = frozenset(member.id for member in situation.config.members), situation.heard
    groups = [_group_view(members, heard, situation.drained, unwell) for unwell in situation.unwell]
    by_group = {
        name: sum((getattr(view, name) for view, _ in groups), ()) for name in ("weights", "owners", "unavailable")
    }
    has_quorum = 2 * len(heard) > len(members)
    peers = []
    for node in sorted(members):
        state = MemberState.DRAINED if node in situation.drained else MemberState.UP
        causes = tuple(
            Unavailability.NOT_WELL if node in unwell else Unavailability.NONE for unwell in situation.unwell
        )
        peers.append(
            PeerReport(node, state if node in heard else MemberState.FAILED, 0, _NOW_NS, 0, 0, (farms.FILE,), causes)
        )
    return EngineReport(
        at_ns=_NOW_NS,
        pid=1,
        boot=1,
        fingerprint="f",
        phase="serving",
        exclusive=True,
        view=replace(groups[0][0], config_id=farms.FILE, **by_group),
        started=True,
        view_since_ns=0,
        deadline_ns=_NOW_NS + 10**9 * has_quorum,
        bitmaps=tuple(bitmaps[me] for _, bitmaps in groups),
        peers=tuple(peers),
        warnings=(),
        dropped={},
    )


@cache
def status(situation, me):
    """Return the shipped status of the node with the number `me`, without what its controllers add."""
    config = replace(situation.config, me=next(member for member in situation.config.members if member.id == me))
    return farm_status(config, report(situation, me), _NOW_NS, LocalFacts((), config_id=farms.FILE))
