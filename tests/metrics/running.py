# SPDX-License-Identifier: Apache-2.0
"""Real processes for the tests: promtool, exporters, and a Prometheus that scrapes them."""

from __future__ import annotations

import json
import re
import shutil
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from farmd.lab import netns

FILES = Path(__file__).parents[2] / "farmd/status/metrics/files"
_PATIENCE_S = 30.0


def promtool(*arguments: str, stdin: bytes | None = None) -> str:
    """What promtool says; a failure of the test if it finds anything."""
    done = subprocess.run([tool("promtool"), *arguments], input=stdin, capture_output=True, check=False)
    said = (done.stdout + done.stderr).decode()
    assert done.returncode == 0, said
    return said


def tool(name: str) -> str:
    """The path of a program of Debian's package prometheus."""
    found = shutil.which(name)
    if found is None:
        pytest.fail(f"This test needs {name}: apt-get install prometheus, and let no service of it run.", pytrace=False)
    return found


def wait(what: str, condition: Callable[[], bool], seconds: float = _PATIENCE_S) -> None:
    """Wait until `condition` holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"{seconds:.0f} s were not enough until {what}"
        time.sleep(0.1)


@contextmanager
def exporter(api_socket: Path) -> Iterator[int]:
    """`python -m farmd.metrics` in front of a daemon; its port."""
    argv = [sys.executable, "-m", "farmd.metrics", "--socket", str(api_socket), "--port", "0"]
    with _running(argv, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        said = process.stderr.readline()
        match = re.search(r" port (\d+)$", said.strip())
        assert match, said
        yield int(match[1])


def scrape(port: int) -> bytes:
    """An exporter's metrics as it sends them."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
        found: bytes = answer.read()
        return found


class Prometheus:
    """A running server's HTTP API."""

    def __init__(self, port: int, namespace: str = "") -> None:
        self._base = f"http://127.0.0.1:{port}"
        self._namespace = namespace

    def ready(self) -> bool:
        """Whether it answers queries."""
        try:
            return bool(self._read("/-/ready"))
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False

    def since(self, start_s: float, expression: str) -> list[dict[str, Any]]:
        """The series that `expression` has given since a time."""
        return self._get("query_range", query=expression, start=str(start_s), end=str(time.time()), step="2")["result"]

    def alerts(self) -> list[dict[str, Any]]:
        """Those that fire or are pending."""
        return self._get("alerts")["alerts"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        """The samples that `expression` gives now; a failure of the test if Prometheus does not understand it."""
        result: list[dict[str, Any]] = self._get("query", query=expression)["result"]
        return result

    def value(self, expression: str) -> float | None:
        """The value of an expression that gives one sample, None if it gives none."""
        found = self.query(expression)
        assert len(found) <= 1, found
        return float(found[0]["value"][1]) if found else None

    def wait_value(self, expression: str, value: float) -> None:
        """Wait until an expression has that value. A scrape may be old, or have timed out."""
        wait(f"{expression} is {value}", lambda: self.value(expression) == value)

    def rules(self) -> list[dict[str, Any]]:
        """Every loaded rule with its health and, for alerts, its state."""
        return [rule for group in self._get("rules")["groups"] for rule in group["rules"]]

    def targets_up(self) -> int:
        """How many targets answered their last scrape."""
        return sum(target["health"] == "up" for target in self._get("targets")["activeTargets"])

    def _get(self, what: str, **parameters: str) -> dict[str, Any]:
        try:
            return json.loads(self._read(f"/api/v1/{what}?{urllib.parse.urlencode(parameters)}"))["data"]
        except urllib.error.HTTPError as error:
            pytest.fail(f"{parameters}: {json.load(error)['error']}")

    def _read(self, path: str) -> bytes:
        def read() -> bytes:
            with urllib.request.urlopen(self._base + path, timeout=20) as answer:
                return answer.read()

        return netns.in_namespace(self._namespace, read) if self._namespace else read()


@contextmanager
def prometheus(folder: Path, exporters: list[int]) -> Iterator[Prometheus]:
    """A Prometheus that scrapes `exporters` and evaluates our rules, every second."""
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(FILES / "farm-rules.yml"), str(FILES / "farm-alerts.yml")],
        "scrape_configs": [
            {"job_name": "farm", "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in exporters]}]}
        ],
    }
    with prometheus_with(folder, json.dumps(config), len(exporters)) as server:  # JSON is YAML.
        yield server


@contextmanager
def prometheus_with(folder: Path, config: str, targets: int, namespace: str = "") -> Iterator[Prometheus]:
    """A Prometheus with this prometheus.yml, beside which the shipped rules lie."""
    path = folder / "prometheus.yml"
    path.write_text(config)
    for rules in FILES.glob("*.yml"):
        shutil.copy(rules, folder)
    promtool("check", "config", str(path))
    port = _free_port()
    argv = [
        tool("prometheus"),
        f"--config.file={path}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--log.level=warn",
    ]
    with _running(netns.enter(namespace, argv) if namespace else argv):
        server = Prometheus(port, namespace)
        wait("Prometheus is ready", server.ready)
        wait("it has scraped every exporter", lambda: server.targets_up() == targets, 90)
        yield server


@contextmanager
def _running(argv: list[str], stderr: int | None = None) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stderr=stderr, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.wait(10)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port
