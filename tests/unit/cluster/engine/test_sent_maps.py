# SPDX-License-Identifier: Apache-2.0
"""The engine sends its view and bitmaps only when the daemon lacks them."""

import json
from dataclasses import replace
from types import SimpleNamespace

from farmd.cluster.engine.calls import EngineCall, VersionedReport
from farmd.cluster.engine.report import SentMaps
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.cluster.bitmaps import CLOSED
from tests.unit import farms


async def test_the_daemon_gets_each_change_of_the_maps_also_from_a_new_or_older_engine():
    sizes, daemon = [], SimpleNamespace(_whole_answer=None)

    async def fetch(report, sent_maps):
        async def ask(what, **arguments):
            call = EngineCall.decode(arguments, what)
            answer = VersionedReport(report)
            if sent_maps is not None:
                answer = VersionedReport(sent_maps.shorten(report, call.known_maps), "1", sent_maps.number)
            sizes.append(len(text := json.dumps(call.reply(answer))))
            return json.loads(text)

        fetched = await EngineSupervisor._fetch_report(daemon, SimpleNamespace(ask=ask))
        assert (fetched.at_ns, fetched.bitmaps) == (report.at_ns, report.bitmaps)
        return fetched.view and fetched.view.drained

    engine, first = SentMaps(), farms.report(farms.view())
    drained = replace(first, view=replace(first.view, drained=frozenset(farms.NODES[:1])))
    for report, sent_maps in [
        *((first, engine), (replace(first, at_ns=7), engine), (drained, engine)),
        (replace(drained, bitmaps=(CLOSED, CLOSED)), engine),
        *((first, SentMaps()), (drained, None), (first, None), (farms.report(None), engine)),
    ]:
        assert await fetch(report, sent_maps) == (report.view and report.view.drained)
    assert sizes[1] < sizes[0]
