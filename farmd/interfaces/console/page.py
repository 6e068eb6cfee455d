# SPDX-License-Identifier: Apache-2.0
"""The address of a requested page, and the template with its values that the page's builder returns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.views.board import Statement
from farmd.interfaces.console.visit import ClusterPoller, Visit

_OTHERS_S = 2.0
"""How long to wait for other nodes' answers."""


@dataclass(frozen=True, slots=True)
class Page:
    """A template with its values."""

    template: str
    title: str
    seen: Seen
    here: str = "overview"
    """Which tab it belongs to."""
    values: Mapping[str, Any] = field(default_factory=dict)
    answers: Sequence[Statement] = ()


@dataclass(frozen=True, slots=True)
class PageAddress:
    """The parameters in the path and the query of a requested page."""

    path: Mapping[str, str]
    query: Mapping[str, str]


MakePage = Callable[[ClusterPoller, Visit, PageAddress], Awaitable[Page]]


async def get_from_all(seen: Seen, visit: Visit, what: str) -> dict[str, Any]:
    """Fetch `/v1/WHAT` from every node that answers, and return the data by node name, the console's own node first.

    Raises FarmError if that node fails.
    """
    local_data = (await visit.get(f"/v1/{what}")).data
    return {seen.asked: local_data} | await visit.get_of_nodes(seen, seen.others, what, _OTHERS_S)
