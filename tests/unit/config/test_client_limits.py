# SPDX-License-Identifier: Apache-2.0
"""Limits of a rule count for it alone, and those of a module for all its ports together."""

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm.reader import load
from farmd.config.module.writer import render_module
from farmd.model.refusals import ConnectionLimits, LimitedRules

FARM = """
farm = { name = "web" }
member = [{ name = "a", number = 0, addresses = ["192.0.2.1"] }]
vip = [{ address = "192.0.2.100" }]

[[rule]]
name = "mail"
vip = "192.0.2.100"
protocol = "tcp"
port = 25
client_limits = { connections = 5 }
"""
MODULE = """
services = ["nginx"]
vip = [{ address = "192.0.2.100" }]
rule = [{ port = 80 }, { port = 443 }, { port = 443, protocol = "udp" }]

[client_limits]
connections_per_second = "9"
exempt = [" 2001:DB8::1/32"]
dry_run = true
"""


def read(folder, farm=FARM, module=MODULE):
    (folder / "modules/shop").mkdir(parents=True, exist_ok=True)
    (folder / "modules/shop/module.toml").write_text(module)
    (folder / "farm.toml").write_text(farm)
    return load(folder / "farm.toml", host_name="a")


def test_limits_are_read_and_written_again(tmp_path):
    config = read(tmp_path)

    assert config.limited_rules == (
        LimitedRules("rule mail", (1,), ConnectionLimits(connections=5)),
        LimitedRules("shop", (2, 3), ConnectionLimits(0, 9, ("2001:db8::/32",), dry_run=True)),
    )
    assert read(tmp_path, module=render_module(config.modules[0])).limited_rules == config.limited_rules


@pytest.mark.parametrize(
    ("right", "wrong", "said"),
    [
        ("connections", "conections", 'Did you mean "connections"'),
        ("connections = 5", 'exempt = ["cdn.example"]', "no IP address or network"),
        ("{ connections = 5 }", "5", "not a table"),
        ('"tcp"', '"udp"', "count TCP connections"),
        ('"web"', '"web", delivery = "external"', "need the filter"),
    ],
)
def test_a_limit_that_would_not_act_is_named(tmp_path, right, wrong, said):
    with pytest.raises(ConfigError, match=said) as raised:
        read(tmp_path, FARM.replace(right, wrong))
    assert raised.value.problems[0].line == 11
