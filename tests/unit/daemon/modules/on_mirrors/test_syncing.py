# SPDX-License-Identifier: Apache-2.0
"""A real Redis: whether it syncs each commit, also after its next start, how farmd makes it, and a drill's query."""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import time
from contextlib import nullcontext
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base.findings.catalogue.databases import COMMITS_NOT_SYNCED, DATA_ONLY_IN_MEMORY, NOT_MADE_DURABLE
from farmd.base.findings.finding import Severity
from farmd.config.module.values import ModuleConfig, ModuleMode, ModuleRule, PairConfig
from farmd.daemon.modules.on_mirrors import syncing
from farmd.daemon.modules.on_mirrors.syncing import CommitWatch
from farmd.host import systemd
from farmd.model.network.rules import Protocol
from farmd.modules.templates import catalogue
from tests.raising import raises_kind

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
        self.password = ""
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        # Debian's client package has the server under this name.
        (folder / "redis-server").symlink_to(shutil.which("redis-check-rdb"))
        (folder / "systemctl").write_text(SYSTEMCTL.format(folder=folder))
        (folder / "systemctl").chmod(0o755)

    def start(self, settings, *options):
        self.file.write_bytes(f"bind 127.0.0.1\nport {self.port}\ndir {self.folder}\n{settings}".encode())
        self._run(["redis-server", str(self.file), *options])

    def restart(self, by):
        self.process.send_signal(by)
        self.process.wait(30)
        self._run(self.process.args)

    def _run(self, argv):
        self.process = subprocess.Popen(argv, stdout=subprocess.DEVNULL)
        (self.folder / "pid").write_text(str(self.process.pid))
        (self.folder / "command").write_text(" ".join(argv))
        deadline_s = time.monotonic() + 30
        while not self.ask("ping").startswith(("PONG", "NOAUTH")):
            assert self.process.poll() is None
            assert time.monotonic() < deadline_s

    def ask(self, command):
        argv = ["redis-cli", "-p", str(self.port), *command.split()]
        environment = os.environ | ({"REDISCLI_AUTH": self.password} if self.password else {})
        return subprocess.run(argv, capture_output=True, text=True, env=environment).stdout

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
    unit = RedisUnit(tmp_path)
    yield unit
    if unit.process:
        unit.process.kill()
        unit.process.wait()


def module(service="redis-server", disposable=(), **mirror):
    pair = PairConfig(("node1", "node2"), ("/srv/db",), **mirror)
    rules = (ModuleRule("db", ip_address("192.0.2.100"), Protocol.TCP, range(6379, 6380)),)
    return ModuleConfig("db", Path("db"), ModuleMode.MIRROR, (service,), rules=rules, pair=pair, disposable=disposable)


def verdict(config=None, serves=True):
    """Return the code of the module's finding and the settings that it names, or None."""
    watch = CommitWatch(config or module(), lambda: serves, Mock())
    asyncio.run(watch.step())
    return watch.finding and (watch.finding.kind.code, *watch.finding.values.get("settings", ()))


def make_durable(config=None):
    while not asyncio.run(syncing.make_durable(config or module())):
        pass


def obstacle():
    return asyncio.run(syncing.durability_obstacle(["redis-server"]))


UNKNOWN = ("commit-sync-unknown",)


@pytest.mark.parametrize("ack", ["strict", "barrier"])
def test_redis_is_safe_only_when_its_file_is_as_safe_as_the_running_server(redis, ack):
    config = module(ack=ack)
    redis.start("")
    assert verdict(config) == ("commits-not-synced", "appendonly no", "appendfsync everysec")
    redis.ask("config set appendonly yes appendfsync always")
    assert verdict(config)[:2] == ("commits-not-synced", "appendonly no at its next start")
    redis.ask("config rewrite")
    assert verdict(config) is None
    redis.ask("config set appendfsync no")
    assert verdict(config) == ("commits-not-synced", "appendfsync no")
    assert COMMITS_NOT_SYNCED.severity is Severity.ERROR


def test_a_write_without_a_sync_survives_only_where_each_write_waits_for_the_standby(redis):
    redis.start(f"{SAFE}no-appendfsync-on-rewrite yes\n")
    at_risk = ("commits-not-synced", "no-appendfsync-on-rewrite yes")
    mirrors = [module(), module(ack="barrier"), module(image_bytes=1 << 30)]
    assert list(map(verdict, mirrors)) == [None, at_risk, at_risk]


def test_the_last_line_counts_also_in_an_included_file_and_the_command_line_wins(redis):
    (redis.folder / "1.inc").write_bytes(b'  APPENDONLY\t"Yes" \r\n# appendonly no\r\nappendfsync no')
    redis.start(f"appendonly no\ninclude {redis.folder}/1.inc\n", "--appendfsync", "always")
    assert verdict() is None
    (redis.folder / "1.inc").write_text("")
    assert verdict() == ("commits-not-synced", "appendonly no at its next start")
    (redis.folder / "1.inc").unlink()
    assert verdict() == UNKNOWN


