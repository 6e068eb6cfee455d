# SPDX-License-Identifier: Apache-2.0
"""A real HAProxy holds a site's requests, passes them on whole, and shows the maintenance page."""

import asyncio
import hashlib
import os
import time
from contextlib import asynccontextmanager, closing

import pytest

from farmd.lab.pool import read_head
from farmd.modules.proxy import holds, runtime
from farmd.modules.proxy.holds import MOST_PAGE_BYTES, RequestHold
from tests.unit.modules.proxy.certbots import issue as issue
from tests.unit.modules.proxy.rig import NETWORK, PORT, TLS_PORT, VIP, proxy_rig
from tests.unit.waiting import until

BLOG_PORT = 18010
HOST = "blog.example"


@asynccontextmanager
async def held_blog(release=None, more="", **options):
    """Yield the rig, and a function that sets the hold of its site `blog`."""
    text = f'[site]\nhosts = ["{HOST}"]\nport = {BLOG_PORT}\n{more}\n'
    if release:
        text += f'[[shared]]\npath = "{release}"\n'
        text += f'[[release]]\npath = "{release}"\nuser = "nobody"\nprepare_command = "true"\n'
    async with proxy_rig() as rig:
        rig.folder.chmod(0o755)
        async with rig.farmd(sites={"blog": text}, **options):
            wanted = {}
            rig.proxies.hold_sources.append(lambda: wanted)

            async def hold(how):
                wanted.clear()
                wanted.update({"blog": how} if how else {})
                assert (await rig.proxies.requests_of("blog")).are_held == bool(how)

            yield rig, hold


async def passed_requests(rig, count):
    """Wait until so many requests are in the proxy, and return how many of them it has passed on."""
    site = rig.proxies._proxies["proxy"].site
    async with asyncio.timeout(30):
        while (await runtime.ask(site, ["show sess"])).count("fe=site") < count:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert (await rig.ask(host="shop")).status == 200
    return (await rig.proxies.requests_of("blog")).waiting


async def answer_with_digest(reader, writer):
    with closing(writer):
        try:
            _, headers = await read_head(reader)
        except (EOFError, OSError):  # One of HAProxy's checks.
            return
        body = await reader.readexactly(int(headers.get("content-length", 0)))
        writer.write(b"HTTP/1.1 200 X\r\nContent-Length: 64\r\n\r\n" + hashlib.sha256(body).hexdigest().encode())


