# SPDX-License-Identifier: Apache-2.0
"""From what a node says to metric families. Pure: the same answers, the same metrics.

A metric is there when it is known and left out when it is not: without an answer from the engine there is no
`farm_member_state`, rather than one that is wrong.
"""

from __future__ import annotations

import platform
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from itertools import accumulate

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from farmd import __version__
from farmd.base.findings.catalogue.balancing import GREEDY_CLIENT
from farmd.base.manual import manual, topics
from farmd.base.phrases import some_of
from farmd.model.answers import Counters, FarmStatus, MemberData, ServiceTrafficData
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.measured.traffic import WAITS_MS
from farmd.model.runtime.events import EventType, MirrorEventType, ModuleEventType
from farmd.model.runtime.resources import ResourceState
from farmd.model.sync import FIT_STATES
from farmd.status.diagnosis import ClusterDiagnosis, Impact, ProblemCause, ServiceState, diagnose
from farmd.status.metrics.catalogue import CATALOGUE, COMMON_LABELS, MetricType
from farmd.status.metrics.totals import BOUNDS_MS, MOVED_HERE, Durations, Totals

PHASES = ("serving", "waiting", "joining", "leaving", "closed")
ATTACH_MODES = ("native", "tc", "generic")
SEVERITIES = ("warning", "error")
CHANGES = {
    "failure": EventType.MEMBER_FAILED,
    "join": EventType.MEMBER_JOINED,
    "leave": EventType.MEMBER_LEFT,
    "drain": EventType.MEMBER_DRAINED,
    "ready": EventType.MEMBER_READY,
    "weight": EventType.WEIGHT_CHANGED,
}
"""Reasons of `farm_membership_changes_total`, and the event that each of them counts."""

Samples = Iterator[tuple[str, tuple[str, ...], float | None]]
"""Each has the name of its metric, its labels, and its value: None if that is not known."""


@dataclass(frozen=True, slots=True)
class ExporterFacts:
    """The labels that stay the same while an exporter runs: cluster, node, role and versions."""

    farm: str
    node: str
    role: Role
    version: str = __version__
    python: str = field(default_factory=platform.python_version)


@dataclass(frozen=True, slots=True)
class Reading:
    """How one part of a scrape went."""

    collector: str
    success: bool
    seconds: float


@dataclass(frozen=True, slots=True)
class Scrape:
    """The data that one scrape has read; None for what could not be read."""

    status: FarmStatus | None
    counters: Counters | None
    totals: Totals | None
    readings: tuple[Reading, ...] = ()
    others: Mapping[str, FarmStatus | str] | None = None

    @property
    def traffic(self) -> Sequence[ServiceTrafficData]:
        """The traffic totals of each service; empty if the counters could not be read."""
        return self.counters.get("services", ()) if self.counters else ()


def families(snapshot: Scrape, facts: ExporterFacts) -> Iterator[Metric]:
    """Yield a Prometheus metric family for every metric that `snapshot` has a value for."""
    common = (facts.farm, facts.node)
    by_name: dict[str, GaugeMetricFamily | CounterMetricFamily] = {}
    for name, labels, value in _all_samples(snapshot, facts):
        if name not in by_name:
            spec = CATALOGUE[name]
            family = CounterMetricFamily if spec.kind is MetricType.COUNTER else GaugeMetricFamily
            by_name[name] = family(name, spec.help, labels=(*COMMON_LABELS, *spec.labels))
        if value is not None:
            by_name[name].add_metric((*common, *labels), value)
    yield from (metric for metric in by_name.values() if metric.samples)
    if snapshot.totals is not None:
        yield _histogram("farm_failover_duration_seconds", common, BOUNDS_MS, snapshot.totals.failovers)
    if snapshot.traffic:
        responses = {
            service["service"]: Durations(tuple(service["answers_by_time"]), round(1e9 * service["response_seconds"]))
            for service in snapshot.traffic
        }
        yield _histogram("farm_service_response_duration_seconds", common, WAITS_MS, responses)


