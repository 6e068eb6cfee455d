# SPDX-License-Identifier: Apache-2.0
"""Takes the clients from a node without cutting them off: a drain, and a leave."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from farmd.base.envelope import envelope
from farmd.base.errors import DaemonUnreachable, FarmError, PeerError, Refused, TimedOut
from farmd.base.findings.catalogue.leaving import NODE_STILL_RUNS, NODE_STOPPING
from farmd.base.findings.catalogue.member_commands import LEAVE_CALLED_OFF, UNSERVED_AFTER_UNDO
from farmd.base.findings.catalogue.members import SELF_LEAVING
from farmd.base.findings.catalogue.operations import (
    DRAIN_ENDED,
    DRAIN_NODE_LOST,
    DRAIN_NOT_MOVED,
    DRAIN_TIMED_OUT,
    DRAIN_TIMED_OUT_ONE,
    DRAIN_TIMED_OUT_UNCOUNTED,
    DRAIN_UNHEARD,
    DRAINED_NODE_GONE,
    LEAVE_FAILED,
    LEAVE_UNCONFIRMED,
    NOT_AGREED,
)
from farmd.base.findings.catalogue.timers import DRAIN_JOBS_RUN
from farmd.base.phrases import counted, duration, listed
from farmd.client import Client
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Polls, Progress, Steps, answered, done, ignoring_errors, wait, warnings_of
from farmd.model.cluster.nodes import CONNECTIONS_CUT, SILENT, MemberState
from farmd.model.runtime.events import EventType

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus

AWAY = SILENT | {MemberState.JOINING}
_POLL_S = 0.5
_MOVE_S = 120.0
"""A drain waits this long for another node to start a module that has moved."""
_LEAVE_MORE_S = 120.0
"""A leave may take this much longer than `--within`: modules move, and other nodes leave first."""
_RESTART_S = 20.0
"""A leave waits this long for a farmd that starts again."""
_BEGIN_S = 10.0
"""A drain that was not carried out at once gets this long to begin."""


@dataclass(frozen=True, slots=True)
class DrainProgress:
    """How far a drain is. `connections` is None when the node has not reported a count."""

    node: str
    state: str
    connections: int | None

    @property
    def done(self) -> bool:
        """Whether no connection is left, by the node's own count."""
        return self.state == MemberState.DRAINED

    def is_news(self, last: DrainProgress | None) -> bool:
        """Return whether this progress is worth printing after `last`, the progress that was printed before, if any.

        A new state always is. A count of connections must have fallen by over 10%, because counts fluctuate.
        """
        if last is None or last.connections is None or self.connections is None or self.state != last.state:
            return self != last
        return self.connections < 0.9 * last.connections

    def as_progress(self) -> Progress:
        """Return this state of a drain or a leave as a `Progress` step."""
        values = {"node": self.node, "state": self.state, "connections": self.connections}
        return Progress(
            "connections", str(self), self.node, values, kind="result", answer=envelope("DrainProgress", values)
        )

    def __str__(self) -> str:
        if self.connections is None:
            return f"{self.node}  {self.state.upper():<8}"
        left = " left" if self.state in (MemberState.DRAINING, MemberState.DRAINED) else ""
        return f"{self.node}  {self.state.upper():<8}  {counted(self.connections, 'connection')}{left}"


def drain_node(
    cluster: Clients,
    node: str,
    *,
    force: bool,
    reason: str | None,
    waits: bool,
    timeout_s: float | None,
    owner: str = "",
) -> Steps[None]:
    """Drain `node`. With `waits`, wait until it has no connections and other nodes serve its groups.

    `force` overrides farmd's refusals, and skips the wait for the groups. `reason` and `owner` are recorded with the
    drain. Raises FarmError if the drain does not begin, is called off, or outlasts `timeout_s` (None: no limit).
    """
    client = cluster.client()
    groups = _served_groups(client, by=node) if waits and not force else set()
    answer = client.drain(node, force=force, reason=reason, owner=owner)
    yield from answered("drain", answer)

    def has_begun() -> bool:
        return (now := _fetch_drain_progress(client, node)) is not None and now.state in (
            MemberState.DRAINING,
            MemberState.DRAINED,
        )

    limit_s = math.inf if timeout_s is None else timeout_s
    if not answer.data["accepted"] and not (yield from wait(has_begun, min(limit_s, _BEGIN_S))):
        raise NOT_AGREED.error(command=f"drain of {node}")
    if not waits:
        return
    try:
        yield from _follow_drain(cluster, client, node, limit_s, groups, force=force)
    except KeyboardInterrupt:
        yield Progress("drain", f"the drain of {node} goes on; `farmctl undrain {node}` ends it", node, kind="remark")
        raise


