# SPDX-License-Identifier: Apache-2.0
"""What `status` says of the voters: who votes now, and why that is not yet what farm.toml wants. Pure.

The voters change only when every live member has the new roll on its disk. Until then the farm depends on the old ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from farmd.base.phrases import listed
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import has_third_vote
from farmd.config.farm.values import FarmConfig, Profile
from farmd.model.answers import ProblemData
from farmd.model.nodes import SILENT, MemberState, NodeId
from farmd.model.view import NO_BALLOT, NO_ROLL, Roll

_USUAL_NS = 5_000_000_000
"""A change of the voters may take so long, because each farmd starts again before it writes the roll."""


def roll_in_force(config: FarmConfig, report: EngineReport) -> Roll:
    """The roll of the present voters. If the farm has never begun, it has the voters of farm.toml."""
    roll = report.voters.roll
    is_known = roll != NO_ROLL and (roll.since > NO_BALLOT or report.view is not None)
    return roll if is_known else Roll(NO_BALLOT, (config.voters,))


def voter_change(config: FarmConfig, report: EngineReport) -> ProblemData | None:
    """The problem that the voters of farm.toml are not in force, with its cause; None if they are in force.

    It is only a warning if the cause is that half of those voters or more are away: `status` reports each of them.
    """
    roll = roll_in_force(config, report)
    if roll.lists == (config.voters,):
        return None
    needs = " and of ".join(f"({_names(config, voters)})" for voters in roll.lists)
    text = f"the voters of farm.toml are not in force: the farm still needs a majority of {needs}"
    away = config.voters & {peer.id for peer in report.peers if peer.state in SILENT}
    if report.voters.late:
        # Only that server knows why: its disk may be full, but its farmd may also be slow to start.
        names = _names(config, report.voters.late)
        text += f", because the new list has not been written on {names}"
        step = f"Fix what `farmctl status` and `farmctl events` say on {names}. Switch no server off until then"
    elif 2 * len(away) >= len(config.voters):
        return ProblemData(severity="warning", text=text, next_step=f"Bring {_names(config, away)} back")
    else:
        step = "If this lasts, see `farmctl status` on each server. Switch no server off until it has ended"
    return ProblemData(severity="error", text=text, next_step=step)


def is_overdue(report: EngineReport, now_ns: int) -> bool:
    """Whether the change of the voters has taken longer than usual."""
    since_ns = report.voters.differs_since_ns
    return since_ns is not None and now_ns - since_ns >= _USUAL_NS


def _names(config: FarmConfig, nodes: Iterable[NodeId]) -> str:
    names = {member.id: member.name for member in config.members}
    return listed([names.get(node, f"the former member number {node}") for node in sorted(nodes)])


def no_vote_to_spare(config: FarmConfig, report: EngineReport) -> Iterator[ProblemData]:
    """A problem if some voters were never heard or have left, and so the farm cannot lose another voter.

    With a mirror module it is an error, like all else that prevents a failover. Other farms get a warning. If they
    have three voters, it names only one that has left, because a clean shutdown looks harmless.
    """
    roll, states = roll_in_force(config, report), {peer.id: peer.state for peer in report.peers}
    heard = {node for node, state in states.items() if state not in SILENT}
    voters = [member for member in config.members if member.id in roll.voters]
    named = (MemberState.LEFT, MemberState.UNSEEN) if len(voters) > 3 or config.has_database else (MemberState.LEFT,)
    away = [one.name for one in voters if states.get(one.id, MemberState.UNSEEN) in named]
    if len(voters) > 2 and away and roll.quorum(heard) and not all(roll.quorum(heard - {one}) for one in heard):
        yield ProblemData(
            severity="error" if config.has_database else "warning",
            text=f"the farm lacks the vote of {listed(away)}: if one more voter fails, all servers stop serving",
            next_step="Start the missing servers, or run `farmctl ready NODE` for one that has left. "
            "`farmctl remove NODE` takes out a member that does not exist",
        )


def too_few_votes(config: FarmConfig) -> ProblemData | None:
    """A warning if farm.toml lets the failure of one voter stop the other servers.

    Two voters are not a majority without each other. A store can be the third vote only in a farm of two servers.
    """
    if len(config.members) == 1 or len(config.voters) > 2 or config.profile is Profile.AVAILABLE:
        return None
    voters, others = _names(config, config.voters), [one.name for one in config.members if one.id not in config.voters]
    if len(config.voters) == 1:
        text = f"{voters} is the only voter: if it fails, all servers stop serving"
        step = "Name at least three servers in `voters` in farm.toml, and run `farmctl apply`"
        if len(others) == 1:
            step = "Take `voters` out of farm.toml, and run `farmctl apply`. Then see `farmctl third-vote`"
    elif others:
        text = f"only {voters} vote: if one of them fails, all servers stop serving"
        step = f"Add a third server, such as {others[0]}, to `voters` in farm.toml, and run `farmctl apply`"
    elif has_third_vote(config):
        return None
    else:
        text = "the two servers have no third vote: if one server fails, the other server stops serving, too"
        step = (
            "Choose a store for that with `farmctl third-vote`, or let a third server join. Or set `gateway` and "
            '`profile = "available"` in farm.toml, at the risk that both serve when they lose contact'
        )
    return ProblemData(severity="warning", text=text, next_step=step, order="voters" if others else "third-vote")
