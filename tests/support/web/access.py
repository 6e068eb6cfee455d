# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/interfaces/web/test_access.py` shares with other tests."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from farmd.base.net.http_client import exchange
from farmd.base.net.httpd import ClientLimits, HttpServer
from farmd.client import network_socket
from farmd.config.farm.keyring import KeyRing
from farmd.control.access import authenticator, passes
from farmd.control.access.authenticator import Authenticator
from farmd.control.joining import certificates, founding
from farmd.daemon.api import server as api
from farmd.daemon.api import unix_socket
from farmd.interfaces.web.__main__ import build
from farmd.interfaces.web.certificate import ShownCertificates
from farmd.interfaces.web.forwarding import Farmd
from farmd.model.runtime.callers import Caller
from tests.unit.fake_farmd import FakeFarmd

RING = KeyRing.new()

Ask = Callable[..., Awaitable[tuple[int, dict[str, Any]]]]


@contextlib.asynccontextmanager
async def farm_web(folder: Path, limits: ClientLimits, routes=(), guard=None) -> AsyncIterator[tuple[Ask, int]]:
    """farm-web with TLS, before the real API with a farm that is not there; how to ask it, and its port."""
    authority, authority_key = certificates.make_authority("web")
    keys = {"ca.pem": authority, "ca.key": authority_key}
    (folder / "ca.pem").write_text(authority)
    founding.certify(folder, keys, "node1", "127.0.0.1")
    stop, path = asyncio.Event(), network_socket(folder / "api.sock")
    farmd = api.from_network(api.build(FakeFarmd(folder), routes, guard or Authenticator(RING)))
    serving = asyncio.create_task(unix_socket.serve(farmd, path, stop))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        port = listener.getsockname()[1]
        server = HttpServer(build(folder, Farmd(path)), listener, limits, ShownCertificates(folder).tls)
        await server.start()
        trust = ssl.create_default_context(cafile=str(folder / "ca.pem"))

        async def ask(method: str, path: str, caller: Caller | None = None) -> tuple[int, dict[str, Any]]:
            asked = passes.digest(method, path, b"")
            headers = {} if caller is None else authenticator.header(passes.issue(RING, caller, time.time(), asked))
            connection = await asyncio.open_connection("127.0.0.1", port, ssl=trust)
            answer = await exchange(connection, method, path, headers)
            return answer.status, json.loads(answer.body)

        try:
            yield ask, port
        finally:
            await server.stop()
            stop.set()
            await serving
