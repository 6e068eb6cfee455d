# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/servers/test_firewall.py` shares with other tests."""

from __future__ import annotations

from farmd.lab.lab import Lab


def sh(lab: Lab, node: str, script: str) -> str:
    done = lab.server(node).run(["sh", "-ec", f"exec 2>&1 </dev/null; {script}"], timeout=600)
    assert done.returncode == 0, done.stdout
    return done.stdout
