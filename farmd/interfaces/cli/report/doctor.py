# SPDX-License-Identifier: Apache-2.0
"""`farmctl doctor`: checks this node, its interface and its switch. Works with farmd down."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.findings.catalogue.health import DOCTOR_FAILED
from farmd.base.phrases import counted
from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.options import ConfigOption
from farmd.interfaces.cli.output import Style, print_note
from farmd.interfaces.cli.session import Session, verb, wait_for_start

if TYPE_CHECKING:
    from farmd.interfaces.doctor.finding import Diagnosis

_COLOURS = {"ok": "green", "warn": "yellow", "fail": "red"}


@verb()
def doctor(
    session: Session,
    config: ConfigOption = DEFAULT_CONFIG,
    flood_test: Annotated[
        bool, typer.Option("--flood-test", help="Only test the switch; run it on two nodes or more at the same time")
    ] = False,
    seconds: Annotated[
        float, typer.Option("--for", metavar="SECONDS", min=1, max=600, help="How long the flooding test takes")
    ] = 10,
) -> None:
    """Check whether this node is set up correctly.

    It looks at the kernel, the network, the other nodes, farmd and the mirrors. Each finding is ok, warn or fail, and
    says what to do. An error in `status` fails, too. Needs root and changes nothing; most checks need no farmd. Exit 3
    if a finding is fail.
    """
    from farmd.config.farm import reader
    from farmd.interfaces.doctor import examine
    from farmd.interfaces.doctor.finding import Level, worst

    alone = reader.without_farm(config)
    server = alone or reader.load(config).server
    if flood_test:
        print_note(f"testing for {seconds:g} s; run the same on another node now")
        findings = list(examine.flooding(reader.load(config), seconds))
    else:
        wait_for_start(server.api_socket)
        findings = list(examine.bare() if alone else examine.examine(reader.load(config)))
        findings += examine.daemon_and_mirrors(server, is_in_farm=not alone)
        if not alone:
            findings += examine.of_cluster(server, has_failed=worst(findings) is Level.FAIL)
    level = worst(findings)
    report = {"level": level, "findings": [asdict(finding) for finding in findings]}
    session.emit("DoctorReport", report, render_diagnoses(findings, session.style), node=server.name)
    if level is Level.FAIL:
        failed = sum(finding.level is Level.FAIL for finding in findings)
        raise DOCTOR_FAILED.error(me=server.name, checks=counted(failed, "check"))


def render_diagnoses(findings: list[Diagnosis], style: Style) -> str:
    """Format the doctor's `findings` in the given order, each fix on its own line, and a count by level at the end."""
    width = max((len(finding.check) for finding in findings), default=0)
    lines = []
    for finding in findings:
        level = style(f"{finding.level.upper():<4}", _COLOURS[finding.level])
        code = f" [{finding.code}]" if finding.code else ""
        lines.append(f"{level}  {finding.check:<{width}}  {finding.text}{code}")
        if finding.fix:
            lines.append(f"{'':<4}  {'':<{width}}  -> {finding.fix}")
    counts = Counter(finding.level for finding in findings)
    lines.append(", ".join(f"{counts[level]} {level}" for level in counts))
    return "\n".join(lines)
