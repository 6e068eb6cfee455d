# SPDX-License-Identifier: Apache-2.0
"""From a node's answers to metrics: pure, and complete against the catalogue."""

from __future__ import annotations

import re

import pytest

from farmd.model.answers import (
    FarmStatus,
    LeaseData,
)
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.runtime.events import MirrorEventType
from farmd.status.metrics.catalogue import CATALOGUE, COMMON_LABELS, MetricType
from farmd.status.metrics.families import ATTACH_MODES, PHASES, ExporterFacts, Scrape, families
from farmd.status.metrics.totals import Totals
from tests.support.metrics.families import (
    NODE,
    counters,
    event,
    everything,
    status,
    totals,
)
from tests.support.problems import made_up
from tests.unit.fake_farmd import farm_status, member

WITNESS = ExporterFacts("web", "witness", Role.WITNESS, "1.2.3", "3.11.2")


def samples(snapshot: Scrape, facts: ExporterFacts = NODE) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    """By name and labels, those that every metric has left out."""
    return {
        (sample.name, frozenset(sample.labels.items()) - {("farm", facts.farm), ("node", facts.node)}): sample.value
        for family in families(snapshot, facts)
        for sample in family.samples
    }


def value(snapshot: Scrape, name: str, /, facts: ExporterFacts = NODE, **labels: str) -> float | None:
    return samples(snapshot, facts).get((name, frozenset(labels.items())))


def test_every_metric_of_the_catalogue_is_exported_and_no_other() -> None:
    exported = {
        family.name + ("_total" if family.type == "counter" else ""): family for family in families(everything(), NODE)
    }
    assert set(exported) == set(CATALOGUE)
    for name, spec in CATALOGUE.items():
        assert exported[name].type == spec.kind
        assert exported[name].documentation == spec.help
        for sample in exported[name].samples:
            assert set(sample.labels) - {"le"} == {*COMMON_LABELS, *spec.labels}, name


def test_names_follow_prometheus_rules() -> None:
    for name, spec in CATALOGUE.items():
        assert re.fullmatch(r"farm_[a-z_]+", name)
        assert name.endswith("_total") == (spec.kind is MetricType.COUNTER)
        assert spec.help.endswith(".")
        assert not set(spec.labels) & {*COMMON_LABELS, "job", "instance"}


def test_no_metric_could_name_a_client_but_the_one_that_overloads_a_service() -> None:
    naming = {name for name, spec in CATALOGUE.items() if re.search("client|address", " ".join(spec.labels))}
    assert naming == {"farm_greedy_client"}
    assert value(everything(), "farm_greedy_client", service="web", client="203.0.113.7") == 1
    values = {value for name, labels in samples(everything()) if name not in naming for _, value in labels}
    assert not {value for value in values if re.fullmatch(r"\d+\.\d+\.\d+\.\d+|[0-9a-f]*::[0-9a-f:]*", value)}


def test_a_module_that_was_stopped_by_order_is_no_alert() -> None:
    assert value(everything(), "farm_module_serving", module="shop") == 1
    assert value(everything(), "farm_module_standby", module="shop") == 0
    assert value(everything(), "farm_module_restarts", module="shop") == 2
    assert value(everything(), "farm_check_up", module="shop", resource="tcp.80") == 1
    assert value(everything(), "farm_check_up", module="shop", resource="ping.gw") is None
    assert value(everything(), "farm_module_serving", module="old") is None


def test_a_mirror_that_was_stopped_by_order_is_no_alert() -> None:
    assert value(everything(), "farm_mirror_serving", mirror="db") == 1
    assert value(everything(), "farm_mirror_serving", mirror="old") is None


def test_a_member_has_one_series_for_each_state() -> None:
    changed = status()
    changed["members"][1]["state"] = "draining"
    seen = {
        state: value(Scrape(changed, None, None), "farm_member_state", member="node2", state=state)
        for state in MemberState
    }
    assert seen == {state: float(state == "draining") for state in MemberState}


def test_weights_and_buckets() -> None:
    changed = status()
    share = changed["members"][2]["groups"][0]
    share["weight"], share["effective_weight"], share["buckets"] = 50, 0, 0
    snapshot = Scrape(changed, None, None)
    for kind, weight in (("configured", 50), ("effective", 0)):
        assert value(snapshot, "farm_member_weight", member="node3", group="default", kind=kind) == weight
    assert value(snapshot, "farm_member_buckets", member="node3", group="default") == 0
    assert value(snapshot, "farm_buckets", group="default") == 4096
    for shown, seen in ((snapshot, None), (everything(), 1)):
        name, reason = "farm_member_hindered", "no-listener"
        assert value(shown, name, member="node3", group="default", reason=reason) == seen


def test_packets_keep_rule_verdict_and_reason() -> None:
    snapshot = Scrape(None, counters(), None)
    name = "farm_filter_packets_total"
    assert value(snapshot, name, rule="web", verdict="pass", reason="accept-own") == 2**53
    assert value(snapshot, name, rule="", verdict="drop", reason="drop-lease-over") == 3


def test_the_filter_says_in_which_mode_it_is_attached() -> None:
    snapshot = Scrape(status(), None, None)
    assert value(snapshot, "farm_filter_attached", interface="eth0", mode="generic") == 1
    assert value(snapshot, "farm_filter_attached", interface="eth0", mode="native") == 0


def test_a_node_is_up_only_while_it_serves_under_a_lease_behind_a_filter() -> None:
    def up(changed: FarmStatus | None) -> float | None:
        return value(Scrape(changed, None, None), "farm_up", role="node")

    assert up(status()) == 1
    assert up(None) == 0
    waiting, bare, late = status(), status(), status()
    waiting["phase"] = "waiting"
    bare["filter"] = []
    late["lease"] = LeaseData(left_seconds=0.0, valid=False)
    assert [up(one) for one in (waiting, bare, late)] == [0, 0, 0]


