# SPDX-License-Identifier: Apache-2.0
"""Promotions through a mirror's agent of release 7227c079, which can foresee nothing and fears no second primary."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.findings.catalogue.agent import UNKNOWN_CALL
from farmd.config.mirror.reader import Directory, MirrorConfig, save
from farmd.daemon.api import server
from farmd.daemon.mirrors.manager import Mirrors
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send

SILENT, WAITING = {"connected": False, "primary": None}, {"connected": True, "primary": False}


@pytest.mark.parametrize(
    ("arbiter", "peer", "accept", "outcome"),
    [
        ("operator", SILENT, [], "risk-not-accepted"),
        ("operator", SILENT, "stale", "risk-not-accepted"),
        ("operator", SILENT, ["stale", "second-primary"], "stale"),
        ("operator", WAITING, "stale", "stale"),
        ("operator", WAITING, "first", "consent-needed"),
        ("file:/register", SILENT, "stale", "stale"),
        ("file:/register", SILENT, "nothing", None),
        ("file:/register", SILENT, "stael", "value-invalid"),
    ],
)
async def test_farmd_guards_the_promotion_for_an_older_agent(tmp_path: Path, arbiter, peer, accept, outcome) -> None:
    save(tmp_path / "m", MirrorConfig("m", "0" * 32, 1, (Directory("/srv"),), "192.0.2.1:7800", "192.0.2.2:7800"))
    status = {"name": "m", "node": 1, "role": "waiting", "why": "", "arbiter": arbiter, "peer": peer}
    outcomes = []

    async def older_agent(what: str, **arguments: Any) -> dict[str, Any]:
        if what == "order":
            outcomes.append(arguments["body"].get("accept"))
        elif what != "status":
            raise UNKNOWN_CALL.error(what=what)
        return {"data": dict(status) if what == "status" else {"text": "done"}}

    mirrors = Mirrors(tmp_path, MagicMock(), MagicMock())
    mirrors._processes["m"] = AsyncMock(ask=older_agent)
    app = server.build(FakeFarmd(tmp_path / "farmd"), mirrors.routes)

    code, _, answer = await send(app, "POST", "/v1/mirrors/m/promote", {}, json.dumps({"accept": accept}).encode())

    assert outcomes + [json.loads(answer)["data"].get("finding")] * (code != 200) == [outcome]