def _all_samples(snapshot: Scrape, facts: ExporterFacts) -> Samples:
    status = snapshot.status
    yield "farm_up", (facts.role,), status is not None and _does_its_part(status, facts.role)
    yield "farm_build_info", (facts.version, facts.python), 1
    for reading in snapshot.readings:
        yield "farm_collector_success", (reading.collector,), reading.success
        yield "farm_collector_duration_seconds", (reading.collector,), reading.seconds
    if status is not None:
        yield from _verdict(diagnose(status, snapshot.others))
        yield from _node(status, facts.role)
        for member in status["members"]:
            yield from _member(member)
        yield from _applications(status)
    for counter in snapshot.counters["counters"] if snapshot.counters else ():
        yield (
            "farm_filter_packets_total",
            (counter["rule"] or "", counter["verdict"], counter["reason"]),
            counter["packets"],
        )
    if snapshot.counters:
        yield from _refusals(snapshot.counters)
    for service in snapshot.traffic:
        yield from _traffic(service)
    if snapshot.totals is not None:
        yield from _event_samples(Counter(snapshot.totals.counts))


def _refusals(counters: Counters) -> Samples:
    """Yield the samples about refused clients: blocked networks, and attempts beyond connection limits."""
    if "blocked_networks" in counters:
        yield "farm_blocked_networks", (), counters["blocked_networks"]
    for limit in counters.get("limits", ()):
        action = "dry-run" if limit["dry_run"] else "refused"
        over = {
            "connections": limit["over_connections"],
            "connections_per_second": limit["over_connections_per_second"],
        }
        for key, attempts in over.items():
            yield "farm_client_limit_exceeded_total", (limit["name"], key, action), attempts


def _verdict(health: ClusterDiagnosis) -> Samples:
    """Yield the samples of the cluster's verdict: its health, each service's state, and the causes of problems."""
    yield "farm_healthy", (), health.is_healthy
    sources = sum(status["phase"] == "serving" for status in health.statuses.values())
    yield "farm_verdict_sources", (), sources if health.view["lease"]["valid"] else 0
    for service in health.services:
        yield from _one_of("farm_service_state", (service.name,), ServiceState, service.state)
        if service.state not in (ServiceState.STOPPED, ServiceState.MAINTENANCE):
            survives = bool(service.nodes) and all(outcome.goes_on for outcome in service.if_fails.values())
            yield "farm_service_survives_failure", (service.name,), survives and not health.needed_voters
    yield from (("farm_cause", labels, 1) for labels in sorted(set(_cause_labels(health.causes))))
    for cause in health.causes:
        if GREEDY_CLIENT.matches(cause.problem):
            yield "farm_greedy_client", (cause.services[0], cause.problem["values"]["address"]), 1


def _cause_labels(causes: Sequence[ProblemCause]) -> Iterator[tuple[str, ...]]:
    """Yield the labels of the `farm_cause` series for `causes`: (impact, code, nodes, service, runbook).

    The same fault of some nodes in several services gets an empty service, so that it is one series and one alert; such
    labels may come more than once. But each service that is down has its own series, so that no outage hides another.
    """
    for cause in causes:
        same = (cause.impact, cause.code, cause.nodes)
        alike = [other for other in causes if (other.impact, other.code, other.nodes) == same]
        is_by_service = len(cause.services) == 1 and all(other.services == cause.services for other in alike)
        runbook = _pages().get(alike[0].problem.get("runbook", ""), "reference/findings")
        for service in cause.services if is_by_service or cause.impact is Impact.DOWN else ("",):
            yield cause.impact, cause.code, some_of(cause.nodes), service, runbook


@cache
def _pages() -> dict[str, str]:
    return {topic: str(page.relative_to(manual()).with_suffix("")) for topic, page in topics(manual()).items()}


