# SPDX-License-Identifier: Apache-2.0
"""What callers without a pass, or with a small role, can do to farmd: guess, send garbage, hold up."""

from __future__ import annotations

import asyncio
import json
import re
import ssl
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Message

from farmd.base.errors import NotPermitted
from farmd.base.findings.catalogue.accounts import USERS_UNREADABLE
from farmd.base.net.httpd import ClientLimits, HttpServer, listening_at
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import Delivery
from farmd.control.access import accounts, authenticator, passes, secrets
from farmd.control.access.authenticator import Authenticator
from farmd.control.access.tries import FREE, REPORT_S, LoginTries
from farmd.daemon.accounts import sessions
from farmd.daemon.accounts.sessions import Sessions
from farmd.daemon.api import server as api
from farmd.daemon.membership.join import ClusterAdmission
from farmd.daemon.mirrors.promotion import named_loss, weigh_promotion
from farmd.daemon.modules import routes
from farmd.daemon.runtime.change_route import Prepared
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.runtime.callers import AccessRole, Caller
from tests.raising import raises_kind
from tests.support.web.access import farm_web
from tests.unit import farms
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send


def tell(kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
    """Nobody hears it."""


def api_of(folder: Path, more: Sequence[ApiRoute] = (), known: Authenticator | None = None) -> Any:
    """The API for the network, with the paths where strangers may give more than a name: log in, and join."""
    known = known or Authenticator(KeyRing.new())
    people = Sessions(folder, known, None, tell)  # type: ignore[arg-type]
    keeper: Any = SimpleNamespace(farm_toml=folder / "farm.toml")
    config: Any = SimpleNamespace(run_dir=folder, port=4804, delivery=Delivery.FLOOD, me=farms.config().me)
    paths = [*people.routes, *ClusterAdmission(keeper, config, tell).routes, *more]
    return api.from_network(api.build(FakeFarmd(folder), paths, known))


@pytest.mark.parametrize(
    "request_",
    [
        "GET /login HTTP/1.1\r\nHost: [",
        "GET /v1/status HTTP/1.1\r\nHost: [",
        "GET /v1/status HTTP/1.1\r\nHost: n\r\nAuthorization: Bearer \xe9",
        "GET / HTTP/1.1\r\nHost: n\r\nCookie: __Host-farmd=\xe9",
        'GET / HTTP/1.1\r\nHost: n\r\nCookie: __Host-farmd="\\015\\012x"',
        "GET /v1/\x7f HTTP/1.1\r\nHost: n",
    ],
)
async def test_garbage_gets_an_answer_and_writes_nothing_into_farm_webs_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, request_: str
) -> None:
    async with asyncio.timeout(60), farm_web(tmp_path, ClientLimits()) as (_, port):
        trust = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=trust)
        writer.write(request_.encode("latin-1") + b"\r\n\r\n")
        answer = await reader.readline()
        writer.transport.abort()
    assert answer.startswith((b"HTTP/1.1 2", b"HTTP/1.1 3", b"HTTP/1.1 4"))
    assert not [one for one in caplog.records if one.levelname in ("ERROR", "CRITICAL")]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/sessions", b'{"name": "ops", "password": "\\ud800"}'),
        ("/v1/sessions", b'{"name": {}, "password": []}'),
        ("/v1/join", b'{"secret": "zz", "name": "x", "address": "x", "version": "x"}'),
        ("/v1/join", b"[" * 60000),
        ("/v1/join/members", b'{"secret": "zz"}'),
    ],
)
async def test_garbage_is_no_fault_of_farmd(tmp_path: Path, path: str, body: bytes) -> None:
    status, _, _ = await send(api_of(tmp_path), "POST", path, {}, body)

    assert status in (400, 403)