def _follow_drain(
    cluster: Clients, client: Client, node: str, limit_s: float, groups: set[str], *, force: bool
) -> Steps[None]:
    """Yield a drain's progress until `node` has no connections, and the `groups` that it served are served again.

    Raises FarmError if that takes more than `limit_s`, if the drain is called off, or if the node is lost meanwhile.
    For a node that was away from the start, it only reports that. Without `force`, its jobs must end, too.
    """
    began_s = time.monotonic()
    first: DrainProgress | None = None
    shown: DrainProgress | None = None
    current: DrainProgress | None = None
    has_begun, answers = False, True
    for _ in Polls(limit_s, _POLL_S):
        if (polled := _fetch_drain_progress(client, node)) is None:
            if answers:
                text = "farmd does not answer; it may be restarting. The drain goes on, and so does this waiting"
                yield Progress("waiting", text, kind="remark")
            answers = False
            continue
        first, current, answers = first or polled, polled, True
        if current.is_news(shown):
            if shown is None and not current.done:
                yield Progress("waiting", "Ctrl-C ends this waiting, and not the drain", kind="remark")
            yield current.as_progress()
            shown = current
        has_begun |= current.state == MemberState.DRAINING
        _require_drain_continues(current, has_begun=has_begun)
        if current.done or current.state in AWAY:
            break
    else:
        raise _drain_timeout_error(node, current, limit_s)
    if not current.done:
        yield from _report_absent_node(first, current)
        return
    waited_s = time.monotonic() - began_s
    if first != current:
        yield from warnings_of("cut", _cut_connection_events(cluster, node, waited_s))
    if not force:
        yield from _wait_for_jobs(cluster, node, limit_s - waited_s)
        waited_s = time.monotonic() - began_s
    yield from _wait_moved(client, node, groups, _MOVE_S if math.isinf(limit_s) else limit_s - waited_s)
    yield Progress("done", f"drained in {duration(time.monotonic() - began_s)}", node, outcome="done", kind="result")


def _require_drain_continues(now: DrainProgress, *, has_begun: bool) -> None:
    """Raise FarmError if the drain was called off, or if this node no longer hears the drained node.

    `now` is the latest poll. `has_begun` says that an earlier poll saw the node draining; only then does UP mean called
    off.
    """
    node = now.node
    if has_begun and now.state == MemberState.UP:
        raise DRAIN_ENDED.error(node=node)
    if now.state == MemberState.UNHEARD:
        raise DRAIN_UNHEARD.error(node=node)


def _drain_timeout_error(node: str, last: DrainProgress | None, limit_s: float) -> FarmError:
    left = None if last is None else last.connections
    kind = {None: DRAIN_TIMED_OUT_UNCOUNTED, 1: DRAIN_TIMED_OUT_ONE}.get(left, DRAIN_TIMED_OUT)
    return kind.error(node=node, connections=left, waited=duration(limit_s))


def _report_absent_node(first: DrainProgress, last: DrainProgress) -> Steps[None]:
    """Report that a drained node is out of the cluster. Raises FarmError if it was lost during the drain.

    `first` and `last` are the first and the latest poll of the drain.
    """
    if first.state not in AWAY:
        raise DRAIN_NODE_LOST.error(node=last.node, state=last.state)
    text = f"{last.node} is not in the cluster ({last.state}); it stays drained when it comes back"
    yield Progress("done", text, last.node, outcome="done", kind="remark")


def _cut_connection_events(cluster: Clients, node: str, waited_s: float) -> list[str]:
    """Return the texts of the events about connections that `node` cut or left open in the last `waited_s`."""
    with suppress(FarmError):  # Servers of a farm that was set up by hand cannot ask each other.
        node_clients = cluster if cluster.client().status().node == node else cluster.on(node)
        answer = node_clients.client().events(after=-100)
        since = datetime.fromisoformat(answer.generated_at) - timedelta(seconds=waited_s)
        cuts = (
            event for event in answer.data["events"] if event["type"] in (CONNECTIONS_CUT, EventType.CONNECTIONS_STAY)
        )
        return [event["text"] for event in cuts if datetime.fromisoformat(event["at"]) >= since]
    return []


