# SPDX-License-Identifier: Apache-2.0
"""Modules as text: written, converted from SafeKit's syntax, packed, changed and put back."""

from __future__ import annotations

import contextlib
import io
import os
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.config.farm import reader
from farmd.config.module import store
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import FIRST, lost_in_toml, render_module, with_macro_services
from farmd.interfaces.cli.main import run
from tests.support.config.module_file import FARM, WEB, source
from tests.support.config.safekit import SHOP, read

PLACE = Path("/etc/farmd/modules/web/module.toml")
FULL = """
mode = "light"
services = ["db", "queue"]
boot = "on"
boot_delay = "1500ms"
when_all_fail = "refuse"
slow_start = "2m"
max_loop = 5
loop_interval = "36h"
script_timeout = "90s"
default_rules = false
failover = '''
full: if (custom.queue == down) then restart();
gone: if (tcp.?  == down) then stop();
'''
[environment]
"WITH SPACE" = "a \\"b\\" \\u00e9\\n"
[weights]
node1 = 3
[[vip]]
address = "192.0.2.100"
[[vip]]
address = "2001:db8::1"
[[rule]]
port = "8000-8099"
protocol = "udp"
affinity = "packet-id"
vip = "192.0.2.100"
[[rule]]
port = "any"
[[check]]
tcp = "192.0.2.100:80"
rise = 2
fall = 7
action = "none"
[[check]]
http = "https://192.0.2.100/health"
name = "page"
status = 204
text = "well"
slower_than = "250ms"
certificate = "14d"
interval = "1s"
[[check]]
process = "^queue"
arguments = "master"
at_least = 0
at_most = 9
[[check]]
script = "look"
when = "before"
timeout = "3s"
[[check]]
ping = "192.0.2.254"
when = "running"
[[check]]
address = "192.0.2.100"
[[check]]
interface = "eth0"
[[check]]
module = "db"
[[check]]
dns = "www.example.com@192.0.2.1"
"""


@pytest.mark.parametrize("text", [WEB, FULL, FIRST.format(name="web"), ""])
def test_a_rendered_module_means_the_same(text: str) -> None:
    module = parse_module(text, PLACE)
    again = parse_module(render_module(module), PLACE)

    assert replace(again, failover=again.failover.strip()) == replace(module, failover=module.failover.strip())


def test_a_package_of_safekit_becomes_a_short_module_toml() -> None:
    package = read(SHOP, VIP="192.0.2.100")
    module = parse_module(render_module(with_macro_services(package)), PLACE)

    assert (module.services, module.environment) == (("nginx",), {})
    assert (module.vips, module.rules, module.weights) == (package.vips, package.rules, package.weights)
    assert {check.resource for check in module.checks} == {
        "service.nginx",
        "tcp.web",
        "ping.gw",
        "custom.queue",
        "ip.192.0.2.100",
    }
    assert any("watch_queue is called once for each check" in one for one in lost_in_toml(package))


@pytest.fixture
def farm_toml(tmp_path: Path) -> Path:
    path = tmp_path / "farm.toml"
    path.write_text(FARM + '[node]\nname = "node1"\napi_socket = "none.sock"\n')
    store.add(path, source(tmp_path, "web", WEB))
    return path


@pytest.mark.parametrize("last", range(4))
def test_a_module_that_is_replaced_is_there_at_every_moment(
    farm_toml: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last: int
) -> None:
    """Power fails after `last` renames."""
    left, rename = last, os.rename

    class PowerCut(BaseException):
        pass

    def cut(one: Path, other: Path) -> None:
        nonlocal left
        if left == 0:
            raise PowerCut
        left -= 1
        rename(one, other)

    monkeypatch.setattr(os, "rename", cut)
    with contextlib.suppress(PowerCut):
        store.add(farm_toml, source(tmp_path / "new", "web", WEB.replace("443", "8443")))

    assert (farm_toml.with_name("modules") / "web" / "module.toml").is_file()


def test_an_edit_that_is_valid_counts_and_can_be_undone(
    farm_toml: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """farmd does not run here: the files are changed all the same, and farmctl says so."""
    editor = tmp_path / "editor"
    editor.write_text("#!/bin/sh\nsed -i s/443/8443/g $1\n")
    editor.chmod(0o755)
    monkeypatch.setenv("EDITOR", str(editor))
    monkeypatch.delenv("VISUAL", raising=False)
    where = ["--config", str(farm_toml), "--socket", str(tmp_path / "none.sock")]

    assert run(["module", "edit", "web", *where]) == 6
    assert [rule.port for rule in reader.load(farm_toml).rules] == [8443]


def test_an_edit_that_is_wrong_changes_nothing(
    farm_toml: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("EDITOR", "sed -i s/port/prt/")
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    monkeypatch.delenv("VISUAL", raising=False)

    run(["module", "edit", "web", "--config", str(farm_toml)])

    said = capsys.readouterr().err
    assert 'Did you mean "port"?' in said
    assert "| prt =" in said, "the line as it was edited"
    assert str(farm_toml.parent / "modules" / "web") in said
    assert [rule.port for rule in reader.load(farm_toml).rules] == [443]


def test_a_new_module_is_valid_and_a_packed_one_can_be_added_elsewhere(
    farm_toml: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    assert run(["module", "new", "shop"]) == 0
    assert run(["module", "check", "shop"]) == 0
    assert run(["module", "package", "web", "--config", str(farm_toml)]) == 0
    assert store.add(farm_toml, tmp_path / "web.safe") == "web"
    assert reader.load(farm_toml).modules[0].services == ("nginx",)


@pytest.mark.parametrize(("typed", "code"), [("true", 0), ("echo '# mine' >>$0", 8)])
def test_an_edit_takes_nothing_back_that_came_while_the_editor_was_open(
    farm_toml: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed: str, code: int
) -> None:
    theirs = farm_toml.with_name("modules") / "web" / "module.toml"
    monkeypatch.setenv("VISUAL", f'sh -c "sed -i s/443/8443/g {theirs}; {typed}"')
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    assert run(["module", "edit", "web", "--config", str(farm_toml), "--socket", str(tmp_path / "none")]) == code
    assert [rule.port for rule in reader.load(farm_toml).rules] == [8443]
