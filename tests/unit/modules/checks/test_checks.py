# SPDX-License-Identifier: Apache-2.0
"""Every kind of check against something real on this machine: well, not well, and back."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import signal
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import KernelError
from farmd.base.privacy import private
from farmd.config.module.values import CheckKind, ModuleCheck, OtherModule
from farmd.control.joining.certificates import make_authority, make_server
from farmd.host import systemd
from farmd.host.cgroups import ControlGroup
from farmd.model.network.rules import at_port
from farmd.model.runtime.resources import ResourceState
from farmd.modules.checks import looping
from farmd.modules.checks import watch as watching
from farmd.modules.checks.dns import DnsCheck, addresses
from farmd.modules.checks.kinds import build
from farmd.modules.checks.looping import LoopingScript
from farmd.modules.checks.probe import CheckContext, CheckFailed, CheckSymptom, ComingBack, ModuleProbe
from farmd.modules.checks.watch import CHECK_TRANSITIONS, CheckWatch, PollPace, Steadiness
from tests.sim.arrows import differences, gone
from tests.support.checks.checks import (
    look,
    said,
    served,
)
from tests.support.host.cgroups import remove_group
from tests.unit import farms, waiting
from tests.unit.hurried_loop import in_hurried_loop, turn_with_the_loop

pytestmark = pytest.mark.root

# Shorter than the 60 s between polls, so that only a check that reacts at once is in time.
until = functools.partial(waiting.until, within_s=10)


async def test_tcp() -> None:
    async with served(b"") as port:
        assert "accepts" in await look(CheckKind.TCP, f"127.0.0.1:{port}")
    assert await look(CheckKind.TCP, "127.0.0.1:1") == "failed: nothing listens on 127.0.0.1:1"


async def test_a_check_of_a_vip_that_a_balancer_outside_has_asks_this_server() -> None:
    config = farms.config()
    me = replace(config.me, addresses=(ip_address("127.0.0.1"),))
    around = CheckContext(reached=replace(config, me=me, outside_vips=frozenset(config.vips)).local_address_for)

    async with served(b"HTTP/1.1 200 OK\r\n\r\n") as port:
        for vip in config.vips:
            place = at_port(vip, str(port))
            assert "accepts" in await look(CheckKind.TCP, place, around)
            assert "200 in" in await look(CheckKind.HTTP, f"http://{place}/", around)


@pytest.mark.parametrize(
    ("answer", "settings", "expected"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", {}, "200 in"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", {"text": "hello"}, "200 in"),
        (b"HTTP/1.1 200 OK\r\n\r\nhello", {"text": "hello"}, "200 in"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", {"text": "bye"}, "does not contain 'bye'"),
        (b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n", {}, "answered 503"),
        (b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n", {"status": 404}, "404 in"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", {"slow_s": 1e-9}, "took"),
        (b"SSH-2.0\r\n\r\n", {}, "gave no answer to HTTP"),
        (b"", {}, "gave no answer to HTTP"),
    ],
)
async def test_http(answer: bytes, settings: dict[str, Any], expected: str) -> None:
    async with served(answer) as port:
        assert expected in await look(CheckKind.HTTP, f"http://127.0.0.1:{port}/a?b", **settings)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (b"R\0\0\0\x08\0\0\0\x0a", "takes clients"),
        (b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I", "takes clients"),
        (b"E\0\0\0\x12C28000\0Mwho?\0\0", "takes clients"),
        (b"R\0\0\0\x08\0\0\0\0E\0\0\0\x12C57P03\0Mwait\0\0", "failed: PostgreSQL says: wait"),
        (b"", "closes connections"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "closes connections"),
    ],
)
async def test_postgresql(answer: bytes, expected: str) -> None:
    async with served(answer) as port:
        assert expected in await look(CheckKind.TCP, f"127.0.0.1:{port}", speaks="postgresql")


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (b"\x5a\0\0\0\x0a10.11.6-MariaDB\0", "takes clients"),
        (b"\x17\0\0\0\xff\x10\x04Too many connections", "takes clients"),
        (b"\x10\0\0\0\xff\x69\x04Host is blocked", "failed: MySQL says: Host is blocked"),
        (b"", "closes connections"),
    ],
)
async def test_mysql(answer: bytes, expected: str) -> None:
    async with served(answer, greets=True) as port:
        assert expected in await look(CheckKind.TCP, f"127.0.0.1:{port}", speaks="mysql")


async def test_the_check_names_a_user_to_mariadb_which_logs_each_nameless_client() -> None:
    heard = asyncio.Queue()

    async def greet(reader, writer):
        writer.write(b"\x5a\0\0\0\x0a5.5.5-10.11.6-MariaDB\0")
        heard.put_nowait(await reader.readexactly(int.from_bytes((await reader.readexactly(4))[:3], "little")))
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        check = ModuleCheck(CheckKind.TCP, "x", f"127.0.0.1:{server.sockets[0].getsockname()[1]}", speaks="mysql")
        assert "takes clients" in await said(build(check, CheckContext()))
        assert (await heard.get())[32:].startswith(b"farmd-check\0\0")


async def test_a_mysql_that_knows_no_account_at_the_callers_address_has_answered() -> None:
    """With `skip-name-resolve` it says that of 127.0.0.1, too."""

    async with served(b"\x15\0\0\0\xff\x6a\x04Host is not allowed", greets=True) as port:
        check = ModuleCheck(CheckKind.TCP, "x", f"127.0.0.1:{port}", speaks="mysql")
        assert "takes clients" in await said(build(check, CheckContext(from_afar=True)))
        assert "takes clients" in await said(build(check, CheckContext()))


async def test_a_postgresql_that_recovers_from_a_crash_gets_time() -> None:
    async with served(b"E\0\0\0\x12C57P03\0Mwait\0\0") as port:
        with pytest.raises(ComingBack):
            await build(
                ModuleCheck(CheckKind.TCP, "x", f"127.0.0.1:{port}", speaks="postgresql"), CheckContext()
            ).poll()


def test_a_service_whose_process_lives_is_well_although_systemd_does_not_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Else `systemctl daemon-reexec` restarts a healthy database."""
    check = build(ModuleCheck(CheckKind.SERVICE, "x", "db"), CheckContext())
    silent = KernelError("systemd", "it does not answer", "Wait")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as main:
        runs = systemd.UnitState("loaded", "active", "running", main.pid, "success", 0, 0)
        monkeypatch.setattr(systemd, "show", AsyncMock(side_effect=[runs, silent, silent]))
        assert [asyncio.run(said(check)) for _ in range(2)] == [f"db runs as process {main.pid}"] * 2
    with pytest.raises(KernelError):
        asyncio.run(said(check))


