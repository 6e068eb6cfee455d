# SPDX-License-Identifier: Apache-2.0
"""Makes one sentence of what all nodes did: first the cause, then what clients noticed. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, replace

from farmd.base.phrases import listed, some_of
from farmd.model.runtime.events import EventType, ModuleEventType
from farmd.model.storydata import StoryData, completed_story, text_of, with_sentences
from farmd.status.stories.book import (
    FAILURES,
    FORMER_OWNERS,
    LEAVES,
    LONGEST_MS,
    MIRROR_ENDS,
    ON_PURPOSE,
    UNCHECKED,
    UNSERVED_MS,
    Draft,
)
from farmd.status.stories.downtime import (
    is_noticed_late,
    left_before_asked,
    mirror_end,
    outage,
    repeated_failures,
    silent_since,
)
from farmd.status.stories.former_events import former_owners, waits_for_module
from farmd.status.stories.moments import Moment, span
from farmd.status.stories.replicas import accepted_loss, has_caught_up, why_refused

Sentences = tuple[str, ...]
"""Each without its full stop."""


@dataclass(frozen=True, slots=True)
class PlannedDeparture:
    """A node gave its clients away as planned. Only when it is back can it report that it was rebooted."""

    node: str
    was_rebooted: bool

    @property
    def cause(self) -> str:
        """The clause that gives this departure as a story's cause, such as "node2 was rebooted"."""
        return f"{self.node} was rebooted" if self.was_rebooted else f"{self.node} gave its clients away"


@dataclass(frozen=True, slots=True)
class StoryText:
    """The text of a story, with its cause and the clients' wait."""

    cause: str
    lasting: Sentences
    waited_ms: int | None = None
    """How long clients were without an answer, as far as it is known."""
    budget: tuple[tuple[int, str], ...] = ()
    """The phases of that wait, each as (ms, description)."""
    needs_help: bool = False
    """Whether a person has to do something."""
    is_commanded: bool = False
    """A person's command on another node began it, or a drain."""
    present: Sentences = ()
    """The sentences that follow `lasting`, and are true only now."""
    departure: PlannedDeparture | None = None
    """If that is the cause."""

    @property
    def text(self) -> str:
        """All sentences of the story as one text."""
        return text_of((*self.lasting, *self.present))


def compose(draft: Draft, moments: Sequence[Moment], down: Sequence[str] = ()) -> StoryText:
    """Write the text of the story `draft` from `moments`, the events of all nodes in order of time.

    `down` are the services that no node serves.
    """
    if draft.kind == EventType.SHARE_ADJUSTED:
        return _lowered_share_story(draft, moments)
    if draft.module:
        story = (
            _takeover_story(draft, moments)
            if draft.kind == ModuleEventType.TAKES_OVER
            else _module_story(draft, moments, down)
        )
        more = accepted_loss(draft, moments) + (() if draft.ordered else repeated_failures(draft, moments))
        if story.present:
            return replace(story, present=story.present + more)
        return replace(story, lasting=story.lasting + more)
    # The events of a node that was removed since have no name any more.
    if EventType.MEMBER_FAILED in (draft.kind, *(moment.kind for moment in moments if moment.member in draft.nodes)):
        return _lost_nodes_story(draft, moments, down)
    return _host_story(draft, moments, down)


def codes_of(draft: Draft, moments: Sequence[Moment]) -> list[str]:
    """Return the codes of the findings that the story's events report, each once, in order of time."""
    events = (
        moment
        for moment in moments
        if moment.at_ms >= draft.began_ms and (moment.module or moment.mirror) in ("", draft.module)
    )
    return list(dict.fromkeys(str(moment.data["code"]) for moment in events if "code" in moment.data))


def news(draft: Draft, story: StoryData) -> StoryData | None:
    """Return `story` with only the sentences that are not in `draft.known`; None if people know all of them.

    If its first sentence is new, the whole story is returned.
    """
    if story["sentences"][0] not in draft.known:
        return story
    if not (new := [sentence for sentence in story["sentences"] if sentence not in draft.known]):
        return None
    about = f"{draft.module} on {draft.nodes[0]}" if draft.module else listed(draft.nodes)
    lasting = sum(sentence not in draft.known for sentence in story["sentences"][: story["lasting"]])
    new[0] = f"{about}: {new[0]}"
    return with_sentences(story, new[:lasting], new[lasting:])


