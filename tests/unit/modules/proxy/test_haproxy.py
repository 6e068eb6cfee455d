# SPDX-License-Identifier: Apache-2.0
"""What clients get from a real HAProxy that has farmd's template and controller."""

import asyncio
import socket
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.findings.catalogue.proxy import HAPROXY_MISSING, HAPROXY_REJECTS, PROXY_PORT_TAKEN
from farmd.config.module.proxying import ALIVE_PATH
from farmd.lab.pool import new_certificate, read_head
from farmd.modules.proxy import files
from farmd.modules.proxy.plan import proxy_faults
from tests.unit import farms
from tests.unit.modules.proxy.rig import APPLICATION_PORT, NETWORK, NODES, PORT, TLS_PORT, VIP, proxy_config, proxy_rig
from tests.unit.waiting import until


async def eventually(holds):
    async with asyncio.timeout(60):
        while not await holds():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_the_own_node_comes_first_until_it_is_busy():
    async with proxy_rig() as rig, rig.farmd():
        assert await rig.nodes_of(20) == {"node1": 20}
        slow = []
        for count in range(1, 5):
            slow.append(asyncio.create_task(rig.ask("GET", "/slow")))
            await until(lambda count=count: rig.seen("GET", "/slow").total() == count)
        assert rig.seen("GET", "/slow") == {"node1": 2, "node2": 1, "node3": 1}
        for application in rig.applications.values():
            application.slow_may_end.set()
        assert {reply.status for reply in await asyncio.gather(*slow)} == {200}


async def test_streams_do_not_make_a_node_look_busy():
    async with proxy_rig() as rig, rig.farmd():
        streams = [asyncio.create_task(rig.ask("GET", "/slow", "Accept: text/event-stream")) for _ in range(12)]
        await until(lambda: rig.seen("GET", "/slow").total() == 12)
        assert await rig.nodes_of(10) == {"node1": 10}
        assert (await rig.of("node1"))["waiting"] == 0, "so no deployment waits for them"
        for stream in streams:
            stream.cancel()


async def test_a_failed_get_is_repeated_and_counted_and_a_post_is_not_repeated():
    async with proxy_rig() as rig, rig.farmd():
        rig.applications["node1"].status = 500
        assert (await rig.ask()).status == 200
        assert (await rig.ask("POST", "/order")).status == 500
        assert (rig.seen("GET", "/page").total(), rig.seen("POST", "/order")) == (2, {"node1": 1})
        recent = (await rig.of("node1"))["recent"]
        assert (recent["answered"], recent["repeated"], recent["lost"]) == (0, 1, 1)


async def test_a_post_that_was_not_sent_goes_to_another_node():
    async with proxy_rig() as rig, rig.farmd():
        rig.listeners["node1"].close()
        assert (await rig.ask("POST", "/order")).status == 200


async def test_a_node_that_fails_what_others_answer_is_left_out_and_tried_again(monkeypatch):
    async with proxy_rig() as rig, rig.farmd():
        monkeypatch.setattr("farmd.modules.proxy.routing._EJECTED_S", (3.0,))
        rig.applications["node1"].status = 500
        assert "node1" not in await rig.nodes_of(20)
        assert ((await rig.of("node1"))["standing"], rig.events) == ("fails", ["proxy.ejected"])
        rig.applications["node1"].status = 200

        async def is_back():
            return (await rig.ask()).node == "node1"

        await eventually(is_back)


async def test_a_page_that_fails_everywhere_takes_no_node_out_and_is_seldom_repeated():
    async with proxy_rig() as rig, rig.farmd():
        began_s = time.monotonic()
        for _ in range(300):
            assert (await rig.ask("GET", "/broken")).status == 500
        repeats = rig.seen("GET", "/broken").total() - 300
        assert 1 <= repeats <= 300 / 5 + 7 * (time.monotonic() - began_s + 1)
        assert [(await rig.of(node))["standing"] for node in NODES] == ["up"] * 3
        assert await rig.nodes_of(5) == {"node1": 5}


