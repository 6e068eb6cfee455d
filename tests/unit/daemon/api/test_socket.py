# SPDX-License-Identifier: Apache-2.0
"""The API's socket: its mode, whose it is, what a dead daemon leaves, and how serving ends."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

from farmd.base.findings.catalogue.api import API_SOCKET_NOT_MADE
from farmd.base.findings.catalogue.tools import API_SOCKET_BLOCKED, API_SOCKET_IN_USE
from farmd.base.net import httpd
from farmd.client import Client
from farmd.daemon.api import unix_socket
from farmd.daemon.api.server import build
from tests.raising import raises_kind, raises_variant
from tests.unit.fake_farmd import FakeFarmd, clean_environment, serving

_LISTENER = """
import sys, time
from pathlib import Path
from farmd.daemon.api.unix_socket import listening
with listening(Path(sys.argv[1])):
    print("listening", flush=True)
    time.sleep(60)
"""


def test_the_mode_is_0660_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0o777)
    try:
        with unix_socket.listening(tmp_path / "api.sock"):
            mode = (tmp_path / "api.sock").stat().st_mode
            assert os.umask(0o777) == 0o777
    finally:
        os.umask(before)

    assert stat.S_ISSOCK(mode)
    assert stat.S_IMODE(mode) == 0o660
    assert not (tmp_path / "api.sock").exists()


def test_a_client_that_comes_before_we_serve_is_queued(tmp_path: Path) -> None:
    with unix_socket.listening(tmp_path / "api.sock"), socket.socket(socket.AF_UNIX) as early:
        early.connect(str(tmp_path / "api.sock"))


def test_the_socket_of_a_dead_daemon_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    command = [sys.executable, "-c", _LISTENER, str(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=clean_environment()) as daemon:
        assert daemon.stdout is not None
        daemon.stdout.readline()
        with raises_variant(API_SOCKET_IN_USE, path=path), unix_socket.listening(path):
            pass
        daemon.send_signal(signal.SIGKILL)
        daemon.wait()
    assert path.exists()

    with unix_socket.listening(path), socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))


_GOES_OVER = """
import asyncio, os, sys
from pathlib import Path
from farmd.daemon.api import unix_socket
async def serve(word):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"3")]})
        await send({"type": "http.response.body", "body": word})
        stop.set()
    stop = asyncio.Event()
    await unix_socket.serve(app, Path(sys.argv[1]), stop, passes_on=lambda: word == b"old")
if len(sys.argv) == 2:
    asyncio.run(serve(b"old"))
    sys.stdin.read(1)
    os.execv(sys.executable, [sys.executable, "-c", sys.orig_argv[2], sys.argv[1], "again"])