def after_start(story: StoryData, author: str) -> StoryData:
    """Return a `story` from before the last start of the server `author`, marked as over.

    Its sentences about the present are dropped. One that says that it was before that start is added, unless the story
    is about that reboot.
    """
    story = completed_story(story)
    is_said = story["was_rebooted"] and story["departed"] == author
    end = [] if is_said else [f"That was before {author} last started"]
    return with_sentences({**story, "is_over": True}, story["sentences"][: story["lasting"]] + end)


# -- a module ---------------------------------------------------------------------------------------------------------

_OUTCOMES = {
    ModuleEventType.GAVE_UP: "was left stopped after too many failures",
    ModuleEventType.STOPPED: "was stopped",
    ModuleEventType.LEFT_ILL: "is left running, after too many failures",
    ModuleEventType.FAILED: "could not start",
    ModuleEventType.HANDS_OVER: "was handed over to its other node",
    ModuleEventType.WAIT: "was stopped and waits",
    ModuleEventType.STOPSTART: "was stopped and started again",
    ModuleEventType.RESTART: "was restarted",
    ModuleEventType.SHARE: "gave its clients away",
}
"""The words for each thing that can happen to a module, the gravest first."""
_COMMANDED = {
    ModuleEventType.START_REQUESTED: "started",
    ModuleEventType.STOP_REQUESTED: "stopped",
    ModuleEventType.RESTART_REQUESTED: "restarted",
    ModuleEventType.STOPSTART_REQUESTED: "stopped and started again",
    ModuleEventType.FORCESTOP_REQUESTED: "ended by force",
    ModuleEventType.SWAP_REQUESTED: "handed over to its other node",
    ModuleEventType.PRIM_REQUESTED: "made primary",
    ModuleEventType.TRIAL_REQUESTED: "tried on a clone of its replica",
    ModuleEventType.ROLL_REQUESTED: "taken out of service for an update",
}
_GIVEN_UP = (ModuleEventType.STOP_REQUESTED, ModuleEventType.FORCESTOP_REQUESTED)
_CLOCKS_MS = 100
"""How much the clocks of two nodes may still differ."""
_TAKEN_MS = 5_000
"""Other nodes take a node's clients much sooner than this. A later move belongs to another story."""
_LEAVING = (ModuleEventType.SHARE, EventType.SERVICE_LOST)
"""After these events nobody answers a module's clients on its node."""
_MISSED, _FOUND = (EventType.SERVICE_LOST, EventType.SERVICE_SILENT), (EventType.SERVICE_BACK, EventType.SERVICE_HEARD)
_BACK = (*_FOUND, ModuleEventType.SHARE, EventType.SHARE_TAKEN)
"""After these events the node answers the module's clients again, or gets them whether it can serve them or not."""
_FOR_GOOD = (ModuleEventType.GAVE_UP, ModuleEventType.STOPPED, ModuleEventType.FAILED)