@pytest.mark.parametrize(
    ("status", "page", "symptom"),
    [
        (503, "Back at ten", CheckSymptom.DELIBERATE),
        (429, "", CheckSymptom.DELIBERATE),
        (
            503,
            "<h1>503 Service Unavailable</h1>\nNo server is available to handle this request.",
            CheckSymptom.BAD_ANSWER,
        ),
        (500, "", CheckSymptom.BAD_ANSWER),
        (404, "", CheckSymptom.BAD_ANSWER),
        (200, "No database", CheckSymptom.BAD_ANSWER),
        (502, "", CheckSymptom.UNKNOWN),
        (504, "", CheckSymptom.UNKNOWN),
    ],
)
async def test_http_tells_a_refusal_from_an_error_and_a_dead_backend(
    status: int, page: str, symptom: CheckSymptom
) -> None:
    async with served(f"HTTP/1.1 {status} X\r\n\r\n{page}".encode()) as port:
        check = build(ModuleCheck(CheckKind.HTTP, "x", f"http://127.0.0.1:{port}/", text="Welcome"), CheckContext())
        with pytest.raises(CheckFailed) as failure:
            await check.poll()
    assert failure.value.symptom is symptom


async def test_a_port_without_tls_is_no_https() -> None:
    async with served(b"HTTP/1.1 200 OK\r\n\r\n") as port:
        assert "speaks no TLS" in await look(CheckKind.HTTP, f"https://127.0.0.1:{port}/")


