# SPDX-License-Identifier: Apache-2.0
"""The findings of `status` about the voters: who votes now, and why that is not yet what farm.toml wants. Pure.

The voters change only when every live member has the new voter set on its disk. Until then the farm depends on the old
ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from farmd.base.findings.catalogue.members import (
    NO_SPARE_VOTE,
    NO_SPARE_VOTE_FOR_MIRROR,
    NO_TIEBREAKER,
    NO_TIEBREAKER_WITHOUT_GATEWAY,
    ONE_VOTER,
    ONE_VOTER_OF_TWO,
    TWO_VOTERS,
    VOTERS_CHANGING,
    VOTERS_CHANGING_AWAY,
    VOTERS_CHANGING_UNWRITTEN,
)
from farmd.base.findings.finding import Finding
from farmd.base.phrases import listed
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import has_tiebreaker
from farmd.config.farm.values import Delivery, FarmConfig, Profile
from farmd.model.cluster.nodes import SILENT, MemberState, NodeId
from farmd.model.cluster.view import NO_BALLOT, NO_VOTER_SET, VoterSet

_USUAL_NS = 5_000_000_000
"""A change of the voters may take so long, because each farmd starts again before it writes the voter set."""


def voter_set_in_force(config: FarmConfig, report: EngineReport) -> VoterSet:
    """Return the voter set that is in force. If the cluster has never started, it has the voters of farm.toml."""
    voter_set = report.voters.voter_set
    is_known = voter_set != NO_VOTER_SET and (voter_set.since > NO_BALLOT or report.view is not None)
    return voter_set if is_known else VoterSet(NO_BALLOT, (config.voters,))


def voter_change(config: FarmConfig, report: EngineReport) -> Finding | None:
    """Return the finding that the voters of farm.toml are not in force yet, with its cause; None if they are.

    It is only a warning if the cause is that half of those voters or more are away: `status` reports each of them.
    """
    voter_set = voter_set_in_force(config, report)
    if voter_set.lists == (config.voters,):
        return None
    sets = [listed(_names(config, voters)) for voters in voter_set.lists]
    needs = sets[0] if len(sets) == 1 else f"each of {len(sets)} sets of voters ({'; '.join(sets)})"
    away = config.voters & {peer.id for peer in report.peers if peer.state in SILENT}
    if report.voters.late:
        # Only that server knows why: its disk may be full, but its farmd may also be slow to start.
        return VOTERS_CHANGING_UNWRITTEN(needs=needs, late=_names(config, report.voters.late))
    if 2 * len(away) >= len(config.voters):
        return VOTERS_CHANGING_AWAY(needs=needs, away=_names(config, away))
    return VOTERS_CHANGING(needs=needs)


def is_overdue(report: EngineReport, now_ns: int) -> bool:
    """Return whether a pending change of the voters has taken longer than usual at `now_ns`."""
    since_ns = report.voters.differs_since_ns
    return since_ns is not None and now_ns - since_ns >= _USUAL_NS


def _names(config: FarmConfig, nodes: Iterable[NodeId]) -> list[str]:
    """Return the names of the ids `nodes` in order of id; a removed node is named by its id."""
    names = {member.id: member.name for member in config.members}
    return [names.get(node, f"the former node number {node}") for node in sorted(nodes)]


def no_vote_to_spare(config: FarmConfig, report: EngineReport) -> Iterator[Finding]:
    """Yield a finding if some voters were never heard or have left, so that the cluster cannot lose another.

    With a mirror module it is an error, like all else that prevents a failover. Other farms get a warning. If they
    have three voters, it names only one that has left, because a clean shutdown looks harmless.
    """
    voter_set, states = voter_set_in_force(config, report), {peer.id: peer.state for peer in report.peers}
    heard = {node for node, state in states.items() if state not in SILENT}
    voters = [member for member in config.members if member.id in voter_set.voters]
    named = (MemberState.LEFT, MemberState.UNSEEN) if len(voters) > 3 or config.has_database else (MemberState.LEFT,)
    away = [voter.name for voter in voters if states.get(voter.id, MemberState.UNSEEN) in named]
    if (
        len(voters) > 2
        and away
        and voter_set.quorum(heard)
        and not all(voter_set.quorum(heard - {node}) for node in heard)
    ):
        yield (NO_SPARE_VOTE_FOR_MIRROR if config.has_database else NO_SPARE_VOTE)(away=away)


def too_few_votes(config: FarmConfig) -> Finding | None:
    """Return a warning if farm.toml lets the failure of one voter stop the other nodes; else None.

    Two voters are not a majority without each other. A store can be the tiebreaker only in a farm of two servers.
    """
    if len(config.members) == 1 or len(config.voters) > 2 or config.profile is Profile.AVAILABLE:
        return None
    voters, others = (
        _names(config, config.voters),
        [member.name for member in config.members if member.id not in config.voters],
    )
    if len(config.voters) == 1:
        return (ONE_VOTER_OF_TWO if len(others) == 1 else ONE_VOTER)(voters=voters)
    if others:
        return TWO_VOTERS(voters=voters, other=others[0])
    if has_tiebreaker(config):
        return None
    # A provider's gateway answers on both sides of a partition, so it decides nothing.
    return (NO_TIEBREAKER_WITHOUT_GATEWAY if config.delivery is Delivery.EXTERNAL else NO_TIEBREAKER)()