def test_a_witness_has_no_lease_and_is_up_without_one() -> None:
    changed = status()
    changed["lease"] = LeaseData(left_seconds=0.0, valid=False)
    changed["filter"] = []
    changed["members"].append(member(4, role="witness", connections=None))
    snapshot = Scrape(changed, None, None)
    assert value(snapshot, "farm_up", WITNESS, role="witness") == 1
    assert value(snapshot, "farm_lease_left_seconds", WITNESS) is None
    assert value(snapshot, "farm_member_state", WITNESS, member="witness", state="up") == 1
    assert value(snapshot, "farm_member_connections", WITNESS, member="witness") is None
    assert value(snapshot, "farm_member_info", WITNESS, member="witness", number="3", role="witness", voter="yes") == 1


def test_what_is_not_known_is_left_out() -> None:
    changed = status()
    changed["view"] = None
    del changed["engine"]
    unheard = changed["members"][1]
    unheard["since"] = unheard["last_heard_seconds"] = unheard["connections"] = unheard["held_connections"] = None
    names = {(name, dict(labels).get("member")) for name, labels in samples(Scrape(changed, None, None))}
    assert not {name for name, _ in names if name.startswith(("farm_view", "farm_engine", "farm_filter_packets"))}
    for name in (
        "farm_member_state_timestamp_seconds",
        "farm_member_silence_seconds",
        "farm_member_connections",
        "farm_member_held_connections",
    ):
        assert (name, "node2") not in names
        assert (name, "node3") in names


def test_a_node_does_not_hear_itself() -> None:
    snapshot = Scrape(status(), None, None)
    assert value(snapshot, "farm_member_silence_seconds", member="node1") is None
    assert value(snapshot, "farm_member_silence_seconds", member="node2") == 0.05


def test_a_view_has_no_start_before_it_started() -> None:
    changed = status()
    assert changed["view"] is not None
    assert value(Scrape(changed, None, None), "farm_view_start_timestamp_seconds") == 1785585600
    changed["view"]["started"] = False
    assert value(Scrape(changed, None, None), "farm_view_started") == 0
    assert value(Scrape(changed, None, None), "farm_view_start_timestamp_seconds") is None


def test_problems_are_counted_by_severity() -> None:
    changed = status()
    changed["problems"] = [made_up("error", "", "")] * 2
    snapshot = Scrape(changed, None, None)
    assert value(snapshot, "farm_problems", severity="error") == 2
    assert value(snapshot, "farm_problems", severity="warning") == 0


@pytest.mark.parametrize(("severity", "healthy"), [("warning", 1), ("error", 0)])
def test_the_verdict_is_a_metric(severity, healthy) -> None:
    changed = farm_status()
    changed["problems"] = [made_up(severity, "", "")]
    assert value(Scrape(changed, None, None), "farm_healthy") == healthy


def test_changes_and_takeovers_come_from_events() -> None:
    snapshot = Scrape(None, None, totals())
    assert value(snapshot, "farm_views_started_total") == 1
    assert value(snapshot, "farm_membership_changes_total", reason="failure") == 1
    assert value(snapshot, "farm_membership_changes_total", reason="join") == 0
    name = "farm_failover_duration_seconds"
    assert value(snapshot, f"{name}_sum", phase="detect") == 0.45
    assert value(snapshot, f"{name}_count", phase="agree") == 1
    assert value(snapshot, f"{name}_bucket", phase="detect", le="0.25") == 0
    assert value(snapshot, f"{name}_bucket", phase="detect", le="0.5") == 1
    assert value(snapshot, f"{name}_bucket", phase="detect", le="+Inf") == 1
    assert value(snapshot, f"{name}_bucket", phase="program", le="0.001") == 1


def test_the_words_are_those_of_the_other_rooms() -> None:
    from farmd.cluster.protocol.values.commands import Phase
    from farmd.config.farm.values import AttachMode

    assert set(PHASES) == set(Phase)
    assert set(ATTACH_MODES) == set(AttachMode) - {AttachMode.AUTO}


@pytest.mark.parametrize("facts", [NODE, WITNESS], ids=["node", "witness"])
def test_the_same_answers_give_the_same_metrics(facts: ExporterFacts) -> None:
    assert samples(everything(), facts) == samples(everything(), facts)


def test_a_mirrors_slow_peer_is_counted() -> None:

    counted = Totals().fold(
        [event(1, MirrorEventType.PEER_SLOW), event(2, "engine.stalled"), event(3, MirrorEventType.PEER_SLOW)]
    )

    assert value(Scrape(status(), counters(), counted, ()), "farm_mirror_stalls_total") == 2


def test_the_death_of_a_mirrors_agent_is_counted() -> None:
    counted = Totals().fold([event(1, "mirror.process.lost"), event(2, "mirror.process.started")])

    assert value(Scrape(status(), counters(), counted, ()), "farm_mirror_agents_lost_total") == 1


def test_response_times_are_a_cumulative_histogram_in_seconds() -> None:
    name = "farm_service_response_duration_seconds"
    buckets = [
        value(everything(), f"{name}_bucket", service="web", le=le) for le in ("0.001", "0.002", "8.192", "+Inf")
    ]
    assert (buckets, value(everything(), f"{name}_sum", service="web")) == ([1, 3, 3, 7], 40)


def test_refusals_are_counted_by_their_limit() -> None:
    refused = [
        value(everything(), "farm_client_limit_exceeded_total", limit=limit, action="refused", name="web")
        for limit in ("connections", "connections_per_second")
    ]
    assert (refused, value(everything(), "farm_blocked_networks")) == ([7, 0], 2)