def _traffic(total: ServiceTrafficData) -> Samples:
    """Yield the samples of one service's traffic: connections, bytes, errors, resets and waiting requests."""
    labels = (total["service"],)
    yield "farm_service_connections_total", labels, total["connections"]
    yield "farm_service_received_bytes_total", labels, total["bytes_in"]
    yield "farm_service_sent_bytes_total", labels, total["bytes_out"]
    yield "farm_service_errors_total", labels, total["errors"]
    yield "farm_service_resets_total", labels, total["resets"]
    yield "farm_service_waiting_requests", labels, total["waiting"]


def _does_its_part(status: FarmStatus, role: Role) -> bool:
    """Return whether the node is up in its `role`: a witness takes part, and a node also has a lease and a filter."""
    if status["phase"] != "serving":
        return False
    return role is Role.WITNESS or (status["lease"]["valid"] and bool(status["filter"]))


def _node(status: FarmStatus, role: Role) -> Samples:
    """Yield the samples about this node: its settings, phase, lease, problems, filter, view and engine."""
    yield "farm_config_info", (status["profile"], status["delivery"]), 1
    if "config_hash" in status:
        yield "farm_config_hash_info", (status["config_hash"],), 1
    yield from _one_of("farm_phase", (), PHASES, status["phase"])
    yield "farm_exclusive", (), status["exclusive"]
    if role is Role.NODE:
        yield "farm_lease_left_seconds", (), status["lease"]["left_seconds"]
    for severity in SEVERITIES:
        yield "farm_problems", (severity,), sum(problem["severity"] == severity for problem in status["problems"])
    for labels, count in Counter(
        (problem["code"], problem["severity"]) for problem in status["problems"] if "code" in problem
    ).items():
        yield "farm_problem", labels, count
    for attached in status["filter"]:
        yield from _one_of("farm_filter_attached", (attached["interface"],), ATTACH_MODES, attached["mode"])
    if view := status["view"]:
        yield "farm_view_epoch", (), view["epoch"]
        yield "farm_view_started", (), view["started"]
        yield "farm_view_start_timestamp_seconds", (), _timestamp(view["since"]) if view["started"] else None
    for group in status["groups"]:
        yield "farm_buckets", (group,), BUCKETS
    if engine := status.get("engine"):
        for why, count in sorted(engine["datagrams_dropped"].items()):
            yield "farm_engine_datagrams_dropped_total", (why,), count
        yield "farm_engine_send_errors_total", (), engine["send_errors"]


def _member(member: MemberData) -> Samples:
    """Yield the samples about `member`: its state, heartbeat silence, weights, buckets and connections."""
    name = member["name"]
    yield "farm_member_info", (name, str(member["number"]), member["role"], "yes" if member["voter"] else "no"), 1
    yield from _one_of("farm_member_state", (name,), MemberState, member["state"])
    yield "farm_member_state_timestamp_seconds", (name,), _timestamp(member["since"])
    if not member["self"]:
        yield "farm_member_silence_seconds", (name,), member["last_heard_seconds"]
    for share in member["groups"]:
        yield "farm_member_weight", (name, share["group"], "configured"), share["weight"]
        yield "farm_member_weight", (name, share["group"], "effective"), share["effective_weight"]
        yield "farm_member_buckets", (name, share["group"]), share["buckets"]
        if why := share.get("hindrance"):
            yield "farm_member_hindered", (name, share["group"], why), 1
    if member["role"] == Role.NODE:
        yield "farm_member_connections", (name,), member["connections"]
        yield "farm_member_held_connections", (name,), member["held_connections"]