def _wait_for_jobs(cluster: Clients, node: str, within_s: float) -> Steps[None]:
    """Wait up to `within_s` until the timers' jobs and the stopping workers on `node` have ended. Raises TimedOut."""
    jobs: list[str] = []
    with suppress(FarmError):  # Servers of a farm that was set up by hand cannot ask each other.
        if any(module["mode"] == "light" for module in cluster.client().status().data.get("modules", ())):
            jobs = list(_running_jobs(cluster.on(node)))
    if not jobs:
        return
    yield Progress("timers", f"waiting for the end of {listed(jobs)}", node, {"jobs": jobs}, kind="remark")
    for poll in Polls(within_s, _POLL_S):
        with ignoring_errors():
            if not (jobs := list(_running_jobs(cluster.on(node)))):
                return
        yield from poll.remind(f"the jobs on {node}")
    raise DRAIN_JOBS_RUN.error(node=node, jobs=jobs)


def _running_jobs(node: Clients) -> Iterator[str]:
    """Yield a phrase for each timer's job that runs on `node`, and each single instance that stops there."""
    for module in node.client().modules().data["modules"]:
        if module["mode"] == "light" and module.get("stopping"):
            yield f"the job of {module['name']}"
        for timer in module.get("timers", ()):
            if timer["runs_here"]:
                yield f"timer {timer['name']} of {module['name']}"


def _wait_moved(client: Client, node: str, groups: set[str], within_s: float) -> Steps[None]:
    """Wait up to `within_s` until another node serves each of `groups`, as the drained `node` did. Raises TimedOut.

    A person who reads "drained" may switch the node off, so its databases must have moved by then.
    """
    if not groups or not (moving := sorted(groups - _served_groups(client, but=node))):
        return
    text = f"waiting until another node serves {listed(moving)}"
    yield Progress("move", text, node, {"groups": moving}, kind="remark")
    if not (yield from wait(lambda: groups <= _served_groups(client, but=node), within_s)):
        raise DRAIN_NOT_MOVED.error(node=node, groups=moving)


def leave_farm(
    cluster: Clients, *, force: bool, within_s: int, wait_s: float = math.inf, awaits_stop: bool = True
) -> Steps[None]:
    """Have the node of `cluster` leave the cluster, cutting connections that are still open after `within_s`.

    `force` overrides farmd's refusals. Waits at most `wait_s` for the leave to end, and not at all if that is 0. A node
    that has left already is no error. With `awaits_stop`, the leave ends when the node has stopped its modules.
    """
    client = cluster.client()
    seen = max((event["id"] for event in client.events(after=-1).data["events"]), default=0)
    try:
        answer = client.leave(force=force, within_s=within_s)
    except Refused:
        if (now := client.status()).data["phase"] != "left":
            raise
        yield done(f"{now.node} has left the cluster already", now.node)
        return
    node, ends_s = answer.node, time.monotonic() + wait_s
    yield from answered("leave", answer)
    if not wait_s:
        return
    try:
        yield from _follow_leave(client, seen, min(wait_s, within_s + _LEAVE_MORE_S), ends_s)
    except KeyboardInterrupt:
        text = f"the node still leaves. To keep it in the cluster, run `farmctl undrain {node}`"
        yield Progress("leave", text, node, kind="remark")
        raise
    if awaits_stop:
        yield from _await_stand_down(client, ends_s - time.monotonic())
    text = f"{node} has left the cluster. `farmctl undrain {node}` or a reboot brings it back"
    yield Progress("done", text, node, outcome="done")


def _await_stand_down(client: Client, within_s: float) -> Steps[None]:
    """Wait until the node of `client`, which has left, has stopped what farmd had started there. Warns if it cannot."""
    shown = ""
    for _ in Polls(within_s, _POLL_S):
        try:
            problems = client.status().data["problems"]
        except FarmError:  # Without systemd, farmd ends.
            return
        yield from warnings_of("stop", [problem["text"] for problem in problems if NODE_STILL_RUNS.matches(problem)])
        if (stopping := next(filter(NODE_STOPPING.matches, problems), None)) is None:
            return
        if stopping["text"] != shown:
            yield Progress("stop", shown := stopping["text"])


