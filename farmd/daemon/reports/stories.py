# SPDX-License-Identifier: Apache-2.0
"""Explains failovers: follows the events, asks all nodes what they did, and stores and sends the story."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

from starlette.requests import Request

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError, NotPermitted, reason
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.admin import (
    NO_SUCH_STORY,
    NOTIFICATION_FAILED,
    NOTIFICATION_TEST_FAILED,
    NOTIFY_NOT_CONFIGURED,
    ROOT_MAIL_NOT_SENT,
)
from farmd.base.findings.catalogue.other_systems import RECIPIENTS_REFUSED
from farmd.client import Answer
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.context import DaemonContext
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute, NoBody, Query
from farmd.host import root_mail
from farmd.host.processes import up_since_ms
from farmd.model.answers import EventData, FarmStatus, Operation, TestimonyData
from farmd.model.cluster.asking import nodes_to_ask
from farmd.model.plans import ChangePlan, PlanStep
from farmd.model.runtime.events import EventType, MirrorEventType, ModuleEventType
from farmd.model.storydata import (
    WHOLE_CLUSTER,
    BudgetPart,
    StoryData,
    StoryEcho,
    StoryFacts,
    StoryList,
    StoryRow,
    completed_story,
    text_of,
    with_sentences,
)
from farmd.status.diagnosis import ClusterDiagnosis, Impact, ServiceState, diagnose, echoes
from farmd.status.stories.book import BEFORE_MS, LEAVES, LONGEST_MS, QUIET_MS, Draft, StoryBook, has_gone_again
from farmd.status.stories.changes import VerdictChange, open_faults
from farmd.status.stories.facts import facts_of, plain_facts
from farmd.status.stories.moments import FarmNames, Moment, moments_of, utc_ms, utc_of_ms
from farmd.status.stories.notice import goes_to_root, mail_for_root, send
from farmd.status.stories.sentence import after_start, codes_of, compose, news
from farmd.status.stories.timeline import silence, timeline

_POLL_S = 0.5
"""Seconds between checks while a story is open."""
_ANSWER_S = 2.0
"""Seconds to wait for another node's answer: a story must not wait for a dead node."""
_BOOT_MS = 120_000
"""Time that a server may need from its start until it can take a module over."""
_RETRY_MS = 60_000
_MOST_EVENTS = 1000
_KEPT = 200
"""How many stories the state folder keeps."""
_SHOWN = 5
"""How many stories `status` shows, and how many echoes."""
_WRONG_CLOCK_MS = 2_000