async def test_wrong_passwords_leave_few_events_and_nothing_that_was_typed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events, clock = [], SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(sessions, "time", clock)
    known = Authenticator(KeyRing.new())
    known.accounts = accounts.with_account({}, "ops", AccessRole.ADMIN, secrets.hash_password("the right password"))
    people = Sessions(tmp_path, known, SimpleNamespace(others=[]), lambda *event: events.append(event))
    app = api.from_network(api.build(FakeFarmd(tmp_path), people.routes, known))

    for name in ("SECRET", "SECRET", "ops"):
        body = json.dumps({"name": name, "password": "SECRET"}).encode()
        assert (await send(app, "POST", "/v1/sessions", {"farmd-client": "192.0.2.7"}, body))[0] == 403
    await people.step()
    assert len(events) == 1
    clock.monotonic = lambda: REPORT_S
    await people.step()

    assert [event[:2] for event in events] == [
        ("user.login_failed", "a wrong password for an unknown name, from 192.0.2.7"),
        ("user.login_failed", "2 wrong passwords, the last one for ops, from 192.0.2.7"),
    ]
    assert "SECRET" not in str(events)


async def test_a_pass_is_for_its_request_and_a_strangers_body_is_not_even_read(tmp_path: Path) -> None:
    ring = KeyRing.new()
    app, admin = api_of(tmp_path, known=Authenticator(ring)), Caller("ops", AccessRole.ADMIN)
    body = b'{"reason": "a test"}'
    path = "/v1/members/node2/drain"
    known = passes.issue(ring, admin, time.time(), passes.digest("POST", path, body))
    forged = authenticator.header(passes.issue(KeyRing.new(), admin, time.time(), passes.digest("POST", path, body)))

    async def check() -> list[int]:
        length = {"content-length": str(len(body))}
        asked = ((path, body), (path, b'{"reason": "a lie "}'), ("/v1/members/node3/drain", body))
        return [(await send(app, "POST", to, authenticator.header(known) | length, what))[0] for to, what in asked]

    async def check_stranger() -> int:
        status = 0

        async def receive() -> Message:
            raise AssertionError("farmd reads what a stranger sends")

        async def answer(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)

        headers = [(name.lower().encode(), value.encode()) for name, value in forged.items()]
        scope: dict[str, Any] = {
            "type": "http",
            "method": "POST",
            "path": path,
            "raw_path": path.encode(),
            "query_string": b"",
        }
        scope |= {"headers": [*headers, (b"content-length", b"4000000")], "state": {}, "root_path": ""}
        await app({**scope, "scheme": "http", "server": ("farmd", 80), "client": None}, receive, answer)
        return status

    assert await check() == [200, 403, 403]
    assert await check_stranger() == 403


async def test_while_keys_change_only_the_clusters_servers_administer_it(tmp_path: Path) -> None:
    """A server that is removed still knows the old key, and could order itself the new one."""
    ring, config = KeyRing.new(), replace(farms.config(), key_file=tmp_path / "farm.key")
    config.key_file.touch(mode=0o600)
    known = Authenticator(ring, ClusterNodes(config, ring).may_administer)
    app, admin = api_of(tmp_path, known=known), Caller("farmd", AccessRole.ADMIN)

    async def ask(path: str, client: str) -> int:
        shown = authenticator.header(passes.issue(ring, admin, time.time(), ""))
        return (await send(app, "POST", path, {**shown, "farmd-client": client}, b"{}"))[0]

    async def check(path: str) -> list[int]:
        return [await ask(path, client) for client in ("192.0.2.66", "", f"::ffff:{config.members[1].addresses[0]}")]

    config.key_file.write_text(ring.render())
    assert await check("/v1/reload") == [200, 200, 200]
    config.key_file.write_text(replace(ring, keys={**ring.keys, 2: bytes(32)}).render())
    assert await check("/v1/reload") == [403, 403, 200]
    assert await check("/v1/members/node2/ready") == [200, 200, 200]
    config.key_file.unlink()  # A change from another server brings it back.
    assert await check("/v1/reload") == [403, 403, 200]


