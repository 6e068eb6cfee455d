# SPDX-License-Identifier: Apache-2.0
"""Which events begin a story, which belong to it, and when it is over. Pure: this node's events in, drafts out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from farmd.model.runtime.events import EventType, MirrorEventType, ModuleEventType
from farmd.model.storydata import sentences_in
from farmd.status.stories.former_events import former_owners
from farmd.status.stories.moments import Moment

QUIET_MS = 4_000
"""A story is over when nothing more has happened to its subject for this time."""
FIRST_MS = 8_000
"""A story that goes on is reported after this time, as far as it is known. It is reported again when it is over."""
LONGEST_MS = 600_000
"""After this time a story is over in any case. What comes later is another story."""
BEFORE_MS = 30_000
"""How long before a story its cause may lie."""
_SET_BACK_MS = 60_000
"""A story that begins so far ahead was dated by a wrong clock, and would stay open until then."""
_BLINK_MS = 1_000
"""A lease that is back within this time has no story."""
_TOGETHER_MS = 3_000
"""Nodes that fail within this time have one story."""

FORMER_OWNERS = "former_owners"
"""In the data of a takeover: the names of the nodes that ran the module before."""
UNSERVED_MS = "unserved_ms"
"""In the data of a takeover: how long ago its node last saw a primary. Missing if that farmd has seen none."""
UNWATCHED = "unwatched"
"""In the data of a process's end: no farmd saw it, so it happened earlier than its event."""
UNCHECKED = "unchecked"
"""In the data of a guest that takes its clients: it has no check of its own, so it may still be booting."""
ON_PURPOSE = "on_purpose"
"""In the data of a module that gives its clients away: it was stopped, and has not failed."""
SUSPENDED = "suspended"
"""In the data of a module that gives its clients away: a maintenance stops it on all nodes, which is no story."""
FAILURES = (
    ModuleEventType.TAKES_OVER,
    ModuleEventType.HANDS_OVER,
    ModuleEventType.RESTART,
    ModuleEventType.STOPSTART,
    ModuleEventType.WAIT,
    ModuleEventType.STOPPED,
    ModuleEventType.GAVE_UP,
    ModuleEventType.LEFT_ILL,
    ModuleEventType.FAILED,
    EventType.SERVICE_LOST,
    EventType.SERVICE_SILENT,
    EventType.LEASE_LOST,
    EventType.ENGINE_LOST,
    EventType.ENGINE_HANGS,
    EventType.ENGINE_ORDERED,
    EventType.HOST_TROUBLE,
    EventType.HOST_MENDED,
)
MIRROR_ENDS = (
    MirrorEventType.STEPPED_DOWN,
    MirrorEventType.DISK_FAILED,
    MirrorEventType.PROCESS_LOST,
    MirrorEventType.PROCESS_HANGS,
)
"""These events take the module's files away, so its application fails, too."""
_AWAITED: dict[str, str] = {
    EventType.SERVICE_LOST: EventType.SERVICE_BACK,
    EventType.SERVICE_SILENT: EventType.SERVICE_HEARD,
    ModuleEventType.TAKES_OVER: ModuleEventType.STATE,
    ModuleEventType.HANDS_OVER: ModuleEventType.STATE,
    ModuleEventType.ROLL_REQUESTED: ModuleEventType.ROLLED,
    **dict.fromkeys(
        (ModuleEventType.RESTART, ModuleEventType.STOPSTART, ModuleEventType.WAIT, ModuleEventType.SWAP_REQUESTED),
        ModuleEventType.STATE,
    ),
}
"""The event that must follow each of these before the story of a service or of a module can be over."""
_IN_VAIN = (ModuleEventType.TAKES_OVER, ModuleEventType.REFUSED)
"""A story that began with a takeover awaits no further event once that takeover is refused."""
LEAVES = (EventType.MEMBER_DRAINED, EventType.MEMBER_LEFT)
"""Events of a node that gives its clients away as planned, not by a failure."""
_OF_VIEWS = (
    EventType.VIEW_STARTED,
    EventType.FAILOVER_DONE,
    EventType.CLIENTS_ANSWERED,
    EventType.MEMBER_FAILED,
    EventType.SHARE_GIVEN,
    EventType.SHARE_TAKEN,
)
"""Every story that is open gets these events."""