async def test_the_gets_on_a_frozen_node_are_repeated_and_its_posts_are_left_alone():
    async with proxy_rig() as rig, rig.farmd():
        rig.applications["node1"].runs.clear()
        rig.applications["node1"].is_frozen = True
        post = asyncio.create_task(rig.ask("POST", "/order"))
        await until(lambda: rig.seen("POST", "/order"))
        async with asyncio.timeout(50):  # Before HAProxy's own timeout.
            replies = await asyncio.gather(rig.ask(), rig.ask())
        assert {reply.status for reply in replies} == {200}
        assert "node1" not in await rig.nodes_of(5)
        rig.applications["node1"].runs.set()
        assert ((await post).status, rig.seen("POST", "/order")) == (200, {"node1": 1})

        async def is_back():
            return (await rig.ask()).node == "node1"

        await eventually(is_back)


@pytest.mark.parametrize("is_frozen_everywhere", [False, True])
async def test_a_slow_page_is_not_repeated(is_frozen_everywhere):
    async with proxy_rig() as rig, rig.farmd():
        for application in rig.applications.values() if is_frozen_everywhere else ():
            application.runs.clear()
        slow = asyncio.create_task(rig.ask("GET", "/slow"))
        await asyncio.sleep(4)
        for application in rig.applications.values():
            application.runs.set()
            application.slow_may_end.set()
        assert ((await slow).status, rig.seen("GET", "/slow")) == (200, {"node1": 1})


async def test_the_requests_on_a_node_that_leaves_the_view_end_at_once():
    async with proxy_rig() as rig, rig.farmd():
        await rig.give((0, 100, 0))
        rig.applications["node1"].slow_may_end.set()
        waiting = [asyncio.create_task(rig.ask(method, "/slow")) for method in ("GET", "POST")]
        await until(lambda: len(rig.applications["node2"].seen) == 2)
        await rig.give((100, 100, 0), members=(farms.NODES[0], farms.NODES[2]))
        async with asyncio.timeout(50):
            assert [reply.status for reply in await asyncio.gather(*waiting)] == [200, 502]


async def test_the_view_reaches_haproxy_without_a_reload_and_outlasts_one_without_farmd():
    async with proxy_rig() as rig:
        async with rig.farmd(nodes=NODES[:2]):
            await rig.give((0, 100, 0))
            assert await rig.nodes_of(10) == {"node2": 10}
        async with rig.farmd():  # node3 has joined.
            await rig.give((0, 0, 100))
            assert (await rig.nodes_of(10), rig.reloads) == ({"node3": 10}, 0)
            await rig.give((0, 100, 100))
            before = rig.proxies._proxies["proxy"]._reading.pid
        await rig.reload()
        await until(lambda: not Path(f"/proc/{before}").exists())
        assert await rig.nodes_of(10) == {"node2": 5, "node3": 5}
        rig.listeners["node2"].close()
        assert {(await rig.ask("POST")).status for _ in range(10)} == {200}


async def test_files_stay_on_the_own_node_while_pages_leave_it():
    async with proxy_rig() as rig, rig.farmd():
        await rig.give((100, 100, 100))
        slow = [asyncio.create_task(rig.ask("GET", "/slow")) for _ in range(2)]
        await until(lambda: rig.seen("GET", "/slow")["node1"] == 2)
        assert await rig.nodes_of(6, "GET", "/logo.svg?v=2") == {"node1": 6}
        assert "node1" not in await rig.nodes_of(6)
        rig.applications["node1"].slow_may_end.set()
        await asyncio.gather(*slow)


async def test_a_reload_gives_an_idle_connection_one_more_answer():
    async with proxy_rig() as rig, rig.farmd():
        await rig.give((100, 100, 100))
        before = rig.proxies._proxies["proxy"]._reading.pid
        reader, writer = await asyncio.open_connection(VIP, PORT)

        async def ask():
            writer.write(b"GET /page HTTP/1.1\r\nHost: shop\r\n\r\n")
            return (await read_head(reader))[1].get("connection")

        with closing(writer):
            assert await ask() is None
            await rig.reload()
            await until(lambda: rig.proxies._proxies["proxy"]._reading.pid != before)
            assert await ask() == "close"