async def test_who_guesses_many_passwords_at_once_gets_no_more_of_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.daemon.accounts.sessions._WRONG_S", 0.0)
    tried: list[str] = []

    def log_in(_: Authenticator, name: str, password: str) -> None:
        tried.append(password)

    monkeypatch.setattr(Authenticator, "log_in", log_in)

    app, caller = api_of(tmp_path), {"farmd-client": "192.0.2.9"}
    guesses = [json.dumps({"name": "ops", "password": f"guess {n}"}).encode() for n in range(4 * FREE)]
    answers = await asyncio.gather(*(send(app, "POST", "/v1/sessions", caller, guess) for guess in guesses))
    assert {status for status, _, _ in answers} == {403}
    assert len(tried) == FREE


def test_all_addresses_of_an_ipv6_network_guess_together() -> None:
    tries = LoginTries()
    for number in range(FREE):
        tries.count_wrong_password(f"2001:db8::{number}", 100)

    with pytest.raises(NotPermitted):
        tries.check("2001:db8::ffff", 110)
    tries.check("2001:db8:0:1::1", 110)
    for number in range(FREE):
        tries.count_wrong_password(f"::ffff:192.0.2.{number}", 100)
    tries.check("::ffff:192.0.2.99", 110)


async def test_only_an_admin_gives_up_data(tmp_path: Path) -> None:
    given_up: list[str] = []

    class Desk:
        async def prepare(self, name: str, verb: str, cause: str, accept: Sequence[str], *, force: bool) -> Prepared:
            promotion = await weigh_promotion(AsyncMock(), VerbOptions(named_loss(accept)))

            async def run() -> dict[str, Any]:
                given_up.append(promotion.options.accept or "")
                return {"accepted": True, "text": verb}

            return Prepared(promotion.plan(name, "node1"), run)

    known = Authenticator(KeyRing.new())
    headers = {}
    for role in (AccessRole.CONTROL, AccessRole.ADMIN):
        token, kept = secrets.new_token()
        known.accounts = accounts.with_account(known.accounts, role, role, kept)
        headers[role] = authenticator.header(authenticator.token_text(role, token))

    app, stale = api_of(tmp_path, routes.paths(Desk(), None, None), known), b'{"accept": "stale"}'  # type: ignore[arg-type]
    found = []
    for path, gives_up in (("/v1/modules/db/prim", stale), ("/v1/members/node2/ready", b'{"alone": true}')):
        asked = ((AccessRole.CONTROL, b""), (AccessRole.CONTROL, gives_up), (AccessRole.ADMIN, gives_up))
        found += [(await send(app, "POST", path, headers[who], body))[0] for who, body in asked]
    assert found == [200, 403, 200] * 2
    assert given_up == ["", "stale"]


@pytest.mark.parametrize("change", [{"revision": "9"}, {"name": "../x"}, {"secret": None}, {"role": "root"}])
def test_another_nodes_garbage_is_no_list_of_accounts(change: dict[str, Any]) -> None:
    good = {"name": "ops", "role": "admin", "secret": "x", "revision": 1}

    assert accounts.parse(json.dumps([good]))
    with raises_kind(USERS_UNREADABLE):
        accounts.parse(json.dumps([good | change]))


@asynccontextmanager
async def slow_site(limits: ClientLimits) -> AsyncIterator[int]:
    """The port of a server that reads each request's body. It never answers `/never`."""

    async def page(request: Request) -> Response:
        await request.body()
        if request.url.path == "/never":
            await asyncio.Event().wait()
        return Response("page")

    with listening_at(IPv4Address("127.0.0.1"), 0, "a test") as listener:
        server = HttpServer(Starlette(routes=[Route("/{any}", page, methods=["GET", "POST"])]), listener, limits)
        await server.start()
        try:
            yield listener.getsockname()[1]
        finally:
            await server.stop(0)


async def answers_to(request: bytes) -> bytes:
    """All that a `slow_site` sends until it closes the connection."""
    async with slow_site(ClientLimits()) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(request)
        answers = await reader.read()
        writer.close()
        return answers


async def test_a_stranger_cannot_order_many_answers_on_one_connection() -> None:
    answers = await answers_to(b"GET /page HTTP/1.1\r\nHost: n\r\n\r\n" * 20)
    assert answers.count(b"HTTP/1.1 200") == 1


