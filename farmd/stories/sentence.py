# SPDX-License-Identifier: Apache-2.0
"""Makes one sentence of what all nodes did: first the cause, then what clients noticed. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, replace

from farmd.base.phrases import listed, some_of
from farmd.compat.stories import completed_story, former_owners, waits_for_module
from farmd.model.events import EventType, ModuleEventType
from farmd.model.storydata import StoryData, text_of, with_sentences
from farmd.stories.book import FORMER_OWNERS, LEAVES, LONGEST_MS, MIRROR_ENDS, UNSERVED_MS, Draft
from farmd.stories.downtime import again, is_noticed_late, left_before_asked, mirror_end, outage, silent_since
from farmd.stories.moments import Moment, span
from farmd.stories.replicas import accepted_loss, has_caught_up, why_refused

Sentences = tuple[str, ...]
"""Each without its full stop."""


@dataclass(frozen=True, slots=True)
class PlannedDeparture:
    """A node gave its clients away as planned. Only when it is back can it report that it was rebooted."""

    node: str
    was_rebooted: bool

    @property
    def cause(self) -> str:
        """In words."""
        return f"{self.node} was rebooted" if self.was_rebooted else f"{self.node} gave its clients away"


@dataclass(frozen=True, slots=True)
class StoryText:
    """What a story says."""

    cause: str
    lasting: Sentences
    waited_ms: int | None = None
    """How long clients were without an answer, as far as it is known."""
    budget: tuple[tuple[int, str], ...] = ()
    """Where that time went."""
    needs_help: bool = False
    """Whether a person has to do something."""
    is_commanded: bool = False
    """A person's command on another node began it."""
    present: Sentences = ()
    """What follows `lasting`, and is true only now."""
    departure: PlannedDeparture | None = None
    """If that is the cause."""

    @property
    def text(self) -> str:
        """All its sentences."""
        return text_of((*self.lasting, *self.present))


def compose(draft: Draft, moments: Sequence[Moment], down: Sequence[str] = ()) -> StoryText:
    """The story of `draft`; `moments` are those of all nodes, in order of time. The services `down` have no node."""
    if draft.kind == EventType.SHARE_ADJUSTED:
        return _adjusted(draft, moments)
    if draft.module:
        story = _takeover(draft, moments) if draft.kind == ModuleEventType.TAKES_OVER else _module(draft, moments, down)
        more = accepted_loss(draft, moments) + (() if draft.ordered else again(draft, moments))
        if story.present:
            return replace(story, present=story.present + more)
        return replace(story, lasting=story.lasting + more)
    # The events of a node that was removed since have no name any more.
    if EventType.MEMBER_FAILED in (draft.kind, *(one.kind for one in moments if one.member in draft.nodes)):
        return _lost_nodes(draft, moments, down)
    return _host(draft, moments, down)


def codes_of(draft: Draft, moments: Sequence[Moment]) -> list[str]:
    """The codes of the findings that the story's events report, in order of time."""
    own = (one for one in moments if one.at_ms >= draft.began_ms and (one.module or one.mirror) in ("", draft.module))
    return list(dict.fromkeys(str(one.data["code"]) for one in own if "code" in one.data))


def news(draft: Draft, story: StoryData) -> StoryData | None:
    """The story with only the sentences that people have not read yet; None if they know it all."""
    if story["sentences"][0] not in draft.known:
        return story
    if not (new := [one for one in story["sentences"] if one not in draft.known]):
        return None
    about = f"{draft.module} on {draft.nodes[0]}" if draft.module else listed(draft.nodes)
    lasting = sum(one not in draft.known for one in story["sentences"][: story["lasting"]])
    new[0] = f"{about}: {new[0]}"
    return with_sentences(story, new[:lasting], new[lasting:])


def after_start(story: StoryData, author: str) -> StoryData:
    """A story that is older than the last start of the server `author`: over, and without what it says of "now"."""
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
"""What happened to a module, the gravest first."""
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


