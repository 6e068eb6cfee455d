# SPDX-License-Identifier: Apache-2.0
"""`farmctl module add` for a ready module: farmd plans it, the servers check it, and a person agrees.

A *ready module* is a template that comes with farmd, such as `nginx`.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from farmd.base.errors import BadRequest, Refused
from farmd.cli.cluster.configuration import patient_client
from farmd.cli.cluster.firewall import offer_for_mirror
from farmd.cli.options import agree
from farmd.cli.output import note, say, table
from farmd.cli.session import Session
from farmd.findings.catalogue.module_commands import MIRROR_PORT_CLOSED
from farmd.model import forecast
from farmd.model.wishes import ReadyWishes

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData, PlanData

_PLAN_S = 30.0
"""The timeout for a plan. On a busy server, farmd needs long to find a service's data."""


def add_ready(
    session: Session, source: Path, config: Path, name: str, wanted: ReadyWishes, *, yes: bool, ask_all: bool
) -> None:
    """Write the ready module `source` beside `config` as `name`. The person sees only a plan that passed the checks.

    `ask_all`: the servers take orders from each other, so all of them can check it.
    """
    from farmd.config.module import store
    from farmd.config.module.values import MIRROR_PORT
    from farmd.config.toml_text import tables

    try:
        plan = _plan(session, source.name, name, wanted)
    except Refused as error:
        if not MIRROR_PORT_CLOSED.matches(error):
            raise
        offer_for_mirror(session, error.values["nodes"], error.values["mirror_port"], yes=yes)
        plan = _plan(session, source.name, name, wanted)
    with tempfile.TemporaryDirectory(prefix="farmctl-") as folder, store.named_as(source, Path(folder)):
        (Path(folder) / "module.toml").write_text(plan["text"])
        with store.prepared(config, Path(folder), {}, name):
            pass  # It raises what `store.add` would raise.
        if ask_all and wanted.other:
            # The servers' check needs the mirror's port.
            pair = tables(plan["text"])
            offer_for_mirror(session, pair.get("nodes", ()), pair.get("mirror_port", MIRROR_PORT), yes=yes)
            patient_client(session).compare_configuration(module=name, module_toml=plan["text"], ask_all=True)
        _propose(session, plan, wanted, yes=yes)
        store.add(config, Path(folder), {}, name)


def show_ready(session: Session) -> None:
    """List the ready modules."""
    answer = session.client().catalogue()
    modes = answer.data.get("modes", {})
    rows = [(name, modes.get(name, ""), title) for name, title in answer.data["modules"].items()]
    text = "To add one of them: farmctl module add NAME --vip ADDRESS, for mode mirror also --with NODE"
    text += ".\nIf farmd does not find service or data, add --service UNIT or --directory PATH."
    session.show(answer, f"{table(('READY', 'MODE', 'WHAT IT IS'), rows)}\n\n{text}")


def refuse_lost_vips(modules: Sequence[ModuleData], name: str, vip: str) -> None:
    """Raise Refused if a module `name` exists with other VIPs than `vip`: replacing it would drop those VIPs."""
    if lost := [other for one in modules if one["name"] == name for other in one["vips"] if other != vip]:
        cause = f"a module of this name exists already, and no node would serve {', '.join(lost)} any more"
        step = (
            f"To add {vip} to it run `farmctl module edit {name}`; to start over, `farmctl module remove {name}` first"
        )
        raise Refused(f"module {name}", cause, step)


def _plan(session: Session, name: str, module: str, wanted: ReadyWishes) -> PlanData:
    """What farmd would write on this server for the ready module `name`, which is to be called `module`."""
    client = replace(session, timeout_s=max(session.timeout_s, _PLAN_S)).client()
    if not wanted.vip:
        vips = client.status().data["vips"]
        if len(vips) != 1:
            cause = "the farm has several virtual IPs" if vips else "the farm has no virtual IP yet"
            raise BadRequest("--vip", cause, f"Write farmctl module add {name} --vip ADDRESS")
        wanted = replace(wanted, vip=vips[0])
    modules = client.modules().data["modules"]
    refuse_lost_vips(modules, module, wanted.vip)
    if any(one["name"] == module and one["mode"] == "mirror" for one in modules):  # A plan assumes a new mirror.
        step = f"To change it run `farmctl module edit {module}`. For another module, add --name NAME"
        raise Refused(f"module {module}", "it exists already", step)
    return client.plan_module(name, wanted).data


def _propose(session: Session, plan: PlanData, wanted: ReadyWishes, *, yes: bool) -> None:
    """Show the plan. Returns only if the person at the terminal wants it."""
    loses = plan.get("loses", "")
    if loses and yes:
        step = f"If {wanted.other} has the right data, run this there. Otherwise run it here without --yes, and confirm"
        raise Refused(f"--with {wanted.other}", loses, step)
    if not session.json:
        say(plan["text"])
    remarks = list(plan["notes"])
    if wanted.other:
        remarks.append(forecast.in_words(plan.get("starts_in_seconds", 0)))
    for remark in remarks:
        note(f"farmctl: {remark}")
    if not yes:
        question = f"{loses}. Overwrite the data on {wanted.other}" if loses else "Add this module"
        agree(f"{question}?", default=not wanted.other)
