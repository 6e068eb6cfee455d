# SPDX-License-Identifier: Apache-2.0
"""Queries the cluster in a lab through its nodes' APIs, and waits for it to reach a state."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from datetime import datetime
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.lab import LAB_TIMED_OUT, NO_EVENT_YET
from farmd.lab.lab import Lab
from farmd.model.answers import EventData, FarmStatus, GroupShare, ProblemData

FULL_WEIGHT = 100
"""The weight of a lab's nodes."""
_POLL_S = 0.05
_LONGEST_POLL_S = 1.0


class Farm:
    """The cluster in a lab, as its nodes' APIs report it. Every method may raise the errors of `farmd.client`."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab

    def status(self, node: str) -> FarmStatus:
        """Return the cluster's status as `node` sees it."""
        return self.lab.api(node).status().data

    def buckets(self, node: str, *, group: str = "default") -> dict[str, int]:
        """Return how many buckets of `group` each node has in the view of `node`."""
        return _buckets(self.status(node), group)

    def share(self, node: str, group: str) -> GroupShare:
        """Return the weight and buckets that `node` has in `group`, according to its own view."""
        return _shares(self.status(node), group)[node]

    def problems(self, node: str) -> dict[str, ProblemData]:
        """Return the problems in the status of `node`, by code."""
        return {problem.get("code", ""): problem for problem in self.status(node)["problems"]}

    def add_module(self, name: str, module_toml: Callable[[Path], str]) -> None:
        """Install the module `name` on each member, reload farmd there, and wait until all nodes serve it.

        `module_toml` gets a member's folder, and returns the text of its module.toml.
        """
        plan = self.lab.plan
        for host in plan.members:
            folder = plan.home(host) / "modules" / name
            folder.mkdir(parents=True)
            (folder / "module.toml").write_text(module_toml(plan.home(host)))
            self.lab.api(host.name).reload()

        def serves(node: str) -> bool:
            return bool(self.buckets(node, group=name).get(node) and self.lab.api(node).module(name).data["serving"])

        self.wait(f"all serve {name}", lambda: all(serves(host.name) for host in plan.serving), seconds=120)

    def connections(self, node: str) -> dict[str, int]:
        """Return how many connections each node has, as `node` knows it from heartbeats."""
        return {member["name"]: member["connections"] or 0 for member in self.status(node)["members"]}

    def serves(self, node: str) -> bool:
        """Return whether `node` says that it serves: a started view and a valid lease."""
        return _serves(self.status(node))

    def wait_serving(self, nodes: Collection[str], *, seconds: float = 30) -> float:
        """Wait until exactly `nodes` own buckets, agree on the view, and serve. Return the seconds that it took."""

        def formed() -> bool:
            """Return whether all `nodes` serve under one view in which only they own buckets."""
            ballots = set()
            for node in nodes:
                status = self.status(node)
                owners = {name for name, count in _buckets(status, "default").items() if count}
                if status["view"] is None or not _serves(status) or owners != set(nodes):
                    return False
                ballots.add(status["view"]["ballot"])
            return len(ballots) == 1

        return self.wait(f"{', '.join(sorted(nodes))} serve and nobody else does", formed, seconds=seconds)

    def has_full_share(self, node: str, group: str) -> bool:
        """Return whether `node`, by its own status, owns buckets of `group` at full weight and without a hindrance."""
        share = _shares(self.status(node), group).get(node)
        return bool(share and share["buckets"] and share["weight"] == FULL_WEIGHT and "hindrance" not in share)

    def wait_full_shares(self, group: str, *, seconds: float = 120) -> float:
        """Wait until every node serves `group` with its whole weight. Return the seconds that it took."""
        return self.wait(
            f"all nodes have their full share of {group}",
            lambda: all(self.has_full_share(host.name, group) for host in self.lab.plan.serving),
            seconds=seconds,
        )

    def wait(self, what: str, condition: Callable[[], bool], *, seconds: float = 30) -> float:
        """Poll until `condition` is true, and return the seconds that it took.

        A FarmError from `condition`, as from an API that is not up yet, counts as false. After `seconds` TimedOut is
        raised, with `what` as the description of the awaited state.
        """
        began = time.monotonic()
        last: FarmError | None = None
        while True:
            asked = time.monotonic()
            try:
                if condition():
                    return time.monotonic() - began
                last = None
            except FarmError as error:
                last = error
            if time.monotonic() - began > seconds:
                raise LAB_TIMED_OUT.error(lab=self.lab.plan.name, within_s=seconds, what=what, last=last)
            # A condition that starts programs would take a whole processor from the farm that it waits for.
            time.sleep(min(max(_POLL_S, 4 * (time.monotonic() - asked)), _LONGEST_POLL_S))

    def last_event(self, node: str) -> int:
        """Return the id of the newest event of `node`, or 0 if it has none."""
        events = self.lab.api(node).events(after=-1, limit=1).data["events"]
        return events[-1]["id"] if events else 0

    def events(self, node: str, *, after: int = 0) -> list[EventData]:
        """Return up to 1000 events of `node` with an id above `after`, oldest first."""
        return self.lab.api(node).events(after=after, limit=1000).data["events"]

    def first_event(self, node: str, kind: str, *, after: int) -> EventData:
        """Return the first event of `node` of the type `kind` with an id above `after`. Raises NotFound if there is
        none.
        """
        for event in self.events(node, after=after):
            if event["type"] == kind:
                return event
        raise NO_EVENT_YET.error(type=kind, host=node, after=after)


def _buckets(status: FarmStatus, group: str) -> dict[str, int]:
    return {node: share["buckets"] for node, share in _shares(status, group).items()}


def _shares(status: FarmStatus, group: str) -> dict[str, GroupShare]:
    return {
        member["name"]: share for member in status["members"] for share in member["groups"] if share["group"] == group
    }


def _serves(status: FarmStatus) -> bool:
    """Return whether the node that reported `status` serves: under a started view, with a valid lease."""
    view = status["view"]
    return status["phase"] == "serving" and view is not None and view["started"] and status["lease"]["valid"]


def event_ns(event: EventData) -> int:
    """Return the time of `event` in nanoseconds of CLOCK_REALTIME, the unit of the observer's times."""
    return int(datetime.fromisoformat(event["at"]).timestamp() * 1e9)
