# SPDX-License-Identifier: Apache-2.0
"""A module names the checks that get only a redirect, unless another check sees the page behind it."""

import asyncio
from contextlib import closing

import pytest

from farmd.lab.pool import read_head
from tests.support.modules.supervisor import Units, end, rest, supervisor_maker

pytestmark = pytest.mark.root

make = pytest.fixture(supervisor_maker, name="make")


async def serve_site(reader, writer):
    """Answer as a site that moves all of shop.test to www.shop.test, and has a page at /moved/ on both."""
    with closing(writer):
        line, headers = await read_head(reader)
        path = line.split()[1]
        answer = f"301 Moved\r\nLocation: https://www.shop.test{path}?token=secret"
        if headers["host"].startswith("www.") or path == "/moved/":
            answer = "200 OK"
        elif path == "/moved":
            answer = "301 Moved\r\nLocation: /moved/"
        writer.write(f"HTTP/1.1 {answer}\r\nContent-Length: 0\r\n\r\n".encode())


@pytest.mark.parametrize(
    ("checks", "blind"),
    [
        (["SITE/'"], {"http.0": "https://www.shop.test/"}),
        (["SITE/cart', host = 'shop.test'"], {"http.0": "https://www.shop.test/cart"}),
        (
            ["SITE/cart', host = 'shop.test'", "SITE/', host = 'www.shop.test'"],
            {"http.0": "https://www.shop.test/cart"},
        ),
        (["SITE/', status = 301", "SITE/'"], {"http.1": "https://www.shop.test/"}),
        (["SITE/cart', host = 'shop.test'", "SITE/cart', host = 'www.shop.test'"], {}),
        (["SITE/'", "SITE/cart', host = 'www.shop.test'"], {}),
        (["SITE/moved', host = 'shop.test'"], {}),
    ],
)
async def test_a_check_that_gets_only_a_redirect_is_blind(make, monkeypatch, checks, blind):
    Units(monkeypatch)
    async with await asyncio.start_server(serve_site, "127.0.0.1") as server:
        site = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        tables = [f"{{ name = '{number}', timeout = '30s', http = '{check} }}" for number, check in enumerate(checks)]
        supervisor = make(f"services = ['web']\ncheck = [{', '.join(tables).replace('SITE', site)}]")
        await supervisor.begin()
        supervisor.command("start", "")
        await rest(supervisor)
        for number in 3 * list(range(len(checks))):
            assert (await supervisor.checks.poll_now(f"http.{number}"))[0]
        assert supervisor.checks.redirect_only_checks() == blind
        await end(supervisor)
