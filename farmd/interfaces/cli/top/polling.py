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
from farmd.control.operations.clock import in_thread
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.views.events import EventLine, latest
from farmd.model.answers import BusyClientData, EventData
from farmd.status.traffic.history import STEPS_S, ClusterHistory

GRAPH_POINTS = 60
_OTHERS_S = 1.0
_KEPT_EVENTS = 200
_SHOWN_EVENTS = 10


@dataclass(frozen=True, slots=True)
class BusyClient:
    """The traffic that one client address sends to a service, summed over all nodes."""

    address: str
    service: str
    nodes: Sequence[str]
    packets_per_second: float
    bytes_per_second: float
    connections_per_second: float
    waiting: int = 0


@dataclass(frozen=True)
class TopReading:
    """The result of one poll of the cluster: all data that one screen of `farmctl top` shows."""

    seen: Seen
    history: ClusterHistory = field(default_factory=ClusterHistory)
    gaps: Sequence[str] = ()
    """A sentence for each thing that could not be asked."""
    clients: Sequence[BusyClient] | None = None
    """The busiest clients; None if they were not requested."""

    @cached_property
    def events(self) -> list[EventLine]:
        """The latest events of all nodes, newest first."""
        return latest(self.seen, _SHOWN_EVENTS)

    def as_data(self) -> dict[str, Any]:
        """Return this reading as the data that `farmctl top --json` prints."""
        causes = [
            {"code": cause.code, "impact": cause.impact, "nodes": cause.nodes, "services": cause.services}
            | {key: cause.problem.get(key, "") for key in ("text", "next_step", "runbook")}
            for cause in self.seen.causes
        ]
        return {
            "farm": self.seen.status["farm"],
            "healthy": self.seen.health.is_healthy,
            "causes": causes,
            "services": [asdict(service) for service in self.seen.rows.values()],
            "events": [{"at": utc_text(event.at), "text": event.text, "by": event.by} for event in self.events],
            "clients": None if self.clients is None else [asdict(client) for client in self.clients],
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
        """Ask all nodes for status, new events and traffic history, and with `with_clients` for their busiest clients.

        Raises FarmError only if the node of the session's client does not answer.
        """
        local_status = self._client.status()
        replies = self._client.other_statuses(local_status.data, _OTHERS_S)
        others = {node: reply for node, reply in replies.items() if not isinstance(reply, str)}
        statuses = {local_status.node: local_status.data, **others}
        gaps = [why for why in replies.values() if isinstance(why, str)]
        samples: dict[str, list[BusyClientData]] = {}
        now_s = time.monotonic()
        if is_due := now_s - self._history_s >= STEPS_S[0] / 2:
            self._history_s = now_s

        def poll_node(node: str) -> None:
            """Fetch the new events of `node`, its traffic history when that is due, and its busiest
            clients if wanted.
            """
            client = self._client if node == local_status.node else Client(self._client.path, _OTHERS_S, node)
            measures = "traffic" in statuses[node]
            with suppress(FarmError):  # The next poll reports a node that does not answer.
                known_events = self._events.get(node, [])
                news = client.events(known_events[-1]["id"] if known_events else -_KEPT_EVENTS, _KEPT_EVENTS).data[
                    "events"
                ]
                self._events[node] = [*known_events, *news][-_KEPT_EVENTS:]
                if is_due and measures:
                    self._history.update(node, client.traffic_history(GRAPH_POINTS * STEPS_S[0]).data, now_s)
            if with_clients and measures:
                try:
                    samples[node] = client.busiest_clients().data["clients"]
                except FarmError as error:
                    gaps.append(f"the clients of {node} are missing: {error.cause}")

        # Not a pool: Python would wait for its threads when the person quits.
        for _, outcome in [in_thread(partial(poll_node, node)) for node in statuses]:
            outcome.result()
        seen = Seen(local_status.node, local_status.generated_at, local_status.data, others, dict(self._events))
        return TopReading(seen, self._history, sorted(gaps), _merge_busy_clients(samples) if with_clients else None)


def _merge_busy_clients(samples: Mapping[str, Iterable[BusyClientData]]) -> list[BusyClient]:
    """Sum the nodes' `samples` by client and service, and sort them: most waiting requests first, then most packets."""
    by_client: dict[tuple[str, str], dict[str, BusyClientData]] = {}
    for node, clients in samples.items():
        for sample in clients:
            by_client.setdefault((sample["address"], sample["service"]), {})[node] = sample
    merged = (
        BusyClient(
            address,
            service,
            sorted(parts),
            sum(part["packets_per_second"] for part in parts.values()),
            sum(part["bytes_per_second"] for part in parts.values()),
            sum(part["connections_per_second"] for part in parts.values()),
            sum(part.get("waiting", 0) for part in parts.values()),
        )
        for (address, service), parts in by_client.items()
    )
    return sorted(merged, key=lambda client: (-client.waiting, -client.packets_per_second, client.address))
