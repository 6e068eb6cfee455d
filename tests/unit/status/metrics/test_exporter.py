# SPDX-License-Identifier: Apache-2.0
"""One scrape against a daemon's backend: parts fail alone, totals survive, and HTTP serves /metrics only."""

from __future__ import annotations

import asyncio
import gzip
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, Metric
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from farmd.base.errors import KernelError, PeerError
from farmd.client import Answer, Client
from farmd.config.farm.values import Listen
from farmd.model.cluster.nodes import Role
from farmd.status.metrics.exporter import MEMORY_FILE, registry_of
from farmd.status.metrics.families import ExporterFacts
from farmd.status.metrics.serve import serve
from farmd.status.metrics.server import MetricsServer
from tests.unit.fake_farmd import Served
from tests.unit.farms import config

HERE = ip_address("127.0.0.1")
FACTS = ExporterFacts("web", "node1", Role.NODE)


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    """A daemon's event loop, running."""
    running = asyncio.new_event_loop()
    thread = threading.Thread(target=running.run_forever)
    thread.start()
    yield running
    running.call_soon_threadsafe(running.stop)
    thread.join()
    running.close()


def value(registry: CollectorRegistry, name: str, **labels: str) -> float | None:
    for family in registry.collect():
        for sample in family.samples:
            if sample.name == name and labels.items() <= sample.labels.items():
                return sample.value
    return None


class Broken(Client):
    """farmd, of which one part is broken."""

    def __init__(self, path: Path, part: str, error: Exception) -> None:
        super().__init__(path)
        self.broken = {f"/v1/{part}": error}

    def _call(self, method: str, target: str, *rest: Any, **more: Any) -> Answer[Any]:
        if error := self.broken.get(target.partition("?")[0]):
            raise error
        return super()._call(method, target, *rest, **more)


def test_a_scrape_reads_the_daemon(farm: Served, tmp_path: Path) -> None:
    registry = registry_of(Client(farm.path), FACTS, tmp_path)
    assert value(registry, "farm_up", farm="web", node="node1") == 1
    assert value(registry, "farm_filter_packets_total", rule="web", verdict="pass") == 123456
    assert value(registry, "process_resident_memory_bytes") is not None


def test_a_failure_is_logged_once(farm: Served, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    source = Broken(farm.path, "status", PeerError("the engine", "it is gone", "Wait"))
    registry = registry_of(source, FACTS, tmp_path)
    assert not caplog.messages, "nothing is read before a scrape"
    for _ in range(3):
        list(registry.collect())
    assert caplog.messages == ["metrics: status: the engine: it is gone. Wait"]
    source.broken.clear()
    assert value(registry, "farm_collector_success", collector="status") == 1


@pytest.mark.parametrize("part", ["status", "counters", "events"])
@pytest.mark.parametrize("error", [PeerError("the engine", "it is gone", "Wait"), RuntimeError("a bug")], ids=str)
def test_a_part_fails_alone(farm: Served, tmp_path: Path, part: str, error: Exception) -> None:
    parts = {
        "status": "farm_member_state",
        "counters": "farm_filter_packets_total",
        "events": "farm_views_started_total",
    }
    registry = registry_of(Broken(farm.path, part, error), FACTS, tmp_path)
    for name, metric in parts.items():
        assert value(registry, "farm_collector_success", collector=name) == (name != part)
        assert (value(registry, metric) is None) == (name == part)
    assert value(registry, "farm_up") == (part != "status")


def test_totals_survive_a_restart_and_are_not_counted_twice(farm: Served, tmp_path: Path) -> None:
    farm.append("view.started", "")
    registry = registry_of(Client(farm.path), FACTS, tmp_path)
    assert value(registry, "farm_views_started_total") == 1
    assert value(registry, "farm_views_started_total") == 1
    farm.append("view.started", "while nobody scrapes")
    again = registry_of(Client(farm.path), FACTS, tmp_path)
    assert value(again, "farm_views_started_total") == 2
    assert (tmp_path / MEMORY_FILE).exists()


def test_more_events_than_one_answer_holds(farm: Served, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("farmd.status.metrics.exporter._PAGE", 10)
    for _ in range(25):
        farm.append("view.started", "")
    registry = registry_of(Client(farm.path), FACTS, tmp_path)
    assert value(registry, "farm_views_started_total") == 25


def test_totals_are_right_although_the_disk_refuses(farm: Served, tmp_path: Path) -> None:
    registry = registry_of(Client(farm.path), FACTS, tmp_path / "missing")
    farm.append("view.started", "")
    assert value(registry, "farm_views_started_total") == 1
    assert value(registry, "farm_collector_success", collector="events") == 1


def test_scrapes_at_the_same_time_count_once(farm: Served, tmp_path: Path) -> None:
    for _ in range(50):
        farm.append("view.started", "")
    registry = registry_of(Client(farm.path), FACTS, tmp_path)
    threads = [threading.Thread(target=lambda: list(registry.collect())) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert value(registry, "farm_views_started_total") == 50


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--socket", "missing.sock"], "there is no such socket"),
        (["--host", "localhost"], "invalid ip_address value"),
        (["--state-dir", "missing"], "no such folder"),
    ],
)
def test_an_exporter_that_cannot_start_says_why(tmp_path: Path, arguments: list[str], said: str) -> None:
    argv = [sys.executable, "-m", "farmd.metrics", *arguments]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=30)
    assert done.returncode != 0
    assert said in done.stderr
    assert "Traceback" not in done.stderr


