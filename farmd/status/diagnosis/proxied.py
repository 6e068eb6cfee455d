# SPDX-License-Identifier: Apache-2.0
"""Judges an application by what the proxies of all nodes have counted. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue import proxy as proxy_findings
from farmd.base.findings.finding import Finding
from farmd.model.measured.proxy import NO_REQUESTS, ProxiedNodeData, ProxiedState, RequestCounts
from farmd.status.traffic.rates import TrafficRates

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus

_MOST = 0.5
_NEARLY_ALL = 0.9
_LEAST_FAILED = 10
_LEAST_ON_QUIET_SITE = 5
"""So many lost requests count if no other was answered for most of a minute."""


class ProxiedRequests:
    """The recent requests of one application behind the proxies. It answers the same questions as `ServiceClients`."""

    def __init__(self, name: str, statuses: Mapping[str, FarmStatus]) -> None:
        self._name = name
        self._seen: dict[str, list[tuple[str, float, ProxiedNodeData]]] = {}
        """By node, what each proxy says of it: the proxy's node, its seconds, and the data."""
        for reporter, status in statuses.items():
            # A node without a lease may be cut off, and would blame all others.
            for proxy in status.get("proxies", ()) if status["lease"]["valid"] else ():
                for data in proxy["nodes"] if proxy["application"] == name else ():
                    self._seen.setdefault(data["node"], []).append((reporter, proxy["seconds"], data))
        self._whole = self._counts(list(self._seen))
        self._least_lost = _LEAST_FAILED
        seen = (data for of_node in self._seen.values() for _, _, data in of_node)
        lately = sum((RequestCounts(**data.get("lately", data["recent"])) for data in seen), NO_REQUESTS)
        if not lately.answered and self._whole.lost < _LEAST_FAILED:
            self._whole, self._least_lost = lately, _LEAST_ON_QUIET_SITE

    @property
    def are_served(self) -> bool:
        """Whether the application has requests, and most of them get good answers."""
        return self._whole.answered > self._whole.lost

    @property
    def all_fail(self) -> bool:
        """Whether many requests fail, and hardly any gets a good answer."""
        return self._fail(_NEARLY_ALL)

    def findings(self) -> Iterator[Finding]:
        """Yield findings if most requests fail, or if the application is unreachable, hangs or fails on a node."""
        if self._fail(_MOST):
            serving = [node for node in self._seen if self._counts([node]).failed] or self.nodes
            requests = self._whole.answered + self._whole.lost
            yield proxy_findings.REQUESTS_FAIL(
                group=self._name, serving=serving, failed=self._whole.lost, requests=requests
            )
        for node, seen in self._seen.items():
            states = {data["standing"] for _, _, data in seen}
            about = {"group": self._name, "server": node}
            if proxies := [reporter for reporter, _, data in seen if data["standing"] == ProxiedState.UNREACHABLE]:
                yield proxy_findings.APPLICATION_UNREACHABLE(
                    **about, proxies=proxies, many=proxies[1:], one=not proxies[1:]
                )
            elif ProxiedState.HANGS in states:
                yield proxy_findings.APPLICATION_HANGS(**about)
            elif states & {ProxiedState.FAILS, ProxiedState.FLAKY}:
                is_out = ProxiedState.FAILS in states
                kind = proxy_findings.REQUESTS_REPEATED if is_out else proxy_findings.FEW_REQUESTS_REPEATED
                yield kind(**about, repeated=self._counts([node]).repeated, is_out=is_out)

    @property
    def nodes(self) -> list[str]:
        """The application's nodes that at least one proxy reports on."""
        return list(self._seen)

    def rates(self, nodes: Sequence[str]) -> TrafficRates:
        """Return the application's traffic rates on `nodes`, over all proxies. Errors that a retry hid count too."""
        requests = errors = bytes_in = bytes_out = waited_s = 0.0
        waiting = 0
        for node in nodes:
            for _, seconds, data in self._seen[node]:
                counts = RequestCounts(**data["recent"])
                requests += counts.ended / seconds
                errors += counts.failed / seconds
                bytes_in += counts.bytes_in / seconds
                bytes_out += counts.bytes_out / seconds
                waited_s += data["response_mean_seconds"] * counts.ended / seconds
                waiting += data["waiting"]
        return TrafficRates(
            connections_per_second=0.0,
            requests_per_second=requests,
            bytes_in_per_second=bytes_in,
            bytes_out_per_second=bytes_out,
            errors_per_second=errors,
            resets_per_second=0.0,
            waiting=waiting,
            response_mean_seconds=waited_s / requests if requests else None,
            response_p95_seconds=None,
            has_statuses=True,
        )

    def _counts(self, nodes: Sequence[str]) -> RequestCounts:
        return sum((RequestCounts(**data["recent"]) for node in nodes for _, _, data in self._seen[node]), NO_REQUESTS)

    def _fail(self, part: float) -> bool:
        """Return whether enough requests were lost to tell, and those are at least `part` of all."""
        lost = self._whole.lost
        return lost >= self._least_lost and lost >= part * (lost + self._whole.answered)
