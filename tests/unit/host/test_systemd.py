# SPDX-License-Identifier: Apache-2.0
"""Settings that a module gives its units: what stands in the drop-in, and when systemd has to read it again."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path
from unittest.mock import AsyncMock, call

import pytest

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.system import UNIT_FAILED
from farmd.base.privacy import private
from farmd.base.programs import CommandEnd
from farmd.host import command, systemd
from tests.raising import raises_kind


@pytest.fixture
def systemctl(monkeypatch):
    systemctl = AsyncMock(return_value="")
    monkeypatch.setattr(systemd, "_systemctl", systemctl)
    return systemctl


async def test_settings_replace_what_the_unit_says(systemctl, tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "_RUNTIME", tmp_path)
    settings = {"Type": "notify", "ExecStart": "/bin/db", "ExecStop": ""}

    await systemd.override("db@1", settings)
    await systemd.override("db@1.service", settings)

    # A second ExecStart would be added to the first one, and refused.
    text = "[Service]\nType=notify\nExecStart=\nExecStart=/bin/db\nExecStop=\n"
    assert (tmp_path / "db@1.service.d" / "farmd.conf").read_text() == text
    assert systemctl.await_args_list == [call("daemon-reload")]

    await systemd.override("db@1", {}, "farm-mirror@db.service")
    assert "[Unit]\nAfter=farm-mirror@db.service\n" in (tmp_path / "db@1.service.d" / "farmd.conf").read_text()

    systemctl.reset_mock()
    for _ in range(2):
        await systemd.end_override("db@1")
    assert (list(tmp_path.glob("*/*")), systemctl.await_args_list) == ([], [call("daemon-reload")])


async def test_the_programs_of_a_unit_are_found_also_behind_a_shell(systemctl, tmp_path):
    for version in ("14", "15"):
        (tmp_path / version).mkdir()
        (tmp_path / version / "db").touch(mode=0o755)
    systemctl.return_value = (
        f"{{ path=/bin/sh ; argv[]=/bin/sh -c v=${{i%/*}}; exec {tmp_path}/$$v/db -D /etc/db/%I ; ignore_errors=no }}"
    )

    found = await systemd.programs("db")
    assert found == ["/bin/sh", f"{tmp_path}/14/db", f"{tmp_path}/15/db"]


async def test_a_unit_has_as_long_to_start_as_it_says_itself(systemctl):
    await systemd.start("db")

    # A database that was cut off may recover for hours; a limit of ours would begin that again and again.
    assert [one.kwargs["timeout_s"] for one in systemctl.await_args_list] == [None]


@pytest.mark.parametrize(
    ("why", "end"),
    [
        ('nginx: [emerg] unknown directive "wrong"', "nginx: configuration file test failed"),
        ('LOG:  unrecognized configuration parameter "wrong"', "FATAL:  configuration file contains errors"),
    ],
)
async def test_a_unit_that_does_not_start_says_why_itself(monkeypatch: pytest.MonkeyPatch, why: str, end: str) -> None:
    async def run(*_: object) -> CommandEnd:
        return CommandEnd(0, f"starting\n{why}\n{end}", "")

    async def systemctl(verb: str, *_: str, **__: object) -> str:
        if verb == "start":
            raise KernelError("systemctl", "exit status 1", "")
        return "ActiveState=failed\nInvocationID=abc"

    monkeypatch.setattr(command, "run", run)
    monkeypatch.setattr(systemd, "_systemctl", systemctl)
    with raises_kind(UNIT_FAILED, unit="nginx", cause=private(why)):
        await systemd.start("nginx")


def test_the_end_of_a_virtual_machine_that_has_died_is_not_waited_for(tmp_path: Path) -> None:
    """Nobody reads its monitor any more. Its server could not take it back before systemd's patience was over."""
    unit = (Path(__file__).parents[3] / "farmd/control/install/units/farm-vm@.service").read_text()
    unit = unit.replace("\\\n", " ").replace("$$", "$")  # As systemd reads it.
    stop = re.findall("(?m)^ExecStop=(.*)", unit.replace("/run/farm-vm-%i", str(tmp_path)))
    os.mkfifo(tmp_path / "monitor.in")
    with subprocess.Popen(["true"]) as died:
        died.wait()
    assert subprocess.run(shlex.split(*stop), env={"MAINPID": str(died.pid)}, timeout=5, check=False).returncode == 0


def test_systemd_gets_no_argument_that_it_would_expand_and_no_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/servers/test_transient_units.py asks real ones."""
    monkeypatch.setattr(systemd, "present", lambda: True)
    argv = ["/var/lib/farmd/script", "${program%% *}", ";"]
    for line in (systemd.unconfined(argv, "a test", Path("/"), ()), systemd.detached(argv, "a test", "unit")):
        program, *arguments = line[line.index("--") + 1 :]
        assert program == "/usr/bin/env"
        assert not set("$%;") & set("".join(arguments))
        assert "--pipe" not in line
