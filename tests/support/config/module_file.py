# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/config/test_module_file.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path

WEB = """
services = ["nginx"]

[[vip]]
address = "192.0.2.100"

[[rule]]
port = 443

[[check]]
http = "https://192.0.2.100/health"
"""

FARM = """
[farm]
name = "f"
[[member]]
name = "node1"
number = 0
addresses = ["192.0.2.11"]
[[member]]
name = "node2"
number = 1
addresses = ["192.0.2.12"]
weight = 50
"""


def source(tmp_path: Path, name: str, text: str) -> Path:
    folder = tmp_path / "sources" / name
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "module.toml").write_text(text)
    return folder
