# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/config/test_module_pair.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path

from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.module.reader import parse_module

FARM = '[farm]\nname = "web"\n' + "".join(
    f'[[member]]\nname = "node{n}"\nnumber = {n}\naddresses = ["192.0.2.{n}"]\n' for n in (1, 2, 3)
)
PAIR = 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\n'


def farm(*modules: str, me: str = "node1") -> FarmConfig:
    """A farm of three nodes with these modules, which are called db1, db2, ..."""
    found = [parse_module(text, Path(f"/m/db{n}/module.toml")) for n, text in enumerate(modules, start=1)]
    return reader.parse(FARM, Path("/etc/farmd/farm.toml"), host_name=me, modules=found)
