# SPDX-License-Identifier: Apache-2.0
"""Hooks, with real processes."""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from types import SimpleNamespace

import pytest

from farmd.config.module.values import HookState, ModuleConfig, ModuleHook
from farmd.daemon.modules.hooks import ModuleHooks
from farmd.host import processes, systemd
from farmd.host.cgroups import ControlGroup
from farmd.modules.scripts import ScriptRunner
from tests.support.host.cgroups import remove_group

pytestmark = pytest.mark.root


@pytest.fixture
def group(monkeypatch):
    monkeypatch.setattr(systemd, "present", lambda: False)
    made = ControlGroup(f"test-{secrets.token_hex(4)}")
    yield made
    remove_group(made)


def test_hooks_run_in_order_once_for_each_change(tmp_path, group):
    note, said = f">>{tmp_path}/calls echo", []
    hooks = (ModuleHook(note), ModuleHook(note, group="G"), ModuleHook(f"{note} own; false", (HookState.MASTER,)))
    config = ModuleConfig("m", tmp_path, hooks=hooks)
    scripts = ScriptRunner(config, group, tmp_path, tmp_path / "socket")
    supervisor = SimpleNamespace(config=config, hook_scripts=scripts, identity="m-1")

    async def one_farmd(*states):
        running = ModuleHooks(supervisor, tmp_path, lambda kind, *_: said.append(kind))
        for state in states:
            running.enter(state, 150)
        await running.poll()
        running._file._disk.finish(10)

    asyncio.run(one_farmd(HookState.FAULT, HookState.FAULT, HookState.MASTER))
    asyncio.run(one_farmd(HookState.MASTER))

    calls = (tmp_path / "calls").read_text().splitlines()
    assert calls[:4] == ["INSTANCE m FAULT 150", "GROUP G FAULT 0", "INSTANCE m BACKUP 150", "GROUP G BACKUP 0"]
    assert calls[4:] == ["own", "INSTANCE m MASTER 150", "GROUP G MASTER 0"]
    assert said == ["module.script_failed"]


async def test_a_hook_that_hangs_does_not_take_an_earlier_hooks_daemon_with_it(tmp_path, group):
    starts = ModuleHook(f"sleep 600 & echo $! >{tmp_path}/daemon", (HookState.BACKUP,))
    config = ModuleConfig("m", tmp_path, hooks=(starts, ModuleHook("sleep 600", (HookState.MASTER,))))
    config = replace(config, guard=replace(config.guard, script_s=2))
    scripts = ScriptRunner(config, group, tmp_path, tmp_path / "socket")
    hooks = ModuleHooks(SimpleNamespace(config=config, hook_scripts=scripts, identity="m-1"), tmp_path, print)
    daemons = ControlGroup(f"daemons/{group.name}")
    try:
        hooks.enter(HookState.BACKUP, 1)
        hooks.enter(HookState.MASTER, 1)
        await hooks.poll()
        assert group.processes() == []
        assert processes.find(int((tmp_path / "daemon").read_text()))
    finally:
        await daemons.kill()
        remove_group(daemons)
