# SPDX-License-Identifier: Apache-2.0
"""`farmctl module drill`: moves a module of mode mirror to its other node and back, and measures the downtime.

With `--standby` the module does not move: the standby starts the application on a clone of its replica.
"""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from farmd.base.findings.catalogue.operations import DRILL_ENDED_BADLY
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb
from farmd.model.runtime.events import ModuleEventType

_GOOD, _BAD = (
    (ModuleEventType.DRILLED, ModuleEventType.TRIAL_PASSED),
    (ModuleEventType.DRILL_FAILED, ModuleEventType.TRIAL_FAILED),
)
_WAIT_S = 30.0


@verb()
def drill(
    session: Session,
    module: Annotated[str, typer.Argument(metavar="MODULE", help="A module of mode mirror")],
    standby: Annotated[
        bool, typer.Option("--standby", help="Move nothing: the other node tries the application on a clone")
    ] = False,
) -> None:
    """Mode mirror: rehearse a failover.

    The module goes to its other node and back. Clients lose their connections twice. No data is lost. Meanwhile the
    node that hands over tests the application again and again, as a client does. At the end farmctl says for how long
    the application did not answer.

    With --standby clients notice nothing. The other node starts the application on a clone of its replica, without a
    network. That node tests whether the application answers, and then deletes the clone. A module with
    trial = "auto" does this by itself.
    """
    client = session.client()
    latest_events = client.events(-1, 1).data["events"]
    last = latest_events[-1]["id"] if latest_events else 0
    client.drill(module, standby=standby)
    if standby:
        print_note("farmctl: the standby clones its replica and reads the data, so this takes longer with more data")
    try:
        _print_result(session, module, last)
    except KeyboardInterrupt:
        print_note(f"farmctl: the drill goes on; `farmctl events {module}` will show its result")
        raise


def offer_switchover(session: Session, module: str, standby: str, *, yes: bool) -> bool:
    """Ask the person at the terminal whether to drill `module` by a switchover, and return whether that was done.

    `yes` is the option --yes, which was given for another plan: it asks nothing, and allows no further outage.
    """
    if yes or session.json or sys.stdin is None or not sys.stdin.isatty():
        return False
    question = f"Switch {module} to {standby} and back now? Its clients lose their connections twice"
    if not typer.confirm(question, err=True):
        return False
    drill(session, module)
    return True


def _print_result(session: Session, module: str, last: int) -> None:
    """Wait for the result of the drill of `module` among the events after the id `last`, and print it.

    The wait has no time limit, and skips automatic drills. Raises FarmError if the drill failed.
    """
    client = session.client()
    while True:
        for event in client.events(last, wait_s=_WAIT_S).data["events"]:
            last = event["id"]
            is_result = event["type"] in (*_GOOD, *_BAD) and not event["data"].get("automatic")
            if is_result and event["data"]["module"] == module:
                if event["type"] in _BAD:
                    raise DRILL_ENDED_BADLY.error(module=module, cause=event["text"])
                session.emit("Drill", event["data"], event["text"])
                return
