# SPDX-License-Identifier: Apache-2.0
"""The API's description, and nonsense for every path that it names: each gets an answer of the described shape."""

from __future__ import annotations

import asyncio
import json
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from hypothesis import given, settings
from hypothesis import strategies as some
from starlette.types import ASGIApp

from farmd.base.envelope import Envelope
from farmd.config.farm.keyring import KeyRing
from farmd.control.access.authenticator import Authenticator
from farmd.daemon.accounts.users import Users
from farmd.daemon.api import server
from farmd.daemon.mirrors.manager import Mirrors
from farmd.host.launch import PlainProcesses
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import AloneNodes, send

WORDS = ["force", "reason", "weight", "group", "name", "password", "role", "token", "text", "after", "limit", "client"]
WORDS += ["vip", "vport", "port", "packet", "id", "protocol", "within_seconds", "mirror", "wait"]
VALUES = some.one_of(
    some.none(), some.booleans(), some.integers(), some.floats(), some.text(max_size=20), some.just("192.0.2.1")
)
BODIES = some.one_of(some.dictionaries(some.sampled_from(WORDS), some.recursive(VALUES, some.lists)), VALUES)


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> ASGIApp:
    folder = tmp_path_factory.mktemp("api")
    farm, guard = FakeFarmd(folder), Authenticator(KeyRing.new())
    people = Users(folder, guard, AloneNodes(), farm.log.append)  # type: ignore[arg-type]
    mirrors = Mirrors(folder / "mirrors", PlainProcesses(), farm.log.append)  # type: ignore[arg-type]
    return server.build(farm, [*people.routes, *mirrors.routes], guard, farm.log.append)  # type: ignore[arg-type]


@cache
def described(app: ASGIApp) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(asyncio.run(send(app, "GET", "/v1/openapi", {}))[2])
    return document


def test_every_shape_that_is_named_is_there(app: ASGIApp) -> None:
    document = described(app)
    text = json.dumps(document)
    named = {part.partition('"')[0] for part in text.split("#/components/schemas/")[1:]}

    assert named - document["components"]["schemas"].keys() == set()
    assert "/v1/members/{member}/drain" in document["paths"]
    status = document["components"]["schemas"]["FarmStatus"]
    assert ("members" in status["required"], "mirrors" in status["required"]) == (True, False)
    assert "owner" in document["components"]["schemas"]["Explanation"]["properties"]


def test_a_damaged_list_of_users_is_told_and_stops_nothing(tmp_path: Path) -> None:
    (tmp_path / "accounts.json").write_text('[{"name": ')
    told: list[str] = []

    Users(tmp_path, Authenticator(), AloneNodes(), lambda kind, *_: told.append(kind))  # type: ignore[arg-type]

    assert told == ["users.unreadable"]


@pytest.mark.parametrize("requests", [40, pytest.param(300, marks=pytest.mark.long)])
def test_nonsense_is_answered_in_words(app: ASGIApp, requests: int) -> None:
    @settings(max_examples=requests, deadline=None)
    @given(data=some.data())
    def check(data: some.DataObject) -> None:
        send_nonsense(app, data)

    check()


@pytest.mark.parametrize("path", ["/v1/mirrors/", "/v1/mirrors/%2F"])
def test_a_path_without_its_name_is_refused_in_words(app: ASGIApp, path: str) -> None:
    status, _, got = asyncio.run(send(app, "GET", path, {}, b""))
    assert (status, json.loads(got)["kind"]) == (404, "Error")


def send_nonsense(app: ASGIApp, data: some.DataObject) -> None:
    paths = described(app)["paths"]
    path = data.draw(some.sampled_from(sorted(paths)))
    method = data.draw(some.sampled_from(sorted(paths[path])))
    for one in paths[path][method]["parameters"]:
        path = path.replace(f"{{{one['name']}}}", quote(data.draw(some.text(min_size=1, max_size=9)), safe=""))
    query = data.draw(some.dictionaries(some.sampled_from(WORDS), some.text(max_size=9), max_size=3))
    target = f"{path}?{'&'.join(f'{name}={quote(value)}' for name, value in query.items() if name != 'wait')}"
    body = json.dumps(data.draw(BODIES)).encode() if data.draw(some.booleans()) else data.draw(some.binary(max_size=30))

    status, _, got = asyncio.run(send(app, method.upper(), target, {"content-type": "application/json"}, body))

    assert status < 500, got
    if path != "/v1/openapi":
        answer = json.loads(got)
        assert answer.keys() == Envelope.__required_keys__
        if status != 200:
            assert answer["kind"] == "Error"
            assert all(answer["data"][key] for key in ("code", "subject", "cause", "next_step"))