def _module_story(draft: Draft, moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    """Write the story of a module that failed or got a command on its node: the cause, the outcome, and the wait.

    `moments` are all nodes' events, and `down` are the services that no node serves.
    """
    node = draft.nodes[0]
    own = draft.own_events(moments)
    kinds = {moment.kind for moment in own}
    subject = f"{draft.module} on {node}"
    if draft.ordered:
        done = next((words for kind, words in _COMMANDED.items() if kind in kinds), "changed")
        by = next((str(moment.data["by"]) for moment in own if "by" in moment.data), "somebody")
        waited_ms = _handover_gap_ms(draft, moments) if ModuleEventType.SWAP_REQUESTED in kinds else None
        waited = (f"Clients waited {span(waited_ms)}",) if waited_ms else ()
        return StoryText(f"{by} ordered it", (f"{subject} was {done}, because {by} ordered it", *waited), waited_ms)
    if draft.kind == ModuleEventType.SWAP_REQUESTED and own and own[0].cause:
        return _asked_handover_story(draft, own[0], moments)
    broken = mirror_end(draft, draft.began_ms, moments)
    cause = _cause(own, moments) if broken is None else broken.cause
    departure = None
    # A single instance hands nothing over: it stops, and another node finds it missing.
    has_stopped = draft.kind == ModuleEventType.SHARE and any(moment.data.get(ON_PURPOSE) for moment in own[:1])
    left = _departure(draft, moments, {node}) if ModuleEventType.HANDS_OVER in kinds or has_stopped else None
    if left and left.was_rebooted:
        departure, cause = left, left.cause  # Its server was drained to be shut down.
    elif left and has_stopped:
        cause = "its node is drained"
    verb = next((words for kind, words in _OUTCOMES.items() if kind in kinds), "had no clients")
    moved, waited_ms = _served_elsewhere(draft, moments, {draft.module}.difference(down))
    share = next((moment for moment in reversed(own) if moment.kind == ModuleEventType.SHARE), None)
    story = StoryText(cause, (f"{subject} {verb}, because {cause}", *moved), waited_ms, departure=departure)
    story = replace(story, is_commanded=broken is None and _is_only_drained(left, own))
    if share is not None and share.serves:
        lasted = outage(share.at_ms - draft.began_ms, is_longer=is_noticed_late(broken))
        return _ending(story, f"It was healthy again after {lasted}")
    if draft.module in down and ModuleEventType.HANDS_OVER not in kinds:  # That takeover may be under way.
        story = _ending(story, f"Nobody served {draft.module} afterwards")
    if kinds & set(_FOR_GOOD):
        return _ending(story, f"Fix that, then run `farmctl module start {draft.module}`", needs_help=True)
    if ModuleEventType.HANDS_OVER in kinds or story.is_commanded:
        return story
    if ModuleEventType.WAIT in kinds:
        return _ending(story, "It starts by itself when that is fixed", needs_help=True)
    if has_caught_up(draft, moments):
        return _ending(story, "Its replica is up to date again")
    return _unfinished(story, f"It is not healthy yet: see `farmctl status {draft.module}`")


def _ending(story: StoryText, sentence: str, *, needs_help: bool = False) -> StoryText:
    """Return `story` with `sentence` appended as its lasting end, and with `needs_help` set as given."""
    return replace(story, lasting=(*story.lasting, sentence), needs_help=needs_help)


def _unfinished(story: StoryText, present: str) -> StoryText:
    """Return `story` with the sentence `present`, which is true only now, and marked as needing help."""
    return replace(story, present=(present,), needs_help=True)


def _asked_handover_story(draft: Draft, request: Moment, moments: Sequence[Moment]) -> StoryText:
    """Write the story of a primary that had dropped out of the cluster, and so was asked to hand its module over.

    `request` is that event. Clients waited before it.
    """
    since_ms = silent_since(draft, moments)
    cause = (since_ms is not None and _self_reported_cause(replace(draft, began_ms=since_ms), moments)) or request.cause
    text = f"{draft.module} on {request.node} was {_COMMANDED[ModuleEventType.SWAP_REQUESTED]}, because {cause}"
    shares = _shares(draft, moments)
    served = next((moment for moment in shares if moment.at_ms > request.at_ms and moment.serves), None)
    if served is None:
        return StoryText(cause, (text,))
    waited_ms = served.at_ms - (request.at_ms if since_ms is None else since_ms)
    return StoryText(cause, (text, f"Clients waited {outage(waited_ms, is_longer=since_ms is None)}"), waited_ms)


def _shares(draft: Draft, moments: Sequence[Moment]) -> list[Moment]:
    """Return the events at which any node began or ceased to serve the story's module."""
    return [moment for moment in moments if (moment.kind, moment.module) == (ModuleEventType.SHARE, draft.module)]


def _handover_gap_ms(draft: Draft, moments: Sequence[Moment]) -> int | None:
    """Return for how many ms nobody served the module while it moved to its other node; None if it has not moved."""
    shares = _shares(draft, moments)
    left_ms = next(
        (moment.at_ms for moment in shares if moment.node in draft.nodes and moment.at_ms >= draft.began_ms), None
    )
    if left_ms is None:
        return None
    return next(
        (moment.at_ms - left_ms for moment in shares if moment.node not in draft.nodes and moment.at_ms > left_ms), None
    )


def _cause(own: Sequence[Moment], moments: Sequence[Moment]) -> str:
    """Return why a module was stopped for good, or else why it first failed. `own` are its events on its node.

    If it waited for another module, that module's cause is found among all `moments` and added in brackets.
    """
    first = _gravest([moment for moment in own if moment.cause and not moment.serves])
    if first is None:
        return own[0].text if own else "something changed"
    others = [moment for moment in moments if moment.node == first.node and moment.cause and moment.module]
    other = _gravest([moment for moment in others if _needs(first, moment.module)])
    return first.cause if other is None else f"{first.cause} ({other.cause})"


def _needs(event: Moment, module: str) -> bool:
    """Return whether `event` says that its module was waiting for the other `module`."""
    return module in event.data["needs"] if "needs" in event.data else waits_for_module(event.cause, module)


def _gravest(causes: Sequence[Moment]) -> Moment | None:
    """Return the event that explains most: the last final stop, else the first restart, else the first failed check.

    Returns None if `causes` is empty.
    """
    ends = [moment for moment in causes if moment.kind in _FOR_GOOD]
    acts = [moment for moment in causes if moment.kind != ModuleEventType.SHARE]
    return next(iter([*ends[-1:], *acts, *causes]), None)


def _served_elsewhere(draft: Draft, moments: Sequence[Moment], groups: Collection[str]) -> tuple[Sentences, int | None]:
    """Return a sentence on which other nodes took over the clients of `groups`, and after how many ms.

    Returns no sentence and None if no other node served them.
    """
    node, left_ms = draft.nodes[0], draft.began_ms
    of_groups = [moment for moment in moments if moment.data.get("group", moment.module) in groups]
    about = [moment for moment in of_groups if (moment.member or moment.node) == node]
    losses = [
        moment
        for moment in of_groups
        if moment.kind in _LEAVING and not moment.serves and moment.at_ms >= draft.began_ms
    ]
    for i, event in enumerate(about):
        if event.kind in _LEAVING and not event.serves:
            left_ms = max(event.at_ms, draft.began_ms)
        elif event.kind == EventType.SHARE_GIVEN:
            waited_ms = event.at_ms - left_ms
            # If the node gets its clients back before it is healthy, the other nodes could not serve them either.
            ends = next((later for later in about[i:] if later.kind in _BACK and later.data.get("serves", True)), None)
            is_served = ends is None or ends.kind != EventType.SHARE_TAKEN
            # A fault that hits all nodes is noticed by one of them first.
            until_ms = min(event.at_ms + _TAKEN_MS, ends.at_ms if ends else math.inf)
            is_served &= not {loss.node for loss in losses if loss.at_ms < until_ms}.issuperset(event.data["to"])
            if is_served and -_CLOCKS_MS < waited_ms < _TAKEN_MS:  # Else that was another story.
                return (f"{listed(event.data['to'])} served its clients after {span(waited_ms)}",), max(waited_ms, 0)
    return (), None


def _takeover_story(draft: Draft, moments: Sequence[Moment]) -> StoryText:
    """Write the story of a module that moved to the story's node: why its last node lost it, and the clients' wait."""
    node = draft.nodes[0]
    own = draft.own_events(moments)
    served = next((moment for moment in own if moment.kind == ModuleEventType.SHARE and moment.serves), None)
    refusal = next((moment for moment in own if moment.kind == ModuleEventType.REFUSED), None)
    if served is None and refusal is not None and (refused := why_refused(refusal)):
        story = StoryText(refused, (f"{node} could not take {draft.module} over, because {refused}",), needs_help=True)
        return _ending(story, "It is up to date again") if has_caught_up(draft, moments) else story
    since_ms = _unserved_since(draft, moments)
    before = [moment for moment in moments if since_ms - 10_000 <= moment.at_ms <= draft.began_ms]
    lost = tuple(
        {
            moment.member: None
            for moment in moments
            if moment.kind == EventType.MEMBER_FAILED and moment.at_ms >= draft.began_ms
        }
    )
    elsewhere = [moment for moment in before if draft.module in (moment.module, moment.mirror) and moment.node != node]
    commands = [moment for moment in elsewhere if moment.kind in _GIVEN_UP and not lost]
    broken = next(
        (moment for moment in reversed(elsewhere) if moment.kind in (*_FOR_GOOD, *MIRROR_ENDS) and moment.cause), None
    )
    if broken is not None and broken.kind in MIRROR_ENDS:  # farmd ends an agent that hangs: the hang is the cause.
        broken = mirror_end(replace(draft, nodes=(broken.node,)), broken.at_ms, before)
    led_ms, starts = _last_led(own), _starts_since_served(draft, moments)
    is_longer, departure = not lost and is_noticed_late(broken), None
    if lost:
        cause = _why_lost(replace(draft, nodes=lost), moments)
    elif node in starts and led_ms is None:  # Whatever ended the last primary, this node was down or new meanwhile.
        return _cold_start(draft, starts, served)
    elif commands:
        cause = f"{commands[-1].data.get('by', 'somebody')} ordered it"
    elif broken is not None:
        cause = f"{broken.node} gave it up: {broken.cause}"
    else:
        stated_cause = next((moment.cause for moment in own if moment.cause), "its node gave it up")
        owners = next(
            (moment.data[FORMER_OWNERS] for moment in own if FORMER_OWNERS in moment.data), former_owners(stated_cause)
        )
        departure = _departure(draft, moments, {*owners, *(moment.node for moment in elsewhere)})
        cause = stated_cause if departure is None else departure.cause
        if led_ms is not None and since_ms >= draft.began_ms:  # No farmd has reported when the last primary ended.
            since_ms, is_longer = min(since_ms, led_ms, *left_before_asked(draft, moments, owners)), True
    text = f"{draft.module} moved to {node}, because {cause}"
    is_drained = _is_only_drained(departure, own)
    if served is None:
        return replace(_not_served_yet(draft, cause), departure=departure, is_commanded=is_drained)
    waited_ms = served.at_ms - since_ms
    is_longer |= bool(served.data.get(UNCHECKED))
    lasting = (text, f"Clients waited {outage(waited_ms, is_longer=is_longer)}")
    return StoryText(
        cause,
        lasting,
        waited_ms,
        _phases(since_ms, own),
        is_commanded=bool(commands) or is_drained,
        departure=departure,
    )


def _not_served_yet(draft: Draft, cause: str) -> StoryText:
    """Write the story of a takeover that began because of `cause`, but whose module does not serve yet."""
    text = f"{draft.nodes[0]} began to take {draft.module} over, because {cause}"
    present = f"It does not serve there yet: see `farmctl status {draft.module}`"
    return _unfinished(StoryText(cause, (text,)), present)


def _starts_since_served(draft: Draft, moments: Sequence[Moment]) -> dict[str, int]:
    """Return when each server was switched on, for those switched on since the module was last known to be served."""
    shares = _shares(draft, moments)
    left_ms = max((moment.at_ms for moment in shares if moment.at_ms < draft.began_ms), default=0)
    return {moment.node: moment.at_ms for moment in moments if moment.kind == "server.young" and moment.at_ms > left_ms}


def _unserved_since(draft: Draft, moments: Sequence[Moment]) -> int:
    """Return the time in ms at which a taken-over module's last node stopped serving it.

    That may be long before another node begins to take over. If no event in `moments` says so, it is the beginning of
    the story `draft`.
    """
    since_ms = draft.began_ms
    for moment in reversed(moments):
        if (moment.kind, moment.module) == (ModuleEventType.SHARE, draft.module) and moment.at_ms < draft.began_ms:
            if moment.serves:
                break
            if moment.node not in draft.nodes:
                since_ms = moment.at_ms
    return since_ms


def _last_led(own: Sequence[Moment]) -> int | None:
    """Return when the node that takes over last saw a primary, by its events `own`; None if it has seen none."""
    return next((moment.at_ms - int(moment.data[UNSERVED_MS]) for moment in own if UNSERVED_MS in moment.data), None)


def _cold_start(draft: Draft, starts: Mapping[str, int], served: Moment | None) -> StoryText:
    """Write the story of a module that was started after its own node had been down, for an unknown time.

    `starts` says when each server was switched on again. `served` is the event at which the module served.
    """
    cause = f"{listed(sorted(starts))} had lost power or {'were' if len(starts) > 1 else 'was'} rebooted"
    text = f"{draft.module} was started on {draft.nodes[0]}, because {cause}"
    if served is None:
        return _not_served_yet(draft, cause)
    waited_ms = served.at_ms - min(starts.values())
    return StoryText(cause, (text, f"Clients waited at least {span(waited_ms)}"), waited_ms)


def _departure(draft: Draft, moments: Sequence[Moment], owners: Container[str]) -> PlannedDeparture | None:
    """Return which of a module's former `owners` was drained or left as planned, and whether it then rebooted.

    Return None if `moments` show no such departure.
    """
    left = next((moment.member for moment in moments if moment.kind in LEAVES and moment.member in owners), "")
    starts = (moment.at_ms for moment in moments if (moment.node, moment.kind) == (left, "server.started"))
    return PlannedDeparture(left, any(at_ms - draft.began_ms < LONGEST_MS for at_ms in starts)) if left else None


def _is_only_drained(departure: PlannedDeparture | None, own: Sequence[Moment]) -> bool:
    """Return whether a module has moved for a drain, and has not failed on the way, by its events `own`."""
    moves = (ModuleEventType.HANDS_OVER, ModuleEventType.TAKES_OVER)
    kinds = {moment.kind for moment in own if moment.kind.startswith("module.")}.difference(moves)
    has_failed = not kinds.isdisjoint((*FAILURES, ModuleEventType.REFUSED))
    return departure is not None and not departure.was_rebooted and not has_failed


def _phases(since_ms: int, own: Sequence[Moment]) -> tuple[tuple[int, str], ...]:
    """Split the time of a takeover since `since_ms` into its phases, each as (ms, description), by the events `own`."""
    ends = (
        (
            next((moment for moment in own if moment.kind == ModuleEventType.TAKES_OVER), None),
            "Make sure that nobody else runs it",
        ),
        (next((moment for moment in own if moment.kind == ModuleEventType.STATE), None), "Start it"),
        (next((moment for moment in own if moment.kind == ModuleEventType.SHARE), None), "Check that it is healthy"),
    )
    phases, before_ms = [], since_ms
    for end, words in ends:
        if end is not None:
            phases.append((end.at_ms - before_ms, words))
            before_ms = end.at_ms
    return tuple(phases)


# -- nodes that were lost ---------------------------------------------------------------------------------------------

_PHASES = {
    "detect_ns": "Make sure that it is gone",
    "agree_ns": "Agree on who takes over",
    "program_ns": "Let the clients in",
}


def _lost_nodes_story(draft: Draft, moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    """Write the story of lost nodes: why they were lost, who took their clients and how soon, and what is `down`."""
    others = [moment for moment in moments if moment.node not in draft.nodes and moment.at_ms >= draft.began_ms - 1000]
    done = [moment for moment in others if moment.kind == EventType.FAILOVER_DONE]
    failed = [moment for moment in others if moment.kind == EventType.MEMBER_FAILED and moment.member in draft.nodes]
    cut_connections = sum({moment.member: int(moment.data.get("connections") or 0) for moment in failed}.values())
    waiting_clients = sum(
        int(moment.data.get("clients", 0)) for moment in others if moment.kind == EventType.CLIENTS_ANSWERED
    )
    cause = _why_lost(draft, moments)
    author = draft.ident.rpartition("-")[0]
    if author in draft.nodes and any(
        (moment.node, moment.kind) == (author, EventType.LEASE_LOST) for moment in moments
    ):
        down = ()  # A node that was cut off could not see who served.
    # A takeover that is under way has a story of its own, which says how it ends.
    last = {
        moment.module: moment.kind
        for moment in others
        if moment.kind in (ModuleEventType.TAKES_OVER, ModuleEventType.REFUSED)
    }
    moving = [name for name in down if last.get(name) == ModuleEventType.TAKES_OVER]
    dead = [name for name in down if name not in moving]
    first = f"{cause}, and nobody served {listed(dead)} afterwards" if dead else cause
    pending = (f"Another node began to take {listed(moving)} over",) if moving else ()
    if not done:  # The node that took the clients over may not have reported yet.
        return StoryText(cause, (first, *pending), needs_help=bool(dead))
    slowest = max(done, key=lambda moment: moment.failover_ms)
    budget = tuple((round(int(slowest.data[name]) / 1e6), words) for name, words in _PHASES.items())
    waited_ms = sum(ms for ms, _ in budget)
    takers = listed(sorted({moment.node for moment in done if not moment.data.get("drained")}) or ["other nodes"])
    if down:
        rest = f"Any other service went to {takers} after {span(waited_ms)}"
        return StoryText(cause, (first, *pending, rest), needs_help=bool(dead))
    clients = "its clients" if len(draft.nodes) == 1 else "their clients"
    sentences = [f"{cause}, so {takers} took {clients} over after {span(waited_ms)}"]
    if cut_connections:
        # The lost nodes counted their connections up to 5 s before their end, so the number is not exact.
        sentences.append(
            f"About {cut_connections} connections had to be reopened"
            if cut_connections > 1
            else "1 connection had to be reopened"
        )
    if _were_unfit(draft, moments):  # The time counts from the node's report, not from the fault.
        sentences.append("Clients may have waited for some seconds before, until the fault was noticed")
    elif waiting_clients:
        sentences.append(f"{waiting_clients} new client{'s' * (waiting_clients > 1)} waited up to {span(waited_ms)}")
    return StoryText(cause, tuple(sentences), waited_ms, budget)


def _were_unfit(draft: Draft, moments: Sequence[Moment]) -> bool:
    """Return whether one of the story's nodes was dropped from the view because clients could not reach it."""
    return any(
        moment.kind == EventType.MEMBER_FAILED and moment.member in draft.nodes and moment.data.get("unfit")
        for moment in moments
    )


def _why_lost(draft: Draft, moments: Sequence[Moment]) -> str:
    """Return the clause on why the story's nodes were lost: by their own events, or else that they fell silent."""
    lost = listed(draft.nodes)
    if _were_unfit(draft, moments):
        return f"clients could not reach {lost}"
    return _self_reported_cause(draft, moments) or f"{lost} fell silent"


def _self_reported_cause(draft: Draft, moments: Sequence[Moment]) -> str:
    """Return a clause on what happened to the story's nodes, such as a reboot, by their own events; "" if none says."""
    own = [moment for moment in moments if moment.node in draft.nodes and moment.at_ms >= draft.began_ms - 10_000]
    if (new_ms := next((moment.at_ms for moment in own if moment.kind == EventType.ENGINE_STARTED), None)) is not None:
        # An engine that takes over a lease reports a slow start as a stall.
        own = [
            moment
            for moment in own
            if moment.kind != EventType.ENGINE_STALLED or abs(moment.at_ms - new_ms) > _SLOW_START_MS
        ]
    # `server.young` counts as a start of the server if it lies after the story's beginning.
    kinds = {
        _STARTED if moment.kind == "server.young" and moment.at_ms > draft.began_ms else moment.kind for moment in own
    }
    for kind, words in _CONFESSIONS.items():
        if kind in kinds:
            return words.format(listed(draft.nodes))
    return ""


_STARTED = "server.started"
_SLOW_START_MS = 1_000
_CONFESSIONS = {
    _STARTED: "{} lost power or was rebooted",
    EventType.ENGINE_HANGS: "the membership engine of {} hung",
    EventType.ENGINE_LOST: "the membership engine of {} ended",
    EventType.ENGINE_STALLED: "{} was frozen for a while",
    EventType.LEASE_LOST: "{} ran on, but lost contact with the others",  # By its network, or by another farm.key.
    EventType.ENGINE_STARTED: "farmd and its engine were ended on {}",
}
"""The first of these kinds that a node reports gives the cause."""


# -- this node itself -------------------------------------------------------------------------------------------------


def _host_story(draft: Draft, moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    """Write the story of trouble on this node itself, such as a lost lease or a port without a listener.

    `moments` are all nodes' events, and `down` are the services that no node serves.
    """
    node = draft.nodes[0]
    own = draft.own_events(moments)
    kinds = [moment.kind for moment in own]
    if EventType.LEASE_LOST in kinds:
        command = next((moment for moment in own if moment.kind == EventType.ENGINE_ORDERED), None)
        earlier = own if command is None else own[: own.index(command)]  # What follows the command is not a cause.
        cause = _self_reported_cause(draft, [moment for moment in earlier if moment.kind != EventType.LEASE_LOST])
        cause = cause or f"{node} heard no majority of the voters"
        back = next((moment for moment in own if moment.kind == EventType.LEASE_REGAINED), None)
        lasted = "" if back is None else f" for {span(back.at_ms - draft.began_ms)}"
        story = StoryText(cause, (f"{cause}, so it served nobody{lasted}",), needs_help=back is None)
        return story if command is None else _ending(story, f"Then {command.text}")
    if draft.kind in _MISSED:
        return _listener_story(draft, own, moments, down)
    cause = next((moment.text for moment in own if moment.kind == draft.kind), "something changed")
    return StoryText(
        cause, (f"{node}: {cause}",), needs_help=EventType.HOST_TROUBLE in kinds and EventType.HOST_MENDED not in kinds
    )


def _lowered_share_story(draft: Draft, moments: Sequence[Moment]) -> StoryText:
    """Write the story of a node that took fewer clients of a group, because they fared worse than on the others."""
    node = draft.nodes[0]
    subject = (draft.kind, node, draft.module)
    own = [moment for moment in moments if (moment.kind, moment.node, moment.data.get("group")) == subject]
    own = [moment for moment in own if moment.at_ms >= draft.began_ms]
    percents = [moment.data["percent"] for moment in own]
    cause = own[0].cause if own else "its clients fared worse than the others"
    story = StoryText(cause, (f"{node} left new clients of {draft.module} to the other nodes, because {cause}",))
    if 0 in percents:
        story = _ending(story, "It failed the few that it kept, so it took none for a while")
    if percents[-1:] == [100]:
        return _ending(story, f"It had its whole share again after {span(own[-1].at_ms - draft.began_ms)}")
    return _unfinished(story, "It does not have its whole share yet: see `farmctl status`")


def _listener_story(draft: Draft, own: Sequence[Moment], moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    """Write the story of an application, not a module, that stopped listening on this node.

    `own` are this node's events in the story, `moments` those of all nodes, and `down` the services that no node
    serves.
    """
    missed = {str(moment.data["rule"]): str(moment.data.get("group")) for moment in own if moment.kind in _MISSED}
    # After a restart farmd hears of loss and return at once, and late: so prefer the engine's `gone_ms`.
    returned = {
        moment.data["rule"]: moment.data.get("gone_ms", moment.at_ms - draft.began_ms)
        for moment in own
        if moment.kind in _FOUND
    }
    cause = f"nothing on {draft.nodes[0]} listened on {some_of(sorted(missed))}"
    moved, waited_ms = _served_elsewhere(draft, moments, set(missed.values()).difference(down))
    lacking = missed.keys() - returned.keys()
    story = StoryText(cause, (cause, *moved), waited_ms)
    # `moments_of` gives a group only to rules that the configuration still has.
    if any(moment.kind in _MISSED and moment.data["rule"] in lacking and "group" in moment.data for moment in own):
        return _unfinished(story, "It is not healthy yet: see `farmctl status`")
    if lacking:
        return _ending(story, f"The configuration no longer has {some_of(sorted(lacking))}")
    return _ending(story, f"It was healthy again after {span(max(returned.values(), default=0))}")
