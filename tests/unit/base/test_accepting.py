# SPDX-License-Identifier: Apache-2.0
"""Strangers who connect and stay silent: how many there can be, and who is cut off for them."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import socket
from collections.abc import AsyncIterator, Iterator

import pytest
from starlette.responses import PlainTextResponse

from farmd.base.net.accepting import MAX_UNAUTHENTICATED, Acceptor
from farmd.base.net.httpd import ClientLimits, HttpServer


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0), backlog=512) as made:
        made.setblocking(False)
        yield made


async def connect(to: socket.socket, address: str) -> socket.socket:
    caller = socket.socket()
    caller.setblocking(False)
    caller.bind((address, 0))
    await asyncio.get_running_loop().sock_connect(caller, to.getsockname())
    return caller


@contextlib.asynccontextmanager
async def crowd(listener: socket.socket, number: int) -> AsyncIterator[list[socket.socket]]:
    """`number` connections of one host."""
    callers = [await connect(listener, "127.0.0.2") for _ in range(number)]
    try:
        yield callers
    finally:
        for caller in callers:
            caller.close()


def test_a_crowd_of_strangers_keeps_no_other_host_out(listener: socket.socket) -> None:
    async def let_in(caller: socket.socket) -> None:
        with caller:
            await asyncio.get_running_loop().sock_recv(caller, 1)
            await asyncio.get_running_loop().sock_sendall(caller, b"welcome")

    async def check() -> tuple[bytes, bytes]:
        loop = asyncio.get_running_loop()
        acceptor = Acceptor(listener, let_in)
        acceptor.begin()
        honest = await connect(listener, "127.0.0.1")
        async with crowd(listener, 3 * MAX_UNAUTHENTICATED) as strangers:
            cut_off = await loop.sock_recv(strangers[0], 16)
            await loop.sock_sendall(honest, b"?")
            answer = await loop.sock_recv(honest, 16)
            await acceptor.end(0.01)
        honest.close()
        return cut_off, answer

    assert asyncio.run(asyncio.wait_for(check(), 30)) == (b"", b"welcome")


def test_a_crowd_with_half_a_request_leaves_a_balancers_connection_alone(listener: socket.socket) -> None:
    limits = ClientLimits(connections=8, patience_s=20.0)

    async def check() -> bytes:
        server = HttpServer(PlainTextResponse("well"), listener, limits)
        await server.start()
        balancer = await connect(listener, "127.0.0.1")
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(balancer, b"GET / HTTP/1.1\r\n")
        async with crowd(listener, 40) as strangers:
            for stranger in strangers:
                with contextlib.suppress(OSError):
                    await loop.sock_sendall(stranger, b"GET / HTTP/1.1\r\n")
            with contextlib.suppress(OSError):
                while await loop.sock_recv(strangers[0], 1):
                    pass
            await loop.sock_sendall(balancer, b"Host: x\r\n\r\n")
            answer = await loop.sock_recv(balancer, 4096)
        await server.stop()
        balancer.close()
        return answer

    assert asyncio.run(asyncio.wait_for(check(), 30)).startswith(b"HTTP/1.1 200")


def test_accepting_goes_on_after_a_lack_of_descriptors(listener: socket.socket) -> None:
    async def check() -> bytes:
        server = HttpServer(PlainTextResponse("well"), listener, ClientLimits())
        await server.start()
        before = resource.getrlimit(resource.RLIMIT_NOFILE)
        caller = await connect(listener, "127.0.0.1")
        resource.setrlimit(resource.RLIMIT_NOFILE, (caller.fileno() + 1, before[1]))
        try:
            await asyncio.sleep(0.05)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
        await asyncio.get_running_loop().sock_sendall(caller, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        answer = await asyncio.get_running_loop().sock_recv(caller, 4096)
        await server.stop()
        caller.close()
        return answer

    assert asyncio.run(asyncio.wait_for(check(), 30)).startswith(b"HTTP/1.1 200")
