# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/host/test_setup.py` shares with other tests."""

from __future__ import annotations

FARM = """
[farm]
name = "web"
[node]
interfaces = ["eth0"]
engine_socket = "run/engine.sock"
[[member]]
name = "node1"
number = 0
addresses = ["10.1.0.1"]
[[vip]]
address = "10.1.0.100"
[[vip]]
address = "fd01::100"
"""
