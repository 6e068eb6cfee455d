# SPDX-License-Identifier: Apache-2.0
"""The timeline of a story: a row for each thing that happened, and a column for the state of each node. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from farmd.base.phrases import listed
from farmd.model.runtime.events import EventType, MirrorEventType, ModuleEventType
from farmd.model.storydata import StoryCell, StoryRow
from farmd.status.stories.book import Draft, former_owners_of
from farmd.status.stories.moments import Moment

_SAME_MS = 1_500
"""If several nodes report the same within this time, it is one row."""
_MOST_ROWS = 200
_LEAD_MS = 5_000
"""How long before the story the rows begin: earlier drains and failures would hide it."""
_SILENT = ("config.", "cluster.", "filter.", "metrics.", "request.", "story.", "user.", "voters.")
"""Kinds of events that explain no failover."""
_NOT_YET = (ModuleEventType.FAILED, ModuleEventType.START_REQUESTED, ModuleEventType.PRIM_REQUESTED)
"""If a module's story begins with one of these events, the module was not running yet."""
_SERVES, _SILENCE, _UNSERVED = ("serves", "serves"), ("gone", "silent"), ("none", "serves nobody")


def timeline(
    draft: Draft, moments: Sequence[Moment], columns: Sequence[str], *, has_one_owner: bool = False
) -> list[StoryRow]:
    """Return the rows of a story's timeline in order of time, with a cell for each node in `columns`.

    `at_ms` counts from the story's beginning, so what led to it is negative.

    `has_one_owner`: the story is about a module that runs on one node at a time.
    """
    merged: list[tuple[Moment, list[str]]] = []
    for moment in moments:
        if moment.kind.startswith(_SILENT):
            continue
        # Not merged: both nodes may do the same in turn.
        is_own = has_one_owner and bool(moment.module or moment.mirror)
        same = None if is_own else next((who for earlier, who in merged[-20:] if _is_same(earlier, moment)), None)
        if same is None:
            merged.append((moment, [moment.node]))
        elif moment.node not in same:
            same.append(moment.node)
    merged = merged[-_MOST_ROWS:]
    states = _initial_owner_states(draft, moments) if has_one_owner else dict.fromkeys(columns, _SERVES)
    history = []
    for moment, _ in merged:
        states |= _owner_state_changes(draft.module, moment, states) if has_one_owner else _state_changes(moment)
        history.append(dict(states))
    first = sum(moment.at_ms < draft.began_ms - _LEAD_MS for moment, _ in merged)
    merged, history = merged[first:], history[first:]
    return [
        StoryRow(
            at_ms=moment.at_ms - draft.began_ms,
            lasts_ms=merged[i + 1][0].at_ms - moment.at_ms if i + 1 < len(merged) else 0,
            who=", ".join(who),
            what=moment.text,
            cells=[_cell(history, i, column) for column in columns],
        )
        for i, (moment, who) in enumerate(merged)
    ]


def silence(draft: Draft, moments: Sequence[Moment]) -> Moment | None:
    """Return a made-up event for the time at which a story's lost nodes were last heard; None if that is unknown.

    The time is the one that the failover measured. This also moves `draft.began_ms` back to no later than that.
    """
    since_ms = draft.began_ms - 1000
    if draft.kind == ModuleEventType.TAKES_OVER:  # The takeover may have come long after its former owner was lost.
        taken = (
            moment for moment in moments if (moment.kind, moment.module) == (ModuleEventType.TAKES_OVER, draft.module)
        )
        owners = {owner for moment in taken for owner in former_owners_of(moment)}
        failed = [moment for moment in moments if moment.kind == EventType.MEMBER_FAILED and moment.member in owners]
        if failed and not _has_recovered(draft, failed[-1], moments):
            since_ms = min(since_ms, failed[-1].at_ms - 1000)
    lost = sorted(
        {moment.member for moment in moments if moment.kind == EventType.MEMBER_FAILED and moment.at_ms >= since_ms}
    )
    for moment in moments if lost and draft.may_begin_earlier else ():
        if moment.kind == EventType.FAILOVER_DONE and moment.node not in lost and moment.at_ms >= since_ms:
            took_ms = moment.failover_ms
            draft.began_ms = min(draft.began_ms, moment.at_ms - took_ms)
            text = "is heard for the last time"
            return Moment(listed(lost), moment.at_ms - took_ms, "node.silent", text, {"members": lost})
    return None


