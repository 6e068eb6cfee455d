# SPDX-License-Identifier: Apache-2.0
"""Every metric of farmd, by name: the one list that code, manual, dashboard and alerts are checked against."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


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

    name: str
    kind: MetricType
    labels: tuple[str, ...]
    help: str


_SPECS = (
    # This node.
    Spec(
        "farm_up", MetricType.GAUGE, ("role",), "1 if this node does its part: it serves under a valid lease, or votes."
    ),
    Spec("farm_build_info", MetricType.GAUGE, ("version", "python"), "Always 1; the labels say which release runs."),
    Spec(
        "farm_config_info",
        MetricType.GAUGE,
        ("profile", "delivery"),
        "Always 1; the labels say how the farm is set up.",
    ),
    Spec(
        "farm_config_hash_info",
        MetricType.GAUGE,
        ("hash",),
        "Always 1; the hash of what nodes must agree on in farm.toml.",
    ),
    Spec("farm_phase", MetricType.GAUGE, ("phase",), "1 for the phase that this node is in, 0 for the others."),
    Spec(
        "farm_exclusive", MetricType.GAUGE, (), "0 while this node serves alone without proof that its peer does not."
    ),
    Spec(
        "farm_lease_left_seconds",
        MetricType.GAUGE,
        (),
        "What is left of this node's kernel lease; 0 = it accepts nothing.",
    ),
    Spec("farm_healthy", MetricType.GAUGE, (), "1 if the cluster is healthy, as `farmctl status --check` says."),
    Spec(
        "farm_service_state",
        MetricType.GAUGE,
        ("service", "state"),
        "1 for the cluster's verdict on a service (served, at-risk, down or stopped), 0 for the others.",
    ),
    Spec("farm_problems", MetricType.GAUGE, ("severity",), "Problems that this node reports."),
    Spec(
        "farm_problem",
        MetricType.GAUGE,
        ("code", "severity"),
        "The problems of this node with each code. `farmctl help CODE` explains one.",
    ),
    # The filter.
    Spec(
        "farm_filter_attached",
        MetricType.GAUGE,
        ("interface", "mode"),
        "1 for the mode in which the filter is attached.",
    ),
    Spec(
        "farm_filter_packets_total",
        MetricType.COUNTER,
        ("rule", "verdict", "reason"),
        "Packets for a VIP, by what the filter did and why; the rule is empty where none applied.",
    ),
    # The view.
    Spec("farm_view_epoch", MetricType.GAUGE, (), "Number of the view that this node has adopted."),
    Spec("farm_view_started", MetricType.GAUGE, (), "1 once a majority promised this node's view."),
    Spec("farm_view_start_timestamp_seconds", MetricType.GAUGE, (), "When this node's view started."),
    Spec("farm_buckets", MetricType.GAUGE, ("group",), "Buckets of a group."),
    # The members, as this node sees them.
    Spec("farm_member_info", MetricType.GAUGE, ("member", "number", "role", "voter"), "Always 1; who is in farm.toml."),
    Spec("farm_member_state", MetricType.GAUGE, ("member", "state"), "1 for the state of a member, 0 for the others."),
    Spec("farm_member_state_timestamp_seconds", MetricType.GAUGE, ("member",), "Since when a member is in its state."),
    Spec(
        "farm_member_silence_seconds", MetricType.GAUGE, ("member",), "Time since the last heartbeat of another member."
    ),
    Spec(
        "farm_member_weight",
        MetricType.GAUGE,
        ("member", "group", "kind"),
        "Weight as configured, and as it counts now: effective is 0 while drained or away.",
    ),
    Spec(
        "farm_member_buckets", MetricType.GAUGE, ("member", "group"), "Buckets that a member owns in this node's view."
    ),
    Spec(
        "farm_member_hindered",
        MetricType.GAUGE,
        ("member", "group", "reason"),
        "1 for a group of which a member takes no new clients: its application is gone, or came back just now.",
    ),
    Spec("farm_member_connections", MetricType.GAUGE, ("member",), "Connections to VIPs that live on a member."),
    Spec("farm_member_held_connections", MetricType.GAUGE, ("member",), "Those of them whose bucket has moved away."),
    # This server's mirrors.
    Spec("farm_mirror_serving", MetricType.GAUGE, ("mirror",), "1 while applications can use a mirror on either node."),
    Spec("farm_mirror_in_sync", MetricType.GAUGE, ("mirror",), "1 while both copies of a mirror are equal."),
    # This node's modules.
    Spec("farm_module_serving", MetricType.GAUGE, ("module",), "1 while this node has clients of a module."),
    Spec("farm_module_standby", MetricType.GAUGE, ("module",), "1 while this node is the standby of a module."),
    Spec("farm_module_restarts", MetricType.GAUGE, ("module",), "Restarts because of failures that still count."),
    Spec("farm_trial_passed", MetricType.GAUGE, ("module",), "1 if a module last started on a clone of its copy here."),
    Spec("farm_check_up", MetricType.GAUGE, ("module", "resource"), "1 while a check says that everything is fine."),
    # This node's shared paths.
    Spec("farm_sync_version", MetricType.GAUGE, ("path",), "The version of a shared path on this node; 0: none yet."),
    Spec("farm_sync_current", MetricType.GAUGE, ("path",), "1 unless a shared path keeps clients from this node."),
    Spec("farm_sync_local_changes", MetricType.GAUGE, ("path",), "Names that were changed on this node only."),
    # What happened, counted on this node; goes on over restarts of farmd.
    Spec("farm_views_started_total", MetricType.COUNTER, (), "Views that started on this node."),
    Spec("farm_membership_changes_total", MetricType.COUNTER, ("reason",), "What new views changed, by reason."),
    Spec(
        "farm_failover_duration_seconds",
        MetricType.HISTOGRAM,
        ("phase",),
        "Takeover after a failure: detect (last heartbeat to new view), agree (to its start), program (to open).",
    ),
    Spec("farm_leases_lost_total", MetricType.COUNTER, (), "How often this node's lease ended while it served."),
    Spec("farm_engine_stalls_total", MetricType.COUNTER, (), "How often this node's engine stood still too long."),
    Spec("farm_mirror_stalls_total", MetricType.COUNTER, (), "How often writes waited long for another server's disk."),
    Spec(
        "farm_mirror_agents_lost_total", MetricType.COUNTER, (), "How often a mirror's agent ended without a command."
    ),
    Spec("farm_engine_starts_total", MetricType.COUNTER, (), "How often farmd started an engine."),
    Spec(
        "farm_requests_total",
        MetricType.COUNTER,
        ("outcome",),
        "Drain, ready and weight requests, by what became of them.",
    ),
    Spec(
        "farm_config_reloads_total", MetricType.COUNTER, ("outcome",), "Reloads of farm.toml, by what became of them."
    ),
    # The engine, since it was started.
    Spec(
        "farm_engine_datagrams_dropped_total",
        MetricType.COUNTER,
        ("reason",),
        "Datagrams that the engine did not accept.",
    ),
    Spec("farm_engine_send_errors_total", MetricType.COUNTER, (), "Datagrams that the kernel refused to send."),
    # The exporter.
    Spec("farm_collector_success", MetricType.GAUGE, ("collector",), "1 if this part of the scrape could be read."),
    Spec("farm_collector_duration_seconds", MetricType.GAUGE, ("collector",), "How long this part of the scrape took."),
)

CATALOGUE = {spec.name: spec for spec in _SPECS}
