# SPDX-License-Identifier: Apache-2.0
"""A real HAProxy sends each host name to its own site, and one site's fate leaves the others alone."""

import asyncio
from contextlib import closing

import pytest

from farmd.config.module.proxy_text import REDIRECT_ALL
from farmd.config.module.proxying import ALIVE_PATH
from farmd.lab.pool import read_head
from farmd.modules.proxy import runtime
from tests.unit.modules.proxy.certbots import issue as issue
from tests.unit.modules.proxy.rig import NODES, PORT, TLS_PORT, VIP, proxy_rig
from tests.unit.waiting import until

BLOG_PORT, WIKI_PORT = 18010, 18020
BLOG = {"blog": f'[site]\nhosts = ["blog.example", "www.blog.example"]\nport = {BLOG_PORT}'}
BOTH = BLOG | {"wiki": f'[site]\nhosts = ["wiki.example"]\nport = {WIKI_PORT}'}


async def eventually(holds):
    async with asyncio.timeout(60):
        while not await holds():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("has_to", [False, True])
async def test_each_spelling_of_a_name_reaches_its_site_and_other_names_get_404_or_the_default(has_to):
    async with proxy_rig() as rig:
        await rig.listen("blog", BLOG_PORT)
        await rig.listen("wiki", WIKI_PORT)
        async with rig.farmd(sites=BOTH, has_to=has_to):
            for accept in ("Accept: text/html", "Accept: text/event-stream"):
                for host in ("blog.example", "WWW.Blog.Example", "blog.example:80", "blog.example.", "blog.example.:1"):
                    assert (await rig.ask("GET", "/", accept, host=host)).node.startswith("blog "), host
                assert (await rig.ask("GET", "/", accept, host="wiki.example")).node.startswith("wiki ")
                for host in ("other.example", "a.blog.example", "blog.example.net", VIP, "[::1]:80"):
                    reply = await rig.ask("GET", "/", accept, host=host)
                    assert (reply.status, reply.node in NODES) == ((200, True) if has_to else (404, False)), host
            assert (await rig.ask(host="x,blog.example")).node in (None, *NODES)  # HAProxy 3.0 refuses it by itself.


async def test_no_post_crosses_the_end_of_an_idle_connection_to_a_site():
    async with proxy_rig() as rig:
        for application in (await rig.listen("blog", BLOG_PORT)).values():
            application.ends_idle_connections = True
        async with rig.farmd(sites=BLOG):
            assert {(await rig.ask("POST", host="blog.example")).status for _ in range(20)} == {200}


async def test_each_site_has_its_own_weights_and_its_own_canary():
    async with proxy_rig() as rig:
        await rig.listen("blog", BLOG_PORT)
        await rig.listen("wiki", WIKI_PORT)
        async with rig.farmd(sites=BOTH):
            await rig.give((0, 0, 100), blog=(0, 100, 0))
            answers = [await rig.nodes_of(5, host=host) for host in ("shop", "blog.example", "wiki.example")]
            assert answers == [{"node3": 5}, {"blog node2": 5}, {"wiki node1": 5}]
            assert (await rig.of("node2", "blog"))["recent"]["answered"] == 5
            rig.proxies.measure([2])
            await rig.give((100, 100, 100), blog=(100, 22, 100))
            assert 10 <= (count := (await rig.nodes_of(400, host="blog.example"))["blog node2"]) <= 75
            assert (await rig.of("node2", "blog"))["trial"]["answered"] == count
            assert "trial" not in await rig.of("node2", "wiki")
            assert (await rig.nodes_of(30, host="wiki.example"), await rig.nodes_of(30)) == (
                {"wiki node1": 30},
                {"node1": 30},
            )


async def test_a_site_that_fails_freezes_or_is_dead_costs_the_others_nothing():
    async with proxy_rig() as rig:
        blog = await rig.listen("blog", BLOG_PORT)
        wiki = await rig.listen("wiki", WIKI_PORT)
        async with rig.farmd(sites=BOTH, has_to=False):
            slow = asyncio.create_task(rig.ask("GET", "/slow", host="wiki.example"))
            await until(lambda: wiki["node1"].seen)
            blog["node1"].runs.clear()
            rig.applications["node1"].is_frozen = True
            async with asyncio.timeout(50):
                assert (await rig.ask(host="blog.example")).node in ("blog node2", "blog node3")
            rig.applications["node1"].is_frozen = False
            blog["node1"].runs.set()
            wiki["node1"].slow_may_end.set()
            assert ((await slow).node, [len(wiki[node].seen) for node in NODES]) == ("wiki node1", [1, 0, 0])

            await rig.give((100, 100, 100), blog=(0, 100, 100))
            blog["node2"].status = 500
            assert await rig.nodes_of(40, host="blog.example") == {"blog node3": 40}
            assert (await rig.of("node2", "blog"))["standing"] == "fails"
            assert (await rig.of("node2", "wiki"))["standing"] == "up"

            await rig.give((100, 100, 100), blog=(0, 0, 0))
            assert (await rig.ask(host="blog.example")).status == 503
            assert await rig.nodes_of(5, host="wiki.example") == {"wiki node1": 5}
            assert (await rig.ask("GET", ALIVE_PATH)).status == 200


