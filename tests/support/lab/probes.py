# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_probes.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from farmd.lab.farm import Farm


def sh(farm: Farm, node: str, script: str) -> None:
    done = farm.lab.exec(node, ["sh", "-ec", script])
    assert done.returncode == 0, done.stderr


def codes(farm: Farm, node: str) -> set[str]:
    return {one["code"] for one in farm.status(node)["problems"] if one["severity"] == "error"}


@contextmanager
def firewall(farm: Farm, nodes: list[str], rule: str, hook: str = "filter hook input priority 0") -> Iterator[None]:
    for node in nodes:
        sh(farm, node, f"nft 'table inet test {{ chain one {{ type {hook}; {rule}; }}; }}'")
    try:
        yield
    finally:
        for node in nodes:
            sh(farm, node, "nft delete table inet test")