class Stories(Controller):
    """Follows this node's events, makes stories of them, and answers the API's questions about stories."""

    name = "stories"
    tolerates = ()

    def __init__(self, config: FarmConfig, daemon: DaemonContext, nodes: ClusterNodes) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/stories", "StoryList", self._list),
            ChangeRoute("/v1/stories/test", "Operation", self._test),
            ApiRoute("/v1/stories/{story}", "Story", self._show),
            ApiRoute("/v1/testimony", "Testimony", self._testify),
        )
        self._config = config
        self._daemon = daemon
        self._nodes = nodes
        self._names = FarmNames(
            {int(member.id): member.name for member in config.members},
            {rule.name: config.groups[rule.group].name for rule in config.rules},
            {module.name for module in config.modules},
        )
        self._folder = config.state_dir / "stories"
        self._unwritten: dict[str, StoryData] = {}
        """The stories that could not be written to the disk, by id. They are written again with the next story."""
        self._unlinked = ""
        """A story that may yet turn out to be an echo. In a status, it would pass for a message that people have."""
        self._unfinished = self._folder / "unfinished"
        self._after = daemon.events.last_id
        self._book = StoryBook(config.me.name)
        self._clocks: dict[str, int] = {}
        """By how many milliseconds each other node's clock was ahead of this one's, when it last answered."""
        self._silent_s: dict[str, float] = {}
        """When each node has last failed to answer for a story. The same story does not wait for it twice."""
        self._unsent = ""
        """Why the last notification could not be sent; "" if it was sent."""
        self._unsent_change: StoryData | None = None
        self._send_again_ms = 0

    async def run(self) -> None:
        """Resume the unfinished stories, follow the events until cancelled, and then save the unfinished stories."""
        self._load_drafts()
        try:
            for draft in self._book.drafts:  # A rule that was deleted meanwhile has no service that could come back.
                if draft.awaits.startswith("service.") and not (await self._compose(draft, ask=False))["needs_help"]:
                    draft.awaits = ""
            await super().run()
        finally:
            self._save_drafts()

    def _load_drafts(self) -> None:
        """Load the stories that the previous farmd left unfinished. They may be about the shutdown that ended it."""
        with suppress(OSError, LookupError, TypeError, ValueError):
            saved = json.loads(self._unfinished.read_text())
            self._unfinished.unlink()
            self._book.take_up(map(Draft.restored, saved["drafts"]))
            self._after = int(saved["after"])

    def _save_drafts(self) -> None:
        if drafts := [asdict(draft) for draft in self._book.drafts]:
            with suppress(OSError):
                self._folder.mkdir(parents=True, exist_ok=True)
                replace_file(self._unfinished, json.dumps({"after": self._after, "drafts": drafts}).encode())

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Wake this controller, because any event may belong to a story."""
        self.wake()

    async def step(self) -> StepResult:
        """Add this node's new events to the stories of failovers, and save and send the stories that are due.

        Stored stories are revised when a node rejoins or a mirror is in sync again.
        """
        events = self._daemon.events.since(self._after, _MOST_EVENTS)
        if len(events) == _MOST_EVENTS:  # There may be more.
            self.wake()
        for event, moment in zip(events, moments_of(self._config.me.name, events, self._names), strict=True):
            self._after = event["id"]
            self._book.hear(event["id"], moment)
            if moment.kind == EventType.MEMBER_JOINED:
                await self._revise_stories(moment.member)
            elif moment.kind == MirrorEventType.SECONDARY:
                await self._revise_stories(mirror=moment.mirror)
        for draft in self._book.due(_now_ms()):
            await self._publish_story(draft)
        return StepResult(again_s=_POLL_S if self._book.drafts else UNTIL_WOKEN)

    async def show(self) -> ControllerStatus:
        """Return this node's newest stories for the status, and a finding if the last notification failed.

        Stories that a command began are left out, and echoes are counted apart, so that neither hides a failure.
        """
        findings = [NOTIFICATION_FAILED(cause=self._unsent)] if self._unsent else []
        shown, counts = [], {True: 0, False: 0}
        for story in self._newest_first():
            if story["ordered"] or story["id"] == self._unlinked:
                continue
            is_echo = "echo_of" in story
            counts[is_echo] += 1
            if counts[is_echo] <= _SHOWN:
                shown.append(_without_timeline(story))
            if counts[False] == _SHOWN:
                break
        return ControllerStatus(shown[::-1], findings=findings)

    # -- writing ----------------------------------------------------------------------------------------------------

    async def announce_verdict(self, change: VerdictChange, health: ClusterDiagnosis) -> None:
        """Log a `change` of the cluster's verdict as an event, and if it is news, save it as a story and notify people.

        It is no news if other stories cover it. `health` is the diagnosis after the change.
        """
        codes = list(dict.fromkeys(cause.code for cause in change.causes))
        data = {"healthy": health.is_healthy, "codes": codes}
        if not change.is_news:
            self._daemon.emit(EventType.VERDICT_CHANGED, text_of(change.sentences), data)
            return
        story = StoryData(
            id=f"{self._config.me.name}-{self._daemon.events.last_id + 1}",
            at=utc_text(utc_of_ms(_now_ms())),
            about=WHOLE_CLUSTER,
            nodes=[self._config.me.name],
            text="",
            cause=change.sentences[0],
            is_over=True,
            ordered=False,
            needs_help=bool(change.causes),
            waited_ms=None,
            budget=[],
            columns=[],
            rows=[
                StoryRow(
                    at_ms=0, lasts_ms=0, who=", ".join(cause.nodes), what=f"{cause.text}. {cause.remedy}", cells=[]
                )
                for cause in change.causes
            ],
            silent=[],
            down=health.named(ServiceState.DOWN),
            verdict=_describe_verdict(health),
            codes=codes,
            departed="",
            was_rebooted=False,
        )
        story = with_sentences(story, change.sentences)
        await self._testimonies(_now_ms(), _now_ms())  # For the clocks.
        story["facts"] = plain_facts(change.kind, self._clocks)
        story["facts"]["subjects"], story["facts"]["noticed_ms"] = list(change.subjects), round(1000 * change.noticed_s)
        story, stories = await self._among_all(story)
        self._daemon.emit(EventType.VERDICT_CHANGED, story["text"], data | {"story": story["id"]})
        await asyncio.to_thread(self._save_story, story)
        self._unsent_change, self._send_again_ms = echoes.as_message(story, stories), 0
        await self.send_pending_verdict()

    async def send_pending_verdict(self) -> None:
        """Send the story of the last verdict change if no recipient has accepted it yet. Retries back off."""
        if (story := self._unsent_change) is None:
            return
        if utc_ms(story["at"]) <= _now_ms() < self._send_again_ms:  # Before the story, the clock was set back.
            return
        if await self._send(story):
            self._unsent_change = None
        self._send_again_ms = _now_ms() + max(_RETRY_MS, _now_ms() - utc_ms(story["at"]))

    async def _publish_story(self, draft: Draft) -> None:
        """Compose the story of `draft` from all nodes' events and save it, then notify people of what is new in it.

        Nobody is notified of a story that a command began, or of one about this node that another node tells too.
        An echo is told with its cause.
        """
        story = await self._compose(draft)
        self._unlinked = "" if draft.known else draft.ident
        try:
            await asyncio.to_thread(self._save_story, story)
            if story["ordered"]:
                return
            story, stories = await self._among_all(story)
            if "echo_of" in story:
                await asyncio.to_thread(self._save_story, story)
        finally:
            self._unlinked = ""
        is_known_better = all(other["id"] != story["id"] for other in stories)
        if is_known_better or (echoes.is_told_by_cause(story) and not draft.known):
            return
        if (update := news(draft, story)) is None:
            return
        if update is story:
            update = echoes.as_message(story, stories)
        self._daemon.emit("story.told", update["text"], {"story": story["id"]})
        if await self._send(update):
            draft.known = tuple(story["sentences"])

    async def _among_all(self, story: StoryData) -> tuple[StoryData, list[StoryData]]:
        """Return `story` with its cause, if it is an echo, and the linked stories of all nodes."""
        own = [other for other in await self._own_stories() if other["id"] != story["id"]]
        stories = await self._with_peer_stories([*own, story])
        return next((other for other in stories if other["id"] == story["id"]), story), stories

    async def _own_stories(self) -> list[StoryData]:
        drafts = self._book.drafts
        health = await self._current_diagnosis(ask=False) if drafts else None
        ongoing = {draft.ident: await self._narrate(draft, health, ask=False) for draft in drafts}
        stored = await asyncio.to_thread(self._stored_stories)
        return [*(story for story in stored if story["id"] not in ongoing), *ongoing.values()]

    async def _with_peer_stories(self, own: list[StoryData]) -> list[StoryData]:
        """Return this node's stories `own` and those of the other nodes, linked, and without duplicate accounts."""
        answers = await self._ask_others("/v1/stories?here=1")
        stories = [*own, *(story for answer in answers.values() for story in answer.get("stories", ()))]
        return await asyncio.to_thread(lambda: echoes.linked(without_duplicate_accounts(stories)))

    async def _testimonies(self, since_ms: int, until_ms: int) -> dict[str, TestimonyData]:
        """Ask the other nodes for their events between two times of this node's clock, and note their clocks."""

        async def ask(node: str, ahead_ms: int) -> TestimonyData:
            path = f"/v1/testimony?since={max(since_ms + ahead_ms, 0)}&until={until_ms + ahead_ms}"
            asked_ms = _now_ms()
            try:
                testimony = cast(TestimonyData, (await self._nodes.call(node, "GET", path, within_s=_ANSWER_S)).data)
            except NotPermitted:  # Without the clocks, a story that is dated years ahead would stay the last one.
                if node in self._nodes.far_clocks_s:
                    self._clocks[node] = round(1000 * self._nodes.far_clocks_s[node])
                raise
            self._clocks[node] = int(testimony["now_ms"]) - (asked_ms + _now_ms()) // 2
            return testimony

        async def testimony_of(node: str) -> TestimonyData | None:
            with suppress(FarmError, LookupError, TypeError, ValueError):
                testimony = await ask(node, 0)
                is_wrong = abs(self._clocks[node]) > _WRONG_CLOCK_MS  # It has then sent the events of another time.
                return await ask(node, self._clocks[node]) if is_wrong else testimony
            self._silent_s[node] = asyncio.get_running_loop().time()
            return None

        others = [member.name for member in self._config.members if member.name != self._config.me.name]
        answers = zip(others, await asyncio.gather(*map(testimony_of, others)), strict=True)
        return {node: testimony for node, testimony in answers if testimony is not None}

    async def _gather_moments(self, draft: Draft, *, ask: bool) -> tuple[list[Moment], set[str]]:
        """Collect what the nodes did during the unfinished story `draft`; without `ask`, only what this node did.

        Return their events as moments in order of time, and the names of the nodes that answered, including this node.
        """
        since_ms, until_ms = draft.began_ms - BEFORE_MS, _now_ms()
        me = self._config.me.name
        moments = moments_of(me, self._events_between(since_ms, until_ms), self._names)
        answers = await self._testimonies(since_ms, until_ms) if ask else {}
        starts = {me: up_since_ms()}
        for node, testimony in answers.items():
            with suppress(LookupError, TypeError, ValueError):  # The node has another version: leave it out.
                ahead_ms = self._clocks[node]
                moments += moments_of(node, testimony["events"], self._names, ahead_ms)
                starts[node] = int(testimony["up_since_ms"]) - ahead_ms
        for node, at_ms in starts.items():
            if at_ms > draft.began_ms - _BOOT_MS:
                kind = "server.started" if at_ms > draft.began_ms else "server.young"
                moments.append(Moment(node, at_ms, kind, "restarts"))
        if draft.is_over:  # Drop later moments. Keep those of lost nodes that name no module, and our last catch-up.
            until_ms = draft.last_ms + QUIET_MS
            gone = {
                moment.member
                for moment in moments
                if moment.kind in (EventType.MEMBER_FAILED, *LEAVES) and moment.at_ms <= until_ms
            }
            catch_ups = [
                moment
                for moment in moments
                if (moment.node, moment.kind, moment.mirror) == (me, MirrorEventType.SECONDARY, draft.module)
            ]
            moments = [
                moment
                for moment in moments
                if moment.at_ms <= until_ms or (moment.node in gone and not moment.module) or moment in catch_ups[-1:]
            ]
        moments.sort(key=lambda moment: moment.at_ms)
        return moments, {me, *answers}

    async def diagnose(self) -> ClusterDiagnosis:
        """Ask all nodes, and return the cluster's diagnosis. Raises FarmError if this node gives no status."""
        own = await self._nodes.call(self._config.me.name, "GET", "/v1/status", within_s=_ANSWER_S)
        return await diagnose_cluster(self._nodes, cast(FarmStatus, own.data))

    async def _current_diagnosis(self, *, ask: bool = True) -> ClusterDiagnosis | None:
        """Return the cluster's diagnosis, or None if this node's own status cannot be fetched.

        With `ask` the other nodes' statuses are fetched too; without, the diagnosis rests on this node's alone.
        """
        if isinstance(own := await _status_of(self._nodes, self._config.me.name), str):
            return None
        return await diagnose_cluster(self._nodes, own) if ask else diagnose(own)

    async def _with_present_verdict(self, stories: list[StoryData]) -> list[StoryData]:
        """Return `stories` updated with the present verdict: a service may have recovered after its story was over."""
        is_open = any(story["is_over"] and story["needs_help"] for story in stories)
        health = await self._current_diagnosis() if is_open else None
        return [health.updated(story) if health and story["is_over"] else story for story in stories]

    async def _compose(self, draft: Draft, *, ask: bool = True, earlier: StoryData | None = None) -> StoryData:
        """Build the story of `draft` from the nodes' events and the cluster's verdict.

        Without `ask`, no other node is asked. A story that replaces an `earlier` one keeps the verdict of that time.
        """
        health = None if earlier else await self._current_diagnosis(ask=ask)
        return await self._narrate(draft, health, ask=ask, earlier=earlier)

    async def _narrate(
        self, draft: Draft, health: ClusterDiagnosis | None, *, ask: bool, earlier: StoryData | None = None
    ) -> StoryData:
        """Do the work of `_compose`, with the diagnosis `health` if there is one."""
        down, verdict_text = (earlier.get("down", []), earlier.get("verdict", "")) if earlier else ([], "")
        faults = earlier.get("faults", []) if earlier else []
        if health:
            down = health.named(ServiceState.DOWN)
            verdict_text = _describe_verdict(health)
            faults = [f"{cause.text}. {cause.remedy}" for cause in open_faults(health)]
        moments, answering = await self._gather_moments(draft, ask=ask)
        if (fallen := silence(draft, moments)) is not None:
            moments = sorted((*moments, fallen), key=lambda moment: moment.at_ms)
        narrative = compose(draft, moments, down)
        module = next((candidate for candidate in self._config.modules if candidate.name == draft.module), None)
        has_one_owner = module is not None and module.has_one_owner
        columns = [member.name for member in self._config.nodes]
        if module is not None and module.pair is not None:
            columns = list(module.pair.nodes)
        story = StoryData(
            id=draft.ident,
            at=utc_text(utc_of_ms(draft.began_ms)),
            about=draft.module or ", ".join(draft.nodes),
            nodes=list(draft.nodes),
            text=narrative.text,
            cause=narrative.cause,
            is_over=draft.is_over,
            ordered=draft.ordered or narrative.is_commanded,
            needs_help=narrative.needs_help,
            waited_ms=narrative.waited_ms,
            budget=[BudgetPart(ms=ms, what=what) for ms, what in narrative.budget],
            columns=columns,
            rows=timeline(draft, moments, columns, has_one_owner=has_one_owner),
            silent=[name for name in columns if name not in answering],
            down=down,
            verdict=verdict_text,
            faults=faults,
            codes=codes_of(draft, moments),
            departed="" if narrative.departure is None else narrative.departure.node,
            was_rebooted=narrative.departure is not None and narrative.departure.was_rebooted,
            facts=self._facts(draft, moments, down, earlier),
        )
        if earlier and "echo_of" in earlier:
            story["echo_of"] = earlier["echo_of"]
        story = with_sentences(story, narrative.lasting, narrative.present)
        return health.updated(story) if health and draft.is_over else story

    def _facts(
        self, draft: Draft, moments: Sequence[Moment], down: Sequence[str], earlier: StoryData | None
    ) -> StoryFacts:
        """Return what links the story `draft` to others. `down` are the services that nobody served."""
        backends = {
            module.name for module in self._config.modules if module.pair or (module.has_one_owner and module.vips)
        }
        booted_ms = up_since_ms()
        events = self._events_between(draft.began_ms - LONGEST_MS, _now_ms())
        # A clock may have been set since the story was first written.
        clocks = self._clocks | (earlier["facts"]["clocks"] if earlier and "facts" in earlier else {})
        return facts_of(
            draft,
            moments,
            moments_of(self._config.me.name, events, self._names),
            clocks,
            backends.intersection([draft.module] if draft.module else down),
            booted_ms if 0 <= draft.began_ms - booted_ms < _BOOT_MS else None,
        )

    async def _revise_stories(self, node: str = "", mirror: str = "") -> None:
        """Rewrite the stored stories that lack the news that the node `node` is back, or `mirror` is in sync again.

        A story stays as it is if its first event has left the log, or if the node has gone again since.
        """
        member_events = (event for event in self._events_between(0, _now_ms()) if event["type"].startswith("member."))
        moves = moments_of(self._config.me.name, member_events, self._names)
        for story in self._stored_stories():
            began_ms = utc_ms(story["at"])
            is_new = _now_ms() - began_ms < LONGEST_MS
            is_repaired = story["about"] == mirror and story["needs_help"] and story["is_over"]
            if (
                node in story["silent"]
                or _ends_by_return(story, node)
                or (is_new and (is_repaired or _awaits_return(story, node)))
            ):
                if has_gone_again(moment for moment in moves if moment.at_ms + moment.late_ms >= began_ms):
                    continue  # A server knows only its last start, and that may belong to a later story.
                module = "" if _is_about_nodes(story) else story["about"]
                last_ms = began_ms + max((row["at_ms"] for row in story["rows"]), default=0)
                number = _first_event_id(story["id"])
                first = (event for event in self._daemon.events.since(number - 1, 1) if event["id"] == number)
                began = next(iter(moments_of(self._config.me.name, first, self._names)), None)
                if began is None or began.module != module:
                    continue  # The first event is gone, or its rule is a module's now. Keep the story as it is.
                nodes, kind = tuple(story["nodes"]), began.kind
                draft = Draft(story["id"], module, nodes, began_ms, last_ms, story["ordered"], kind, is_over=True)
                revised = await self._compose(draft, earlier=story)
                if "echo_of" in story:
                    revised["echo_of"] = story["echo_of"]
                await asyncio.to_thread(self._save_story, revised)

    async def _send(self, story: StoryData) -> bool:
        """Send `story` by mail and to the webhooks. Return False only if every delivery failed.

        Without a recipient it goes to root. If nobody can be told, do nothing and return True. Failures are logged as
        an event and shown in the status.
        """
        notify, farm = self._config.notify, self._config.farm
        if self._tells_root():
            ways, failed = 1, await asyncio.to_thread(_send_to_root, farm, story)
        elif notify is not None and (ways := bool(notify.mail) + len(notify.webhooks)):
            failed = await asyncio.to_thread(lambda: list(send(notify, farm, story)))
        else:
            return True
        self._unsent = "; ".join(f"{error.subject}: {error.cause}" for error in failed)
        if failed:
            self._daemon.emit("story.unsent", self._unsent, {"story": story["id"]})
        return sum(not RECIPIENTS_REFUSED.matches(error) for error in failed) < ways

    def _tells_root(self) -> bool:
        return goes_to_root(self._config.notify) and root_mail.is_possible(self._daemon.launcher)

    async def _ask_others(self, path: str) -> dict[str, Mapping[str, Any]]:
        """Send a GET request for `path` to the other nodes, and return the data of those that answer, by name."""
        now_s = asyncio.get_running_loop().time()
        skipped = {self._config.me.name, *(node for node, at_s in self._silent_s.items() if now_s - at_s < _ANSWER_S)}
        others = [member.id for member in self._config.members if member.name not in skipped]
        answers = await self._nodes.call_all("GET", path, within_s=_ANSWER_S, only=others)
        return {name: answer.data for name, answer in answers.items() if isinstance(answer, Answer)}

    # -- keeping ----------------------------------------------------------------------------------------------------

    def _save_story(self, story: StoryData) -> None:
        """Write `story` and any earlier unwritten stories to the disk, and delete all but the newest `_KEPT`.

        If the disk refuses, the story stays in memory.
        """
        self._unwritten = dict([*self._unwritten.items(), (story["id"], story)][-_KEPT:])
        with suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            for ident, unwritten in list(self._unwritten.items()):
                replace_file(self._folder / f"{ident}.json", json.dumps(unwritten).encode())
                self._unwritten.pop(ident, None)
            for old in self._story_files()[:-_KEPT]:
                old.unlink(missing_ok=True)

    def _story_files(self) -> list[Path]:
        return sorted(self._folder.glob("*.json"), key=lambda path: _first_event_id(path.stem))

    def _stored_stories(self) -> list[StoryData]:
        """Return this node's stored stories, oldest first."""
        return [*self._newest_first()][::-1]

    def _newest_first(self) -> Iterator[StoryData]:
        """Yield this node's stored stories, newest first.

        Files are read lazily: all of them are megabytes, too much for each `status`.
        """
        started_ms, unwritten = up_since_ms(), dict(self._unwritten)
        for ident in sorted(
            {*(path.stem for path in self._story_files()), *unwritten}, key=_first_event_id, reverse=True
        ):
            if ident in unwritten:
                yield unwritten[ident]
                continue
            with suppress(OSError, ValueError):
                story: StoryData = json.loads((self._folder / f"{ident}.json").read_text())
                if utc_ms(story["at"]) < started_ms:  # A power cut may have left it unfinished.
                    story = after_start(story, self._config.me.name)
                yield story

    # -- answering --------------------------------------------------------------------------------------------------

    async def _list(self, request: Request) -> StoryList:
        """Return the stories of all nodes, without their timelines. With `?here=1`, only this node's stories."""
        query = Query(request, {"here"})
        stories = sorted(await self._own_stories(), key=lambda story: story["at"])
        if not query.number("here", int, 0):
            stories = await self._with_present_verdict(await self._with_peer_stories(stories))
        return StoryList(stories=[_without_timeline(story) for story in stories])

    async def _show(self, story: str) -> StoryData:
        """Return one story with its timeline and its echoes, asking the node that wrote it if this is another."""
        for draft in self._book.drafts:
            if draft.ident == story:
                return await self._with_echoes(await self._compose(draft))
        for stored in self._newest_first():
            if stored["id"] == story:
                return await self._with_echoes((await self._with_present_verdict([stored]))[0])
        author = story.rpartition("-")[0]
        if author in self._nodes.others:
            answer = await self._nodes.call(author, "GET", f"/v1/stories/{quote(story)}", within_s=4 * _ANSWER_S)
            return cast(StoryData, answer.data)
        raise NO_SUCH_STORY.error(story=story)

    async def _with_echoes(self, story: StoryData) -> StoryData:
        story, stories = await self._among_all(story)
        followed = [
            StoryEcho(id=echo["id"], at_ms=echoes.after_ms(echo, story), text=echo["text"])
            for echo in await self._with_present_verdict(echoes.echoes_of(story["id"], stories))
        ]
        return {**story, "echoes": followed} if followed else story

    async def _testify(self, request: Request) -> TestimonyData:
        """Return this node's clock, boot time and events between `since` and `until`, for another node's story."""
        query = Query(request, {"since", "until"})
        now_ms = _now_ms()
        events = self._events_between(
            query.number("since", int, now_ms - BEFORE_MS), query.number("until", int, now_ms)
        )
        return TestimonyData(now_ms=now_ms, up_since_ms=up_since_ms(), events=events[-_MOST_EVENTS:])

    async def _test(self, body: NoBody) -> Prepared:
        """Send a test notification by mail and to the webhooks."""
        me, notify = self._config.me.name, self._config.notify
        if not (self._tells_root() or (notify and (notify.mail or notify.webhooks))):
            raise NOTIFY_NOT_CONFIGURED.error()
        recipients = "root" if self._tells_root() else "each recipient of [notify] in farm.toml"
        step = PlanStep("notify", f"{me} sends a test message to {recipients}", me)
        return Prepared(ChangePlan("Test the notifications", (step,)), self._send_test)

    async def tell(self, text: str) -> None:
        """Send the sentence `text`, which has no story, to the people who are notified."""
        now_ms = _now_ms()
        draft = Draft("", "", (self._config.me.name,), now_ms, now_ms, ordered=True, is_over=True)
        await self._send(with_sentences(await self._compose(draft, ask=False), [text]))

    async def _send_test(self) -> Operation:
        await self.tell(f"This is a test: {self._config.me.name} can tell you when something fails over")
        if self._unsent:
            raise NOTIFICATION_TEST_FAILED.error(cause=self._unsent)
        return Operation(accepted=True, text="the test message was sent; see whether it arrives")

    def _events_between(self, since_ms: int, until_ms: int) -> list[EventData]:
        """Return this node's events between two Unix times in milliseconds, except modules' standby events."""
        since, until = (utc_text(utc_of_ms(at_ms)) for at_ms in (since_ms, until_ms))
        # Stories take each node that has events of a module for a node that ran it.
        return [event for event in self._daemon.events.during(since, until) if event["type"] != ModuleEventType.STANDBY]