def _applications(status: FarmStatus) -> Samples:
    """Yield the samples of shared paths, and of modules and mirrors that should run or have stopped by themselves."""
    for module in (candidate for candidate in status.get("modules", ()) if candidate["wanted"] or candidate["trouble"]):
        name = module["name"]
        yield "farm_module_serving", (name,), module["serving"]
        yield "farm_module_standby", (name,), module["state"] == "SECOND"
        yield "farm_module_restarts", (name,), module["restarts"]
        if "trial" in module and module["trial"]["at"]:
            yield "farm_trial_passed", (name,), module["trial"]["good"]
        if "backup" in module:
            yield "farm_backup_age_seconds", (name,), module["backup"]["age_seconds"]
        for check in module["checks"]:
            if check["state"] in (ResourceState.UP, ResourceState.DOWN):
                yield "farm_check_up", (name, check["resource"]), check["state"] == ResourceState.UP
    for path in (path for sync in status.get("sync", ()) for path in sync["paths"]):
        yield "farm_sync_version", (path["path"],), path["version"]
        yield "farm_sync_current", (path["path"],), path["state"] in FIT_STATES
        yield "farm_sync_local_changes", (path["path"],), path["change_count"]
    for folder in status.get("uploads", ()):
        labels = (folder["path"],)
        yield "farm_uploads_current", labels, folder["state"] == "current"
        yield "farm_uploads_behind_seconds", labels, folder["behind_seconds"]
        if folder["state"] in ("current", "behind"):  # Else nothing was counted.
            yield "farm_uploads_lacking_files", labels, folder["lacking_files"]
            yield "farm_uploads_free_bytes", labels, folder["free_bytes"]
            yield "farm_uploads_conflicts", labels, folder["conflicts"]
    for mirror in (candidate for candidate in status.get("mirrors", ()) if candidate["wanted"]):
        yield "farm_mirror_serving", (mirror["name"],), mirror["serving"]
        yield "farm_mirror_in_sync", (mirror["name"],), mirror["in_sync"]


def _event_samples(counts: Counter[str]) -> Samples:
    yield "farm_views_started_total", (), counts[EventType.VIEW_STARTED]
    for reason, kind in CHANGES.items():
        yield "farm_membership_changes_total", (reason,), counts[kind]
    yield "farm_leases_lost_total", (), counts[EventType.LEASE_LOST]
    yield "farm_engine_stalls_total", (), counts[EventType.ENGINE_STALLED]
    yield "farm_mirror_stalls_total", (), counts[MirrorEventType.PEER_SLOW]
    yield "farm_mirror_agents_lost_total", (), counts[MirrorEventType.PROCESS_LOST]
    yield "farm_engine_starts_total", (), counts[EventType.ENGINE_STARTED]
    yield "farm_engines_lost_total", (), counts[EventType.ENGINE_LOST]
    yield "farm_module_takeovers_total", (), counts[MOVED_HERE]
    yield "farm_deployments_total", ("files",), counts["sync.published"]
    yield "farm_deployments_total", ("roll",), counts[ModuleEventType.ROLLED]
    yield "farm_requests_total", ("done",), counts[EventType.REQUEST_DONE]
    yield "farm_requests_total", ("expired",), counts[EventType.REQUEST_EXPIRED]
    for outcome in ("accepted", "rejected"):
        yield "farm_config_reloads_total", (outcome,), counts[f"config.{outcome}"]


def _histogram(name: str, common: tuple[str, str], bounds_ms: Sequence[int], series: Mapping[str, Durations]) -> Metric:
    """Build the histogram family `name`, with one series for each label value in `series`.

    `common` has the values of the labels `farm` and `node`. `bounds_ms` are the upper bounds of the buckets, which are
    exported in seconds.
    """
    spec = CATALOGUE[name]
    family = HistogramMetricFamily(spec.name, spec.help, labels=(*COMMON_LABELS, *spec.labels))
    bounds = [*(f"{bound / 1000:g}" for bound in bounds_ms), "+Inf"]
    for label, durations in series.items():
        buckets = list(zip(bounds, map(float, accumulate(durations.counts)), strict=True))
        family.add_metric((*common, label), buckets, durations.sum_ns / 1e9)
    return family


def _one_of(name: str, labels: tuple[str, ...], choices: Iterable[str], current: str) -> Samples:
    """Return a sample of the metric `name` for each of `choices`: 1 for the `current` one, and 0 for the others.

    Each sample has the label values `labels`, followed by its choice.
    """
    return ((name, (*labels, str(choice)), choice == current) for choice in choices)


def _timestamp(rfc3339: str | None) -> float | None:
    """Convert the time `rfc3339` to Unix seconds; None stays None."""
    return datetime.fromisoformat(rfc3339).timestamp() if rfc3339 else None