def moves_modules(status: FarmStatus) -> bool:
    """Return whether the node of `status` waits for its modules before it leaves, as for a worker's job."""
    return any(SELF_LEAVING.matches(problem) and problem["values"].get("modules") for problem in status["problems"])


def leave_for_shutdown(cluster: Clients, within_s: int) -> Steps[None]:
    """Have the node leave the cluster within `within_s` before a shutdown, retrying if the leave is called off.

    The server goes down whatever farmd says.
    """
    ends_s, force = time.monotonic() + within_s, False
    while True:
        try:
            left_s = max(0, math.ceil(ends_s - time.monotonic()))
            yield from leave_farm(cluster, force=force, within_s=left_s, awaits_stop=False)
            return
        except Refused as error:
            if UNSERVED_AFTER_UNDO.matches(error) and not force:
                force = True  # Until that undo the others can take its clients.
            elif not LEAVE_CALLED_OFF.matches(error) or time.monotonic() >= ends_s:
                raise
            # `farmctl undrain` ends a leave, but not the shutdown, which would reset the connections at once.
            yield Progress("leave", f"{error.subject}: {error.cause}", values={"code": error.finding}, kind="remark")


def _follow_leave(client: Client, seen: int, within_s: float, ends_s: float) -> Steps[None]:
    """Yield the node's connection counts until it has left the cluster, for `within_s` at most.

    While modules still move, the wait goes on until the monotonic time `ends_s`. `seen` is the id of the last event
    before the command. Raises Refused if the node stays, and TimedOut if farmd does not say that it has left: its
    engine may still serve.
    """
    last: DrainProgress | None = None
    has_begun, answered_s = False, time.monotonic()
    # The request for events does the waiting. A pause could miss the last events of a farmd that ends.
    for poll in Polls(within_s, _POLL_S / 50):
        if (asked_s := time.monotonic()) >= answered_s + _RESTART_S:
            break
        try:
            for event in client.events(after=seen, wait_s=_POLL_S if last else 0).data["events"]:
                if event["type"] == EventType.LEAVE_FAILED:
                    stays = LEAVE_FAILED.error(cause=event["text"])
                    if code := event["data"].get("code"):  # That of the cause says more.
                        stays.finding, stays.values = code, event["data"].get("values", {})
                    raise stays
                if event["type"] == CONNECTIONS_CUT:
                    yield from warnings_of("cut", [event["text"]])
                seen, has_begun = event["id"], has_begun or event["type"] == EventType.LEAVE_BEGUN
            answered_s = time.monotonic()
            status = client.status().data
            me = next((member for member in status["members"] if member["self"]), None)
        except (DaemonUnreachable, PeerError, TimedOut) as error:
            # Without systemd, farmd ends once its node has left. Before that it may restart, and the leave goes on.
            if has_begun and answered_s < asked_s and not isinstance(error, TimedOut):
                return
            continue
        if me is None:
            return  # The node has left. Its farmd still runs, outside the farm.
        if moves_modules(status):
            poll.extend(min(_LEAVE_MORE_S, ends_s - answered_s))
            yield from poll.remind(f"the modules of {me['name']} to move")
        current = DrainProgress(me["name"], me["state"], me["connections"])
        # A leaving node is in no view for a moment, so its state is JOINING. Do not show that state.
        if current != last and not has_begun and current.state != MemberState.JOINING:
            yield current.as_progress()
        last = current
    raise LEAVE_UNCONFIRMED.error()


def _served_groups(client: Client, *, by: str = "", but: str = "") -> set[str]:
    """Return the groups in which some node owns buckets. `by` counts only that node, and `but` leaves one out."""
    members = (member for member in client.status().data["members"] if by in ("", member["name"]))
    members = (member for member in members if member["name"] != but)
    return {share["group"] for member in members for share in member["groups"] if share["buckets"]}


def _fetch_drain_progress(client: Client, node: str) -> DrainProgress | None:
    """Return how far the drain of `node` is, or None if farmd does not answer: it may restart during a drain.

    Raises FarmError if `node` is no longer a member.
    """
    try:
        members = client.status().data["members"]
    except (DaemonUnreachable, TimedOut):
        return None
    for member in members:
        if member["name"] == node:
            return DrainProgress(node, member["state"], member["connections"])
    raise DRAINED_NODE_GONE.error(name=node)