@pytest.mark.parametrize("protocol", ["--http1.1", "--http2"])
async def test_a_large_post_waits_for_the_end_of_the_hold_and_arrives_whole(protocol, issue, tmp_path):
    issue(HOST, 60, HOST)
    (tmp_path / "body").write_bytes(body := os.urandom(3 << 20))
    async with held_blog(ports=(TLS_PORT, PORT)) as (rig, hold):
        await hold(RequestHold())
        options = ["-sk", protocol, "-H", "Expect:", "-w", " %{http_version}", "--resolve", f"{HOST}:{TLS_PORT}:{VIP}"]
        options += ["--noproxy", "*", "--data-binary", f"@{tmp_path}/body", f"https://{HOST}:{TLS_PORT}/"]
        curl = await asyncio.create_subprocess_exec("curl", *options, stdout=asyncio.subprocess.PIPE)
        assert await passed_requests(rig, 1) == 0

        rig.listeners["blog"] = await asyncio.start_server(answer_with_digest, f"{NETWORK}.1", BLOG_PORT)
        await rig.give((100, 100, 100), blog=(100, 0, 0))
        while (await rig.proxies.requests_of("blog")).routes_to != ["node1"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await hold(None)

        answer = (await curl.communicate())[0].decode()
        assert answer == f"{hashlib.sha256(body).hexdigest()} {protocol.removeprefix('--http')}"


async def test_a_kept_connection_is_held_also_by_the_old_process_after_a_reload():
    async with held_blog() as (rig, hold):
        blog = await rig.listen("blog", BLOG_PORT)
        await rig.give((100, 100, 100), blog=(0, 0, 0))
        await rig.give((100, 100, 100))
        reader, writer = await asyncio.open_connection(VIP, PORT)
        with closing(writer):
            writer.write(request := f"GET /page HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
            assert " 200 " in (await read_head(reader))[0]
            proxy = rig.proxies._proxies["proxy"]
            old_pid = proxy._reading.pid
            await rig.reload()
            await until(lambda: proxy._reading.pid != old_pid)
            await hold(RequestHold())

            writer.write(request)
            new = asyncio.create_task(rig.ask(host=HOST))
            assert await passed_requests(rig, 1) == 0
            assert sum(len(application.seen) for application in blog.values()) == 1
            await hold(None)

            assert " 200 " in (await read_head(reader))[0]
            assert (await new).status == 200


async def test_a_request_that_has_waited_too_long_gets_the_page_which_counts_against_no_node(monkeypatch):
    monkeypatch.setattr(holds, "SCRIPT", holds.SCRIPT.replace("30 * 1000", "300"))
    async with held_blog() as (rig, hold):
        await hold(RequestHold())
        began_s = time.monotonic()

        reply = await rig.ask("POST", host=HOST)

        assert time.monotonic() - began_s >= 0.29
        assert (reply.status, reply.headers["retry-after"]) == (503, "30")
        assert "Down for maintenance" in reply.body
        assert not any((await rig.of("node1", "blog"))["recent"].values())


async def test_a_hold_lapses_without_farmd():
    async with held_blog() as (rig, hold):
        await rig.listen("blog", BLOG_PORT)
        await hold(RequestHold(until_s=(until_s := int(time.time()) + 3)))

        assert (await rig.ask(host=HOST)).status == 200
        assert time.time() >= until_s


async def test_challenges_and_static_files_pass_a_persons_maintenance():
    async with held_blog(more='static = { "/static/" = "/srv/a", "/" = "/srv/b" }') as (rig, hold):
        await rig.listen("blog", BLOG_PORT)
        await rig.listen("files", BLOG_PORT + 1)
        await hold(RequestHold(waits=False, passes_static=True))
        while not (await rig.proxies.requests_of("blog")).routes_to:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

        for path in ("/static/a.css", "/.well-known/acme-challenge/x"):
            assert (await rig.ask("GET", path, host=HOST)).status == 200
        for method, path in (("GET", "/page"), ("HEAD", "/"), ("POST", "/static/a.css")):
            reader, writer = await asyncio.open_connection(VIP, PORT)
            with closing(writer):
                writer.write(f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 0\r\n\r\n".encode())
                assert " 503 " in (await read_head(reader))[0]


async def test_only_a_public_text_file_in_the_release_becomes_the_page(tmp_path):
    (release := tmp_path / "release").mkdir()
    (tmp_path / "maintenance.html").write_text("secret")
    page = release / "maintenance.html"
    longest = "ü %[src] {x}\n".ljust(MOST_PAGE_BYTES - 1, ".")
    async with held_blog(release) as (rig, hold):

        async def shown():
            await hold(RequestHold(waits=False))
            body = (await rig.ask(host=HOST)).body
            await hold(None)
            await asyncio.sleep(0.06)  # HAProxy keeps what it has read for so long.
            page.unlink(missing_ok=True)
            return body

        plain = await shown()
        page.write_text(longest)
        assert await shown() == longest
        unfit = (
            lambda: page.write_text(longest + "."),
            lambda: page.write_bytes(b"\xff"),
            lambda: page.symlink_to(tmp_path / "maintenance.html"),
            lambda: os.mkfifo(page),
            lambda: (page.write_text("secret"), page.chmod(0o600)),
            lambda: (release / "public").symlink_to(tmp_path),
        )
        for make in unfit:
            make()
            assert await shown() == plain