def test_a_change_of_the_target_to_a_closed_port_is_refused(tmp_path):
    now = proxy_config(tmp_path)
    proxy, shop = now.modules
    wrong = replace(now, modules=(replace(proxy, proxy=replace(proxy.proxy, port=APPLICATION_PORT + 1)), shop))
    assert list(proxy_faults(wrong, now)) == [], "the application is down anyway"
    with socket.create_server((f"{NETWORK}.1", APPLICATION_PORT)):
        (fault,) = proxy_faults(wrong, now)
        assert f"nothing listens on port {APPLICATION_PORT + 1} of node1" in str(fault)
        with socket.create_server((f"{NETWORK}.1", APPLICATION_PORT + 1)):
            assert list(proxy_faults(wrong, now)) == []


async def test_a_canary_gets_its_share_of_requests_and_a_light_node_less_than_all_of_its_own():
    async with proxy_rig() as rig, rig.farmd():
        rig.proxies.measure([0])
        await rig.give((100, 22, 100))
        assert 25 <= (await rig.nodes_of(600))["node2"] <= 100
        assert (await rig.of("node2"))["trial"]["answered"] == rig.seen("GET", "/page")["node2"]
        rig.proxies.measure([])
        await rig.give((20, 100, 100))
        assert 60 <= (await rig.nodes_of(300))["node1"] <= 200
        await rig.give((100, 100, 100))
        assert await rig.nodes_of(50) == {"node1": 50}


@pytest.mark.parametrize("accept", ["text/html", "text/event-stream"])
@pytest.mark.parametrize("weights", [(100, 100, 100), (100, 10, 100), (0, 100, 100)])
async def test_each_new_visitor_gets_the_cookie_once_and_the_application_does_not_see_it(weights, accept):
    async with proxy_rig() as rig, rig.farmd('cookie = "node"'):
        await rig.give(weights)
        for _ in range(30):
            first = await rig.ask("GET", "/page", f"Accept: {accept}")
            cookie, *attributes = first.headers["set-cookie"].split("; ")
            assert (attributes, first.headers["cache-control"]) == (["path=/", "HttpOnly", "SameSite=Lax"], "private")
            second = await rig.ask("GET", "/page", f"Accept: {accept}", f"Cookie: {cookie}")
            assert (second.node, second.headers.keys() & {"set-cookie", "cache-control"}) == (first.node, set())
        assert not any("cookie" in headers for each in rig.applications.values() for _, _, headers in each.seen)


async def test_a_cookie_keeps_a_visitor_on_a_node_until_that_is_out():
    async with proxy_rig() as rig, rig.farmd('cookie = "node"'):
        await rig.give((0, 100, 0))
        cookie = (await rig.ask()).headers["set-cookie"].partition(";")[0]
        await rig.give((100, 100, 100))
        assert await rig.nodes_of(5, "GET", "/page", f"Cookie: {cookie}") == {"node2": 5}
        await rig.give((100, 0, 100))
        moved = await rig.ask("GET", "/page", f"Cookie: {cookie}")
        assert (moved.status, moved.node != "node2", "set-cookie" in moved.headers) == (200, True, True)


@pytest.mark.parametrize(
    ("source", "claimed", "address", "scheme"),
    [
        ("127.0.0.9", "203.0.113.7", "127.0.0.9", "http"),
        (f"{NETWORK}.200", "198.51.100.1, 203.0.113.7", "203.0.113.7", "https"),
        (f"{NETWORK}.200", f"198.51.100.1, 2001:db8::7, {NETWORK}.201", "2001:db8::7", "https"),
        (f"{NETWORK}.200", "nonsense", f"{NETWORK}.200", "https"),
    ],
    ids=["stranger", "one proxy", "two proxies", "no address"],  # The addresses differ in each process.
)
async def test_only_listed_proxies_are_believed(source, claimed, address, scheme):
    async with proxy_rig() as rig, rig.farmd(f'trusted_proxies = ["{NETWORK}.200/30"]'):
        await rig.ask("GET", "/", f"X-Forwarded-For: {claimed}", "X-Forwarded-Proto: https", source=source)
        headers = rig.applications["node1"].seen[0][2]
        assert (headers["x-forwarded-for"], headers["x-forwarded-proto"]) == (address, scheme)