@dataclass(slots=True)
class Draft:
    """A story that is not over yet."""

    ident: str
    """NODE-NUMBER, by the event with which it began."""
    module: str
    """The module that the story is about; "" if the story is about nodes."""
    nodes: tuple[str, ...]
    """The nodes that the story is about: those that were lost, or the one where the module is."""
    began_ms: int
    last_ms: int
    ordered: bool
    """A person's command began it."""
    kind: str = ""
    """The kind of event with which it began."""
    awaits: str = ""
    """The story is not over before an event whose kind begins with this text; "" if it waits for none."""
    is_over: bool = False
    is_told: bool = False
    """Whether it was reported while it still went on."""
    known: tuple[str, ...] = ()
    """The sentences of this story that people have been sent already."""
    late_ms: int = 0
    """How late farmd heard of its first event. The times after which it is reported count from then."""

    @classmethod
    def restored(cls, stored: Mapping[str, Any]) -> Draft:
        """Rebuild a draft from the JSON of `asdict`, also that of release 80bd2e1d. Raises
        LookupError and TypeError.
        """
        known = stored.get("known", ())
        fields: dict[str, Any] = {**stored, "nodes": tuple(stored["nodes"])}
        fields["known"] = tuple(sentences_in(known) if isinstance(known, str) else known)
        return cls(**fields)

    def own_events(self, moments: Iterable[Moment]) -> list[Moment]:
        """Return those of `moments` that are events of this story's first node and its module, since it began."""
        subject = (self.nodes[0], self.module)
        return [
            moment for moment in moments if (moment.node, moment.module) == subject and moment.at_ms >= self.began_ms
        ]

    @property
    def may_begin_earlier(self) -> bool:
        """Whether the story begins when a lost node was last heard, which is before any node noticed the loss."""
        return not self.module or self.kind == ModuleEventType.TAKES_OVER


