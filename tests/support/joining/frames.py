# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/joining/test_frames.py` shares with other tests."""

from __future__ import annotations

from ipaddress import IPv4Address

from farmd.joining import farm_text
from farmd.joining.farm_text import NewMember
from tests.unit.joining.ports import ports

HERE, THERE = IPv4Address("10.1.0.1"), IPv4Address("10.1.0.2")
TEXT = farm_text.first("web", NewMember("node1", 0, str(HERE)), IPv4Address("10.1.0.9"), ports("80"), None)
