# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/servers/test_distribution_upgrade.py` shares with other tests."""

from __future__ import annotations

SOURCES = "/etc/apt/sources.list.d"
APT = ["env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qy", "--no-install-recommends", "-oDpkg::Use-Pty=0"]
