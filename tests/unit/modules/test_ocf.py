# SPDX-License-Identifier: Apache-2.0
"""A module runs real agents: Dummy and symlink of resource-agents, and one of its own."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from farmd.base.privacy import private, unmarked
from farmd.config.module.reader import parse_module
from farmd.config.module.values import OcfAgent, OtherModule
from farmd.host import systemd
from farmd.host.cgroups import ControlGroup
from farmd.modules import memory
from farmd.modules.outside import DaemonCalls
from farmd.modules.supervisor import ModuleSupervisor
from tests.support.host.cgroups import remove_group
from tests.unit.waiting import until

pytestmark = pytest.mark.root

AGENT = """#!/bin/sh
if [ "$1" = meta-data ]; then
    echo '<resource-agent><actions><action name="start" timeout="33s"/>
        <action name="monitor" timeout="22s" interval="44s"/></actions></resource-agent>'
    exit
fi
[ "$1" = monitor ] || echo "$1 $OCF_RESOURCE_INSTANCE $OCF_RESKEY_word" >>"$HA_RSCTMP/calls"
env >"$HA_RSCTMP/environment-$1"
eval "$(printenv "OCF_RESKEY_on_$1")"
"""


class Bench:
    """One node's module `shop`, over several lives of farmd."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.run, self.events = folder, folder / "run", []
        (folder / "shop/bin").mkdir(parents=True)
        (folder / "shop/bin/own").write_text(AGENT)
        (folder / "shop/bin/own").chmod(0o755)

    @asynccontextmanager
    async def farmd(self, *agents: str):
        text = f'environment.HA_RSCTMP = "{self.run}"\n' + "".join(f"[[ocf]]\n{one}\n" for one in agents)
        outside = DaemonCalls(self._emit, lambda *_: None, lambda *_, **__: None, OtherModule, str, Path(), "node7")
        supervisor = ModuleSupervisor(parse_module(text, self.folder / "shop/module.toml"), self.folder, outside)
        await supervisor.begin()
        try:
            yield supervisor
        finally:
            supervisor.end()

    def _emit(self, kind, text, cause="", more=None) -> None:
        self.events.append((kind, text))

    def told(self, kind: str) -> list[str]:
        return [text for one, text in self.events if one == kind]

    def calls(self) -> list[str]:
        return [line.strip() for line in (self.run / "calls").read_text().splitlines()]


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "present", lambda: False)
    yield Bench(tmp_path)
    name = f"shop-{memory.load(tmp_path).group}"
    for group in map(ControlGroup, (name, f"{name}-checks/ocf", f"{name}-checks")):
        asyncio.run(group.kill())
        remove_group(group)


async def stop(supervisor: ModuleSupervisor) -> None:
    supervisor.command("stop")
    await until(lambda: not supervisor.machine.runs and supervisor.machine.busy is None)


def own(name: str, parameters: str = "", more: str = "") -> str:
    return f'agent = "bin/own"\nname = "{name}"\nparameters = {{ {parameters} }}\n{more}'


async def test_debians_agents_are_started_watched_restarted_and_stopped(bench: Bench) -> None:
    link, state = bench.folder / "link", bench.run / "Dummy-shop-Dummy.state"

    symlink = f'agent = "symlink"\nparameters = {{ link = "{link}", target = "{state}" }}'
    async with bench.farmd('agent = "Dummy"\ninterval = "100ms"', symlink) as supervisor:
        await until(lambda: supervisor.serving)
        assert link.is_symlink()
        state.unlink()
        await until(lambda: bench.told("module.restart") and supervisor.serving)
        assert bench.told("module.restart")[0].endswith(
            f"status 7 (not running): {private('No process state file found')}"
        )
        assert state.exists()
        await stop(supervisor)
    assert not link.is_symlink()
    assert not state.exists()


async def test_agents_keep_their_order_and_are_stopped_as_they_were_started(bench: Bench) -> None:
    for word, more in (("old", ""), ("old", 'interval = "1m"'), ("new", "")):
        async with bench.farmd(own("a"), own("b", f'word = "{word}"', more)) as supervisor:
            await until(lambda: supervisor.serving)
            will = supervisor.emergency_stop_script()
    await asyncio.to_thread(subprocess.run, ["sh", "-c", will], check=True)
    once = ["start shop-a", "start shop-b {0}", "stop shop-b {0}", "stop shop-a"]
    assert bench.calls() == [line.format(word) for word in ("old", "new") for line in once]
    start, monitor = ((bench.run / f"environment-{one}").read_text().splitlines() for one in ("start", "monitor"))
    meta = "OCF_RESKEY_CRM_meta_"
    assert {f"{meta}timeout=33000", f"{meta}interval=0", f"{meta}on_node=node7", "OCF_ROOT=/usr/lib/ocf"} <= {*start}
    assert {f"{meta}timeout=22000", f"{meta}interval=44000", "OCF_RESOURCE_TYPE=own"} <= {*monitor}