async def test_a_certificate_that_ends_soon(tmp_path: Path) -> None:
    (tmp_path / "pem").write_text("".join(make_server(*make_authority("web"), "web", "127.0.0.1")))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")

    async with served(b"HTTP/1.1 200 OK\r\n\r\n", tls) as port:
        check = ModuleCheck(CheckKind.HTTP, "x", f"https://127.0.0.1:{port}/", certificate_s=3600)
        assert "200 in" in await said(build(check, CheckContext()))
        check = replace(check, certificate_s=100 * 365 * 86400)
        assert f"the certificate of 127.0.0.1:{port} ends on 2" in await said(build(check, CheckContext()))


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"], ids=["none", "good"])
async def test_a_check_does_not_wait_for_the_tls_goodbye_of_a_server_that_hangs(tmp_path: Path, answer: bytes) -> None:
    (tmp_path / "pem").write_text("".join(make_server(*make_authority("web"), "web", "127.0.0.1")))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")
    hanging = asyncio.get_running_loop().create_future()

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.transport._ssl_protocol._transport.pause_reading()  # Else asyncio would answer the goodbye.
        writer.write(answer)
        hanging.set_result(writer)

    async with await asyncio.start_server(hang, "127.0.0.1", 0, ssl=tls) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        poll = asyncio.create_task(build(ModuleCheck(CheckKind.HTTP, "x", url), CheckContext()).poll())
        writer = await hanging
        if not answer:
            poll.cancel()  # As the check's timeout does.
        ended, _ = await asyncio.wait([poll], timeout=10)  # asyncio waits 30 s for a goodbye.
        writer.transport.abort()

    assert ended
    assert poll.result().startswith("200 in") if answer else poll.cancelled()


async def test_the_host_is_named_in_the_handshake(tmp_path: Path) -> None:
    (tmp_path / "pem").write_text("".join(make_server(*make_authority("web"), "web", "127.0.0.1")))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")
    names = []
    tls.sni_callback = lambda _, name, __: names.append(name)

    async with served(b"HTTP/1.1 502 Bad Gateway\r\n\r\n", tls) as port:
        check = ModuleCheck(CheckKind.HTTP, "x", f"https://127.0.0.1:{port}/", host="shop.example")
        assert f"shop.example:{port}/ answered 502" in await said(build(check, CheckContext()))
    assert names == ["shop.example"]