async def test_certbots_tokens_are_answered_and_its_certificates_renewed(tmp_path, monkeypatch):
    async with proxy_rig() as rig:
        monkeypatch.setattr(files, "CERTBOT_FOLDER", str(tmp_path))
        lineage = tmp_path / "live" / "a name; with `odd` #signs"
        lineage.mkdir(parents=True)

        def renew():
            parts = [f"-----BEGIN{part}" for part in new_certificate(VIP).split("-----BEGIN")[1:]]
            (lineage / "privkey.pem").write_text("".join(part for part in parts if "PRIVATE" in part))
            (lineage / "fullchain.pem").write_text("".join(part for part in parts if "PRIVATE" not in part))

        renew()
        async with rig.farmd(ports=(PORT, TLS_PORT)):
            first = (await rig.ask(port=TLS_PORT)).headers["certificate"]
            assert rig.applications["node1"].seen[0][2]["x-forwarded-proto"] == "https"
            assert ((await rig.ask("GET", ALIVE_PATH)).node, rig.seen("GET", ALIVE_PATH)) == (None, {})
            (tmp_path / "challenges").mkdir()
            (tmp_path / "challenges" / "to-ken_1").write_text("to-ken_1.proof")
            (tmp_path / "challenges" / "odd").write_text("x;shutdown frontend site")

            async def is_answered():
                return (await rig.ask("GET", "/.well-known/acme-challenge/to-ken_1")).body == "to-ken_1.proof"

            await eventually(is_answered)
            assert (await rig.ask("GET", "/.well-known/acme-challenge/odd")).node == "node1"

            (lineage / "fullchain.pem").write_text("no certificate")
            await until(lambda: "fullchain.pem" in rig.proxies._proxies["proxy"].outdated)
            assert ((await rig.ask(port=TLS_PORT)).headers["certificate"], rig.reloads) == (first, 0)
            renew()

            async def is_renewed():
                return (await rig.ask(port=TLS_PORT)).headers["certificate"] != first

            await eventually(is_renewed)
            await until(lambda: not rig.proxies._proxies["proxy"].outdated)


async def test_own_lines_route_and_a_change_of_them_is_loaded():
    async with proxy_rig() as rig:
        lines = "use_backend teapot if { path /tea }\\nbackend teapot\\n  http-request return status 418"
        async with rig.farmd():
            assert (await rig.ask("GET", "/tea")).status == 200
        async with rig.farmd(f'lines = "{lines}"'):

            async def is_routed():
                return (await rig.ask("GET", "/tea", "Accept: text/event-stream")).status == 418

            await eventually(is_routed)
            assert ((await rig.ask()).node, rig.reloads) == ("node1", 1)


async def test_each_node_says_why_it_could_not_run_a_new_proxy(tmp_path, monkeypatch):
    def faults(*arguments):
        return list(proxy_faults(proxy_config(tmp_path, *arguments), farms.config()))

    assert faults() == []
    (wrong,) = faults('lines = "http-request deny if { nonsense }"')
    assert HAPROXY_REJECTS.matches(wrong)
    assert "`http-request deny if { nonsense }`: " in wrong.cause
    with socket.create_server((VIP, PORT)):
        (taken,) = faults()
        assert (PROXY_PORT_TAKEN.matches(taken), taken.values["port"]) == (True, PORT)
    monkeypatch.setattr(files, "HAPROXY", "/nowhere/haproxy")
    assert HAPROXY_MISSING.matches(*faults())
