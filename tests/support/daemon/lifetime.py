# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/daemon/test_lifetime.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path

from farmd.cluster.engine.config_store import KeyedConfig
from farmd.control.revisions import folder
from tests.unit.alone import write_farm

PEERS = ("10.77.0.12", "10.77.0.13")

UNMIRRORED = 'services = ["db"]\n[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 5432\n'
MIRRORED = f'mode = "mirror"\nnodes = ["node2", "node3"]\ndirectories = ["/srv/db"]\n{UNMIRRORED}'


def with_mirror(home: Path) -> tuple[Path, Path]:
    """farm.toml and the folder of a mirror module. farmd has come up with them."""
    path, module = write_farm(home, peers=PEERS), home / "modules/db"
    module.mkdir(parents=True)
    (module / "module.toml").write_text(MIRRORED)
    folder.note_used(KeyedConfig.load(path).config)
    return path, module