def _send_to_root(farm: str, story: StoryData) -> list[FarmError]:
    """Mail `story` of the cluster `farm` to root, and return the error if that has failed. Blocks."""
    try:
        root_mail.send(mail_for_root(farm, story))
    except OSError as error:
        return [ROOT_MAIL_NOT_SENT.error(cause=reason(error))]
    return []


async def diagnose_cluster(nodes: ClusterNodes, own: FarmStatus) -> ClusterDiagnosis:
    """Fetch the other nodes' statuses, and diagnose the cluster from them and this node's status `own`."""
    others = nodes_to_ask(own)
    statuses = await asyncio.gather(*(_status_of(nodes, node) for node in others))
    return diagnose(own, dict(zip(others, statuses, strict=True)))


async def _status_of(nodes: ClusterNodes, node: str) -> FarmStatus | str:
    try:
        return cast(FarmStatus, (await nodes.call(node, "GET", "/v1/status", within_s=_ANSWER_S)).data)
    except FarmError as error:
        return error.cause


def _describe_verdict(health: ClusterDiagnosis) -> str:
    """Describe the cluster's verdict in words, including its warnings.

    Warnings send no notification of their own, so every notification lists them.
    """
    state = "healthy" if health.is_healthy else f"not healthy: {health.summary}"
    warnings = [f"Warning: {cause.text}" for cause in health.causes if cause.impact is Impact.WARNING]
    return ". ".join([state, *warnings])


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _first_event_id(ident: str) -> int:
    """Return the id of the event that began the story `ident`, which has the form "NODE-ID"."""
    return int(ident.rpartition("-")[2])


