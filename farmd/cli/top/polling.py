# SPDX-License-Identifier: Apache-2.0
"""Asks all nodes for what `farmctl top` shows."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cached_property, partial
from math import inf
from typing import Any

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.console.seen import Seen
from farmd.console.views.events import EventLine, latest
from farmd.model.answers import BusyClientData, EventData
from farmd.operations.progress import in_thread
from farmd.traffic.history import STEPS_S, ClusterHistory

GRAPH_POINTS = 60
_OTHERS_S = 1.0
_KEPT_EVENTS = 200
_SHOWN_EVENTS = 10


@dataclass(frozen=True, slots=True)
class BusyClient:
    """What one address sends to a service, on all nodes together."""

    address: str
    service: str
    nodes: Sequence[str]
    packets_per_second: float
    bytes_per_second: float
    connections_per_second: float
    waiting: int = 0


@dataclass(frozen=True)
class TopReading:
    """All that one screen shows."""

    seen: Seen
    history: ClusterHistory = field(default_factory=ClusterHistory)
    gaps: Sequence[str] = ()
    """A sentence for each thing that could not be asked."""
    clients: Sequence[BusyClient] | None = None
    """None if nobody has asked for them."""

    @cached_property
    def events(self) -> list[EventLine]:
        """The latest events of all nodes, newest first."""
        return latest(self.seen, _SHOWN_EVENTS)

    def as_data(self) -> dict[str, Any]:
        """Return it for --json."""
        causes = [
            {"code": one.code, "impact": one.impact, "nodes": one.nodes, "services": one.services}
            | {key: one.problem.get(key, "") for key in ("text", "next_step", "runbook")}
            for one in self.seen.causes
        ]
        return {
            "farm": self.seen.status["farm"],
            "healthy": self.seen.health.is_healthy,
            "causes": causes,
            "services": [asdict(one) for one in self.seen.rows.values()],
            "events": [{"at": utc_text(one.at), "text": one.text, "by": one.by} for one in self.events],
            "clients": None if self.clients is None else [asdict(one) for one in self.clients],
            "gaps": self.gaps,
        }


class TopPoller:
    """Remembers events and graphs between polls, so that each poll asks only for what is new."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._history = ClusterHistory()
        self._history_s = -inf
        self._events: dict[str, list[EventData]] = {}

    def poll(self, *, with_clients: bool) -> TopReading:
        """Raises FarmError only if the first node does not answer."""
        here = self._client.status()
        said = self._client.other_statuses(here.data, _OTHERS_S)
        others = {node: one for node, one in said.items() if not isinstance(one, str)}
        statuses = {here.node: here.data, **others}
        gaps = [why for why in said.values() if isinstance(why, str)]
        samples: dict[str, list[BusyClientData]] = {}
        now_s = time.monotonic()
        if is_due := now_s - self._history_s >= STEPS_S[0] / 2:
            self._history_s = now_s

        def ask(node: str) -> None:
            client = self._client if node == here.node else Client(self._client.path, _OTHERS_S, node)
            measures = "traffic" in statuses[node]
            with suppress(FarmError):  # The next poll says so.
                known = self._events.get(node, [])
                news = client.events(known[-1]["id"] if known else -_KEPT_EVENTS, _KEPT_EVENTS).data["events"]
                self._events[node] = [*known, *news][-_KEPT_EVENTS:]
                if is_due and measures:
                    self._history.note(node, client.traffic_history(GRAPH_POINTS * STEPS_S[0]).data, now_s)
            if with_clients and measures:
                try:
                    samples[node] = client.busiest_clients().data["clients"]
                except FarmError as error:
                    gaps.append(f"the clients of {node} are missing: {error.cause}")

        # Not a pool: Python would wait for its threads when the person quits.
        for _, outcome in [in_thread(partial(ask, node)) for node in statuses]:
            outcome.result()
        seen = Seen(here.node, here.generated_at, here.data, others, dict(self._events))
        return TopReading(seen, self._history, sorted(gaps), _busiest(samples) if with_clients else None)


def _busiest(samples: Mapping[str, Iterable[BusyClientData]]) -> list[BusyClient]:
    by_client: dict[tuple[str, str], dict[str, BusyClientData]] = {}
    for node, clients in samples.items():
        for one in clients:
            by_client.setdefault((one["address"], one["service"]), {})[node] = one
    found = (
        BusyClient(
            address,
            service,
            sorted(parts),
            sum(one["packets_per_second"] for one in parts.values()),
            sum(one["bytes_per_second"] for one in parts.values()),
            sum(one["connections_per_second"] for one in parts.values()),
            sum(part.get("waiting", 0) for part in parts.values()),
        )
        for (address, service), parts in by_client.items()
    )
    return sorted(found, key=lambda client: (-client.waiting, -client.packets_per_second, client.address))
