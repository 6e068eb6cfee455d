# SPDX-License-Identifier: Apache-2.0
"""When a node has its web servers set up, and how long it waits with taking clients."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

from farmd.base.findings.catalogue.proxied_servers import CLIENT_ADDRESS_UNPROVEN
from farmd.daemon.network.proxying.proxied_servers import ProxiedServers
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.host import systemd
from farmd.modules.proxy.web_server import ServerReport, TrustFault
from tests.unit.fake_engine import FakeEngine
from tests.unit.modules.proxy.rig import APPLICATION_PORT, NETWORK, proxy_config

APPLICATION, PROXY = 0, 1


def controller_of(folder, monkeypatch, run):
    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(ProxiedServers, "_run", run)
    config = replace(proxy_config(folder), state_dir=folder)
    eligibility = Eligibility(config, FakeEngine())
    return ProxiedServers(config, eligibility, lambda *_: None), eligibility


async def test_the_set_up_runs_before_the_first_client_and_again_when_a_file_changes(tmp_path, monkeypatch):
    run = AsyncMock(return_value=[])
    servers, eligibility = controller_of(tmp_path, monkeypatch, run)
    assert [eligibility.are_met(group) for group in (APPLICATION, PROXY)] == [False, False]
    await servers.poll()
    assert [eligibility.are_met(group) for group in (APPLICATION, PROXY)] == [False, True]

    run.return_value = [ServerReport(str(APPLICATION_PORT), "nginx", includes=[f"{tmp_path}/*.conf"])]
    async with await asyncio.start_server(lambda _, writer: writer.close(), f"{NETWORK}.1", APPLICATION_PORT):
        await servers.poll()
        await servers.poll()
        assert (run.await_count, eligibility.are_met(APPLICATION)) == (2, True)
        assert run.await_args.args[0].node_addresses == tuple(f"{NETWORK}.{number}" for number in (1, 2, 3))

        (tmp_path / "shop.conf").touch()
        run.return_value[0].fault = TrustFault.NOT_LOGGED
        await servers.poll()
    assert [finding.kind for finding in (await servers.show()).findings] == [CLIENT_ADDRESS_UNPROVEN]


async def test_a_set_up_that_cannot_run_is_reported_and_keeps_no_node_out(tmp_path, monkeypatch):
    servers, eligibility = controller_of(tmp_path, monkeypatch, AsyncMock(side_effect=OSError("no space left")))
    async with await asyncio.start_server(lambda _, writer: writer.close(), f"{NETWORK}.1", APPLICATION_PORT):
        await servers.poll()
    (finding,) = (await servers.show()).findings
    assert "no space left" in finding.text
    assert eligibility.are_met(APPLICATION)
