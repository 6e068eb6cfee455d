# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/control/joining/test_frames.py` shares with other tests."""

from __future__ import annotations

from ipaddress import IPv4Address

from farmd.control.joining import farm_text
from farmd.control.joining.farm_text import NewMember
from tests.unit.control.joining.ports import ports

HERE, THERE = IPv4Address("10.1.0.1"), IPv4Address("10.1.0.2")
TEXT = farm_text.first("web", NewMember("node1", 0, str(HERE)), IPv4Address("10.1.0.9"), ports("80"), None)
