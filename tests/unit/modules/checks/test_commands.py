# SPDX-License-Identifier: Apache-2.0
"""Command checks with real processes and a real runner. tests/servers/test_command_checks.py adds systemd."""

import asyncio
import secrets
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import KernelError
from farmd.base.privacy import private, unmarked
from farmd.config.module.values import CheckKind, ModuleCheck, ModuleConfig
from farmd.host import processes, systemd
from farmd.host.cgroups import ControlGroup
from farmd.modules.checks.probe import CheckContext, CheckFailed, CheckNotRun
from farmd.modules.checks.runner import client
from farmd.modules.checks.runner.variables import may_read_module
from farmd.modules.checks.script import CommandCheck
from farmd.modules.checks.sharing import SharedCommands
from farmd.modules.checks.watch import CheckWatch, PollPace
from tests.support.host.cgroups import remove_group
from tests.unit.waiting import until

pytestmark = pytest.mark.root
PATH = "/usr/bin:/bin"


@pytest.fixture
def runners(monkeypatch, tmp_path):
    """The runners that were started, as plain processes."""
    started = []

    async def start(_):
        if not started or started[-1].poll() is not None:
            argv = [sys.executable, "-m", "farmd.modules.checks.runner.service", tmp_path / "s"]
            started.append(subprocess.Popen(argv))  # noqa: ASYNC220

    monkeypatch.setattr(client, "_is_sandboxed", lambda: True)
    monkeypatch.setattr(client, "_SOCKET", tmp_path / "s")
    monkeypatch.setattr(systemd, "start", start)
    yield started
    for runner in started:
        runner.kill()
        runner.wait()


@pytest.fixture
def group(runners):
    made = ControlGroup(f"test-{secrets.token_hex(4)}")
    yield made
    for one in (made, ControlGroup(f"daemons/{made.name}")):
        asyncio.run(one.kill())
        remove_group(one)


@pytest.fixture
def command(group, tmp_path):
    def make(line, timeout_s=30.0, user=""):
        check = ModuleCheck(CheckKind.COMMAND, "mine", line, timeout_s=timeout_s, user=user)
        return CommandCheck(check, CheckContext(environment={"T": str(tmp_path)}, group=group))

    return make


@pytest.fixture
def shared(group, tmp_path):
    commands = SharedCommands()

    def join(module, line, variables=None, **settings):
        check = replace(ModuleCheck(CheckKind.COMMAND, "mine", line, timeout_s=30), **settings)
        names = {"T": str(tmp_path), "SAFEMODULE": module, **(variables or {})}
        own = CommandCheck(check, CheckContext(environment=names, group=ControlGroup(f"{group.name}/{module}")))
        return commands.join(ModuleConfig(module, Path(), environment=variables or {}), check, own, PATH)

    return join


async def test_a_command_runs_as_its_user_and_does_not_find_itself(command, group):
    assert await command("id -un | tr a-z A-Z", user="nobody").poll() == private("NOBODY")
    with pytest.raises(CheckFailed, match="status 1"):
        await command(f"pgrep -f {group.name}").poll()
    with pytest.raises(CheckFailed, match="status 137"):
        await command("kill -9 $$").poll()


async def test_a_daemon_outlives_a_hung_run_and_the_runner_and_may_go_on_writing(command, runners, tmp_path):
    await command("(until [ -e $T/go ]; do sleep 0.1; done; seq 100000 && touch $T/done) &").poll()
    with pytest.raises(TimeoutError):
        await command("yes", timeout_s=0.2).poll()
    runners[0].kill()
    runners[0].wait()
    (tmp_path / "go").touch()
    await until((tmp_path / "done").exists)


