# SPDX-License-Identifier: Apache-2.0
"""Every metric of farmd, by name: the one list that code, manual, dashboard and alerts are checked against."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from functools import partial


class MetricType(StrEnum):
    """A metric's type in Prometheus."""

    GAUGE = "gauge"
    COUNTER = "counter"
    HISTOGRAM = "histogram"


COMMON_LABELS = ("farm", "node")
"""On every metric: the farm, and the node that speaks. What it says about another node has that one in `member`."""


@dataclass(frozen=True, slots=True)
class Spec:
    """A metric: its name, type and labels besides `COMMON_LABELS`, and what it says. No label ever names a client."""

    kind: MetricType
    name: str
    labels: tuple[str, ...]
    help: str


_gauge = partial(Spec, MetricType.GAUGE)
_counter = partial(Spec, MetricType.COUNTER)
_histogram = partial(Spec, MetricType.HISTOGRAM)

_SPECS = (
    # This node.
    _gauge("farm_up", ("role",), "1 if this node does its part: it serves under a valid lease, or votes."),
    _gauge("farm_build_info", ("version", "python"), "Always 1; the labels say which release runs."),
    _gauge("farm_config_info", ("profile", "delivery"), "Always 1; the labels say how the cluster is set up."),
    _gauge("farm_config_hash_info", ("hash",), "Always 1; the hash of what nodes must agree on in farm.toml."),
    _gauge("farm_phase", ("phase",), "1 for the phase that this node is in, 0 for the others."),
    _gauge("farm_exclusive", (), "0 while this node serves alone without proof that its peer does not."),
    _gauge("farm_lease_left_seconds", (), "What is left of this node's kernel lease; 0 = it accepts nothing."),
    _gauge("farm_healthy", (), "1 if the cluster is healthy, as `farmctl status --check` says."),
    _gauge(
        "farm_service_state",
        ("service", "state"),
        "1 for the cluster's verdict on a service (served, at-risk, down, stopped or maintenance), 0 for the others.",
    ),
    _gauge(
        "farm_service_survives_failure",
        ("service",),
        "1 if a service is served, and would go on by itself whichever one node failed.",
    ),
    _gauge(
        "farm_cause",
        ("impact", "code", "member", "service", "runbook"),
        "1 for each cause behind the cluster's problems, as `farmctl top` lists them. Consequences are left out.",
    ),
    _gauge(
        "farm_verdict_sources",
        (),
        "How many nodes that have a quorum this node could ask for its verdict. Believe the node with the most.",
    ),
    _gauge("farm_problems", ("severity",), "Problems that this node reports."),
    _gauge(
        "farm_problem",
        ("code", "severity"),
        "The problems of this node with each code. `farmctl help CODE` explains one.",
    ),
    # The traffic of each service on this node, since farmd was started.
    _counter("farm_service_connections_total", ("service",), "TCP connections that this node has accepted."),
    _counter("farm_service_received_bytes_total", ("service",), "TCP and UDP data from clients, without headers."),
    _counter("farm_service_sent_bytes_total", ("service",), "TCP and UDP data to clients, without headers."),
    _counter("farm_service_errors_total", ("service",), "Answers with a status of 5xx, in plain HTTP/1 or by a log."),
    _counter("farm_service_resets_total", ("service",), "TCP resets that this node has sent to clients."),
    _gauge("farm_service_waiting_requests", ("service",), "Requests that have no answer yet."),
    _histogram(
        "farm_service_response_duration_seconds",
        ("service",),
        "Time from a client's TCP data to the first data back. Its count is the answered requests.",
    ),
    # The filter.
    _gauge("farm_filter_attached", ("interface", "mode"), "1 for the mode in which the filter is attached."),
    _gauge("farm_greedy_client", ("service", "client"), "1 for a client that overloads a service."),
    _gauge("farm_blocked_networks", (), "Addresses and networks that `farmctl block` names."),
    _counter(
        "farm_client_limit_exceeded_total",
        ("name", "limit", "action"),
        "Attempts to connect beyond the client_limits of a module or rule. The action is refused, or dry-run.",
    ),
    _counter(
        "farm_filter_packets_total",
        ("rule", "verdict", "reason"),
        "Packets for a VIP, by what the filter did and why; the rule is empty where none applied.",
    ),
    # The view.
    _gauge("farm_view_epoch", (), "Number of the view that this node has adopted."),
    _gauge("farm_view_started", (), "1 once a majority promised this node's view."),
    _gauge("farm_view_start_timestamp_seconds", (), "When this node's view started."),
    _gauge("farm_buckets", ("group",), "Buckets of a group."),
    # The members, as this node sees them.
    _gauge("farm_member_info", ("member", "number", "role", "voter"), "Always 1; who is in farm.toml."),
    _gauge("farm_member_state", ("member", "state"), "1 for the state of a node, 0 for the others."),
    _gauge("farm_member_state_timestamp_seconds", ("member",), "Since when a node is in its state."),
    _gauge("farm_member_silence_seconds", ("member",), "Time since the last heartbeat of another node."),
    _gauge(
        "farm_member_weight",
        ("member", "group", "kind"),
        "Weight as configured, and as it counts now: effective is 0 while drained or away.",
    ),
    _gauge("farm_member_buckets", ("member", "group"), "Buckets that a node owns in this node's view."),
    _gauge(
        "farm_member_hindered",
        ("member", "group", "reason"),
        "1 for a group of which a node takes no new clients: its application is gone, or came back just now.",
    ),
    _gauge("farm_member_connections", ("member",), "Connections to VIPs that live on a node."),
    _gauge("farm_member_held_connections", ("member",), "Those of them whose bucket has moved away."),
    # This server's mirrors.
    _gauge("farm_mirror_serving", ("mirror",), "1 while applications can use a mirror on either node."),
    _gauge("farm_mirror_in_sync", ("mirror",), "1 while both replicas of a mirror are equal."),
    # This node's modules.
    _gauge("farm_module_serving", ("module",), "1 while this node has clients of a module."),
    _gauge("farm_module_standby", ("module",), "1 while this node is the standby of a module."),
    _gauge("farm_module_restarts", ("module",), "Restarts after failures within loop_interval."),
    _gauge("farm_trial_passed", ("module",), "1 if a module last started on a clone of its replica here."),
    _gauge("farm_backup_age_seconds", ("module",), "Age of the last good backup; without one, of the command."),
    _gauge("farm_check_up", ("module", "resource"), "1 while a check says that everything is fine."),
    # This node's shared paths.
    _gauge("farm_sync_version", ("path",), "The version of a shared path on this node; 0: none yet."),
    _gauge("farm_sync_current", ("path",), "1 unless a shared path keeps clients from this node."),
    _gauge("farm_sync_local_changes", ("path",), "Names that were changed on this node only."),
    # This node's upload folders.
    _gauge("farm_uploads_current", ("path",), "1 while an upload folder is exchanged, and keeps no clients away."),
    _gauge("farm_uploads_behind_seconds", ("path",), "For how long this node has lacked what a living node has."),
    _gauge("farm_uploads_lacking_files", ("path",), "Files and deletions of other nodes that are still to apply."),
    _gauge("farm_uploads_free_bytes", ("path",), "Free room on the disk of an upload folder."),
    _gauge("farm_uploads_conflicts", ("path",), "Losers of conflicts that this node keeps."),
    # What happened, counted on this node; goes on over restarts of farmd.
    _counter("farm_views_started_total", (), "Views that started on this node."),
    _counter("farm_membership_changes_total", ("reason",), "What new views changed, by reason."),
    _histogram(
        "farm_failover_duration_seconds",
        ("phase",),
        "Takeover after a failure: detect (last heartbeat to new view), agree (to its start), program (to open).",
    ),
    _counter("farm_leases_lost_total", (), "How often this node's lease ended while it served."),
    _counter("farm_engine_stalls_total", (), "How often this node's engine stood still too long."),
    _counter("farm_mirror_stalls_total", (), "How often writes waited long for another node's disk."),
    _counter("farm_mirror_agents_lost_total", (), "How often a mirror's agent ended without a command."),
    _counter("farm_engine_starts_total", (), "How often farmd started an engine."),
    _counter("farm_engines_lost_total", (), "How often this node's engine ended without a command."),
    _counter(
        "farm_module_takeovers_total", (), "How often a single instance or a mirror's primary moved to this node."
    ),
    _counter(
        "farm_deployments_total",
        ("kind",),
        "Versions of shared paths that this node has published (files), and its turns in rolling operations (roll).",
    ),
    _counter("farm_requests_total", ("outcome",), "Drain, ready and weight requests, by what became of them."),
    _counter("farm_config_reloads_total", ("outcome",), "Reloads of farm.toml, by what became of them."),
    # The engine, since it was started.
    _counter("farm_engine_datagrams_dropped_total", ("reason",), "Datagrams that the engine did not accept."),
    _counter("farm_engine_send_errors_total", (), "Datagrams that the kernel refused to send."),
    # The exporter.
    _gauge("farm_collector_success", ("collector",), "1 if this part of the scrape could be read."),
    _gauge("farm_collector_duration_seconds", ("collector",), "How long this part of the scrape took."),
)

CATALOGUE = {spec.name: spec for spec in _SPECS}