def test_the_daemon_serves_what_farm_toml_says(farm: Served, tmp_path: Path) -> None:
    async def scraped(listen: Listen | None) -> str | None:
        server = await serve(replace(config(tmp_path), metrics=listen, api_socket=farm.path))
        if server is None:
            return None
        try:
            return (await asyncio.to_thread(get, server, "/metrics"))[1]
        finally:
            await server.stop()

    assert asyncio.run(scraped(None)) is None
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(KernelError, match="in use"):
            asyncio.run(scraped(Listen(ip_address("127.0.0.1"), port)))
    found = asyncio.run(scraped(Listen(ip_address("127.0.0.1"), port)))
    assert found is not None
    assert 'farm_up{farm="test",node="node1",role="node"} 1.0' in found


# HTTP -------------------------------------------------------------------------------------------------------------


def run(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, None]) -> None:
    asyncio.run_coroutine_threadsafe(work, loop).result(10)


@pytest.fixture
def served(farm: Served, tmp_path: Path, loop: asyncio.AbstractEventLoop) -> Iterator[MetricsServer]:
    server = MetricsServer(registry_of(Client(farm.path), FACTS, tmp_path), HERE, 0)
    run(loop, server.start())
    yield server
    run(loop, server.stop())


def get(server: MetricsServer, path: str, **headers: str) -> tuple[str, str]:
    request = urllib.request.Request(f"http://127.0.0.1:{server.port}{path}", headers=headers)
    with urllib.request.urlopen(request, timeout=5) as answer:
        return answer.headers["Content-Type"], answer.read().decode()


def test_metrics_are_served_as_prometheus_text(served: MetricsServer) -> None:
    kind, text = get(served, "/metrics")
    assert kind.startswith("text/plain")
    assert "farm_up" in {family.name for family in text_string_to_metric_families(text)}


def test_metrics_are_served_as_openmetrics(served: MetricsServer) -> None:
    kind, text = get(served, "/metrics", Accept="application/openmetrics-text; version=1.0.0")
    assert kind.startswith("application/openmetrics-text")
    assert text.endswith("# EOF\n")


@pytest.mark.parametrize("path", ["/", "/metrics/", "/favicon.ico", "/../metrics"])
def test_nothing_else_is_served(served: MetricsServer, path: str) -> None:
    with pytest.raises(urllib.error.HTTPError, match="404") as refused:
        get(served, path)
    assert "/metrics" in refused.value.read().decode()
    refused.value.close()


def test_nothing_can_be_posted(served: MetricsServer) -> None:
    with pytest.raises(urllib.error.HTTPError, match="405") as refused:
        urllib.request.urlopen(f"http://127.0.0.1:{served.port}/metrics", data=b"x", timeout=5)
    refused.value.close()


def test_an_address_in_use_is_named(served: MetricsServer) -> None:
    with pytest.raises(KernelError, match=f"127.0.0.1 port {served.port}.*in use"):
        MetricsServer(CollectorRegistry(), HERE, served.port)


def test_ipv6(loop: asyncio.AbstractEventLoop) -> None:
    server = MetricsServer(CollectorRegistry(), ip_address("::1"), 0)
    run(loop, server.start())
    with urllib.request.urlopen(f"http://[::1]:{server.port}/metrics", timeout=5) as answer:
        assert answer.status == 200
    run(loop, server.stop())


def test_slow_clients_keep_nobody_out(served: MetricsServer) -> None:
    slow = [socket.create_connection(("127.0.0.1", served.port), timeout=5) for _ in range(40)]
    try:
        slow[-1].sendall(b"GET /metrics HTTP/1.1\r\n")
        for _ in range(20):
            assert get(served, "/metrics")
    finally:
        for one in slow:
            one.close()


def test_clients_that_asked_and_stay_keep_nobody_out(served: MetricsServer) -> None:
    stay = [socket.create_connection(("127.0.0.1", served.port), timeout=5) for _ in range(16)]
    try:
        for one in stay:
            one.sendall(b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n")
            assert one.recv(1) == b"H"
        for _ in range(20):
            assert get(served, "/metrics")
    finally:
        for one in stay:
            one.close()


class _AsksTheDaemon(Collector):
    """Its answer needs one of the daemon's threads, as `farmctl status` does."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def collect(self) -> Iterator[Metric]:
        number = asyncio.run_coroutine_threadsafe(asyncio.to_thread(int, "7"), self._loop).result(10)
        yield GaugeMetricFamily("answer", "What the daemon says", number)


def test_many_scrapes_leave_the_daemon_its_threads(loop: asyncio.AbstractEventLoop) -> None:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_AsksTheDaemon(loop))
    server = MetricsServer(registry, HERE, 0)
    run(loop, server.start())
    with ThreadPoolExecutor(16) as clients:
        answers = list(clients.map(lambda _: get(server, "/metrics")[1], range(16)))
    assert all("answer 7.0" in answer for answer in answers)
    run(loop, server.stop())


def test_a_scrape_may_be_compressed(served: MetricsServer) -> None:
    request = urllib.request.Request(f"http://127.0.0.1:{served.port}/metrics", headers={"Accept-Encoding": "gzip"})
    with urllib.request.urlopen(request, timeout=5) as answer:
        assert b"farm_up" in gzip.decompress(answer.read())
