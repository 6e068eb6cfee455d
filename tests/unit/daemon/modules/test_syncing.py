# SPDX-License-Identifier: Apache-2.0
"""What farmd says of a real Redis: whether it syncs each commit, also after its next start, and a drill's query."""

import asyncio
import os
import shutil
import socket
import subprocess
import time
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.modules.readiness import PairReadiness
from farmd.host import datafolders, systemd
from farmd.modules import catalogue
from farmd.modules.takeover import ReplicaRole

SAFE = "appendonly yes\nappendfsync always\n"
SYSTEMCTL = """#!/bin/sh
case $2 in
    *MainPID) cat {folder}/pid ;;
    *ExecStart) echo "{{ path=/usr/bin/redis-server ; argv[]=$(cat {folder}/command) ; ignore_errors=no }}" ;;
esac
"""


class RedisUnit:
    """A real Redis on loopback. A script stands in for the `systemctl show` of its unit."""

    def __init__(self, folder):
        self.folder = folder
        self.file = folder / "redis.conf"
        self.process = None
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        # Debian's client package has the server under this name.
        (folder / "redis-server").symlink_to(shutil.which("redis-check-rdb"))
        (folder / "systemctl").write_text(SYSTEMCTL.format(folder=folder))
        (folder / "systemctl").chmod(0o755)

    def start(self, settings, *options):
        self.file.write_bytes(f"bind 127.0.0.1\nport {self.port}\ndir {self.folder}\n{settings}".encode())
        argv = ["redis-server", str(self.file), *options]
        self.process = subprocess.Popen(argv, stdout=subprocess.DEVNULL)
        (self.folder / "pid").write_text(str(self.process.pid))
        (self.folder / "command").write_text(" ".join(argv))
        deadline_s = time.monotonic() + 30
        while not self.ask("ping").startswith(("PONG", "NOAUTH")):
            assert self.process.poll() is None
            assert time.monotonic() < deadline_s

    def ask(self, command):
        argv = ["redis-cli", "-p", str(self.port), *command.split()]
        return subprocess.run(argv, capture_output=True, text=True).stdout

    def drill(self, query):
        environment = os.environ | {"TRIAL_HOST": "127.0.0.1", "TRIAL_PORT": str(self.port), "TRIAL_QUERY": query}
        script = catalogue.drill_script(["redis-server"])
        done = subprocess.run(["sh", "-c", script], env=environment, capture_output=True, text=True)
        return done.returncode, done.stdout.splitlines()[-1]


@pytest.fixture
def redis(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(systemd, "unconfined", lambda argv, *_: argv)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=Mock(main_pid=0)))
    monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=[[], []]))
    unit = RedisUnit(tmp_path)
    yield unit
    if unit.process:
        unit.process.kill()
        unit.process.wait()


def readiness_of(service="redis-server", ack="barrier", serves=lambda: True):
    pair = PairConfig(("node1", "node2"), ("/srv/db",), ack=ack)
    config = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, (service,), pair=pair)
    return PairReadiness(config, AsyncMock(), AsyncMock(), "node2", Mock(), lambda: ReplicaRole.PRIMARY, list, serves)


def warning(readiness=None):
    readiness = readiness or readiness_of()
    asyncio.run(readiness.step())
    return f"{readiness.finding.kind.code}: {readiness.finding.text}" if readiness.finding else ""


def test_redis_is_safe_only_when_its_file_is_as_safe_as_the_running_server(redis):
    redis.start("")
    assert "has appendonly no and appendfsync everysec" in warning()
    redis.ask("config set appendonly yes")
    redis.ask("config set appendfsync always")
    assert "appendonly no at its next start" in warning()
    redis.ask("config rewrite")
    assert warning() == ""
    redis.ask("config set appendfsync no")
    assert warning().endswith("has appendfsync no")


def test_the_last_line_counts_also_in_an_included_file_and_the_command_line_wins(redis):
    (redis.folder / "1.inc").write_bytes(b'  APPENDONLY\t"Yes" \r\n# appendonly no\r\nappendfsync no')
    redis.start(f"appendonly no\ninclude {redis.folder}/1.inc\n", "--appendfsync", "always")
    assert warning() == ""
    (redis.folder / "1.inc").write_text("")
    assert "appendonly no at its next start" in warning()
    (redis.folder / "1.inc").unlink()
    assert warning().startswith("commit-sync-unknown")


def test_the_password_comes_from_the_file_and_goes_only_to_the_units_own_process(redis):
    redis.start(f'{SAFE}requirepass "a $ecret"\n')
    assert warning() == ""
    (redis.folder / "pid").write_text("1")
    assert warning().startswith("commit-sync-unknown")


@pytest.mark.parametrize("service", ["redis-server", "firebird3.0"])
def test_a_database_that_cannot_be_asked_is_a_warning_once_it_serves_with_barrier(redis, service):
    redis.start(SAFE)
    redis.ask("config set requirepass unknown")
    serves = Mock(return_value=False)
    readiness = readiness_of(service, serves=serves)
    assert warning(readiness) == ""
    serves.return_value = True
    assert warning(readiness).startswith("commit-sync-unknown")
    assert warning(readiness_of(service, "strict")) == ""


@pytest.mark.parametrize("settings", ["", "requirepass secret\n"])
def test_a_query_that_fails_fails_the_drill(redis, settings):
    redis.start(settings)
    assert redis.drill("") == (0, "0 keys")
    assert redis.drill("KEYS *")[0] == 0
    status, answer = redis.drill("NOSUCH key")
    assert (status, "unknown command" in answer) == (1, True)


def test_a_query_without_the_password_could_not_be_asked(redis):
    redis.start("")
    redis.ask("config set requirepass unknown")
    assert (redis.drill("")[0], redis.drill("GET key")[0]) == (0, os.EX_TEMPFAIL)
