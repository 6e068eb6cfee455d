# SPDX-License-Identifier: Apache-2.0
"""`bgp = true` in farm.toml."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm.config_id import config_id
from farmd.config.farm.schema import FarmFile
from farmd.config.farm.validation import validation_errors
from farmd.config.schema_errors import read_shape
from tests.unit.farms import parse

PATH = Path("/etc/farmd/farm.toml")
TEXT = """[farm]
name = "web"
bgp = true
delivery = "{}"
[[member]]
name = "node1"
number = 0
addresses = ["192.0.2.11"]
[[vip]]
address = "198.51.100.1"
"""


@pytest.mark.parametrize("delivery", ["flood", "multicast"])
def test_bgp_needs_a_delivery_that_takes_packets_at_one_node(delivery) -> None:
    with pytest.raises(ConfigError) as refused:
        parse(TEXT.format(delivery))
    assert [problem.line for problem in refused.value.problems] == [3]


def test_with_bgp_every_vip_is_on_the_host() -> None:
    assert parse(TEXT.format("external")).host_vips
    with pytest.raises(ConfigError) as refused:
        parse(TEXT.format("external") + "on_host = false\n")
    assert [problem.line for problem in refused.value.problems] == [11]


def test_directed_nodes_need_not_begin_with_bgp_at_one_moment() -> None:
    text, key = TEXT.format("directed"), bytes(16)
    assert config_id(parse(text), key) == config_id(parse(text.replace("bgp = true", "")), key)


@pytest.mark.parametrize(("delivery", "places"), [("directed", []), ("external", [("rule", 1, "vip")])])
def test_only_the_filter_can_bring_one_vip_to_two_owners(delivery, places) -> None:
    text = TEXT.format(delivery) + "".join(
        f'[[group]]\nname = "{name}"\n[[rule]]\nname = "{name}"\ngroup = "{name}"\nvip = "198.51.100.1"\n'
        f'protocol = "tcp"\nport = {port}\n'
        for name, port in (("db", 5432), ("cache", 6379))
    )
    found = validation_errors(read_shape(FarmFile, text, PATH), "node1", ["db", "cache"])
    assert [one.path for one in found] == places
