# SPDX-License-Identifier: Apache-2.0
"""A node asks a real farm-web for its status, and says why it gets none."""

import socket
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from farmd.base.clock import CLOCK_SET
from farmd.base.findings.catalogue import unasked
from farmd.base.net import certificates
from farmd.base.net.httpd import ClientLimits
from farmd.control.joining.certificates import make_authority
from farmd.daemon.network.probes import peer_watch
from farmd.daemon.policy import peer_record
from farmd.daemon.runtime import peers
from tests.support.web.access import RING, farm_web
from tests.unit import farms

LIMITS = ClientLimits(connections=8, patience_s=60, waits_for_answers=True)


@pytest.fixture
def watch_at(tmp_path, monkeypatch):
    """Makes the watch of node1, whose only peer is at a port of this host. It reports a failure at once."""

    def make(port, events=None):
        monkeypatch.setattr(peers, "PORT", port)
        monkeypatch.setattr(peer_watch, "API_PORT", port)
        monkeypatch.setattr(peer_record, "PATIENCE_S", 0)
        config = farms.config(tmp_path)
        peer = replace(config.members[1], addresses=(ip_address("127.0.0.1"),))
        config = replace(config, path=tmp_path / "farm.toml", members=(config.me, peer))

        async def heard():
            return [peer.id]

        def emit(kind, text, data=None):
            (events or []).append(kind)

        return peer_watch.PeerWatch(config, peers.ClusterNodes(config, RING), heard, emit, has_farm_web=True)

    return make


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr(peer_watch, "_ANSWER_S", 60)
    monkeypatch.setattr(peers, "_CONNECT_S", 60)


async def kinds(watch):
    return [finding.kind for finding in (await watch.step()).findings]


@pytest.mark.parametrize("days", [0, -4000, 4000])
async def test_a_node_is_asked_whatever_the_dates_of_its_certificates(watch_at, tmp_path, monkeypatch, patient, days):
    monkeypatch.setattr(certificates, "datetime", SimpleNamespace(now=lambda _: datetime.now(UTC) + timedelta(days)))
    async with farm_web(tmp_path, LIMITS) as (_, port):
        assert await kinds(watch_at(port)) == []
        (tmp_path / "ca.pem").write_text(make_authority("other")[0])
        assert await kinds(watch_at(port)) == [unasked.UNASKED_CERTIFICATE]


async def test_a_refusal_tells_how_far_the_clocks_differ(watch_at, tmp_path, monkeypatch, patient):
    wrong_time = SimpleNamespace(time=lambda: time.time() + 7200, monotonic=time.monotonic)
    async with farm_web(tmp_path, LIMITS) as (_, port):
        watch = watch_at(port)
        with monkeypatch.context() as wrong:
            wrong.setattr(peers, "time", wrong_time)
            wrong.setattr(peer_watch, "time", wrong_time)
            assert await kinds(watch) == [unasked.CLOCKS_FAR_APART, unasked.UNASKED_CLOCK]
        assert await kinds(watch) == []


@pytest.mark.parametrize(("listens", "kind"), [(False, unasked.UNASKED_NOT_LISTENING), (True, unasked.UNASKED_HANGS)])
async def test_a_dead_farm_web_is_told_from_a_frozen_one(watch_at, tmp_path, monkeypatch, listens, kind):
    monkeypatch.setattr(peer_watch, "_ANSWER_S", 0.2)
    monkeypatch.setattr(peer_watch, "_CONNECT_S", 60)
    with socket.socket() as frozen:
        frozen.bind(("127.0.0.1", 0))
        if listens:
            frozen.listen()
        assert await kinds(watch_at(frozen.getsockname()[1])) == []  # Without an authority, nodes never ask.
        (tmp_path / "ca.pem").write_text(make_authority("web")[0])
        assert await kinds(watch_at(frozen.getsockname()[1])) == [kind]


async def test_a_jump_of_the_own_clock_is_one_event(watch_at, monkeypatch):
    watch = watch_at(9, events := ["begun"])
    monkeypatch.setattr(peer_watch, "wall_lead_s", lambda: 0.0)
    await watch.step()
    await watch.step()
    assert events == ["begun", CLOCK_SET]
