# SPDX-License-Identifier: Apache-2.0
"""Answers with what a module's units have written to this node's journal."""

from __future__ import annotations

from starlette.requests import Request

from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.runtime.routes import Query
from farmd.host.journal import read_journal
from farmd.model.journal import MOST_LINES, JournalData

_LINES = 200


async def module_journal(host: ModuleManager, request: Request, module: str) -> JournalData:
    """Return the lines that follow `after`, or else the last `lines`. For an application, those of all processes."""
    lines = Query(request, {"after", "lines"}).number("lines", int, _LINES, low=1, high=MOST_LINES)
    supervisor = host.supervisor(module)
    config, workload = supervisor.config, supervisor.workload
    units = [*config.services, *(timer.service for timer in config.timers), *workload.more_units]
    if not units:  # journalctl would show everything.
        return JournalData(lines=[], end="", has_more=False)
    page = await read_journal(units, request.query_params.get("after", ""), lines)
    for line in page["lines"]:
        line["process"] = line["process"].removeprefix(workload.unit_prefix)
    return page
