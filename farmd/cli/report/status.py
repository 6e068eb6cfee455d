# SPDX-License-Identifier: Apache-2.0
"""`farmctl status`: shows whether the farm is healthy, and what is wrong."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

from farmd.base.errors import DaemonUnreachable, FarmError, TimedOut
from farmd.base.phrases import counted, duration, some_of
from farmd.base.terminal import printable
from farmd.cli.module_text import MODULE_HEADS, READINESS_COLOURS, module_cells, modules_table
from farmd.cli.output import Style, age, note, say, table
from farmd.cli.report.details import modules
from farmd.cli.session import Session, verb
from farmd.findings.catalogue.health import CLUSTER_UNHEALTHY
from farmd.findings.causes import root_causes
from farmd.findings.service_table import service_table
from farmd.findings.trials import drill_summary, failure_of
from farmd.findings.verdict import HealthVerdict, is_explained, verdict
from farmd.model.answers import ModuleData
from farmd.model.nodes import Role
from farmd.operations.pairs import modules_of
from farmd.operations.progress import Progress, Steps, wait
from farmd.traffic.rates import TrafficRates, count_text, percent_text, time_text

if TYPE_CHECKING:
    import typer

    from farmd.client import Answer
    from farmd.model.answers import FarmStatus, GroupShare, MemberData, MirrorData, ProblemData
    from farmd.operations.pairs import Said

_DEFAULT_WATCH_S = 2.0
_POLL_S = 0.25
_CLEAR_SCREEN = "\x1b[H\x1b[2J"

STATE_COLOURS = {
    "UP": "green",
    "DRAINING": "yellow",
    "DRAINED": "yellow",
    "JOINING": "yellow",
    "LEFT": "yellow",
    "UNHEARD": "yellow",
    "UNFIT": "red",
    "FAILED": "red",
    "UNSEEN": "red",
}
_VERDICT_COLOURS = {"served": "green", "at-risk": "yellow", "down": "red"}
_SHARE_HEADS = ("WEIGHT", "SHARE")
_TRAFFIC_HEADS = ("REQ/s", "BYTE/s", "TIME", "ERR")
_MARKS = {"error": ("!!", "red"), "warning": ("!", "yellow")}


def spell_out_watch(arguments: Sequence[str]) -> Iterator[str]:
    """Give `--watch` its value when none was written after it: our option parser knows no optional values."""
    for index, argument in enumerate(arguments):
        if argument in ("--", "exec"):  # what follows belongs to another program
            yield from arguments[index:]
            return
        following = arguments[index + 1] if index + 1 < len(arguments) else ""
        bare = argument == "--watch" and not re.fullmatch(r"[0-9.]+", following)
        yield f"--watch={_DEFAULT_WATCH_S:g}" if bare else argument


@verb(any_node=True)
def status(
    session: Session,
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="A module, mirror, node or shared path")] = None,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Also view, lease, filter, rules and shared paths")
    ] = False,
    watch: Annotated[
        float | None,
        typer.Option("--watch", metavar="[SECONDS]", min=0.1, help="Show it again every SECONDS, by default 2"),
    ] = None,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until the cluster is healthy; exit 3 if it is not in time")
    ] = False,
    wait_duration: Annotated[
        float, typer.Option("--wait-duration", metavar="SECONDS", min=0, help="How long --wait waits")
    ] = 300,
    check: Annotated[bool, typer.Option("--check", help="Exit 3 if the cluster is not healthy")] = False,
) -> None:
    """Show the cluster's health, problems first.

    The cluster is healthy when clients are served, and the next failure would be survived. So every node is up or
    drained, every mirror is in sync, and no node has a problem marked `!!`. A risk that you have chosen, such as two
    nodes without a tiebreaker, shows its services as at-risk, but leaves the cluster healthy.

    Each service is served, at-risk, down, or stopped by a person. It is down if no node answers at one of its ports,
    or if nearly all its clients get errors. Its traffic is the mean of ten seconds; `farmctl top` shows it by node.

    Each problem ends with its code in brackets. `farmctl help CODE` explains it.

    SHARE is the part of new clients that is assigned to a node. It follows WEIGHT, but is 0 if it is drained, unhealthy
    or a standby. SINCE is how long the answering node has seen a node in that state. HEARD is the time since a node's
    last heartbeat. FILES is its version of the shared paths; see `farmctl sync status`.

    All nodes are asked, so each shows the same verdict and problems. --json has only what this node says, but its keys
    `healthy`, `unhealthy_because` and `verdicts` are those of the cluster.
    """
    if name is not None:
        modules(session, name)
        return
    if watch is not None:
        _watch(session, watch)
    try:
        answer, said = session.follow(_wait_until_healthy(session, wait_duration)) if wait else _poll(session)
    except DaemonUnreachable:
        _print_what_runs(session)
        raise
    _print(session, answer, said)
    health = verdict(answer.data, said)
    if not health.is_healthy and (wait or check):
        waited = duration(wait_duration) if wait else ""
        subject = f"farm {answer.data['farm']}" if answer.data["farm"] else answer.node
        raise CLUSTER_UNHEALTHY.error(subject=subject, waited=waited, cause=health.text, remedy=health.remedy)


def _modules(answer: Answer[FarmStatus], said: Said, style: Style) -> str:
    """The table of this node's modules and other nodes' mirror modules. Next steps are left to `_problems`."""
    modules, now = answer.data.get("modules", []), answer.generated_at
    if not answer.data.get("pairs"):
        return modules_table(modules, now, style, with_steps=False) if modules else ""
    found = [*((one["name"], answer.node, one) for one in modules), *modules_of(answer.data, said)]
    rows = sorted((name, node, *module_cells(one, now, with_step=False)) for name, node, one in found)
    return table(("MODULE", "NODE", *MODULE_HEADS), rows, style=style, colours=READINESS_COLOURS)


def render(answer: Answer[FarmStatus], style: Style, said: Said | None = None) -> str:
    """The status as text."""
    status, now = answer.data, answer.generated_at
    health = verdict(status, said)
    unasked = "\n".join(sorted(f"?  {why}" for why in (said or {}).values() if isinstance(why, str)))
    blocks = [_headline(answer, style, health), _problems(health.problems, style), unasked]
    blocks += [_services(health, style) if status["farm"] else "", _modules(answer, said or {}, style)]
    if status["farm"] and not is_explained(status):
        blocks += [_facts(status, now, health), _members(status, now, style, health), _groups(status)]
        blocks.append(_moved_away(status))
        blocks.append(_lowered_weights({**(said or {}), answer.node: status}))
    if status["rules"]:
        head = ("RULE", "VIP", "PORT", "AFFINITY", "GROUP")
        rows = [
            (rule["name"], rule["vip"], f"{rule['ports']}/{rule['protocol']}", rule["affinity"], rule["group"])
            for rule in status["rules"]
        ]
        blocks.append(table(head, rows))
    blocks.append(_mirrors(status.get("mirrors", ())))
    here = {one["name"] for one in status.get("modules", [])} | status.get("pairs", {}).keys()
    drills = [one for one in status.get("drills", []) if one["module"] in here]
    blocks += [f"{one['text']}, {age(one['at'], now)} ago" for one in drills]
    mine = ((one["name"], answer.node, one) for one in status.get("modules", []))
    modules = [(node, one) for _, node, one in (*mine, *modules_of(status, said or {})) if not isinstance(one, str)]
    blocks.append("\n".join(line for node, one in modules for line in _standby_drill(node, one, now)))
    return "\n\n".join(block for block in blocks if block)


def _standby_drill(node: str, module: ModuleData, now: str) -> Iterator[str]:
    """When a standby last passed its drill, and the last result unless that is among the problems."""
    if summary := drill_summary(module, lambda at: f"{age(at, now)} ago"):
        yield f"{node}: {summary}"
        trial = module["trial"]
        if trial["at"] and (trial["good"] or not (failure_of(trial) or trial.get("automatic"))):
            yield f"  {trial['text']}"


def _services(health: HealthVerdict, style: Style) -> str:
    """One line a service, with its traffic if any service has some."""
    services = service_table(health, root_causes(health))
    figures = _TRAFFIC_HEADS if any(one.traffic and one.traffic.bytes_per_second for one in services) else ()
    rows = [
        (one.name, one.state, some_of(health.of(one.name).nodes), *_traffic(one.traffic)[: len(figures)], one.code)
        for one in services
    ]
    head = ("SERVICE", "VERDICT", "ON", *figures, "CAUSE")
    return table(head, rows, right=figures, style=style, colours=_VERDICT_COLOURS) if rows else ""


def _traffic(rates: TrafficRates | None) -> tuple[str, ...]:
    if rates is None:
        return ("",) * len(_TRAFFIC_HEADS)
    counts = map(count_text, (rates.requests_per_second, rates.bytes_per_second))
    return *counts, time_text(rates.response_mean_seconds), percent_text(rates.error_ratio)


def _lowered_weights(said: Said) -> str:
    lines = (
        f"{node} has weight {one['weight']} of {one['ceiling']} in {one['group']}: {printable(one['reason'])}"
        for node, status in said.items()
        if not isinstance(status, str)
        for one in status.get("weight_limits", ())
    )
    return "\n".join(sorted(lines))


def _mirrors(mirrors: Sequence[MirrorData]) -> str:
    lines = [(each["name"], each["role"].upper(), each["directory"], each["why"]) for each in mirrors]
    return table(("MIRROR", "ROLE", "DIRECTORY", "WHY"), lines) if lines else ""


def _headline(answer: Answer[FarmStatus], style: Style, health: HealthVerdict) -> str:
    status = answer.data
    words = style("healthy", "green") if health.is_healthy else f"{style('NOT HEALTHY', 'red')}: {health.summary}"
    if status["phase"] == "left":
        return f"{style(answer.node, 'bold')} has left the farm: {words}"
    if not status["farm"]:
        step = "`farmctl init` makes it the first server of a cluster; `farmctl join` lets it into one"
        hint = "" if status.get("mirrors") else f"\n   -> {step}"  # A mirror needs no farm.
        return f"{style(answer.node, 'bold')}, in no farm: {words}{hint}"
    return f"farm {style(status['farm'], 'bold')} as {answer.node} sees it ({status['phase']}): {words}"


def _problems(problems: Sequence[ProblemData], style: Style) -> str:
    """Problems with the same remedy stand together, above that remedy."""
    by_step: dict[tuple[str, str], list[str]] = {}
    for problem in problems:
        mark, colour = _MARKS.get(problem["severity"], ("!", "yellow"))
        code = f" [{problem['code']}]" if "code" in problem else ""
        line = f"{style(f'{mark:<2}', colour)} {problem['text']}{code}"
        by_step.setdefault((mark, problem["next_step"]), []).append(line)
    lines = [line for (_, step), texts in by_step.items() for line in (*texts, f"   -> {step}")]
    if code := next((one["code"] for one in problems if one.get("runbook")), ""):
        lines.append(f"   More: farmctl help {code}")
    return "\n".join(lines)


def _facts(status: FarmStatus, now: str, health: HealthVerdict) -> str:
    view, lease = status["view"], status["lease"]
    if view is None:
        seen = "none yet"
    else:
        since = f" {age(view['since'], now)} ago" if view["since"] else ""
        seen = f"epoch {view['epoch']}, {'started' if view['started'] else 'not in force yet, proposed'}{since}"
    outside = status["delivery"] == "external"
    over = "ended: the health URLs of this node say 503" if outside else "ended: this node accepts nothing"
    if any(member["self"] and member["role"] != Role.NODE for member in status["members"]):
        over = "none needed: a witness only votes"
    left = f"valid, {duration(lease['left_seconds'])} left" if lease["valid"] else over
    facts = [
        ("view", seen),
        ("lease", left),
        ("voters", _voters(status)),
        ("profile", f"{status['profile']}{'' if status['exclusive'] else ', exclusive=false'}"),
        ("delivery", status["delivery"]),
        ("VIPs", ", ".join(status["vips"])),
        ("filter", "none: a load balancer outside decides, by the health URLs" if outside else ""),
        ("health", status.get("health", "")),
        ("story", _story(status, now, health)),
        *(("condition", text) for text in _conditions(status)),
    ]
    for attached in status["filter"]:
        how = f"{attached['interface']} {attached['mode']}"
        facts.append(("filter", f"{how} ({attached['reason']})" if attached["reason"] else how))
    return "\n".join(f"  {name:<9} {text}" for name, text in facts if text)


def _conditions(status: FarmStatus) -> Iterator[str]:
    """Yield each condition of this node that is not met, unless its module never runs here."""
    here = {one["name"] for one in status.get("modules", ())}
    for one in status.get("conditions", ()):
        if one["finding"] and (one["name"] != "module" or one["group"] in here):
            yield f"{one['name']} of {one['group']} is {one['state']}: {printable(one['finding']['text'])}"


def _voters(status: FarmStatus) -> str:
    """The voters in force; "" if all members vote, and no change of the voters is under way."""
    names = [member["name"] for member in status["members"] if member["voter"]]
    if "voter_change" in status:
        return f"{', '.join(names)} (a change of the voters has not ended)"
    return ", ".join(names) if len(names) < len(status["members"]) else ""


def _story(status: FarmStatus, now: str, health: HealthVerdict) -> str:
    """The last failover."""
    if not (stories := status.get("stories", [])):
        return ""
    text = health.updated(stories[-1])["text"]
    return f"{age(stories[-1]['at'], now)} ago: {text} (farmctl story {stories[-1]['id']})"


def _members(status: FarmStatus, now: str, style: Style, health: HealthVerdict) -> str:
    """One line a member. Its weight and share are here if the farm has only one group."""
    single = len(status["groups"]) == 1
    witness = any(member["role"] != Role.NODE for member in status["members"])
    files = {name: number for one in status.get("sync", ()) for name, number in one["nodes"].items()}
    # What a node has heard of the others may be old, so their own word counts.
    files |= {
        name: one["version"] for name, own in health.statuses.items() for one in own.get("sync", ()) if one["paths"]
    }
    numbers = [*(_SHARE_HEADS if single else ()), "CONNECTIONS", *(["FILES"] if files else [])]
    head = ["NODE", *(["ROLE"] if witness else []), "STATE", "SINCE", *numbers, "HEARD"]
    rows = [
        [
            member["name"],
            *([member["role"]] if witness else []),
            member["state"].upper(),
            age(member["since"], now),
            *(next(map(_share, member["groups"]), ("", "")) if single else ()),
            _number(member["connections"]),
            *([f"v{number}" if (number := files.get(member["name"])) else "-"] if files else []),
            _heard(member),
        ]
        for member in status["members"]
    ]
    return table(head, rows, right=numbers, style=style, colours=STATE_COLOURS)


def _groups(status: FarmStatus) -> str:
    """With several groups: one line for each node that has a weight in a group. Columns would not fit a terminal."""
    rows = [
        (group, member["name"], *_share(share))
        for group in status["groups"]
        for member in status["members"]
        for share in member["groups"]
        if share["group"] == group and (share["weight"] or share["buckets"])
    ]
    return table(("GROUP", "NODE", *_SHARE_HEADS), rows, right=_SHARE_HEADS) if len(status["groups"]) > 1 else ""


def _share(share: GroupShare) -> tuple[str, str]:
    return str(share["weight"]), f"{share['share']:.1%}"


def _moved_away(status: FarmStatus) -> str:
    """The connections for which a drain waits."""
    return "\n".join(
        f"{one['name']} still serves {counted(count, 'connection')} of clients that have moved to other nodes"
        for one in status["members"]
        if (count := one["held_connections"])
    )


def _number(value: int | None) -> str:
    return "" if value is None else str(value)


def _heard(member: MemberData) -> str:
    if member["self"]:
        return "self"
    heard = member["last_heard_seconds"]
    return "never" if heard is None else duration(round(heard, 2))


def _poll(session: Session) -> tuple[Answer[FarmStatus], Said]:
    answer = session.client().status()
    return answer, session.client().other_statuses(answer.data)


def _print(session: Session, answer: Answer[FarmStatus], said: Said, *, stream: bool = False) -> None:
    if session.json:
        data = {**answer.raw["data"], **verdict(answer.data, said).as_data()}
        answer = replace(answer, raw={**answer.raw, "data": data})
    session.show(answer, render(answer, session.style, said), stream=stream)


def _print_what_runs(session: Session) -> None:
    """Print modules and mirrors when farmd gives no status. They may still run although the engine is down."""
    if session.json:
        return
    with suppress(FarmError):  # farmd itself does not answer.
        answer, mirrors = session.client().modules(), session.client().mirrors().data["mirrors"]
        if modules := [one | {"serving": False} for one in answer.data["modules"]]:
            say(modules_table(modules, answer.generated_at, session.style) + "\n")
        if mirrors:
            say(_mirrors(mirrors) + "\n")


def _watch(session: Session, every_s: float) -> None:
    while True:
        try:
            answer, said = _poll(session)
        except (DaemonUnreachable, TimedOut) as error:
            # A daemon that restarts is a thing to watch, not a reason to stop watching.
            if isinstance(error, DaemonUnreachable):
                _print_what_runs(session)
            note(f"farmctl: {error}")
        else:
            if not session.json:
                say(_CLEAR_SCREEN if session.style.colour else "")
            _print(session, answer, said, stream=True)
        time.sleep(every_s)


def _wait_until_healthy(session: Session, wait_s: float) -> Steps[tuple[Answer[FarmStatus], Said]]:
    """The first healthy status, or the last one when the time is up; raises the error if the last request failed."""
    last: tuple[Answer[FarmStatus], Said] | FarmError | None = None
    shown = ""

    def is_healthy() -> Steps[bool]:
        nonlocal last, shown
        try:
            answer, said = last = _poll(session)
            text = verdict(answer.data, said).summary
        except (DaemonUnreachable, TimedOut) as error:
            last, text = error, f"farmd does not answer yet ({error.cause})"
        if text not in ("", shown) and wait_s:
            yield Progress("waiting", f"waiting: {text}")
        shown = text
        return not text

    yield from wait(is_healthy, wait_s, every_s=_POLL_S, ignores=())
    assert last is not None
    if isinstance(last, FarmError):
        raise last
    return last