async def test_a_site_comes_and_goes_while_another_serves_and_its_drained_node_stays_out():
    async with proxy_rig() as rig:
        blog = await rig.listen("blog", BLOG_PORT)
        await rig.listen("wiki", WIKI_PORT)
        replies = []

        async def visit():
            while True:
                reply = await rig.ask("POST", host="blog.example")
                replies.append((reply.status, reply.node))
                await asyncio.sleep(0.01)

        async with rig.farmd(sites=BLOG, has_to=False):
            await rig.give((100, 100, 100), blog=(0, 100, 0))
            reader, writer = await asyncio.open_connection(VIP, PORT)
            writer.write(b"GET /slow HTTP/1.1\r\nHost: blog.example\r\nAccept: text/event-stream\r\n\r\n")
            await until(lambda: blog["node2"].seen)
        visitor = asyncio.create_task(visit())
        rig.engine.goes_by_our_config = lambda _: False  # As while the nodes take a change over.
        for sites, status in ((BOTH, 200), (BLOG, 404)):

            async def is_in_force(status=status):
                return (await rig.ask(host="wiki.example")).status == status

            async with rig.farmd(sites=sites, has_to=False):
                await eventually(is_in_force)
        assert not visitor.done()
        visitor.cancel()
        assert set(replies) == {(200, "blog node2")}
        with closing(writer):
            blog["node2"].slow_may_end.set()
            assert (await read_head(reader))[1]["node"] == "blog node2"


async def test_twenty_idle_sites_take_one_question_to_haproxy(monkeypatch):
    sites = {f"app{n}": f'[site]\nhosts = ["app{n}.example"]\nport = {18100 + n}' for n in range(20)}
    async with proxy_rig() as rig, rig.farmd(sites=sites, has_to=False):
        await rig.give((100, 100, 100))
        questions, ask = [], runtime.ask
        monkeypatch.setattr(runtime, "ask", lambda site, lines: questions.append(lines) or ask(site, lines))
        async with rig.proxies._lock:
            questions.clear()
            await rig.proxies._proxies["proxy"].step({})
            assert (len(list(filter(None, questions))), len(rig.proxies._data())) == (1, 20)


@pytest.mark.parametrize("has_to", [False, True])
async def test_a_name_is_served_in_plain_http_until_it_has_a_certificate(issue, monkeypatch, has_to):
    monkeypatch.setattr("farmd.daemon.network.proxying.proxies._LOADING_S", 0.5)
    settings = f"lines = '{REDIRECT_ALL}'" if has_to else ""
    async with proxy_rig() as rig:
        await rig.listen("blog", BLOG_PORT)
        async with rig.farmd(settings, ports=(PORT, TLS_PORT), sites=BLOG, has_to=has_to):
            assert (await rig.ask(host="www.blog.example")).status == 200
            assert (await rig.ask(host="other.example")).status == (301 if has_to else 404)
            assert rig.proxies.hosts_without_certificate() == {"blog.example": "blog", "www.blog.example": "blog"}
            issue("any", 90, "*.blog.example")

            async def is_redirected():
                return (await rig.ask(host="www.blog.example")).status == 301

            await eventually(is_redirected)
            for method, status in (("GET", 301), ("POST", 308)):
                reply = await rig.ask(method, "/a?b=c", host=f"WWW.blog.example:{PORT}")
                assert (reply.status, reply.headers["location"]) == (status, "https://www.blog.example:8443/a?b=c")
            assert (await rig.ask(host="blog.example")).status == 200
            assert rig.proxies.hosts_without_certificate() == {"blog.example": "blog"}
            curl = await asyncio.create_subprocess_exec(
                *("curl", "-sk", "--http2", "--noproxy", "*", "--connect-to", f"::{VIP}:"),
                *("-w", "%{http_version} %{http_code}", f"https://WWW.blog.example.:{TLS_PORT}/"),
                stdout=asyncio.subprocess.PIPE,
            )
            assert (await curl.communicate())[0] == b"2 200"


async def test_a_site_gets_certbots_certificate_beside_the_named_ones(issue, tmp_path):
    issue("named", 90, "blog.example")
    issue("other", 90, "other.example")
    issue("www", 90, "www.blog.example")
    settings = f'certificates = ["{tmp_path}/live/named"]'
    async with proxy_rig() as rig, rig.farmd(settings, ports=(PORT, TLS_PORT), sites=BLOG):
        served = (rig.folder / "proxy/proxy").glob("certificate*.pem")
        assert sorted(link.resolve().parent.name for link in served) == ["named", "www"]