class StoryBook:
    """The drafts that this node writes: about its own modules, and about lost nodes if it is first in the new view."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._first = True
        """Whether this node is the first one of the newest view."""
        self._open: list[Draft] = []
        self._is_starting: dict[str, bool] = {}
        """By module, whether it runs for the first time, and has been neither healthy nor failed yet."""

    def hear(self, number: int, moment: Moment) -> None:
        """Process one event of this node, with the id `number`: it may begin a story, extend one, or end one."""
        if moment.kind == ModuleEventType.STANDBY:
            # The module will not start here. A later takeover has a story of its own.
            for draft in self._open:
                if draft.module == moment.module and draft.kind not in (
                    ModuleEventType.SWAP_REQUESTED,
                    ModuleEventType.TAKES_OVER,
                ):
                    draft.awaits = ""
            return
        if moment.kind == EventType.SHARE_ADJUSTED:
            self._on_share_adjusted(number, moment)
            return
        if moment.kind == EventType.VIEW_STARTED:
            self._first = moment.data["members"][:1] in ([], [self._me])
        if moment.kind == EventType.MEMBER_FAILED:
            self._on_member_failed(number, moment)
            return
        if moment.kind == EventType.LEASE_REGAINED:
            self._open = [
                open_draft
                for open_draft in self._open
                if open_draft.kind != EventType.LEASE_LOST or moment.at_ms - open_draft.began_ms > _BLINK_MS
            ]
        module = moment.module
        if self._is_part_of_first_start(moment):
            return
        is_command = moment.kind.endswith("_requested")
        leaves = moment.kind == ModuleEventType.SHARE and not moment.serves and not moment.data.get(SUSPENDED)
        for draft in self._open:  # A takeover right after a swap or a trial is a failure, and its own story.
            draft.is_over |= draft.kind in (ModuleEventType.SWAP_REQUESTED, ModuleEventType.TRIAL_REQUESTED) and (
                draft.module,
                moment.kind,
            ) == (module, ModuleEventType.TAKES_OVER)
        going_on = [draft for draft in self._open if not draft.is_over and draft.kind != EventType.SHARE_ADJUSTED]
        for draft in going_on:
            if moment.kind in _OF_VIEWS or (self._me in draft.nodes and draft.module == module):
                draft.last_ms = max(draft.last_ms, moment.at_ms + moment.late_ms)
                is_met = moment.kind.startswith(draft.awaits) or (draft.kind, moment.kind) == _IN_VAIN
                draft.awaits = _awaited(draft, moment) or ("" if is_met else draft.awaits)
                draft.ordered = draft.ordered and not (moment.kind in FAILURES and moment.kind.startswith("module."))
        if moment.kind not in FAILURES and not is_command and not leaves:
            return
        if module and moment.kind == EventType.SERVICE_SILENT:
            return  # The module says itself why it does not serve; it may just be starting.
        if not any(draft.module == module and self._me in draft.nodes for draft in going_on):
            self._begin(number, moment, module, self._me, is_command=is_command and not moment.cause)

    def due(self, now_ms: int) -> Iterator[Draft]:
        """Yield the drafts of the stories that are over, or have gone on long enough for a first report.

        Those that are over are removed. The others are marked `is_told`, and come again only when they are over.
        """
        for draft in list(self._open):
            open_ms = now_ms - draft.began_ms - draft.late_ms
            draft.is_over |= draft.began_ms - now_ms > _SET_BACK_MS
            if draft.is_over or (now_ms - draft.last_ms >= QUIET_MS and not draft.awaits) or open_ms >= LONGEST_MS:
                draft.is_over = True
                self._open.remove(draft)
                yield draft
            elif not draft.is_told and open_ms >= FIRST_MS:
                yield draft
                draft.is_told = True

    def take_up(self, drafts: Iterable[Draft]) -> None:
        """Continue the `drafts` that the previous farmd had begun."""
        self._open = list(drafts)

    @property
    def drafts(self) -> tuple[Draft, ...]:
        """The stories that are not over yet."""
        return tuple(self._open)

    def _is_part_of_first_start(self, moment: Moment) -> bool:
        """Return whether the event `moment` only says that a port is closed while its module starts for the first time.

        That is no failure: the module reports those itself. Also tracks which modules are in their first start, and
        drops the stories that such a closed port has begun.
        """
        module = moment.module
        if moment.kind == ModuleEventType.SHARE or (moment.kind in FAILURES and moment.kind.startswith("module.")):
            self._is_starting[module] = False
        elif moment.kind == ModuleEventType.STATE and moment.data.get("runs") and module not in self._is_starting:
            module_drafts = [draft for draft in self._open if draft.module == module]
            early = [
                draft
                for draft in module_drafts
                if draft.kind == EventType.SERVICE_LOST and not (draft.is_told or draft.awaits)
            ]
            self._open = [draft for draft in self._open if draft not in early]
            self._is_starting[module] = module_drafts == early
        return moment.kind == EventType.SERVICE_LOST and self._is_starting.get(module, False)

    def _on_share_adjusted(self, number: int, moment: Moment) -> None:
        """Begin or extend the story of a node that has lowered its share of clients, which lasts until the share is
        whole.

        `moment` is the `SHARE_ADJUSTED` event, and `number` its id. A mild relapse soon after begins no new story.
        """
        group = str(moment.data["group"])
        group_drafts = [
            open_draft for open_draft in self._open if (open_draft.kind, open_draft.module) == (moment.kind, group)
        ]
        if not group_drafts and (moment.data["is_first"] or not moment.data["percent"]):
            self._begin(number, moment, group, self._me, is_command=False)
            group_drafts = self._open[-1:]
        for draft in group_drafts:
            draft.last_ms = moment.at_ms
            draft.awaits = moment.kind if moment.data["percent"] < 100 else ""

    def _on_member_failed(self, number: int, moment: Moment) -> None:
        """Begin the story of the lost node in the event `moment`, or add that node to the story of nodes lost just
        before.

        `number` is the event's id. Does nothing unless this node is the first of the view, which writes these stories.
        """
        node = moment.member
        if not self._first or not node:
            return
        for draft in self._open:
            if not draft.module and self._me not in draft.nodes and moment.at_ms - draft.began_ms < _TOGETHER_MS:
                draft.nodes = tuple(dict.fromkeys((*draft.nodes, node)))
                draft.last_ms = moment.at_ms + moment.late_ms
                return
        self._begin(number, moment, "", node, is_command=False)

    def _begin(self, number: int, moment: Moment, module: str, node: str, *, is_command: bool) -> None:
        """Open a story about `module` on `node`, which begins with the event `moment` with the id `number`.

        `module` is "" for a story about the node itself. `is_command` says that an operator's command began it.
        """
        ident = f"{self._me}-{number}"
        draft = Draft(ident, module, (node,), moment.at_ms, moment.at_ms + moment.late_ms, is_command, moment.kind)
        draft.awaits, draft.late_ms = _awaited(draft, moment), moment.late_ms
        self._open.append(draft)


def former_owners_of(takeover: Moment) -> list[str]:
    """Return the nodes that ran the module before the event `takeover`."""
    return list(takeover.data[FORMER_OWNERS]) if FORMER_OWNERS in takeover.data else former_owners(takeover.cause)


def has_gone_again(moments: Iterable[Moment]) -> bool:
    """Return whether a node came back, and then left or failed. `moments` are one node's events, in order."""
    back = set()
    for moment in moments:
        if moment.kind in (EventType.MEMBER_JOINED, EventType.MEMBER_READY):
            back.add(moment.member)
        elif moment.kind in (EventType.MEMBER_FAILED, EventType.MEMBER_LEFT) and moment.member in back:
            return True
    return False


def _awaited(draft: Draft, moment: Moment) -> str:
    """Return the kind of event that must follow `moment` before the story `draft` can be over; "" if none must.

    The result may be only the beginning of a kind, such as "module.".
    """
    if bool(draft.module) is not moment.kind.startswith("module."):
        return ""
    if moment.kind == ModuleEventType.SHARE and not moment.serves:
        return draft.awaits or "module."  # After a failed check the module recovers, or is restarted soon.
    if moment.kind == ModuleEventType.STATE and moment.data.get("runs"):
        return "module."  # Its checks may take long until they say that it is healthy.
    return _AWAITED.get(moment.kind, "")