@pytest.mark.parametrize(
    ("asked", "addresses"),
    [
        (b"GET /never HTTP/1.1\r\nHost: n\r\n\r\n", 1),
        (b"POST /page HTTP/1.1\r\nHost: n\r\nContent-Length: 9\r\n\r\n", 7),
    ],
)
async def test_requests_that_never_end_keep_no_slow_client_out_and_fill_no_log(
    caplog: pytest.LogCaptureFixture, asked: bytes, addresses: int
) -> None:
    async with slow_site(ClientLimits(connections=16, patience_s=60, waits_for_answers=True)) as port:
        held = []

        async def attack(count: int) -> None:
            for number in range(count):
                source = (f"127.0.0.{2 + number % addresses}", 0)
                held.append((await asyncio.open_connection("127.0.0.1", port, local_addr=source))[1])
                held[-1].write(asked)
                await asyncio.sleep(0.01)

        await attack(20)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        await attack(5)
        writer.write(b"GET /page HTTP/1.1\r\nHost: n\r\n\r\n")
        answer = await reader.readline()
        for one in (writer, *held):
            one.close()
    assert answer.startswith(b"HTTP/1.1 200")
    assert not [one for one in caplog.records if one.levelname == "ERROR"]


@pytest.mark.parametrize(
    "rest",
    [
        b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        b"Transfer-Encoding: chunked\r\n\r\nzz\r\n\r\n",
        b"a: b\r\n" * 101 + b"\r\n",
        b"Accept: " + b"," * 3000 + b"\r\n\r\n",
        b"X:" + b" \t" * 500 + b"a\r\n\r\n",
    ],
    ids=["chunks", "a bad chunk", "many headers", "a long header", "many blanks"],
)
@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
async def test_a_request_that_is_dear_to_parse_is_refused_without_a_word_in_the_log(
    caplog: pytest.LogCaptureFixture, rest: bytes, method: bytes
) -> None:
    answer = await answers_to(method + b" /page HTTP/1.1\r\nHost: n\r\n" + rest)
    assert answer.startswith(b"HTTP/1.1 400")
    assert not [one for one in caplog.records if one.levelname == "ERROR"]


def test_a_librarys_warning_does_not_wait_for_a_log_that_nobody_reads() -> None:
    lines = (
        "import logging; from farmd.base.log import log_libraries; log_libraries('n')\n"
        "for _ in range(99): logging.getLogger('x').error('e' * 3000)"
    )
    with subprocess.Popen([sys.executable, "-c", lines], stderr=subprocess.PIPE) as process:
        try:
            assert process.wait(60) == 0
        finally:
            process.kill()


@pytest.mark.parametrize("middle", ['in "ä"\n', "x", '"', "\\", "ä"])
def test_a_line_that_is_too_long_for_the_log_keeps_its_end(middle: str) -> None:
    lines = f"from farmd.base.log import log; log('n', 'e', 'Traceback' + {middle!r} * 9000 + 'IndexError: why')"
    line = subprocess.run([sys.executable, "-c", lines], stderr=subprocess.PIPE, check=True).stderr
    assert len(line) <= 4096
    assert re.fullmatch(r'\S+ node=n event=e "Traceback([^"\\]|\\.)*IndexError: why"\n', line.decode())


async def test_strangers_can_have_only_a_few_large_bodies_kept_for_them() -> None:
    async with slow_site(ClientLimits(patience_s=60, waits_for_answers=True)) as port:
        held = [await asyncio.open_connection("127.0.0.1", port) for _ in range(40)]
        for _, writer in held:
            writer.write(b"POST /page HTTP/1.1\r\nHost: n\r\nContent-Length: 1000000\r\n\r\n")
        ends = [asyncio.create_task(reader.read()) for reader, _ in held]
        for _, end in zip(range(24), asyncio.as_completed(ends, timeout=30), strict=False):
            with suppress(ConnectionResetError):
                await end
        left = sum(not end.done() for end in ends)
        for _, writer in held:
            writer.close()
        await asyncio.gather(*ends, return_exceptions=True)
    assert left == 16