def _module(draft: Draft, moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    node = draft.nodes[0]
    own = draft.own(moments)
    kinds = {one.kind for one in own}
    subject = f"{draft.module} on {node}"
    if draft.ordered:
        done = next((words for kind, words in _COMMANDED.items() if kind in kinds), "changed")
        by = next((str(one.data["by"]) for one in own if "by" in one.data), "somebody")
        waited_ms = _handed_over(draft, moments) if ModuleEventType.SWAP_REQUESTED in kinds else None
        waited = (f"Clients waited {span(waited_ms)}",) if waited_ms else ()
        return StoryText(f"{by} ordered it", (f"{subject} was {done}, because {by} ordered it", *waited), waited_ms)
    if draft.kind == ModuleEventType.SWAP_REQUESTED and own and own[0].cause:
        return _asked_for(draft, own[0], moments)
    broken = mirror_end(draft, draft.began_ms, moments)
    cause = _cause(own, moments) if broken is None else broken.cause
    departure = None
    if ModuleEventType.HANDS_OVER in kinds and (left := _departure(draft, moments, {node})) and left.was_rebooted:
        departure, cause = left, left.cause  # Its server was drained to be shut down.
    verb = next((words for kind, words in _OUTCOMES.items() if kind in kinds), "had no clients")
    moved, waited_ms = _elsewhere(draft, moments, {draft.module}.difference(down))
    share = next((one for one in reversed(own) if one.kind == ModuleEventType.SHARE), None)
    story = StoryText(cause, (f"{subject} {verb}, because {cause}", *moved), waited_ms, departure=departure)
    if share is not None and share.serves:
        lasted = outage(share.at_ms - draft.began_ms, is_longer=is_noticed_late(broken))
        return _ending(story, f"It was healthy again after {lasted}")
    if draft.module in down and ModuleEventType.HANDS_OVER not in kinds:  # That takeover may be under way.
        story = _ending(story, f"Nobody served {draft.module} afterwards")
    if kinds & set(_FOR_GOOD):
        return _ending(story, f"Fix that, then run `farmctl module start {draft.module}`", needs_help=True)
    if ModuleEventType.HANDS_OVER in kinds:
        return story
    if ModuleEventType.WAIT in kinds:
        return _ending(story, "It starts by itself when that is fixed", needs_help=True)
    if has_caught_up(draft, moments):
        return _ending(story, "Its replica is up to date again")
    return _unfinished(story, f"It is not healthy yet: see `farmctl status {draft.module}`")


def _ending(story: StoryText, sentence: str, *, needs_help: bool = False) -> StoryText:
    return replace(story, lasting=(*story.lasting, sentence), needs_help=needs_help)


def _unfinished(story: StoryText, present: str) -> StoryText:
    return replace(story, present=(present,), needs_help=True)


def _asked_for(draft: Draft, request: Moment, moments: Sequence[Moment]) -> StoryText:
    """This node was primary outside of the farm, so the other node asked for the module. Clients waited before that."""
    since_ms = silent_since(draft, moments)
    cause = (since_ms is not None and _confession(replace(draft, began_ms=since_ms), moments)) or request.cause
    text = f"{draft.module} on {request.node} was {_COMMANDED[ModuleEventType.SWAP_REQUESTED]}, because {cause}"
    shares = _shares(draft, moments)
    served = next((one for one in shares if one.at_ms > request.at_ms and one.serves), None)
    if served is None:
        return StoryText(cause, (text,))
    waited_ms = served.at_ms - (request.at_ms if since_ms is None else since_ms)
    return StoryText(cause, (text, f"Clients waited {outage(waited_ms, is_longer=since_ms is None)}"), waited_ms)


def _shares(draft: Draft, moments: Sequence[Moment]) -> list[Moment]:
    """The events at which a node began or ceased to serve the draft's module."""
    return [one for one in moments if (one.kind, one.module) == (ModuleEventType.SHARE, draft.module)]


def _handed_over(draft: Draft, moments: Sequence[Moment]) -> int | None:
    """How long nobody served the module's clients while it went to its other node."""
    shares = _shares(draft, moments)
    left_ms = next((one.at_ms for one in shares if one.node in draft.nodes and one.at_ms >= draft.began_ms), None)
    if left_ms is None:
        return None
    return next((one.at_ms - left_ms for one in shares if one.node not in draft.nodes and one.at_ms > left_ms), None)


def _cause(own: Sequence[Moment], moments: Sequence[Moment]) -> str:
    """Why the module was stopped for good, or else why it first failed. Adds the cause in another module, if any."""
    first = _gravest([one for one in own if one.cause and not one.serves])
    if first is None:
        return own[0].text if own else "something changed"
    others = [one for one in moments if one.node == first.node and one.cause and one.module]
    other = _gravest([one for one in others if _needs(first, one.module)])
    return first.cause if other is None else f"{first.cause} ({other.cause})"


def _needs(event: Moment, module: str) -> bool:
    """Whether the event's module lacked the other `module`."""
    return module in event.data["needs"] if "needs" in event.data else waits_for_module(event.cause, module)


def _gravest(causes: Sequence[Moment]) -> Moment | None:
    """The event that says most: the last failed start, else the reason for a restart, else the first failed check."""
    ends = [one for one in causes if one.kind in _FOR_GOOD]
    acts = [one for one in causes if one.kind != ModuleEventType.SHARE]
    return next(iter([*ends[-1:], *acts, *causes]), None)


def _elsewhere(draft: Draft, moments: Sequence[Moment], groups: Collection[str]) -> tuple[Sentences, int | None]:
    """Whether other nodes took the clients of `groups` over, and how soon."""
    node, left_ms = draft.nodes[0], draft.began_ms
    of_groups = [one for one in moments if one.data.get("group", one.module) in groups]
    about = [one for one in of_groups if (one.member or one.node) == node]
    losses = [one for one in of_groups if one.kind in _LEAVING and not one.serves and one.at_ms >= draft.began_ms]
    for i, one in enumerate(about):
        if one.kind in _LEAVING and not one.serves:
            left_ms = max(one.at_ms, draft.began_ms)
        elif one.kind == EventType.SHARE_GIVEN:
            waited_ms = one.at_ms - left_ms
            # If the node gets its clients back before it is healthy, the other nodes could not serve them either.
            ends = next((each for each in about[i:] if each.kind in _BACK and each.data.get("serves", True)), None)
            is_served = ends is None or ends.kind != EventType.SHARE_TAKEN
            # A fault that hits all nodes is noticed by one of them first.
            until_ms = min(one.at_ms + _TAKEN_MS, ends.at_ms if ends else math.inf)
            is_served &= not {each.node for each in losses if each.at_ms < until_ms}.issuperset(one.data["to"])
            if is_served and -_CLOCKS_MS < waited_ms < _TAKEN_MS:  # Else that was another story.
                return (f"{listed(one.data['to'])} served its clients after {span(waited_ms)}",), max(waited_ms, 0)
    return (), None


def _takeover(draft: Draft, moments: Sequence[Moment]) -> StoryText:
    """A module that runs on one node at a time is on this one now."""
    node = draft.nodes[0]
    own = draft.own(moments)
    served = next((one for one in own if one.kind == ModuleEventType.SHARE and one.serves), None)
    refusal = next((one for one in own if one.kind == ModuleEventType.REFUSED), None)
    if served is None and refusal is not None and (refused := why_refused(refusal)):
        story = StoryText(refused, (f"{node} could not take {draft.module} over, because {refused}",), needs_help=True)
        return _ending(story, "It is up to date again") if has_caught_up(draft, moments) else story
    since_ms = _unserved_since(draft, moments)
    before = [one for one in moments if since_ms - 10_000 <= one.at_ms <= draft.began_ms]
    lost = tuple(
        {one.member: None for one in moments if one.kind == EventType.MEMBER_FAILED and one.at_ms >= draft.began_ms}
    )
    there = [one for one in before if draft.module in (one.module, one.mirror) and one.node != node]
    commands = [one for one in there if one.kind in _GIVEN_UP and not lost]
    broken = next((one for one in reversed(there) if one.kind in (*_FOR_GOOD, *MIRROR_ENDS) and one.cause), None)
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
        said = next((one.cause for one in own if one.cause), "its node gave it up")
        owners = next((one.data[FORMER_OWNERS] for one in own if FORMER_OWNERS in one.data), former_owners(said))
        departure = _departure(draft, moments, {*owners, *(one.node for one in there)})
        cause = said if departure is None else departure.cause
        if led_ms is not None and since_ms >= draft.began_ms:  # No farmd has reported when the last primary ended.
            since_ms, is_longer = min(since_ms, led_ms, *left_before_asked(draft, moments, owners)), True
    text = f"{draft.module} moved to {node}, because {cause}"
    if served is None:
        return replace(_not_served_yet(draft, cause), departure=departure)
    waited_ms = served.at_ms - since_ms
    lasting = (text, f"Clients waited {outage(waited_ms, is_longer=is_longer)}")
    return StoryText(
        cause, lasting, waited_ms, _phases(since_ms, own), is_commanded=bool(commands), departure=departure
    )


def _not_served_yet(draft: Draft, cause: str) -> StoryText:
    text = f"{draft.nodes[0]} began to take {draft.module} over, because {cause}"
    present = f"It does not serve there yet: see `farmctl status {draft.module}`"
    return _unfinished(StoryText(cause, (text,)), present)


def _starts_since_served(draft: Draft, moments: Sequence[Moment]) -> dict[str, int]:
    """When each server was switched on; only servers switched on after the module was last known to be served."""
    shares = _shares(draft, moments)
    left_ms = max((one.at_ms for one in shares if one.at_ms < draft.began_ms), default=0)
    return {one.node: one.at_ms for one in moments if one.kind == "server.young" and one.at_ms > left_ms}


def _unserved_since(draft: Draft, moments: Sequence[Moment]) -> int:
    """When the module's last node gave its clients away. That may be long before another node begins to take over."""
    since_ms = draft.began_ms
    for one in reversed(moments):
        if (one.kind, one.module) == (ModuleEventType.SHARE, draft.module) and one.at_ms < draft.began_ms:
            if one.serves:
                break
            if one.node not in draft.nodes:
                since_ms = one.at_ms
    return since_ms


def _last_led(own: Sequence[Moment]) -> int | None:
    """When the node that takes over last saw a primary; None if it has seen none."""
    return next((one.at_ms - int(one.data[UNSERVED_MS]) for one in own if UNSERVED_MS in one.data), None)


def _cold_start(draft: Draft, starts: Mapping[str, int], served: Moment | None) -> StoryText:
    """The module's node had been down itself, for an unknown time. `starts`: when each server was switched on again."""
    cause = f"{listed(sorted(starts))} had lost power or {'were' if len(starts) > 1 else 'was'} rebooted"
    text = f"{draft.module} was started on {draft.nodes[0]}, because {cause}"
    if served is None:
        return _not_served_yet(draft, cause)
    waited_ms = served.at_ms - min(starts.values())
    return StoryText(cause, (text, f"Clients waited at least {span(waited_ms)}"), waited_ms)


def _departure(draft: Draft, moments: Sequence[Moment], owners: Container[str]) -> PlannedDeparture | None:
    """Which of `owners` gave its clients away as planned, as a node does before a shutdown."""
    left = next((one.member for one in moments if one.kind in LEAVES and one.member in owners), "")
    starts = (one.at_ms for one in moments if (one.node, one.kind) == (left, "server.started"))
    return PlannedDeparture(left, any(at_ms - draft.began_ms < LONGEST_MS for at_ms in starts)) if left else None


def _phases(since_ms: int, own: Sequence[Moment]) -> tuple[tuple[int, str], ...]:
    """Where the time of a takeover went, by the events that end each part of it."""
    ends = (
        (
            next((one for one in own if one.kind == ModuleEventType.TAKES_OVER), None),
            "Make sure that nobody else runs it",
        ),
        (next((one for one in own if one.kind == ModuleEventType.STATE), None), "Start it"),
        (next((one for one in own if one.kind == ModuleEventType.SHARE), None), "Check that it is healthy"),
    )
    found, before_ms = [], since_ms
    for end, words in ends:
        if end is not None:
            found.append((end.at_ms - before_ms, words))
            before_ms = end.at_ms
    return tuple(found)


# -- nodes that were lost ---------------------------------------------------------------------------------------------

_PHASES = {
    "detect_ns": "Make sure that it is gone",
    "agree_ns": "Agree on who takes over",
    "program_ns": "Let the clients in",
}


def _lost_nodes(draft: Draft, moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    others = [one for one in moments if one.node not in draft.nodes and one.at_ms >= draft.began_ms - 1000]
    done = [one for one in others if one.kind == EventType.FAILOVER_DONE]
    failed = [one for one in others if one.kind == EventType.MEMBER_FAILED and one.member in draft.nodes]
    cut = sum({one.member: int(one.data.get("connections") or 0) for one in failed}.values())
    knocked = sum(int(one.data.get("clients", 0)) for one in others if one.kind == EventType.CLIENTS_ANSWERED)
    cause = _why_lost(draft, moments)
    # A takeover that is under way has a story of its own, which says how it ends.
    last = {one.module: one.kind for one in others if one.kind in (ModuleEventType.TAKES_OVER, ModuleEventType.REFUSED)}
    moving = [name for name in down if last.get(name) == ModuleEventType.TAKES_OVER]
    dead = [name for name in down if name not in moving]
    first = f"{cause}, and nobody served {listed(dead)} afterwards" if dead else cause
    pending = (f"Another node began to take {listed(moving)} over",) if moving else ()
    if not done:  # The node that took the clients over may not have reported yet.
        return StoryText(cause, (first, *pending), needs_help=bool(dead))
    slowest = max(done, key=lambda one: one.failover_ms)
    budget = tuple((round(int(slowest.data[name]) / 1e6), words) for name, words in _PHASES.items())
    waited_ms = sum(ms for ms, _ in budget)
    takers = listed(sorted({one.node for one in done if not one.data.get("drained")}) or ["other nodes"])
    if down:
        rest = f"Any other service went to {takers} after {span(waited_ms)}"
        return StoryText(cause, (first, *pending, rest), needs_help=bool(dead))
    clients = "its clients" if len(draft.nodes) == 1 else "their clients"
    said = [f"{cause}, so {takers} took {clients} over after {span(waited_ms)}"]
    if cut:
        # The lost nodes counted their connections up to 5 s before their end, so the number is not exact.
        said.append(f"About {cut} connections had to be reopened" if cut > 1 else "1 connection had to be reopened")
    if _were_unfit(draft, moments):  # The time counts from the node's report, not from the fault.
        said.append("Clients may have waited for some seconds before, until the fault was noticed")
    elif knocked:
        said.append(f"{knocked} new client{'s' * (knocked > 1)} waited up to {span(waited_ms)}")
    return StoryText(cause, tuple(said), waited_ms, budget)


def _were_unfit(draft: Draft, moments: Sequence[Moment]) -> bool:
    return any(
        one.kind == EventType.MEMBER_FAILED and one.member in draft.nodes and one.data.get("unfit") for one in moments
    )


def _why_lost(draft: Draft, moments: Sequence[Moment]) -> str:
    """What the lost nodes say themselves, once they can; until then, what the others saw."""
    lost = listed(draft.nodes)
    if _were_unfit(draft, moments):
        return f"clients could not reach {lost}"
    return _confession(draft, moments) or f"{lost} fell silent"


def _confession(draft: Draft, moments: Sequence[Moment]) -> str:
    """What happened to the draft's nodes, from their own events; "" if these do not say."""
    own = [one for one in moments if one.node in draft.nodes and one.at_ms >= draft.began_ms - 10_000]
    if (new_ms := next((one.at_ms for one in own if one.kind == EventType.ENGINE_STARTED), None)) is not None:
        # An engine that takes over a lease reports a slow start as a stall.
        own = [one for one in own if one.kind != EventType.ENGINE_STALLED or abs(one.at_ms - new_ms) > _SLOW_START_MS]
    # `server.young` counts as a start of the server if it lies after the story's beginning.
    kinds = {_STARTED if one.kind == "server.young" and one.at_ms > draft.began_ms else one.kind for one in own}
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


def _host(draft: Draft, moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    """Nobody was lost, but this node was not as it should be."""
    node = draft.nodes[0]
    own = draft.own(moments)
    kinds = [one.kind for one in own]
    if EventType.LEASE_LOST in kinds:
        command = next((one for one in own if one.kind == EventType.ENGINE_ORDERED), None)
        earlier = own if command is None else own[: own.index(command)]  # What follows the command is not a cause.
        cause = _confession(draft, [one for one in earlier if one.kind != EventType.LEASE_LOST])
        cause = cause or f"{node} heard no majority of the voters"
        back = next((one for one in own if one.kind == EventType.LEASE_REGAINED), None)
        lasted = "" if back is None else f" for {span(back.at_ms - draft.began_ms)}"
        story = StoryText(cause, (f"{cause}, so it served nobody{lasted}",), needs_help=back is None)
        return story if command is None else _ending(story, f"Then {command.text}")
    if draft.kind in _MISSED:
        return _service(draft, own, moments, down)
    cause = next((one.text for one in own if one.kind == draft.kind), "something changed")
    return StoryText(
        cause, (f"{node}: {cause}",), needs_help=EventType.HOST_TROUBLE in kinds and EventType.HOST_MENDED not in kinds
    )


def _adjusted(draft: Draft, moments: Sequence[Moment]) -> StoryText:
    """This node took fewer clients of a group, because they fared worse than on the other nodes."""
    node = draft.nodes[0]
    subject = (draft.kind, node, draft.module)
    own = [one for one in moments if (one.kind, one.node, one.data.get("group")) == subject]
    own = [one for one in own if one.at_ms >= draft.began_ms]
    percents = [one.data["percent"] for one in own]
    cause = own[0].cause if own else "its clients fared worse than the others"
    story = StoryText(cause, (f"{node} left new clients of {draft.module} to the other nodes, because {cause}",))
    if 0 in percents:
        story = _ending(story, "It failed the few that it kept, so it took none for a while")
    if percents[-1:] == [100]:
        return _ending(story, f"It had its whole share again after {span(own[-1].at_ms - draft.began_ms)}")
    return _unfinished(story, "It does not have its whole share yet: see `farmctl status`")


def _service(draft: Draft, own: Sequence[Moment], moments: Sequence[Moment], down: Sequence[str]) -> StoryText:
    """An application that is not a module was gone on this node."""
    missed = {str(one.data["rule"]): str(one.data.get("group")) for one in own if one.kind in _MISSED}
    # After a restart farmd hears of loss and return at once, and late: so prefer the engine's `gone_ms`.
    found = {one.data["rule"]: one.data.get("gone_ms", one.at_ms - draft.began_ms) for one in own if one.kind in _FOUND}
    cause = f"nothing on {draft.nodes[0]} listened on {some_of(sorted(missed))}"
    moved, waited_ms = _elsewhere(draft, moments, set(missed.values()).difference(down))
    lacking = missed.keys() - found.keys()
    story = StoryText(cause, (cause, *moved), waited_ms)
    # `moments_of` gives a group only to rules that the configuration still has.
    if any(one.kind in _MISSED and one.data["rule"] in lacking and "group" in one.data for one in own):
        return _unfinished(story, "It is not healthy yet: see `farmctl status`")
    if lacking:
        return _ending(story, f"The configuration no longer has {some_of(sorted(lacking))}")
    return _ending(story, f"It was healthy again after {span(max(found.values(), default=0))}")