@pytest.mark.parametrize(
    ("location", "settings", "expected"),
    [
        ("start?id=1#top", {"host": "wiki"}, f"/start?{private('id=1')} answered 500"),
        ("http://wiki:PORT/start", {"host": "wiki"}, "/start answered 500"),
        ("https://wiki:PORT/start", {"host": "wiki"}, "302 in"),
        ("//other/start", {"host": "wiki"}, "302 in"),
        ("/", {"host": "wiki"}, "302 in"),
        ("/start", {"host": "wiki", "status": 302}, "302 in"),
        ("/start", {}, "302 in"),
    ],
)
async def test_a_named_site_is_followed_to_its_own_pages_only(location, settings, expected):
    async def answer(reader, writer):
        is_top = (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET / ")
        head = f"302 Found\r\nLocation: {location.replace('PORT', str(port))}" if is_top else "500 Broken"
        writer.write(f"HTTP/1.1 {head}\r\n\r\n".encode())
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1") as server:
        port = server.sockets[0].getsockname()[1]
        check = ModuleCheck(CheckKind.HTTP, "x", f"http://127.0.0.1:{port}/", **settings)
        assert expected in await said(build(check, CheckContext()))


async def test_processes_are_counted_by_name_and_command_line() -> None:
    with subprocess.Popen(["sleep", "54321"]) as process:  # noqa: ASYNC220 - nothing else runs in this loop
        await asyncio.sleep(0.2)
        assert await look(CheckKind.PROCESS, "sleep", arguments="54321") == "1 process sleep"
        assert "more than 0" in await look(CheckKind.PROCESS, "sleep", arguments="54321", at_least=0, at_most=0)
        assert "fewer than 2" in await look(CheckKind.PROCESS, "sl..p", arguments="54321", at_least=2)
        process.kill()
    await asyncio.sleep(0.2)
    assert await look(CheckKind.PROCESS, "sleep", arguments="54321") == "failed: no process sleep runs"


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_an_address_answers_pings_and_is_here(address: str) -> None:
    assert await look(CheckKind.PING, address) == f"{address} answers"
    assert await look(CheckKind.ADDRESS, address) == f"this node has {address}"


async def test_an_address_that_is_elsewhere() -> None:
    assert await look(CheckKind.ADDRESS, "192.0.2.77") == "failed: this node does not have 192.0.2.77"


async def test_interfaces() -> None:
    assert await look(CheckKind.INTERFACE, "lo") == "lo has a carrier"
    assert await look(CheckKind.INTERFACE, "none0") == "failed: there is no interface none0"
    assert "the node has no interface with 192.0.2.77" in await look(CheckKind.INTERFACE, "192.0.2.77")


async def test_scripts(tmp_path: Path) -> None:
    script = tmp_path / "look"
    script.write_text('#!/bin/sh\necho first; echo "$2 $WHO"; exit $1\n')
    script.chmod(0o755)
    around = CheckContext(tmp_path, {"WHO": "me"})

    assert await look(CheckKind.SCRIPT, "look", around, arguments="0 well") == private("well me")
    assert (
        await look(CheckKind.SCRIPT, "look", around, arguments="3 'queue full'")
        == f"failed: look says: {private('queue full me')}"
    )
    assert "cannot be run" in await look(CheckKind.SCRIPT, "other", around)


async def test_a_script_is_heard_to_its_end(tmp_path: Path) -> None:
    """It says more than a pipe holds, in pieces."""
    script = tmp_path / "look"
    script.write_text("#!/bin/sh\necho first; sleep 0.2; seq 100000; echo last\n")
    script.chmod(0o755)

    assert await look(CheckKind.SCRIPT, "look", CheckContext(tmp_path, {})) == private("last")


async def test_another_module() -> None:
    states = {"db": OtherModule("UP (Ready)", is_ready=True), "web": OtherModule("WAIT (NotReady)")}
    around = CheckContext(module_state=states.__getitem__)

    assert await look(CheckKind.MODULE, "db", around) == "module db is UP (Ready)"
    assert await look(CheckKind.MODULE, "web", around) == "failed: module web is WAIT (NotReady)"


ANSWER = bytes.fromhex(
    "8180 0001 0001 0000 0000"  # an answer without an error: one question, one record
    "0161 00 0001 0001"  # a, A, IN
    "c00c 0001 0001 00000005 0004 c0000207"  # the same name: 192.0.2.7
)


class _NameServer(asyncio.DatagramProtocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, source: Any) -> None:
        cast(asyncio.DatagramTransport, self._transport).sendto(data[:2] + ANSWER, source)


@contextlib.asynccontextmanager
async def name_server() -> AsyncIterator[int]:
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(_NameServer, ("127.0.0.1", 0))
    yield transport.get_extra_info("sockname")[1]
    transport.close()
    await asyncio.sleep(0)  # The loop closes the socket in its next turn.


async def test_name_servers() -> None:
    async with name_server() as port:
        assert await said(DnsCheck("a", "127.0.0.1", port, ip_address("192.0.2.7"))) == "127.0.0.1 answers for a"
        assert "says 192.0.2.7 for a, not 192.0.2.8" in await said(
            DnsCheck("a", "127.0.0.1", port, ip_address("192.0.2.8"))
        )
    assert "does not answer" in await said(DnsCheck("a", "127.0.0.1", port, None))
    with pytest.raises(CheckFailed, match="no such name"):
        addresses(b"\0\0\x81\x83" + bytes(8))


# -- the loop around a check ------------------------------------------------------------------------------------------


def test_a_state_needs_some_looks_in_a_row() -> None:
    looks = [True, True, False, False, True, False, False, False, True, True]

    with gone(Steadiness, "state") as ways:
        steady = Steadiness(rise=2, fall=3)
        states = [str(steady.add(good)) for good in looks]
        assert str(Steadiness(rise=2, fall=1).add(False)) == "down"

    assert states == ["init", "up", "up", "up", "up", "up", "up", "down", "down", "up"]
    assert differences(CHECK_TRANSITIONS, ways) == []


class Scripted(ModuleProbe):
    """Answers what a test says."""

    def __init__(self) -> None:
        self.says: Exception | None = None
        self.hangs = False
        self.polls = 0
        self.event = asyncio.Event()

    async def poll(self) -> str:
        self.polls += 1
        if self.hangs:
            await asyncio.sleep(100)
        if self.says is not None:
            raise self.says
        return "well"

    async def changed(self) -> None:
        await self.event.wait()
        self.event.clear()


@pytest.fixture
def loop_turns(monkeypatch):
    turn_with_the_loop(monkeypatch)


@pytest.fixture
def group():
    group = ControlGroup(f"test-{os.getpid()}")
    yield group
    asyncio.run(group.kill())
    remove_group(group)


@in_hurried_loop
async def test_a_check_that_hangs_or_breaks_is_a_failed_check(loop_turns):
    check = Scripted()
    watch = CheckWatch(check, PollPace(60.0, 0.05, 1, 1), lambda: None)
    await until(lambda: watch.state is ResourceState.UP)

    check.hangs = True
    check.event.set()
    await until(lambda: watch.state is ResourceState.DOWN)
    assert watch.text == "it gave no answer within 0.05 s"

    check.hangs, check.says = False, RuntimeError("boom")
    check.event.set()
    await until(lambda: "boom" in watch.text)
    watch.stop()


async def test_a_checker_that_stands_still_or_says_nothing(group, tmp_path, monkeypatch):
    """The first one is started again. The second one may speak only if something is wrong."""
    monkeypatch.setattr(looping, "_POLL_S", 0.1)
    monkeypatch.setattr(looping, "_AGAIN_S", 0.0)
    (script := tmp_path / "look").write_text(f"#!/bin/sh\necho >> {tmp_path}/runs\nexec sleep 60\n")
    script.chmod(0o755)

    checker = LoopingScript([str(script)], group, {"PATH": os.environ["PATH"]}, lambda: None)
    runs = tmp_path / "runs"
    await until(lambda: runs.exists() and bool(group.processes()))
    assert checker.text == "look has not said anything yet"
    monkeypatch.setattr(looping, "_SILENT_S", 0.0)
    await until(lambda: checker.good is True)
    for process in group.processes():
        os.kill(process, signal.SIGSTOP)
    await until(lambda: len(runs.read_text()) > 1)
    checker.set(ResourceState.DOWN)
    assert checker.good is False
    checker.stop()

    # What was just started need not be well at once, but soon.
    monkeypatch.setattr(looping, "_SILENT_S", 60.0)
    checker = LoopingScript([str(script)], group, {"PATH": os.environ["PATH"]}, lambda: None, 0.3)
    checker.set(ResourceState.DOWN)
    assert (checker.good, checker.state) == (None, ResourceState.INIT)
    await until(lambda: checker.good is False)
    checker.stop()


@pytest.mark.parametrize(
    "lack",
    [
        OSError(errno.EMFILE, "Too many open files"),
        OSError(errno.EAGAIN, "fork"),
        RuntimeError("can't start new thread"),
    ],
    ids=["descriptors", "processes", "threads"],
)
async def test_what_farmd_itself_lacks_is_no_fault_of_the_application(
    lack: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watching, "_LACK_S", 0.001)

    check = Scripted()
    watch = CheckWatch(check, PollPace(0.001, 1.0, 1, 1), lambda: None)
    await until(lambda: watch.state is ResourceState.UP)

    refused = CheckFailed("it cannot be reached")
    refused.__context__ = lack
    check.says = refused
    check.event.set()
    await until(lambda: "farmd cannot run the check" in watch.text)
    assert watch.state is ResourceState.UP

    check.says = CheckFailed("it cannot be reached")
    await until(lambda: watch.state is ResourceState.DOWN)
    watch.stop()


@pytest.mark.parametrize("timeout_s", [10.0, 0.25])
@in_hurried_loop
async def test_a_farmd_that_stood_still_does_not_blame_the_application(loop_turns, timeout_s):
    class Timed(ModuleProbe):
        """Takes the application for slow if the poll itself took long."""

        asked = 0

        async def poll(self) -> str:
            began_s = asyncio.get_running_loop().time()
            self.asked += 1
            await asyncio.sleep(0.02)
            if asyncio.get_running_loop().time() - began_s > 0.2:
                raise CheckFailed("the answer took long")
            return "well"

    news: list[str] = []
    check = Timed()
    watch = CheckWatch(check, PollPace(0.05, timeout_s, 1, 1), lambda: news.append(watch.text))
    for polls in (0, 1):
        while check.asked == polls:  # noqa: ASYNC110 - what is waited for is the code's own state
            await asyncio.sleep(0.005)
        asyncio.get_running_loop().stand_still(0.3)  # farmd reads a long configuration
    await until(lambda: watch.good is not None)
    watch.stop()
    assert news == ["well"]


@in_hurried_loop
async def test_what_hangs_is_found_at_once_also_where_farmd_often_stands_still(loop_turns):
    class Hangs(ModuleProbe):
        asked = 0

        async def poll(self) -> str:
            self.asked += 1
            while True:
                asyncio.get_running_loop().stand_still(0.03)  # a busy server
                await asyncio.sleep(0.07)

    check = Hangs()
    watch = CheckWatch(check, PollPace(0.05, 1.0, 1, 1), lambda: None)
    await until(lambda: watch.good is not None)
    watch.stop()
    assert (watch.good, check.asked) == (False, 1)


@in_hurried_loop
async def test_what_was_just_started_may_take_a_while(loop_turns):
    """Without that an application that takes ten seconds to listen is started again and again."""
    answers = [CheckFailed("nothing listens")] * 4 + ["well"]

    class Slow(ModuleProbe):
        async def poll(self) -> str:
            answer = answers.pop(0) if len(answers) > 1 else answers[0]
            if isinstance(answer, Exception):
                raise answer
            return answer

    async def run(first_s: float) -> set[ResourceState]:
        states: set[ResourceState] = set()
        watch = CheckWatch(Slow(), PollPace(0.05, 1.0, 1, 1, first_s), lambda: states.add(watch.state))
        await until(lambda: watch.good is True)
        watch.stop()
        return states

    assert ResourceState.DOWN not in await run(60.0)
    answers[:0] = [CheckFailed("nothing listens")] * 4
    assert ResourceState.DOWN in await run(0.0)


@in_hurried_loop
async def test_a_service_that_is_restarted_by_hand_has_time_to_come_back(loop_turns):
    news: list[tuple[bool | None, ResourceState]] = []
    check = Scripted()
    watch = CheckWatch(check, PollPace(60.0, 1.0, 1, 1), lambda: news.append((watch.good, watch.state)))
    await until(lambda: watch.state is ResourceState.UP)

    check.says = ComingBack("nginx.service is activating")
    check.event.set()
    await until(lambda: watch.good is False)
    await asyncio.sleep(0.2)
    check.says = None
    await until(lambda: watch.good is True)
    watch.stop()

    assert news == [(True, "up"), (False, "up"), (True, "up")]


@in_hurried_loop
async def test_what_does_not_come_back_is_polled_as_seldom_as_anything(loop_turns, monkeypatch):
    monkeypatch.setattr(watching, "_PATIENCE_S", 0.1)

    check = Scripted()
    check.says = ComingBack("no process runs")
    watch = CheckWatch(check, PollPace(60.0, 1.0, 1, 1), lambda: None)
    await until(lambda: watch.state is ResourceState.DOWN)
    polls = check.polls
    await asyncio.sleep(0.3)
    watch.stop()
    assert check.polls == polls


async def test_a_process_that_comes_after_its_start_script_has_not_failed() -> None:
    """`program &` in a script: the shell is there first, or a wrapper that takes a moment."""

    states = set()
    check = build(ModuleCheck(CheckKind.PROCESS, "x", "sleep", arguments="87654"), CheckContext())
    watch = CheckWatch(check, PollPace(60.0, 1.0, 1, 1), lambda: states.add(watch.state))
    await until(lambda: watch.good is False)
    process = await asyncio.create_subprocess_exec("sleep", "87654")
    await until(lambda: watch.good is True)
    process.kill()
    await process.wait()
    await until(lambda: watch.state is ResourceState.DOWN)
    watch.stop()
    assert states == {ResourceState.INIT, ResourceState.UP, ResourceState.DOWN}


def test_the_end_of_a_process_is_known_at_once() -> None:
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(987)"])

    async def run() -> None:
        await asyncio.sleep(0.2)
        check = build(ModuleCheck(CheckKind.PROCESS, "x", "python.*", arguments="sleep.987"), CheckContext())
        watch = CheckWatch(check, PollPace(60.0, 1.0, 1, 1), lambda: None)
        await until(lambda: watch.state is ResourceState.UP)
        await asyncio.sleep(0.1)

        os.kill(process.pid, signal.SIGKILL)
        process.wait()
        await until(lambda: watch.state is ResourceState.DOWN)
        watch.stop()

    asyncio.run(run())