def _has_recovered(draft: Draft, failure: Moment, moments: Sequence[Moment]) -> bool:
    """Return whether the node lost in `failure` was back, and the module served again, before `draft` began.

    The takeover then has another cause.
    """
    between = [moment for moment in moments if failure.at_ms < moment.at_ms < draft.began_ms]
    joined = [
        moment.at_ms for moment in between if (moment.kind, moment.member) == (EventType.MEMBER_JOINED, failure.member)
    ]
    shares = [
        moment.at_ms for moment in between if (moment.kind, moment.module) == (ModuleEventType.SHARE, draft.module)
    ]
    return bool(joined and shares) and joined[0] < shares[-1]


def _is_same(earlier: Moment, other: Moment) -> bool:
    """Return whether `other` reports the same as the `earlier` moment, within `_SAME_MS`."""
    return (earlier.kind, earlier.text) == (other.kind, other.text) and other.at_ms - earlier.at_ms <= _SAME_MS


def _state_changes(moment: Moment) -> dict[str, tuple[str, str]]:
    """Return the new state of each node that `moment` changes: its style in the console, and a word."""
    if moment.kind == "node.silent":
        return dict.fromkeys(moment.data["members"], _SILENCE)
    if moment.kind == EventType.MEMBER_FAILED:
        return {moment.member: _SILENCE}
    if moment.kind in (EventType.MEMBER_JOINED, EventType.LEASE_REGAINED, EventType.SHARE_TAKEN):
        return {moment.member or moment.node: _SERVES}
    if moment.kind == EventType.SHARE_GIVEN:
        return {moment.member: ("none", "no clients")}
    if moment.kind == EventType.LEASE_LOST:
        return {moment.node: _UNSERVED}
    return {}


def _initial_owner_states(draft: Draft, moments: Sequence[Moment]) -> dict[str, tuple[str, str]]:
    """Return the states of a module's owner and standby at the beginning of its story, as far as they are known.

    The result maps each node's name to its style in the console and a word.
    """
    node = draft.nodes[0]
    if draft.kind != ModuleEventType.TAKES_OVER:
        return {} if draft.kind in _NOT_YET else {node: _SERVES}
    lost = [
        moment.member for moment in moments if moment.kind == EventType.MEMBER_FAILED and moment.at_ms >= draft.began_ms
    ]
    other_nodes = [moment.node for moment in moments if moment.module == draft.module and moment.node != node]
    return dict.fromkeys([*lost, *other_nodes][:1], _SERVES) | {node: ("ready", "ready")}


def _owner_state_changes(
    module: str, moment: Moment, states: Mapping[str, tuple[str, str]]
) -> dict[str, tuple[str, str]]:
    """Return the new state of each node that `moment` changes, for a `module` that runs on one node at a time.

    `states` are the nodes' states before. A state is a style in the console and a word.
    """
    if moment.kind in ("node.silent", EventType.MEMBER_FAILED):
        return _state_changes(moment)
    if moment.kind == EventType.MEMBER_JOINED:
        return {moment.member: ("none", "")}
    if moment.kind == EventType.LEASE_LOST and states.get(moment.node) == _SERVES:
        return {moment.node: _UNSERVED}
    if moment.kind == EventType.LEASE_REGAINED and states.get(moment.node) == _UNSERVED:
        return {moment.node: _SERVES}
    if moment.kind == MirrorEventType.SECONDARY and moment.mirror == module:
        return {moment.node: ("ready", "ready")}
    if moment.kind == ModuleEventType.TAKES_OVER and moment.module == module:
        return {moment.node: ("busy", "starts")}
    if moment.kind == ModuleEventType.SHARE and moment.module == module:
        return {moment.node: _SERVES if moment.serves else ("none", "no clients")}
    return {}


def _cell(history: Sequence[dict[str, tuple[str, str]]], row: int, column: str) -> StoryCell | None:
    """Return the timeline's cell that begins at `row` for the node `column`, or None if a cell from above goes on
    there.

    `history` has all nodes' states for each row.
    """
    state = history[row].get(column, ("none", ""))
    if row and history[row - 1].get(column, ("none", "")) == state:
        return None
    end = next((i for i in range(row, len(history)) if history[i].get(column, ("none", "")) != state), len(history))
    return StoryCell(state=state[0], word=state[1], rows=end - row)