@pytest.mark.parametrize(
    ("on_start", "more", "words"),
    [
        ("echo ocf-exit-reason:no disk >&2; echo bye; exit 6", "", "status 6 (not configured): no disk"),
        ("sleep 600", 'start_timeout = "200ms"', "status 198 (timed out)"),
        ("true", 'secret_files.key = "/nonexistent"', "/nonexistent cannot be read: No such file or directory"),
    ],
)
async def test_a_failed_start_ends_the_row_and_says_why(bench: Bench, on_start: str, more: str, words: str) -> None:
    async with bench.farmd(own("a", f'on_start = "{on_start}"', more), own("b")) as supervisor:
        await until(lambda: bench.told("module.stopstart"))
        await stop(supervisor)
    assert unmarked(bench.told("module.stopstart")[0]).endswith(words)
    assert "start shop-b" not in bench.calls()


async def test_a_daemon_outlives_its_start_and_is_killed_if_its_stop_fails(bench: Bench) -> None:
    parameters = 'on_start = "sleep 600 &", on_monitor = "exit 190", on_stop = "exit 1"'
    async with bench.farmd(own("a"), own("b", parameters)) as supervisor:
        await until(lambda: supervisor.serving)
        assert len(supervisor.scripts.group.processes()) == 1
        await stop(supervisor)
        assert supervisor.scripts.group.processes() == []
    assert bench.calls()[2:] == ["stop shop-b", "stop shop-a", "stop shop-b"]


async def test_only_the_agent_sees_a_secret(bench: Bench) -> None:
    (file := bench.folder / "password").write_bytes(b"\xef\xbb\xbfhun$ter '2\r\n")
    say = 'echo \\"it is $OCF_RESKEY_word\\"'
    parameters = f'on_start = "{say}; cat /proc/[0-9]*/cmdline >$HA_RSCTMP/argv", on_monitor = "{say}; exit 1"'

    async with bench.farmd(own("a", parameters, f'action = "stop"\nsecret_files.word = "{file}"')) as supervisor:
        await until(lambda: bench.told("module.stopped") and supervisor.machine.busy is None)
        logs = "".join(log.read_text() for log in supervisor.scripts.logs.iterdir())
    assert bench.calls()[0] == "start shop-a hun$ter '2"
    assert "it is ***" in logs
    assert bench.told("module.stopped")[0].endswith(private("it is ***"))
    seen = [logs, str(bench.events), (bench.folder / "state.json").read_text(), str((bench.run / "argv").read_bytes())]
    assert not any("hun$ter" in one for one in seen)


STAND_IN_FOR_A_CLOUD = """#!/bin/sh
[ "$1" = meta-data ] && exec echo "<resource-agent><parameters><parameter name='monapi'/>
    <parameter name='awscli'><content default='sh $0.tool'/></parameter></parameters></resource-agent>"
$OCF_RESKEY_awscli "a b" "$OCF_RESKEY_monapi" | grep -qx here || exit 7
"""


@pytest.mark.parametrize(
    ("tool", "status", "said"),
    [
        ('[ "$1,$2" = "a b,true" ] && echo here', 0, ""),
        ("echo there; echo a warning >&2", 7, ""),
        ("printf '\\nno\\ncredentials\\n' >&2; exit 253", 1, "no credentials"),
    ],
)
async def test_a_probe_fails_if_the_agent_hides_the_failure_of_its_tool(bench, tool, status, said):
    async with bench.farmd() as supervisor:
        (bench.folder / "shop/bin/own").write_text(STAND_IN_FOR_A_CLOUD)
        (bench.folder / "shop/bin/own.tool").write_text(tool)
        end = await supervisor.agent_calls.ask(OcfAgent("bin/own", "ip", routes_vip=True), "monitor", is_probe=True)
    assert (end.status, end.exit_reason) == (status, said)
