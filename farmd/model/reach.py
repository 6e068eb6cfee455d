# SPDX-License-Identifier: Apache-2.0
"""Who may connect to a module, as the API says it."""

from __future__ import annotations

from typing import TypedDict


class ReachData(TypedDict):
    """Who may connect to `ports` of a module, such as `5432/tcp`. A firewall may keep more clients out."""

    module: str
    ports: list[str]
    private: bool
    """Only the nodes and the networks `allow_from`; else everybody."""
    allow_from: list[str]


def clients_text(reach: ReachData) -> str:
    """Return who may connect, for people."""
    if not reach["private"]:
        return "everybody"
    return f"the nodes and {', '.join(reach['allow_from'])}" if reach["allow_from"] else "only the nodes"