def test_the_password_comes_from_the_file_and_goes_only_to_the_units_own_process(redis):
    redis.start(f'{SAFE}requirepass "a $ecret"\n')
    assert verdict() is None
    (redis.folder / "pid").write_text("1")
    assert verdict() == UNKNOWN


def test_a_database_that_cannot_be_asked_is_unknown_once_it_serves_unless_its_file_tells_enough(redis):
    redis.start(SAFE)
    redis.ask("config set requirepass unknown")
    assert (verdict(serves=False), verdict()) == (None, UNKNOWN)
    redis.file.write_text(redis.file.read_text().replace("always", "everysec"))
    assert verdict() == ("commits-not-synced", "appendfsync everysec at its next start")


@pytest.mark.usefixtures("redis")
def test_a_database_without_a_way_to_ask_is_unknown_where_it_has_to_sync():
    assert [verdict(module("firebird3.0", ack=ack)) for ack in ("strict", "barrier")] == [None, UNKNOWN]


@pytest.mark.parametrize(
    ("settings", "command", "may_move"),
    [("", "ping", True), ('save ""\n', "ping", False), (SAFE, "config set appendonly no", False)],
)
def test_a_switchover_is_refused_only_if_a_clean_stop_loses_keys(redis, settings, command, may_move):
    redis.start(settings)
    redis.ask(command)
    redis.ask("set key kept")
    watch = CommitWatch(module(), lambda: True, Mock())
    asyncio.run(watch.step())
    with nullcontext() if may_move else raises_kind(DATA_ONLY_IN_MEMORY):
        asyncio.run(watch.refuse_loss())
    redis.restart(signal.SIGTERM)
    assert (redis.ask("get key") == "kept\n") == may_move


def test_a_cache_is_neither_judged_nor_changed(redis):
    redis.start('save ""\n')
    make_durable(cache := module(disposable=("6379",)))
    assert (verdict(cache), verdict()[0]) == (None, "data-only-in-memory")


@pytest.mark.parametrize(
    "settings",
    [
        'save ""',
        'requirepass "a $ecret"\n',
        'rename-command config "b840fc02"\n',
        "appendonly yes\nno-appendfsync-on-rewrite yes\n",
        "include {folder}/1.inc\n",
        "rdb-key-save-delay 1500000\n",  # The append-only file takes longer than one attempt.
    ],
)
def test_a_redis_that_was_made_durable_has_its_old_and_new_keys_after_a_kill(redis, settings):
    (redis.folder / "1.inc").write_text("appendonly no\n")
    redis.start(settings.format(folder=redis.folder))
    redis.password = "a $ecret" if "requirepass" in settings else ""
    redis.ask("mset old 1 older 2")
    assert obstacle() == ""

    make_durable()

    redis.ask("set new 3")
    assert verdict(module(ack="barrier")) is None
    file = redis.file.read_text()
    redis.restart(signal.SIGKILL)
    make_durable()
    assert (redis.ask("mget old older new").split(), redis.file.read_text()) == (["1", "2", "3"], file)


def test_a_redis_whose_file_asks_for_an_append_only_file_that_it_lacks_keeps_its_keys(redis):
    redis.start("rdb-key-save-delay 3000000\n")
    redis.ask("set old 1")
    redis.file.write_text(redis.file.read_text() + SAFE)
    make_durable()
    redis.restart(signal.SIGKILL)
    assert redis.ask("get old") == "1\n"


@pytest.mark.parametrize(
    ("settings", "options"), [('rename-command CONFIG ""\n', ()), ("", ("--appendfsync", "everysec"))]
)
def test_a_redis_that_cannot_be_made_durable_stays_as_it_is(redis, settings, options):
    redis.start(settings, *options)
    file = redis.file.read_text()
    with raises_kind(NOT_MADE_DURABLE, cause=obstacle()):
        make_durable()
    assert (redis.file.read_text(), "aof_enabled:0" in redis.ask("info persistence")) == (file, True)


def test_a_redis_without_config_that_is_durable_by_its_file_is_taken(redis):
    redis.start(f'{SAFE}rename-command CONFIG ""\n')
    make_durable()
    assert (obstacle(), verdict()) == ("", UNKNOWN)


def test_an_append_only_file_that_cannot_be_written_is_turned_off_again(redis):
    redis.start("")
    redis.ask("set old 1")
    file = redis.file.read_text()
    (redis.folder / "appendonlydir/appendonly.aof.1.base.rdb/in-the-way").mkdir(parents=True)
    with raises_kind(NOT_MADE_DURABLE):
        make_durable()
    redis.restart(signal.SIGTERM)
    assert (redis.file.read_text(), redis.ask("get old")) == (file, "1\n")


def test_the_file_of_a_stopped_redis_is_not_changed(redis):
    redis.start("")
    redis.process.kill()
    (redis.folder / "pid").write_text("0")
    file = redis.file.read_text()
    make_durable()
    assert (bool(obstacle()), redis.file.read_text()) == (True, file)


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
