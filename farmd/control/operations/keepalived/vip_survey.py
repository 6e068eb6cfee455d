# SPDX-License-Identifier: Apache-2.0
"""Notes what answers at the VIPs of some modules, and later finds out what of that is lost.

The nodes play the clients. They try TCP ports and name servers on the wire. Of another UDP service only its socket is
known, because farmd does not speak its protocol.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import cast

from farmd.base.phrases import counted, some_of
from farmd.config.module.values import ModuleConfig
from farmd.control.operations.clients import Clients
from farmd.control.operations.clock import in_thread
from farmd.control.operations.progress import Polls, Progress, Steps, ignoring_errors, slow_call
from farmd.model.network.rules import Protocol
from farmd.model.network.survey import CLIENT_PORTS, MOST_SERVICES, VipService, VipSurveyData

_WEB = ((80, Protocol.TCP), (443, Protocol.TCP))
"""Tried even without a socket: NAT may lead them to a container."""
_SSH = (22, Protocol.TCP)
"""Tried only on request: its firewall rule may ban the node that asks."""
_WITHIN_S = 30.0
_HOOKS_S = 3.0
"""Nothing waits for hooks, and one may stop a service. So all must answer again after this time."""

Ports = frozenset[tuple[int, Protocol]]


@dataclass(frozen=True, slots=True)
class VipAnswers:
    """The VIPs and services that clients can reach, in the terms of `VipSurveyData`."""

    resolved: frozenset[str]
    listening: frozenset[str]
    answered: frozenset[str]

    def __sub__(self, other: VipAnswers) -> VipAnswers:
        """Return the VIPs and services that these answers have, and `other` lacks."""
        return VipAnswers(
            self.resolved - other.resolved, self.listening - other.listening, self.answered - other.answered
        )

    @property
    def names(self) -> list[str]:
        """The sorted names of the listening and answering services, or of the resolved VIPs if there is no service."""
        return sorted(self.listening | self.answered or self.resolved)


@dataclass(frozen=True, slots=True)
class VipSurvey:
    """Asks `nodes` about the VIPs of `modules`. The ports `added` are tried too, and those `ignored` never count."""

    cluster: Clients
    nodes: Sequence[str]
    modules: Sequence[ModuleConfig]
    added: Ports = frozenset()
    ignored: Ports = frozenset()

    def ask(self, services: Collection[str] = ()) -> Steps[dict[str, VipSurveyData]]:
        """Have all nodes probe the VIPs and `services` in parallel, and return each node's results."""
        calls = {node: in_thread(partial(self._survey_from, node, sorted(services)))[1] for node in self.nodes}
        return (
            yield from slow_call(
                lambda: {node: call.result() for node, call in calls.items()}, "the nodes to try the VIPs"
            )
        )

    def take_baseline(self) -> Steps[VipAnswers]:
        """Probe the VIPs from all nodes, and return what answers now, as the baseline for `lost`."""
        surveys = yield from self.ask()
        # A port that is the same on two nodes is no accident.
        accidents = Counter(service for data in surveys.values() for service in set(data["ephemeral"]))
        listening = {
            service for service in self._listening(surveys) if accidents[service] != 1 or _port(service) in self.added
        }
        tried = {service for service in listening if _port(service) != _SSH}
        for module in self.modules:
            ports = self.added.union(_WEB if module.floating else ())
            tried.update(str(VipService(vip, *port)) for vip in module.vips for port in ports)
            tried.update(
                str(VipService(rule.vip, rule.ports[0], rule.protocol)) for rule in module.rules if len(rule.ports) == 1
            )
        answers = self._merge_surveys(
            (yield from self.ask([service for service in tried if _port(service) not in self.ignored]))
        )
        answers = VipAnswers(answers.resolved, answers.listening & listening, answers.answered)
        services = sorted(answers.listening | answers.answered)
        yield Progress(
            "survey",
            f"found {counted(len(services), 'service')}: {some_of(services) or 'none'}",
            values={"services": services},
        )
        vips = {str(vip) for module in self.modules for vip in module.vips}
        if unreached := vips.difference(*(data["resolved"] for data in surveys.values())):
            text = f"no other node reaches {some_of(sorted(unreached))}, so only its sockets are compared"
            yield Progress("survey", text, kind="warning")
        return answers

    def lost(self, before: VipAnswers) -> Steps[list[str]]:
        """Return the names of the services in the baseline `before` that no longer answer; [] if all do.

        Each gets `_WITHIN_S` to answer. If all do, they are tried again a little later, because a hook may still stop
        one.
        """
        if missing := (yield from self.missing(before)):
            return missing
        time.sleep(_HOOKS_S)
        return (yield from self.missing(before))

    def missing(self, missing: VipAnswers) -> Steps[list[str]]:
        """Wait up to `_WITHIN_S` until each service in `missing` has answered once, and return the names of the rest.

        A service that no node can probe over the wire counts as answered.
        """
        for poll in Polls(_WITHIN_S):
            with ignoring_errors():
                surveys = yield from self.ask(missing.answered)
                missing -= self._merge_surveys(surveys)
                untestable = frozenset(
                    service for service in missing.answered if self._is_untestable(VipService.parse(service), surveys)
                )
                missing -= VipAnswers(frozenset(), frozenset(), untestable)
                if not missing.names:
                    break
            yield from poll.remind("answers", f" from {some_of(missing.names)}")
        return missing.names

    def _is_untestable(self, service: VipService, seen: Mapping[str, VipSurveyData]) -> bool:
        """Return whether no node can probe `service` over the wire, given the nodes' surveys `seen`.

        In a farm, each node that can ask may be the very node that serves its own address.
        """
        if any(module.floating and service.vip in module.vips for module in self.modules):
            return False
        vip = str(service.vip)
        explain = partial(self.cluster.client().explain, vip=vip, vport=service.port, protocol=service.protocol)
        sources = {node: data["resolved"][vip] for node, data in seen.items() if vip in data["resolved"]}
        return all(
            explain(source, port).data["owner"] == node for node, source in sources.items() for port in CLIENT_PORTS[:8]
        )

    def _survey_from(self, node: str, services: list[str]) -> VipSurveyData:
        """Have `node` probe the VIPs and `services`, in batches of `MOST_SERVICES`, and return the merged result."""
        client = self.cluster.on(node).client()
        vips = sorted({str(vip) for module in self.modules for vip in module.vips})
        parts = [
            client.survey_vips(vips, services[start : start + MOST_SERVICES]).data
            for start in range(0, len(services) or 1, MOST_SERVICES)
        ]
        return cast(
            "VipSurveyData", parts[0] | {"answered": [service for part in parts for service in part["answered"]]}
        )

    def _merge_surveys(self, seen: Mapping[str, VipSurveyData]) -> VipAnswers:
        """Merge the nodes' surveys `seen` into the floating VIPs that resolve, and the services
        that listen or answer.
        """
        floating = {str(vip) for module in self.modules if module.floating for vip in module.vips}
        return VipAnswers(
            frozenset(vip for data in seen.values() for vip in data["resolved"] if vip in floating),
            frozenset(self._listening(seen)),
            frozenset(service for data in seen.values() for service in data["answered"]),
        )

    def _listening(self, seen: Mapping[str, VipSurveyData]) -> set[str]:
        """Return the services that have a socket on a real server, or on the node that has their floating VIP.

        `seen` has each node's survey. Only ports of the modules' rules count, and none that is `ignored`.
        """
        services = set()
        for node, data in seen.items():
            serving = {
                module["name"]
                for module in self.cluster.on(node).client().modules().data["modules"]
                if module["serving"]
            }
            ranges: dict[object, list[range]] = {}
            local_modules = (
                module
                for module in self.modules
                if module.name in serving or not module.floating or str(module.vips[0]) in data["held"]
            )
            for rule in (rule for module in local_modules for rule in module.rules):
                ranges.setdefault((rule.vip, rule.protocol), []).append(rule.ports)
            for service in map(VipService.parse, data["listening"]):
                if any(service.port in ports for ports in ranges.get((service.vip, service.protocol), ())):
                    services.add(str(service))
        return {service for service in services if _port(service) not in self.ignored}


def _port(service: str) -> tuple[int, Protocol]:
    parsed = VipService.parse(service)
    return parsed.port, parsed.protocol
