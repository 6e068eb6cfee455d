# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/config/test_farm_file_problems.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm import reader

GOOD = """\
[farm]
name = "web"
[node]
[[member]]
name = "node1"
number = 0
addresses = ["10.77.0.11"]
[[member]]
name = "node2"
number = 1
addresses = ["10.77.0.12"]
[[vip]]
address = "10.77.0.100"
[[group]]
name = "heavy"
weights = { node1 = 50 }
[[rule]]
name = "web"
vip = "10.77.0.100"
protocol = "tcp"
port = 80
[[rule]]
name = "dns"
vip = "10.77.0.100"
protocol = "udp"
port = 53
"""


def problems(text: str, host: str = "node1") -> list[str]:
    """The problems of `text`, without the file's name."""
    with pytest.raises(ConfigError) as caught:
        reader.parse(text, Path("farm.toml"), host_name=host)
    return [str(problem).removeprefix("farm.toml:") for problem in caught.value.problems]
