# SPDX-License-Identifier: Apache-2.0
"""A stored module that `module add` would refuse can be stopped; and what runs on a mirror's standby."""

import asyncio
from pathlib import Path

import pytest

from farmd.base.clock import boot_id
from farmd.base.errors import KernelError
from farmd.config.module.reader import parse_module
from farmd.daemon.modules.status import data_of
from farmd.host import systemd
from farmd.host.cgroups import ControlGroup
from farmd.modules import memory
from farmd.modules.machine import ModuleState, Readiness
from farmd.modules.outside import DaemonCalls
from farmd.modules.scripts import ScriptEnd, ScriptRunner
from farmd.modules.supervisor import ModuleSupervisor
from tests.support.modules.supervisor import Units, end, rest
from tests.unit.waiting import until

BROKEN = 'services = ["web"]\n[[check]]\nscript = "ask"\narguments = "d\'Arc"\naction = "{}"\n'
RUNNING = memory.ModuleMemory(boot=boot_id(), wanted=True, settled=True, services=("web",))


def supervisor_of(home, text):
    (home / "web" / "bin").mkdir(parents=True, exist_ok=True)
    quiet = lambda *_, **__: None  # noqa: E731
    outside = DaemonCalls(quiet, quiet, quiet, str, str, home / "api.sock")
    return ModuleSupervisor(parse_module(text, home / "web" / "module.toml"), home, outside)


def ask(supervisor):
    return next((one for one in data_of(supervisor, [])["checks"] if one["resource"] == "custom.ask"), {})


async def test_a_check_that_cannot_be_built_fails(tmp_path, monkeypatch):
    units = Units(monkeypatch)

    supervisor = supervisor_of(tmp_path, BROKEN.format("stop"))
    await supervisor.begin()
    await until(lambda: bool(supervisor.machine.failure))
    await end(supervisor)
    assert "no closing quotation" in supervisor.machine.failure
    assert units.running == set()


async def test_an_upgrade_does_not_stop_what_ran_without_that_check_and_a_person_can(tmp_path, monkeypatch):
    units = Units(monkeypatch, "web")
    memory.save(tmp_path, RUNNING)

    supervisor = supervisor_of(tmp_path, BROKEN.format("restart"))
    await supervisor.begin()
    await until(lambda: ask(supervisor).get("state") == "down" and bool(supervisor.serving))
    assert ("no closing quotation" in ask(supervisor)["text"], supervisor.state) == (True, "UP (Ready)")
    supervisor.command("stop")
    await end(supervisor)
    assert units.running == set()


async def test_a_module_that_farmd_cannot_take_up_is_stopped_all_the_same(tmp_path, monkeypatch):
    units = Units(monkeypatch, "web")
    memory.save(tmp_path, RUNNING)

    async def refuse(*_):
        raise KernelError("systemd", "it refuses the setting", "Correct it")

    monkeypatch.setattr(systemd, "override", refuse)

    supervisor = supervisor_of(tmp_path, 'services = ["web"]\n[settings.web]\nNice = "x"')
    with pytest.raises(KernelError):
        await supervisor.begin()
    supervisor.wait_reason = "it refuses the setting"
    supervisor.command("stop")
    assert supervisor.displayed_state[0] is not ModuleState.STOP
    await supervisor.begin()
    await end(supervisor)
    assert supervisor.displayed_state[0] is ModuleState.STOP
    assert units.running == set()


class Standby:
    """A mirror's secondary, whose scripts are only noted."""

    def __init__(self, home, monkeypatch, hangs=False):
        self.home, self.ran, self.killed = home, [], asyncio.Event()
        (home / "web" / "bin").mkdir(parents=True)
        for name in ("prestart", "start_second", "stop_second", "start_prim"):
            (home / "web" / "bin" / name).touch()
        monkeypatch.setattr(ControlGroup, "end", lambda _: self.killed.set())

        async def run(_, script, arguments, __):
            self.ran.append(" ".join([script, *arguments]))
            if hangs and script == "start_second":
                await self.killed.wait()
            return ScriptEnd(script, 0, 0.0, Path("log"))

        monkeypatch.setattr(ScriptRunner, "run", run)

    async def start_farmd(self):
        supervisor = supervisor_of(self.home, 'mode = "mirror"\ndirectories = ["/srv/web"]')
        second = ModuleState.SECOND, Readiness.READY
        supervisor.placement.displayed_state = lambda *own: second if own[0] is ModuleState.WAIT else own
        await supervisor.begin()
        await rest(supervisor)
        for _ in range(2):
            supervisor.set_others_can_run(can=True)
            await asyncio.sleep(0)
        return supervisor


@pytest.mark.parametrize("hangs", [False, True])
async def test_the_standby_runs_its_scripts_and_a_takeover_does_not_wait_for_the_start(tmp_path, monkeypatch, hangs):
    node = Standby(tmp_path, monkeypatch, hangs)

    supervisor = await node.start_farmd()
    supervisor.allow(True, at_once=False)
    await end(supervisor)
    assert node.killed.is_set() is hangs
    assert node.ran == [
        "prestart STOP WAIT start",
        "start_second WAIT SECOND start",
        "stop_second SECOND PRIM start",
        "stop_second force SECOND PRIM start",
        "start_prim WAIT PRIM start",
    ]


async def test_a_restart_of_farmd_leaves_the_standby_alone_and_a_stop_ends_it(tmp_path, monkeypatch):
    node = Standby(tmp_path, monkeypatch)

    await end(await node.start_farmd())
    node.ran.clear()
    supervisor = await node.start_farmd()
    assert (node.ran, supervisor.state) == ([], "STANDBY (Ready)")
    supervisor.command("stop")
    await end(supervisor)
    assert node.ran == ["stop_second SECOND STOP stop", "stop_second force SECOND STOP stop"]
