# SPDX-License-Identifier: Apache-2.0
"""The command lines of `farmd.host.systemd`, under systemd 252 and 257."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from farmd.host import systemd
from farmd.lab.lab import Lab
from farmd.lab.servers import Server
from farmd.modules.templates.catalogue import validation_script
from tests.servers.conftest import MakeServers

pytestmark = pytest.mark.lab

WORDS = ["$HOME", "${HOME}", "$$", "a$$$b", "$", "%n", "%%", "100%", ";", "", 'it\'s "é" \\n `id`\n\n', "\t\x1b"]
NO_UNIT_IS_LEFT = "! systemctl list-units --all --plain 'run-*.service' | grep ^run-"


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers) -> Lab:
    return module_servers(2, debian=(12, 13))


@pytest.fixture(params=["node1", "node2"], ids=["debian12", "debian13"])
def server(lab: Lab, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Server:
    monkeypatch.setattr(systemd, "present", lambda: True)
    return lab.server(request.param)


def unconfined(*argv: str, names: tuple[str, ...] = (), timeout_s: float | None = None) -> str:
    return shlex.join(systemd.unconfined(list(argv), "a test", Path("/etc"), names, timeout_s))


def sh(server: Server, script: str) -> str:
    done = server.run(["sh", "-ec", script])
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def until(condition: str) -> str:
    return shlex.join(["timeout", "30", "sh", "-c", f"until {condition}; do sleep 0.1; done"])


@contextmanager
def before_each_start(server: Server, command: str) -> Iterator[None]:
    """systemd runs `command` after it has got a transient unit, and before it starts the unit's program."""
    folder = "/run/systemd/system/run-.service.d"
    settings = shlex.quote(f"[Service]\nExecStartPre={command}")
    sh(server, f"mkdir {folder}; echo {settings} >{folder}/test.conf; systemctl daemon-reload")
    try:
        yield
    finally:
        sh(server, f"rm -r {folder}; systemctl daemon-reload")


@pytest.mark.parametrize("meanwhile", ["true", "systemctl daemon-reload"])
def test_words_and_variables_arrive_unchanged(server: Server, meanwhile: str) -> None:
    words = [*WORDS, validation_script(["postgresql"])]
    text = " ".join(WORDS)
    line = unconfined("sh", "-c", r'printf "%s\0" "$TEXT" "$@"', "sh", *words, names=("TEXT",))
    with before_each_start(server, meanwhile):
        assert sh(server, f"TEXT={shlex.quote(text)} {line}").split("\0") == [text, *words, ""]


def test_a_command_has_the_callers_streams_and_the_journal_gets_no_secret(server: Server) -> None:
    line = unconfined("sh", "-c", "cat; pwd; printenv PASSWORD >&2; exit 7", names=("PASSWORD",))

    done = server.run(["sh", "-c", f"echo input | PASSWORD=hunter2 {line}"])

    assert (done.returncode, done.stdout, done.stderr) == (7, "input\n/etc\n", "hunter2\n")
    assert "hunter2" not in sh(server, "journalctl --sync; journalctl --output=json --all")


def test_other_users_cannot_read_a_commands_variables(server: Server) -> None:
    look = "systemctl show 'run-*'; cat /run/systemd/transient/* /proc/[0-9]*/cmdline /proc/[0-9]*/environ; true"
    as_nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-i", "sh", "-c", look]
    line = unconfined(*as_nobody, names=("PASSWORD",))

    seen = server.run(["sh", "-c", f"PASSWORD=hunter$((1 + 1)) {line} | tr -cd '[:print:]'"]).stdout

    assert "Description=a test" in seen
    assert "hunter2" not in seen


def test_a_command_that_ends_before_systemd_runs_again_keeps_its_status(server: Server) -> None:
    line = unconfined("sh", "-c", "exit 7")
    stutter = "while :; do kill -STOP $0; sleep 0.05; kill -CONT $0; sleep 0.001; done"
    # Only a process outside of the server can stop its systemd.
    with subprocess.Popen(["sh", "-c", stutter, str(server.pid())]) as stopper:
        try:
            statuses = sh(server, f"for _ in $(seq 20); do {line} || echo $?; done")
        finally:
            stopper.kill()
            stopper.wait()
            os.kill(server.pid(), signal.SIGCONT)
    assert statuses.split() == ["7"] * 20


def test_what_a_script_has_started_writes_to_its_log_later(server: Server) -> None:
    line = unconfined("sh", "-c", f"echo two >&2; ({until('[ -e /run/later ]')}; echo three) &")
    sh(server, f"echo one >/run/said; {line} >>/run/said 2>&1; touch /run/later; {until('grep three /run/said')}")
    assert sh(server, "cat /run/said") == "one\ntwo\nthree\n"


def test_nothing_outlives_the_time_limit(server: Server) -> None:
    line = unconfined("sh", "-c", "echo begun; sleep 987 & wait", timeout_s=5)
    assert sh(server, f"! {line}; {until(NO_UNIT_IS_LEFT)} >/dev/null") == "begun\n"
    assert "sleep 987" not in sh(server, "ps -eo args")


def test_a_command_that_nobody_waits_for_any_more_does_not_begin(server: Server) -> None:
    with before_each_start(server, until("touch /run/held; [ -e /run/killed ]")):
        sh(server, f"{unconfined('touch', '/run/begun')} & {until('[ -e /run/held ]')}; kill -9 $!; wait")
        sh(server, f"touch /run/killed; {until(NO_UNIT_IS_LEFT)}")
    assert "begun" not in sh(server, "ls /run").split()


def test_a_detached_command_writes_to_its_file(server: Server) -> None:
    argv = systemd.detached(["printf", r"%s\0", *WORDS], "a test", "farm-test", Path("/run/100%n $x"))
    sh(server, f"{shlex.join(argv)}; {until('! systemctl is-active farm-test')}")
    assert sh(server, "cat '/run/100%n $x'").split("\0") == [*WORDS, ""]
