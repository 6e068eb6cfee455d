# SPDX-License-Identifier: Apache-2.0
"""What a real HAProxy does not send twice, and how large headers may be."""

import asyncio
import subprocess
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import FarmError
from farmd.host import stalls
from farmd.lab.pool import new_certificate
from tests.unit import farms
from tests.unit.modules.proxy.rig import PORT, TLS_PORT, VIP, proxy_rig
from tests.unit.waiting import until


async def test_a_busy_node_gets_no_new_requests_and_keeps_those_that_it_has():
    async with proxy_rig() as rig, rig.farmd():
        rig.applications["node1"].runs.clear()
        reports = [asyncio.create_task(rig.ask("GET", "/report")) for _ in range(2)]
        await until(lambda: any(data["nodes"][0]["standing"] == "hangs" for data in rig.proxies._data()))
        assert "node1" not in await rig.nodes_of(5, "GET", "/logo.svg")
        rig.applications["node1"].runs.set()
        assert [reply.node for reply in await asyncio.gather(*reports)] == ["node1"] * 2
        assert rig.seen("GET", "/report") == {"node1": 2}


async def test_a_proxy_that_cannot_be_asked_may_have_requests_at_this_node(monkeypatch):
    monkeypatch.setattr(stalls, "stalled_groups", lambda _: [])
    async with proxy_rig() as rig, rig.farmd():
        (proxy,) = rig.proxies._proxies["proxy"].applications
        answers = {"node1": SimpleNamespace(data=await rig.proxies._list())}
        rig.call_all = AsyncMock(return_value=answers)
        assert await rig.proxies.busy_limit_s(proxy.group, farms.NODES) == 0

        answers["node2"] = FarmError("node2", "it does not answer", "Wait")
        assert await rig.proxies.busy_limit_s(proxy.group, farms.NODES) == proxy.site.settings.timeout_s


async def test_nothing_is_retried_after_a_timeout_of_the_proxy_or_of_the_web_server():
    async with proxy_rig() as rig, rig.farmd('timeout = "1s"'):
        assert ((await rig.ask("GET", "/slow")).status, rig.seen("GET", "/slow")) == (504, {"node1": 1})
        rig.applications["node1"].status = 504
        assert ((await rig.ask()).status, rig.seen("GET", "/page")) == (504, {"node1": 1})


@pytest.mark.parametrize("accept", ["text/html", "text/event-stream"])
async def test_an_excluded_path_is_sent_once(accept):
    async with proxy_rig() as rig, rig.farmd('no_retry = ["/pay", "/für mich/", "/a%20b"]'):
        for application in rig.applications.values():
            application.status = 500
        for path in ("/pay", "/payments/7?now", "/p%61y", "/f%C3%BCr%20mich/1", "/a%20b"):
            reply = await rig.ask("GET", path, f"Accept: {accept}")
            assert (reply.status, rig.seen("GET", path).total()) == (500, 1)
        await rig.ask("GET", "/shop/pay", f"Accept: {accept}")
        assert rig.seen("GET", "/shop/pay").total() == 2
        rig.listeners["node1"].close()
        assert (await rig.ask("GET", "/pay", f"Accept: {accept}")).node, "one that was not sent moves on"


async def test_an_excluded_path_waits_on_a_frozen_node_and_a_new_exclusion_is_loaded():
    async with proxy_rig() as rig:
        async with rig.farmd('no_retry = ["/other"]'):
            pass
        async with rig.farmd('no_retry = ["/pay"]'):
            await until(lambda: rig.reloads and not rig.proxies._proxies["proxy"].outdated)
            frozen = rig.applications["node1"]
            frozen.runs.clear()
            frozen.is_frozen = True
            payment = asyncio.create_task(rig.ask("GET", "/pay"))
            await until(lambda: rig.seen("GET", "/pay"))
            assert (await rig.ask()).status == 200
            frozen.runs.set()
            assert ((await payment).status, rig.seen("GET", "/pay")) == (200, {"node1": 1})


@pytest.mark.parametrize("version", ["1.1", "2"])
async def test_large_and_many_headers_pass_both_ways(tmp_path, version):
    (tmp_path / "site.pem").write_text(new_certificate(VIP))
    async with proxy_rig() as rig, rig.farmd(f'certificates = ["{tmp_path}/site.pem"]', (PORT, TLS_PORT)):
        cookies = "".join(f"Set-Cookie: c{number}={'x' * 100}\r\n" for number in range(200))
        rig.applications["node1"].more_headers = f"{cookies}Content-Security-Policy: {'y' * 30_000}\r\n"
        command = ["curl", "-ksi", f"--http{version}", "-H", f"Cookie: a={'z' * 30_000}", f"https://{VIP}:{TLS_PORT}/"]
        answer = await asyncio.to_thread(subprocess.check_output, command, text=True)
        assert answer.startswith(f"HTTP/{version} 200")
        assert (answer.count("set-cookie: "), "y" * 30_000 in answer) == (200, True)
        assert len(rig.applications["node1"].seen[0][2]["cookie"]) == 30_002
