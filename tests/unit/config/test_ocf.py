# SPDX-License-Identifier: Apache-2.0
"""`[[ocf]]` in a module's file, and what the agents' meta-data say about it. Only local agents are run."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm.schema import FarmFile, FarmTable
from farmd.config.module.folder import Merge
from farmd.config.module.ocf import parse_meta_data
from farmd.config.module.reader import parse_module
from farmd.config.module.review import review
from farmd.config.module.values import CheckPhase, OcfAgent
from farmd.config.module.writer import render_module
from tests.support.config.ocf import (
    hetzner_template,
)

FULL = """\
mode = "light"
floating = true
[[vip]]
address = "192.0.2.100"
[[ocf]]
agent = "heartbeat:Dummy"
name = "marker"
parameters = { fake = 7, trace_ra = false }
secret_files = { state = "/etc/shop/state" }
start_timeout = "2m"
stop_timeout = 30
monitor_timeout = "5s"
interval = "500ms"
action = "stopstart"
fall = 2
[[ocf]]
agent = "farmd:hetzner-floating-ip"
routes_vip = true
parameters = { ip = "192.0.2.100", endpoint = "http://127.0.0.1:9/v1" }
[[check]]
tcp = "127.0.0.1:80"
"""
LINK = '[[ocf]]\nagent = "heartbeat:symlink"\n'


def reviewed(folder: Path, text: str) -> list[str]:
    (folder / "module.toml").write_text(text)
    warnings = []
    review(folder, warnings.append)
    return [one.kind.code for one in warnings]


def test_agents_are_read_and_written_again(tmp_path: Path) -> None:
    module = parse_module(FULL, tmp_path / "module.toml")
    assert module.agents[0].parameters == {"fake": "7", "trace_ra": "false"}
    assert [(one.resource, one.phase) for one in module.checks] == [
        ("ocf.marker", CheckPhase.RUNNING),
        ("tcp.127.0.0.1-80", CheckPhase.RUNNING),
    ]
    assert parse_module(render_module(module), module.file) == module
    assert reviewed(tmp_path, FULL) == []


@pytest.mark.parametrize("spelling", ["Dummy", "ocf:heartbeat:Dummy", "ocf::heartbeat:Dummy", " heartbeat:Dummy"])
def test_an_agent_may_be_named_as_under_pacemaker(spelling: str) -> None:
    assert parse_module(f'[[ocf]]\nagent = "{spelling}"', Path("m/module.toml")).agents[0].agent == "heartbeat:Dummy"


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        (LINK + '[ocf.parameters]\nlink = "/a"\ntraget = "/b"', 5, 'Did you mean "target"'),
        (LINK + 'parameters = { link = "/a" }', 3, 'needs the parameter "target"'),
        (LINK + 'parameters = { link = "/a", target = "/b", colour = 1 }', 3, "link, target and backup_suffix"),
        ('[[ocf]]\nagent = "heartbeat:symlnk"', 2, 'Did you mean "symlink"'),
        ('[[ocf]]\nagent = "bin/mine"', 2, "no agent bin/mine"),
        ('[[ocf]]\nagent = "bin/../../sh"', 2, "not the name of an OCF agent"),
        ('[[ocf]]\nagent = "acme:db"\nparameters.db_password = "hunter2"', 3, "secret_files"),
        (LINK + 'secret_files = { link = "hunter2" }', 3, "not an absolute path"),
        (LINK + 'parameters = { "a=b" = "c" }', 3, "cannot be a parameter"),
        (LINK + "parameters = { link = [1] }", 3, "is not a string"),
        (LINK + LINK, 3, "two agents are named symlink"),
        (LINK + "routes_vip = true", 3, 'mode = "light"'),
        ('mode = "light"\n' + LINK + "routes_vip = true", 4, "serves no VIP"),
        (FULL.replace("routes_vip = true", "routes_vip = true\nfall = 3"), 19, "means nothing"),
    ],
)
def test_an_error_has_its_place_and_next_step(tmp_path: Path, text: str, line: int, words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        reviewed(tmp_path, text)
    problem = caught.value.problems[-1]
    assert problem.line == line
    assert words in f"{problem.cause} {problem.next_step}"
    assert "hunter2" not in str(caught.value)
    assert len(caught.value.problems) == 1 + ("acme" in text)


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("exit 3", "ocf-no-meta-data"),
        ("echo '<resource-agent><a></resource-agent>'", "ocf-no-meta-data"),
        ("echo '<resource-agent></resource-agent>' # crm_node", "ocf-needs-pacemaker"),
        (
            """echo '<resource-agent><actions><action name="promote"/></actions></resource-agent>'""",
            "ocf-needs-pacemaker",
        ),
    ],
)
def test_an_agent_that_may_not_work_gets_a_warning(tmp_path: Path, script: str, code: str) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/mine").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "bin/mine").chmod(0o755)
    assert reviewed(tmp_path, '[[ocf]]\nagent = "bin/mine"') == [code]


def test_times_come_from_the_module_then_from_the_lightest_monitor() -> None:
    meta = parse_meta_data(b"""a warning\n<?xml version="1.0"?><resource-agent><actions>
        <action name="monitor" depth="10" timeout="99s" interval="1h"/>
        <action name="monitor" role="Promoted" timeout="98s" interval="9s"/>
        <action name="monitor" timeout="30" interval="1m"/>
        <action name="start" timeout="2min"/><action name="stop" timeout="soon"/>
        </actions></resource-agent>""")
    usual, own = OcfAgent("a:b", "b"), OcfAgent("a:b", "b", start_timeout_s=7, interval_s=3)
    assert [meta.timeout_s(usual, action) for action in ("start", "stop", "monitor")] == [120, 20, 30]
    assert (meta.monitor_every_s(usual), meta.monitor_every_s(own), meta.timeout_s(own, "start")) == (60, 3, 7)


def test_a_vip_that_an_agent_routes_is_on_the_host(tmp_path: Path) -> None:
    text = FULL.replace("floating = true", "") + "[[rule]]\nport = 80"
    farm = FarmFile.model_construct(farm=FarmTable(name="any", delivery="external"), member=[])
    assert [vip.on_host for vip in Merge(farm, [parse_module(text, tmp_path / "module.toml")]).file.vip] == [True]


def test_the_template_for_hetzner_passes_the_review(tmp_path: Path) -> None:
    text = hetzner_template("192.0.2.100", 443, "http://127.0.0.1:9/v1")
    assert reviewed(tmp_path, text) == []
    module = parse_module(text, tmp_path / "module.toml")
    assert (ip_address(module.routing_agents[0].parameters["ip"]),) == module.vips
