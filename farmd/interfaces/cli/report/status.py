# SPDX-License-Identifier: Apache-2.0
"""`farmctl status`: asks all nodes, and shows whether the cluster is healthy, once or again and again."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any

from farmd.base.errors import DaemonUnreachable, FarmError, NotFound, Refused, TimedOut
from farmd.base.findings.catalogue.health import CLUSTER_UNHEALTHY
from farmd.base.phrases import duration
from farmd.control.operations.progress import Polls, Progress, Steps
from farmd.interfaces.cli.module_text import checks_table, modules_table
from farmd.interfaces.cli.output import print_note, say, warn
from farmd.interfaces.cli.report.status_text import StatusText
from farmd.interfaces.cli.session import Session, names_in, verb, with_json_data
from farmd.status.diagnosis import diagnose

if TYPE_CHECKING:
    import typer

_POLL_S = 0.25
_CLEAR_SCREEN = "\x1b[H\x1b[2J"


@verb(any_node=True, bare_s={"--watch": 2})
def status(
    session: Session,
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="A module, mirror, node or shared path")] = None,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Also modules, mirrors, shared paths, rules, view and lease")
    ] = False,
    watch: Annotated[
        float | None,
        typer.Option("--watch", metavar="[SECONDS]", min=0.1, help="Show it again every SECONDS, by default 2"),
    ] = None,
    wait: bool = False,
    wait_duration: float = 300,
    check: Annotated[
        bool, typer.Option("--check", help="Exit 3 if the cluster, or the mirror NAME, is not healthy")
    ] = False,
) -> None:
    """Show what is wrong, or all about a module or node.

    The cluster is healthy when clients are served, and the next failure would be survived. So every node is up or
    drained, every mirror is in sync, and no node has a problem marked `!!`. A risk that you have chosen, such as a
    database without a tiebreaker, shows its service as at-risk, but leaves the cluster healthy. Data that only one
    node has, such as a file outside a mirror, fail --check, but --wait does not wait for them.

    Beneath each cause stand its consequences and the remedy. `farmctl help CODE` explains the code in brackets.

    Each service is served, at-risk, down, stopped by a person, or in maintenance. It is down if no node answers at one
    of its ports, or if nearly all its clients get errors. Its traffic is the mean of ten seconds; `farmctl top` shows
    it by node.
    A node's percentage is its share of a service's new clients. SINCE is how long the answering node has seen a node in
    that state.

    All nodes are asked, so each shows the same verdict and problems. --json has only what this node says, but its keys
    `healthy`, `unhealthy_because`, `verdicts` and `notes` are those of the cluster. With a NAME it also has the keys
    `module` and `mirror`, if this node has one of that name. `applications` has each one's release, workers and timers.
    """
    if name and name.startswith("/"):
        name = name.rstrip("/")
    while watch is not None:
        try:
            text = _fetch_status(session)
            if not session.json:
                say(_CLEAR_SCREEN if session.style.colour else "")
            _print_status(session, replace(text, verbose=verbose, name=name), stream=True)
        except (DaemonUnreachable, TimedOut) as error:
            # A daemon that restarts is a thing to watch, not a reason to stop watching.
            if isinstance(error, DaemonUnreachable):
                _print_what_runs(session)
            print_note(f"farmctl: {error}")
        time.sleep(watch)
    try:
        text = session.follow(_wait_until_healthy(session, wait_duration)) if wait else _fetch_status(session)
    except DaemonUnreachable:
        _print_what_runs(session)
        raise
    details = _print_status(session, replace(text, verbose=verbose, name=name))
    if check and "mirror" in details:
        from farmd.interfaces.cli.mirror.commands import require_ready

        require_ready([details["mirror"]])
    if (check and not text.diagnosis.is_healthy) or (wait and not text.diagnosis.is_settled):
        cluster = text.answer.data["farm"]
        raise CLUSTER_UNHEALTHY.error(
            subject=f"cluster {cluster}" if cluster else text.answer.node,
            waited=duration(wait_duration) if wait else "",
            cause=text.diagnosis.text,
            remedy=text.diagnosis.remedy,
        )


def _fetch_status(session: Session) -> StatusText:
    """Fetch the status of all nodes, diagnose the cluster, and return both ready for printing."""
    answer = session.client().status()
    peer_statuses = session.client().other_statuses(answer.data)
    return StatusText(answer, peer_statuses, diagnose(answer.data, peer_statuses), session.style)


def _print_status(session: Session, text: StatusText, *, stream: bool = False) -> dict[str, Any]:
    """Print the status `text`, with the details of the module or mirror that it names, if any.

    Returns this node's data for that name under the keys `module` and `mirror`, as far as they exist. With `stream`,
    JSON is printed on one line. Raises FarmError if the name is unknown.
    """
    details: dict[str, Any] = {}
    blocks, answer = [str(text)], text.answer
    if text.name is not None:
        if text.name not in (known := names_in(answer.data)):
            from farmd.base.findings.catalogue.usage import NO_SUCH_NAME

            raise NO_SUCH_NAME.error(name=text.name, known=known)
        for kind, ask in (("module", session.client().module), ("mirror", session.client().mirror)):
            with suppress(NotFound, Refused):
                details[kind] = ask(text.name).data
    if "module" in details:
        blocks.append(f"{text.name} on {answer.node}:\n{checks_table(details['module'], session.style)}")
    if text.verbose and text.name is None and answer.data.get("mirrors"):
        blocks += _mirror_texts(session, session.client().mirrors().data["mirrors"])
    elif "mirror" in details:
        blocks += _mirror_texts(session, [details["mirror"]])
    if session.json:
        applications = {"applications": listed} if (listed := text.diagnosis.applications) else {}
        answer = with_json_data(
            answer, **text.diagnosis.as_data(), notes=text.diagnosis.notes, **applications, **details
        )
    session.print_answer(answer, "\n\n".join(blocks), stream=stream)
    return details


def _mirror_texts(session: Session, mirrors: Sequence[Any]) -> list[str]:
    """Return the detailed status text of each of `mirrors`, and print their warnings to stderr unless --json is set."""
    from farmd.interfaces.cli.mirror.render import mirror_summary, warnings_of

    if not session.json:
        warn([warning for mirror in mirrors for warning in warnings_of(mirror)])
    return [mirror_summary(mirror) for mirror in mirrors]


def _print_what_runs(session: Session) -> None:
    """Print modules and mirrors when farmd gives no status. They may still run although the engine is down."""
    if session.json:
        return
    with suppress(FarmError):  # farmd itself does not answer.
        answer, mirrors = session.client().modules(), session.client().mirrors().data["mirrors"]
        placed = [(data["name"], answer.node, data | {"serving": False}) for data in answer.data["modules"]]
        for text in filter(
            None, (modules_table(placed, answer.generated_at, session.style), *_mirror_texts(session, mirrors))
        ):
            say(text + "\n")


def _wait_until_healthy(session: Session, wait_s: float) -> Steps[StatusText]:
    """Poll until the cluster is healthy apart from data risks, or `wait_s` is over, and return the last status.

    Yields progress meanwhile. Raises the error of the last request if that failed.
    """
    last: StatusText | FarmError
    shown = ""
    for _ in Polls(wait_s, _POLL_S):
        try:
            last = _fetch_status(session)
            text = "" if last.diagnosis.is_settled else last.diagnosis.summary
        except (DaemonUnreachable, TimedOut) as error:
            last, text = error, f"farmd does not answer yet ({error.cause})"
        if not text:
            break
        if text != shown and wait_s:
            yield Progress("waiting", f"waiting: {text}")
        shown = text
    if isinstance(last, FarmError):
        raise last
    return last
