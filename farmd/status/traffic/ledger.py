# SPDX-License-Identifier: Apache-2.0
"""One node's traffic by service: the totals since farmd began, the last seconds, and the history. Pure."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from farmd.model.answers import ServiceTrafficData
from farmd.model.measured.statuses import StatusCounts
from farmd.model.measured.traffic import NO_TRAFFIC, RuleTraffic
from farmd.status.traffic.history import TrafficPoint, TrafficRecorder
from farmd.status.traffic.log_watch import LogWatch

RECENT_READINGS = 10
"""With one reading a second, figures are means of ten seconds."""
CLIENTS_S = 64
"""For so long a client counts as recent: the longest window of `farmd.cluster.balancing.tallies`."""
_LOG_DELAY_S = 10.0


class TrafficLedger:
    """Turns readings of the meter's counters into figures."""

    def __init__(
        self, services: Mapping[int, str], recorders: Sequence[TrafficRecorder], logged_rules: Collection[int] = ()
    ) -> None:
        """Set up the ledger for the rules in `services`, which maps each rule's index to its service's name.

        Each reading is also added to the histories `recorders`. `logged_rules` are the indexes of HTTPS rules with an
        access log.
        """
        self._services = services
        self._recorders = recorders
        self._rules: Mapping[int, RuleTraffic] = {}
        self._readings: deque[tuple[float, Mapping[str, RuleTraffic]]] = deque(maxlen=RECENT_READINGS + 1)
        self._logged: deque[Counter[str]] = deque([Counter()], maxlen=RECENT_READINGS + 1)
        """At each of the readings, the requests that access logs had shown since the first."""
        self._logged_rules = logged_rules
        self._watches = {services[index]: LogWatch() for index in logged_rules}
        self._began_s = 0.0
        self._active_s: dict[str, float] = {}
        self._unlogged: dict[str, tuple[float, int]] = {}
        """The errors that the kernel has counted and no log has shown yet, with the time of the last."""

    def add(
        self,
        now_s: float,
        rules: Mapping[int, RuleTraffic],
        logged_errors: Mapping[str, int],
        logged_requests: Mapping[str, int],
    ) -> dict[str, StatusCounts]:
        """Record a reading of all rules' counters, by rule index, and return the new counts of HTTP statuses by
        service.

        `logged_errors` and `logged_requests` are what each service's access logs have shown since the last reading. The
        first reading only sets the baseline, and returns {}.
        """
        before = self._rules
        self._rules = rules
        if not self._readings:
            totals = dict.fromkeys(self._services.values(), NO_TRAFFIC)
            for index, name in self._services.items():
                totals[name] += RuleTraffic(waiting=rules[index].waiting)
            self._began_s = now_s
            self._readings.append((now_s, totals))
            return {}
        news = dict.fromkeys([*logged_errors, *logged_requests], NO_TRAFFIC)
        secure = dict.fromkeys(self._watches, NO_TRAFFIC)
        for index, name in self._services.items():
            if rules[index] is not before[index] and rules[index] != before[index]:
                news[name] = news.get(name, NO_TRAFFIC) + rules[index] - before[index]
                if index in self._logged_rules:
                    secure[name] += rules[index] - before[index]
        last_s, last = self._readings[-1]
        totals = dict(last)
        points = {}
        counts = {}
        for name, new in news.items():
            errors = self._errors(name, now_s, new.errors, logged_errors.get(name, 0))
            totals[name] += replace(new, errors=errors)
            points[name] = TrafficPoint(sum(new.answers), new.bytes_in + new.bytes_out, errors, new.waited_us / 1e6)
            counts[name] = StatusCounts(sum(new.answers), new.statuses, logged_requests.get(name, 0))
            self._active_s[name] = now_s
        self._readings.append((now_s, totals))
        for recorder in self._recorders:
            recorder.add(now_s, now_s - last_s, points)
        self._logged.append(self._logged[-1] + Counter(logged_requests))
        for name, watch in self._watches.items():
            watch.add(now_s, secure[name], counts.get(name, StatusCounts()))
        return counts

    def silent_logs(self) -> list[str]:
        """Return the services whose access logs get nothing of their HTTPS traffic."""
        return [name for name, watch in self._watches.items() if watch.is_silent]

    def totals(self) -> list[ServiceTrafficData]:
        """Return each service's traffic since the first reading."""
        now_s, totals = self._readings[-1] if self._readings else (0.0, {})
        logged = self._logged[-1]
        return [
            total.as_data(name, now_s - self._began_s) | {"logged_requests": logged[name]}
            for name, total in totals.items()
        ]

    def recent(self) -> list[ServiceTrafficData]:
        """Return the traffic of the last ten seconds, for each service that has had clients lately."""
        if len(self._readings) < 2:
            return []
        first_s, first = self._readings[0]
        now_s, totals = self._readings[-1]
        logged = self._logged[-1] - self._logged[0]
        return [
            replace(totals[name] - first[name], waiting=totals[name].waiting).as_data(name, now_s - first_s)
            | {"logged_requests": logged[name]}
            for name, active_s in self._active_s.items()
            if now_s - active_s <= CLIENTS_S or totals[name].waiting
        ]

    def _errors(self, service: str, now_s: float, counted: int, logged: int) -> int:
        """Return the new errors of `service`, counting once those that both the kernel and an access log report.

        An error in plain HTTP is `counted` by the kernel first, and is `logged` a little later.
        """
        at_s, unlogged = self._unlogged.get(service, (now_s, 0))
        unlogged = counted + (unlogged if now_s - at_s <= _LOG_DELAY_S else 0)
        self._unlogged[service] = (now_s if counted else at_s, max(0, unlogged - logged))
        return counted + max(0, logged - unlogged)