async def test_a_run_that_is_cut_off_loses_its_children_but_not_its_daemon(command, group, tmp_path):
    daemon = "setsid -f sh -c 'echo $$ >$T/daemon; exec sleep 600'; until [ -s $T/daemon ]; do sleep 0.1; done"
    children = "trap '' TERM; (sleep 600 &); setsid -w sh -c 'touch $T/hangs; sleep 600'; true"
    polling = asyncio.create_task(command(f"{daemon}; {children}").poll())
    await until((tmp_path / "hangs").exists)
    pids = group.processes()
    polling.cancel()
    await until(lambda: list(filter(processes.find, pids)) == [int((tmp_path / "daemon").read_text())])
    assert await command("kill -0 $(cat $T/daemon) && echo lives").poll() == private("lives")


async def test_a_check_that_leaks_a_process_at_each_run_does_not_fill_the_server(command):
    pids = [int(unmarked(await command("sleep 600 & echo $!").poll())) for _ in range(35)]
    await until(lambda: list(filter(processes.find, pids)) == pids[:32])


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
async def test_the_end_of_the_runner_fails_no_check(command, group, runners, tmp_path, how):
    polling = asyncio.create_task(command("if mkdir $T/first; then sleep 600; fi; echo well").poll())
    await until((tmp_path / "first").exists)
    runners[0].send_signal(how)
    assert await polling == private("well")
    await until(lambda: not group.processes())


async def test_a_runner_that_hangs_is_replaced(command, runners, monkeypatch):
    await command("true").poll()
    runners[0].send_signal(signal.SIGSTOP)
    monkeypatch.setattr(client, "_GRACE_S", 0)
    with pytest.raises(TimeoutError):
        await command("true", timeout_s=0.1).poll()
    assert await command("echo well").poll() == private("well")


async def test_without_a_runner_the_result_is_unknown(command, monkeypatch):
    monkeypatch.setattr(systemd, "start", AsyncMock(side_effect=KernelError("the unit", "it is masked", "")))
    with pytest.raises(CheckNotRun, match="masked"):
        await command("false").poll()


async def test_twelve_modules_count_each_run_once(shared, tmp_path):
    probes = [shared(f"m{number}", "echo >>$T/runs; wc -l <$T/runs") for number in range(12)]
    watches = [CheckWatch(probe, PollPace(600, 30, 1, 1), lambda: None) for probe in probes]
    for runs in (1, 2, 3):
        await until(lambda runs=runs: {(one.text, len(one.took_ms)) for one in watches} == {(private(str(runs)), runs)})
        watches[runs].recheck()
    for watch in watches:
        watch.stop()


async def test_a_run_outlasts_the_module_that_began_it_and_does_not_count_for_a_later_question(shared, tmp_path):
    line = "echo >>$T/runs; until [ -e $T/go ]; do sleep 0.1; done; wc -l <$T/runs"
    first, second, late = (shared(name, line) for name in "abc")
    polls = [asyncio.create_task(probe.poll()) for probe in (first, second)]
    await until((tmp_path / "runs").exists)
    polls[0].cancel()
    late.expire()
    (tmp_path / "go").touch()
    assert await asyncio.gather(polls[1], late.poll()) == [private("1"), private("2")]


async def test_commands_whose_results_may_differ_run_for_each_module(shared):
    probes = [shared(name, "echo $SAFEMODULE") for name in "ab"]
    probes += [shared(name, "echo $X", {"X": name}) for name in "cd"]
    probes += [shared(name, "id -un", user=name) for name in ("root", "nobody")]
    assert await asyncio.gather(*(probe.poll() for probe in probes)) == list(map(private, [*"abcd", "root", "nobody"]))


@pytest.mark.parametrize("line", ["outer", "'{}/outer' -q", "sh '{}/inner'"])
def test_a_modules_variable_is_found_behind_other_scripts(tmp_path, line):
    folder = tmp_path / "my checks"
    folder.mkdir()
    (folder / "outer").write_text('#!/bin/sh\n. "$(dirname "$0")/inner" </dev/zero || outer\n')
    (folder / "outer").chmod(0o755)
    for text, expected in (("pgrep nginx", False), ("test -e $SAFEUSERVAR/ok", True)):
        (folder / "inner").write_text(text)
        assert may_read_module(line.format(folder), f"{folder}:{PATH}") is expected