asyncio.run(serve(b"new"))
"""


def test_who_calls_while_farmd_starts_anew_waits_and_is_answered(tmp_path: Path) -> None:
    """The old program answers, a client connects while neither serves, the new one answers it."""
    path = tmp_path / "api.sock"

    def ask() -> socket.socket:
        client = socket.socket(socket.AF_UNIX)
        client.settimeout(30)
        client.connect(str(path))
        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        return client

    def answer(client: socket.socket) -> bytes:
        return b"".join(iter(lambda: client.recv(1000), b""))

    command = [sys.executable, "-c", _GOES_OVER, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=clean_environment()) as daemon:
        while not path.exists():
            assert daemon.poll() is None
            time.sleep(0.01)
        with ask() as first:
            assert answer(first).endswith(b"old")
        with ask() as second:
            assert daemon.stdin is not None
            daemon.stdin.write(b"x")
            daemon.stdin.flush()
            assert answer(second).endswith(b"new")
    assert daemon.returncode == 0
    assert not path.exists()


def test_a_living_foreign_server_is_not_robbed(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(path))
        other.listen()
        with raises_variant(API_SOCKET_IN_USE, path=path), unix_socket.listening(path):
            pass
        assert path.exists()


def test_a_file_in_the_way_is_not_removed(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    path.write_text("precious")

    with raises_variant(API_SOCKET_BLOCKED, path=path), unix_socket.listening(path):
        pass

    assert path.read_text() == "precious"


def test_a_folder_that_is_missing_is_made_and_one_that_cannot_be_is_told(tmp_path: Path) -> None:
    with unix_socket.listening(tmp_path / "a" / "b" / "api.sock"):
        pass
    (tmp_path / "file").write_text("")
    with raises_kind(API_SOCKET_NOT_MADE), unix_socket.listening(tmp_path / "file" / "api.sock"):
        pass


def test_a_path_too_long_for_the_kernel_is_told(tmp_path: Path) -> None:
    with raises_kind(API_SOCKET_NOT_MADE, cause="AF_UNIX path too long"), unix_socket.listening(tmp_path / ("x" * 120)):
        pass


def test_a_body_that_raises_is_not_mistaken_for_a_lock(tmp_path: Path) -> None:
    with pytest.raises(BlockingIOError), unix_socket.listening(tmp_path / "api.sock"):
        raise BlockingIOError


def test_serving_ends_soon_even_with_a_long_poll_open_and_leaves_no_socket(tmp_path: Path) -> None:
    with serving(tmp_path) as farm:
        poll = socket.socket(socket.AF_UNIX)
        poll.connect(str(farm.path))
        poll.sendall(b"GET /v1/events?wait=60 HTTP/1.1\r\nHost: x\r\n\r\n")
        assert Client(farm.path).status().node == "node1"
        started = time.monotonic()
        farm.stop()
        assert time.monotonic() - started < 5
        assert poll.recv(4096).startswith(b"HTTP/1.1 200")
        poll.close()
    assert not farm.path.exists()


def test_a_long_poll_that_nobody_ends_is_cut_after_the_grace(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> float:
        stop = asyncio.Event()
        task = asyncio.create_task(unix_socket.serve(build(FakeFarmd(tmp_path)), tmp_path / "api.sock", stop))
        await asyncio.sleep(0.2)
        _, writer = await asyncio.open_unix_connection(str(tmp_path / "api.sock"))
        writer.write(b"GET /v1/events?wait=60 HTTP/1.1\r\nHost: x\r\n\r\n")
        await writer.drain()
        await asyncio.sleep(0.2)
        started = time.monotonic()
        stop.set()
        await task
        writer.close()
        return time.monotonic() - started

    assert asyncio.run(scenario()) < 5
    assert not caplog.text, "that is not a failure"


def test_a_user_of_this_server_does_not_get_all_descriptors_of_farmd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    patient = httpd.ClientLimits(connections=256, patience_s=60, waits_for_answers=True)
    monkeypatch.setattr(unix_socket, "_ANYBODY_HERE", patient)

    async def scenario() -> bytes:
        stop, path = asyncio.Event(), tmp_path / "web.sock"
        task = asyncio.create_task(unix_socket.serve(build(FakeFarmd(tmp_path)), path, stop, unix_socket.ANYBODY))
        await asyncio.sleep(0.3)
        first, *held = [await asyncio.open_unix_connection(str(path)) for _ in range(300)]
        said = await asyncio.wait_for(first[0].read(), 30)
        for _, writer in (first, *held):
            writer.transport.abort()
        stop.set()
        await task
        return said

    assert asyncio.run(scenario()) == b""


def test_signals_stay_the_daemons(tmp_path: Path) -> None:
    async def scenario() -> None:
        stop = asyncio.Event()
        task = asyncio.create_task(unix_socket.serve(build(FakeFarmd(tmp_path)), tmp_path / "api.sock", stop))
        await asyncio.sleep(0.3)
        assert signal.getsignal(signal.SIGTERM) is before
        stop.set()
        await task

    before = signal.getsignal(signal.SIGTERM)
    asyncio.run(scenario())


def test_cancelling_the_server_removes_the_socket(tmp_path: Path) -> None:
    async def scenario() -> None:
        task = asyncio.create_task(
            unix_socket.serve(build(FakeFarmd(tmp_path)), tmp_path / "api.sock", asyncio.Event())
        )
        await asyncio.sleep(0.2)
        assert (tmp_path / "api.sock").exists()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(scenario())
    assert not (tmp_path / "api.sock").exists()


def test_who_comes_in_the_moment_of_the_end_does_not_wait_for_ever(tmp_path: Path) -> None:
    async def run() -> bytes:
        with unix_socket.listening(tmp_path / "api.sock") as listener, socket.socket(socket.AF_UNIX) as client:
            server = httpd.HttpServer(build(FakeFarmd(tmp_path)), listener)
            await server.start()
            client.connect(str(tmp_path / "api.sock"))
            for _ in range(2):  # The loop has accepted the client, and not begun with it.
                await asyncio.sleep(0)
            await server.stop()
            client.settimeout(5)
            return client.recv(1)

    assert asyncio.run(run()) == b""
