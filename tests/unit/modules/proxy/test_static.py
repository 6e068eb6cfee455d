# SPDX-License-Identifier: Apache-2.0
"""A real nginx serves a site's static folders behind a real HAProxy, and nothing else on the disk."""

import asyncio
import os
import signal
import socket
import subprocess
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.proxy import NGINX_MISSING, STATIC_PORT_TAKEN
from farmd.lab.pool import read_head
from farmd.modules.proxy import static
from farmd.modules.proxy.plan import proxy_faults
from tests.unit.modules.proxy.rig import NETWORK, NODES, PORT, VIP, proxy_config, proxy_rig
from tests.unit.waiting import until

BLOG_PORT = 18030
HOST = {"host": "blog.example"}


def blog_text(release, prefix="/static/", folder="public/files"):
    site = f'[site]\nhosts = ["blog.example"]\nport = {BLOG_PORT}\nstatic."{prefix}" = "{release}/{folder}"\n'
    return site + f'[[shared]]\npath = "{release}"\n[[release]]\npath = "{release}"\nuser = "b"\nprepare_command = "x"'


def listens(number):
    with socket.socket() as probe:
        return probe.connect_ex((f"{NETWORK}.{number}", BLOG_PORT + 1)) == 0


@asynccontextmanager
async def static_site(*arguments):
    """Yield the rig, whose `releases` are each node's own folder, and whose `blog` are the applications.

    nginx could read every file here, so only its settings hold it back.
    """
    async with proxy_rig() as rig:
        rig.folder.chmod(0o755)
        rig.blog = await rig.listen("blog", BLOG_PORT)
        rig.releases, rig.servers = {}, {}
        try:
            for number, node in enumerate(NODES):
                rig.releases[node] = release = rig.folder / node / "the release; {1}"
                (release / "public/files").mkdir(parents=True)
                (release / "public/files/node.mjs").write_text(node)
                config = proxy_config(rig.folder / node, sites={"blog": blog_text(release, *arguments)})
                config = replace(config, me=config.members[number])
                static.write_settings(config, config.modules[-1])
                argv = [static.NGINX, "-e", "stderr", "-p", f"{rig.folder / node}/", "-g", "daemon off;"]
                argv += ["-c", static.settings_file(config, "blog")]
                rig.servers[node] = subprocess.Popen(argv, start_new_session=True)  # noqa: ASYNC220
                await until(lambda number=number: listens(number + 1))
            async with rig.farmd(sites={"blog": blog_text(rig.releases["node1"], *arguments)}):
                yield rig
        finally:
            for server in rig.servers.values():
                if server.poll() is None:
                    os.killpg(server.pid, signal.SIGKILL)
                    server.wait()


async def test_files_come_from_nginx_on_the_nodes_that_serve_the_application():
    async with static_site() as rig:
        reply = await rig.ask("GET", "/static/node.mjs?v=1", **HOST)
        assert (reply.status, reply.body, reply.headers["content-type"]) == (200, "node1", "text/javascript")
        assert (await rig.ask("GET", "/static/node.mjs", host="shop")).body == "", "another site has that path, too"
        await rig.give((100, 100, 100), blog=(0, 0, 100))
        assert {(await rig.ask("GET", "/static/node.mjs", **HOST)).body for _ in range(10)} == {"node3"}
        assert not any(application.seen for application in rig.blog.values())

        await rig.give((100, 100, 100), blog=(100, 100, 0))
        rig.servers["node1"].terminate()
        await asyncio.to_thread(rig.servers["node1"].wait)
        assert {(await rig.ask("GET", "/static/node.mjs", **HOST)).body for _ in range(10)} == {"node2"}


async def test_a_connection_from_before_a_reload_still_gets_files():
    async with static_site() as rig:
        before = rig.proxies._proxies["proxy"]._reading.pid
        reader, writer = await asyncio.open_connection(VIP, PORT)

        async def get_file():
            writer.write(b"GET /static/node.mjs HTTP/1.1\r\nHost: blog.example\r\n\r\n")
            _, headers = await read_head(reader)
            return await reader.readexactly(int(headers["content-length"])), headers.get("connection")

        with closing(writer):
            assert await get_file() == (b"node1", None)
            await rig.reload()
            await until(lambda: rig.proxies._proxies["proxy"]._reading.pid != before)
            assert await get_file() == (b"node1", "close")


@pytest.mark.parametrize("prefix", ["/static/", "/"])
async def test_the_application_answers_for_what_is_no_file_and_sees_its_client(prefix):
    async with static_site(prefix) as rig:
        assert (await rig.ask("GET", f"{prefix}node.mjs", **HOST)).body == "node1"
        for method, path in (("GET", "gone.css?a=%2F"), ("GET", ""), ("POST", "node.mjs")):
            assert (await rig.ask(method, prefix + path, source="127.0.0.9", **HOST)).node == "blog node1"
            *request, headers = rig.blog["node1"].seen[-1]
            assert request == [method, prefix + path]
            assert (headers["host"], headers["x-forwarded-for"]) == ("blog.example", "127.0.0.9")


async def test_no_link_and_no_path_leads_out_of_the_folder():
    async with static_site() as rig:
        release, outside = rig.releases["node1"], rig.folder / "outside"
        files = release / "public/files"
        outside.mkdir()
        for folder in (outside, release, release / "public"):
            (folder / "secret").write_text("SECRET")
        for name in (files / ".env", release / "public/files-secret"):
            name.write_text("SECRET")
        (files / "file").symlink_to(outside / "secret")
        (files / "relative").symlink_to("../../secret")
        (files / "folder").symlink_to(outside)
        (files / "page").mkdir()
        (files / "page/index.html").symlink_to(outside / "secret")
        paths = "file relative folder/secret page/ .env %2eenv ../secret %2e%2e/secret ..%2fsecret ../files-secret"
        for path in (*(f"/static/{path}" for path in paths.split()), "/static../secret", "/static/../static-secret"):
            assert "SECRET" not in (await rig.ask("GET", path, **HOST)).body, path
        assert (await rig.ask("GET", "/static/node.mjs", **HOST)).body == "node1"

        (outside / "files").mkdir()
        (outside / "files/secret").write_text("SECRET")
        for link in (files, release / "public"):  # The next release makes the folder itself a link, or its parent.
            link.rename(release / f"old-{link.name}")
            link.symlink_to(outside)
            assert (files / "secret").read_text() == "SECRET"
            assert (await rig.ask("GET", "/static/secret", **HOST)).node == "blog node1"


def test_a_missing_nginx_and_a_taken_port_are_named_before_the_change(tmp_path, monkeypatch):
    now, config = proxy_config(tmp_path), proxy_config(tmp_path, sites={"blog": blog_text("/srv/blog")})
    assert list(proxy_faults(config, now)) == []
    with socket.create_server((f"{NETWORK}.1", BLOG_PORT + 1)):
        assert STATIC_PORT_TAKEN.matches(*proxy_faults(config, now))
    monkeypatch.setattr(static, "NGINX", "/nowhere/nginx")
    assert NGINX_MISSING.matches(*proxy_faults(config, now))
    assert list(proxy_faults(config, config)) == []