def _awaits_return(story: StoryData, node: str) -> bool:
    """Return whether `story` tells that `node` departed, and does not yet know that this was a reboot."""
    story = completed_story(story)
    return bool(node) and story["departed"] == node and not story["was_rebooted"]


def _ends_by_return(story: StoryData, node: str) -> bool:
    """Return whether `story` tells that `node` was lost, and does not yet know when it was back."""
    is_open = "facts" in story and story["facts"]["lasted_ms"] is None
    return is_open and story["facts"]["kind"] == EventType.MEMBER_FAILED and node in story["nodes"]


def _is_about_nodes(story: StoryData) -> bool:
    return story["about"] == ", ".join(story["nodes"])


def _without_timeline(story: StoryData) -> StoryData:
    return {**story, "rows": []}


def without_duplicate_accounts(stories: Sequence[StoryData]) -> list[StoryData]:
    """Return `stories` without a lost node's account of its own end, if another node tells of that end too.

    The other node saw more.
    """

    def is_known_better(story: StoryData) -> bool:
        """Return whether `story` is a node's account of itself, and another node has told of the same incident."""
        author = story["id"].rpartition("-")[0]
        return story["about"] == author and any(
            _is_about_nodes(other)
            and author in other["nodes"]
            and author != other["id"].rpartition("-")[0]
            and abs(echoes.after_ms(story, other)) < BEFORE_MS
            for other in stories
        )

    return [story for story in stories if not is_known_better(story)]
