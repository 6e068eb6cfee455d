# SPDX-License-Identifier: Apache-2.0
"""What the daemon computes: reports, status, and answers to `explain`."""

from __future__ import annotations

import json
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from scapy.layers.inet import ICMP, IP, TCP, UDP, IPerror
from scapy.layers.inet6 import ICMPv6EchoRequest, IPerror6, IPv6, IPv6ExtHdrFragment
from scapy.layers.l2 import Ether

from farmd.base.findings.catalogue.api import NO_SUCH_RULE, PACKET_ID_OUT_OF_RANGE
from farmd.base.net.codec import from_json, to_json
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.control import Probe
from farmd.cluster.filter.reasons import Reason, Verdict
from farmd.config.farm.values import FarmConfig, Profile
from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.modules.add_and_remove.plan import no_failover_warning
from farmd.daemon.modules.status import DecisionLog, decisions
from farmd.daemon.policy.explain import explain
from farmd.daemon.policy.probe_frames import ProbeFlow, probe_frames
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.daemon.reports.history import ConnectionHistory
from farmd.daemon.runtime.events import EventLog
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.views.overview import remedy_link
from farmd.model.answers import CheckData, EventData
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import ConfigId
from farmd.model.explanation import Explanation
from farmd.model.network.question import PacketKind, Question
from farmd.model.network.rules import Address, Affinity, Protocol, Rule
from tests.native.buckets import bucket_of
from tests.raising import raises_variant
from tests.support.metrics.families import module
from tests.unit import farms
from tests.unit.base.findings.worded import module_problems

NOW_NS = 10**12 - 4 * 10**8
CLIENT = ip_address("203.0.113.7")


def test_a_report_survives_its_json_form() -> None:
    report = farms.report(farms.view(drained=frozenset({NodeId(2)})))

    assert report == from_json(EngineReport, json.loads(json.dumps(to_json(report))))


def test_a_report_without_a_view_survives_too() -> None:
    report = farms.report(None)

    assert report == from_json(EngineReport, json.loads(json.dumps(to_json(report))))


def test_status_shows_shares_that_add_up() -> None:
    status = farm_status(farms.config(), farms.report(farms.view()), NOW_NS, LocalFacts(()))

    shares = [member["groups"][0]["buckets"] for member in status["members"]]
    assert sum(shares) == 4096
    assert max(shares) - min(shares) <= 1
    assert status["lease"] == {"left_seconds": 0.4, "valid": True}
    assert status["problems"] == []


def test_a_drain_shows_no_zero_that_was_counted_before_it() -> None:
    report = farms.report(farms.view())
    states = ((MemberState.DRAINING, 0), (MemberState.DRAINING, 7), (MemberState.DRAINED, 0))
    peers = (replace(one, state=state, connections=n) for one, (state, n) in zip(report.peers, states, strict=True))
    status = farm_status(farms.config(), replace(report, peers=tuple(peers)), NOW_NS, LocalFacts(()))
    assert [member["connections"] for member in status["members"]] == [None, 7, 0]


def test_nobody_serves_the_connections_of_a_silent_node() -> None:
    report = farms.report(farms.view())
    gone = replace(report.peers[2], state=MemberState.FAILED)
    report = replace(report, peers=(*report.peers[:2], gone))
    status = farm_status(farms.config(), report, NOW_NS, LocalFacts(()))
    assert [member["connections"] for member in status["members"]] == [0, 10, None]

    history = ConnectionHistory(farms.config(), AsyncMock())
    history._record_sample(report)
    assert history._connections.points(900, 60)[0] == [{"node1": 0, "node2": 10, "node3": 0}]


def problems(report: EngineReport) -> list[str]:
    found = farm_status(farms.config(), report, NOW_NS, LocalFacts(()))["problems"]
    return [f"{one['severity']}: {one['text']}. {one['next_step']}" for one in found]


def with_files(report: EngineReport, *files: ConfigId) -> EngineReport:
    """What the farm.toml of each node says; all have what is in force, too."""
    peers = zip(report.peers, files, strict=True)
    return replace(report, peers=tuple(replace(peer, config_ids=(file, farms.FILE)) for peer, file in peers))


def test_a_group_whose_clients_no_node_takes_is_an_error() -> None:
    """Commands that were given at the same moment on several nodes are each allowed, and together too many."""
    drained = farms.view(drained=frozenset(farms.NODES))
    first, second, *_ = problems(farms.report(drained))
    assert first.startswith("error: no node takes new clients of service default: ")
    assert second.startswith("error: no node takes new clients of service heavy: ")
    view = farms.view()
    (text,) = problems(farms.report(replace(view, weights=(view.weights[0], bytes(len(view.weights[1]))))))
    assert "group heavy" in text


def test_a_node_with_another_configuration_than_the_one_in_force_says_so_first() -> None:
    view = replace(farms.view(), config_id=ConfigId(1))
    report = farms.report(view, deadline_ns=0)
    others = tuple(replace(peer, config_ids=(ConfigId(1),)) for peer in report.peers[1:])
    assert problems(replace(report, peers=(report.peers[0], *others)))[0] == (
        "error: node1 has a different configuration than the one in force: it takes no new clients. "
        "After `farmctl apply` the nodes exchange the files by themselves, so first wait a minute. "
        "Unless this node was removed, copy farm.toml and the key from node2, node3, "
        "but keep this node's own [node] table. Then run `farmctl node reload`"
    )


def first_with_new_port(report: EngineReport, *, is_applied: bool = False) -> str:
    """The first problem of node1, whose farm.toml is configuration 2 and has another heartbeat port."""
    local = LocalFacts((), newest=ConfigId(2), is_applied=is_applied, new_port=4900)
    first = farm_status(farms.config(), report, NOW_NS, local)["problems"][0]
    return f"{first['text']}. {first['next_step']}"


def test_a_node_that_has_only_a_waiting_port_is_not_told_to_copy_files() -> None:
    report = farms.report(replace(farms.view(), config_id=ConfigId(1)), deadline_ns=0)
    assert "First finish the change of `port`" in first_with_new_port(report)


def test_a_node_that_waits_for_a_port_advises_no_second_apply() -> None:
    """It still offers the old configuration, while a node that has had all answers offers the new one."""
    report = with_files(farms.report(farms.view()), farms.FILE, ConfigId(2), farms.FILE)
    assert "First finish the change of `port`" in first_with_new_port(report)


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_node_whose_new_port_has_passed_names_the_nodes_that_still_try_it(is_applied: bool) -> None:
    report = with_files(farms.report(farms.view()), ConfigId(2), farms.FILE, farms.FILE)
    assert first_with_new_port(report, is_applied=is_applied) == (
        "farm.toml or the hash key of node1 is not in force: not all nodes answer each other on UDP port 4900. "
        "All nodes have answered node1 on that port. See `farmctl status` on node2 and node3: it says what is missing"
    )


def test_different_files_with_one_new_port_need_an_apply() -> None:
    report = with_files(farms.report(farms.view()), ConfigId(2), ConfigId(1), ConfigId(1))
    assert "other nodes have a different one. Run `farmctl apply` on node1" in first_with_new_port(report)


def test_a_new_farm_toml_that_is_not_everywhere_is_told_on_every_node() -> None:
    report = with_files(farms.report(farms.view()), farms.FILE, ConfigId(1), farms.FILE)
    assert problems(report) == [
        "warning: farm.toml or the hash key of node2 is not in force: other nodes have a different one. "
        "Run `farmctl apply` on node2; it copies farm.toml and the key to node1, node3. "
        "If you have done that, see `farmctl status` on those. "
        "To take the edit back instead, correct the file and run `farmctl node reload` on each node that has read it"
    ]


def test_a_change_that_waits_for_a_node_without_farmd_needs_no_second_apply() -> None:
    report = with_files(farms.report(farms.view()), ConfigId(1), ConfigId(1), farms.FILE)
    stopped = replace(report.peers[2], unavailable=(Unavailability.UNATTENDED,) * 2)
    text, *_ = problems(replace(report, peers=(*report.peers[:2], stopped)))
    assert "other nodes have a different one. Run `systemctl start farmd` on node3" in text


def test_a_change_that_is_applied_needs_no_second_apply() -> None:
    report = with_files(farms.report(farms.view()), ConfigId(1), ConfigId(1), farms.FILE)
    (problem,) = farm_status(farms.config(), report, NOW_NS, LocalFacts((), is_applied=True))["problems"]
    assert problem["next_step"] == "The change is applied. If this lasts, see `farmctl status` on node3"


@pytest.mark.parametrize(("heard", "warns"), [(2, False), (3, True), (4, False)])
def test_absent_voters_that_leave_no_vote_to_spare_are_named(heard: int, warns: bool) -> None:
    config, report, nodes = farms.config(), farms.report(farms.view()), [NodeId(number) for number in range(5)]
    members = tuple(replace(config.me, id=node, name=f"node{node + 1}") for node in nodes)
    config = replace(config, members=members, voters=frozenset(nodes))
    report = replace(report, peers=tuple(replace(report.peers[0], id=node) for node in nodes[:heard]))
    texts = [one["text"] for one in farm_status(config, report, NOW_NS, LocalFacts(()))["problems"]]
    said = [text for text in texts if "if one more voter fails" in text]
    assert ["node4 and node5" in text for text in said] == [True] * warns


def test_status_says_what_the_next_failure_costs_when_one_of_three_voters_has_left() -> None:
    report = farms.report(farms.view())
    report = replace(report, peers=(*report.peers[:2], replace(report.peers[2], state=MemberState.LEFT)))
    found = farm_status(farms.config(), report, NOW_NS, LocalFacts(()))["problems"]
    text = "the cluster lacks the vote of node3: if one more voter fails, all nodes stop serving"
    assert [one["severity"] for one in found if one["text"] == text] == ["warning"]


@pytest.mark.parametrize("state", [MemberState.LEFT, MemberState.UNSEEN])
def test_a_missing_vote_is_an_error_if_a_database_could_not_fail_over(state: MemberState) -> None:
    module = ModuleConfig("db", Path("db"), ModuleMode.MIRROR, pair=PairConfig(("node1", "node2"), ("/srv/db",)))
    report = farms.report(farms.view())
    report = replace(report, peers=(*report.peers[:2], replace(report.peers[2], state=state)))
    found = farm_status(replace(farms.config(), modules=(module,)), report, NOW_NS, LocalFacts(()))["problems"]
    assert [one["severity"] for one in found if "lacks the vote of node3" in one["text"]] == ["error"]


def test_a_larger_farm_with_two_voters_is_told_to_name_a_third() -> None:
    config = replace(farms.config(), voters=frozenset(farms.NODES[:2]))
    found = farm_status(config, farms.report(farms.view()), NOW_NS, LocalFacts(()))["problems"]
    (problem,) = (one for one in found if one.get("order") == "voters")
    assert problem["text"].startswith("only node1 and node2 vote")
    assert "node3, to `voters`" in problem["next_step"]


@pytest.mark.parametrize(
    ("servers", "step"), [(1, ""), (2, "`farmctl cluster tiebreaker`"), (3, "at least three nodes")]
)
def test_a_farm_that_depends_on_its_only_voter_is_warned(servers: int, step: str) -> None:
    config = replace(farms.config(), members=farms.config().members[:servers], voters=frozenset(farms.NODES[:1]))
    report = farms.report(farms.view())
    found = farm_status(config, replace(report, peers=report.peers[:servers]), NOW_NS, LocalFacts(()))["problems"]
    said = [(one["text"], step in one["next_step"]) for one in found if one.get("order") == "voters"]
    assert said == [("node1 is the only voter: if it fails, all nodes stop serving", True)] * (servers > 1)


@pytest.mark.parametrize(
    ("servers", "voters", "said"),
    [
        (3, (0, 1, 2), ""),
        (3, (2,), ""),
        (3, (0, 1), "voters:  from node1 and node2, as the remaining voters are not a majority"),
        (3, (1, 2), "voters:  from node2, as the remaining voters are not a majority"),
        (2, (0, 1), "third-vote: , as the two nodes have no tiebreaker"),
    ],
)
def test_a_mirror_module_says_why_it_would_not_fail_over(servers: int, voters: tuple[int, ...], said: str) -> None:
    config = farms.config()
    config = replace(config, members=config.members[:servers], voters=frozenset(farms.NODES[one] for one in voters))
    found = no_failover_warning(config, "db", ("node1", "node2"))
    start = "module db does not fail over by itself"
    assert (f"{found.kind.action}: {found.text.removeprefix(start)}" if found else "") == said


def test_a_server_that_its_configuration_keeps_out_is_not_told_to_wait() -> None:
    report = farms.report(replace(farms.view(), config_id=ConfigId(1)), deadline_ns=0)
    me, *others = report.peers
    peers = (replace(me, leased=False), *(replace(one, leased=True, config_ids=(ConfigId(1),)) for one in others))
    assert "Give this node the configuration that is in force" in problems(replace(report, peers=peers))[1]


def test_nobody_is_told_to_apply_the_files_of_a_node_that_has_missed_a_change() -> None:
    report = with_files(farms.report(farms.view()), farms.FILE, farms.FILE, farms.FILE)
    late = replace(report.peers[2], config_ids=(ConfigId(1),))
    assert problems(replace(report, peers=(*report.peers[:2], late))) == [
        "warning: node3 lacks the configuration that is in force: it takes no new clients. "
        "If this lasts, see `farmctl status` on node3"
    ]


def test_a_farm_that_never_was_names_the_servers_that_it_needs_once() -> None:
    report = farms.report(None)
    silent = replace(report.peers[2], config_ids=())
    (text, *_) = problems(replace(report, founded=False, peers=(*report.peers[:2], silent)))
    assert text.startswith("error: a new cluster serves as soon as all its nodes have started; not heard yet: node3")


def test_status_names_a_lost_lease_and_missing_peers() -> None:
    report = farms.report(farms.view(), deadline_ns=0)
    lonely = from_json(EngineReport, {**to_json(report), "peers": to_json(report)["peers"][:1]})

    status = farm_status(farms.config(), lonely, NOW_NS, LocalFacts(()))

    texts = [problem["text"] for problem in status["problems"]]
    assert texts[0] == "node1 serves nobody, as it has no lease: its filter accepts nothing"
    assert "node2 is unseen" in texts
    assert status["lease"]["valid"] is False


def test_a_server_that_hears_all_others_serve_is_told_to_wait_and_not_to_go_alone() -> None:
    report = farms.report(farms.view(), deadline_ns=0)
    me, *others = report.peers
    held_down = replace(report, peers=(replace(me, leased=False), *(replace(one, leased=True) for one in others)))
    assert "Wait: node2 and node3 will let this node in" in problems(held_down)[0]


def test_a_server_that_clients_cannot_reach_is_not_told_to_wait() -> None:
    report = farms.report(farms.view(), deadline_ns=0)
    me, *others = report.peers
    peers = (replace(me, state=MemberState.UNFIT), *(replace(one, leased=True) for one in others))
    assert "Fix what keeps clients from reaching this node" in problems(replace(report, peers=peers))[0]


def test_a_server_without_the_others_is_not_told_to_take_one_out() -> None:
    """No majority is left that could."""
    report = farms.report(farms.view(), deadline_ns=0)
    me, *others = report.peers
    alone = replace(report, peers=(me, *(replace(peer, state=MemberState.LEFT) for peer in others)))
    assert [text.partition(". ")[2] for text in problems(alone)[1:]] == [
        f"It comes back when it boots, or with `farmctl undrain {node}`" for node in ("node2", "node3")
    ]
    assert "Start node2 and node3" in problems(alone)[0]
    assert "farmctl node remove node2" in str(problems(replace(alone, deadline_ns=2 * NOW_NS)))


def test_the_console_has_a_button_that_takes_a_drained_node_back() -> None:
    report = farms.report(farms.view(drained=frozenset({farms.NODES[1]})))
    me, other, third = report.peers
    report = replace(report, peers=(me, replace(other, state=MemberState.DRAINED), third))
    status = farm_status(farms.config(), report, NOW_NS, LocalFacts(()))

    (problem,) = status["problems"]
    assert problem["text"] == "node2 is drained, so it takes no new clients"
    assert remedy_link(Seen("node1", "", status), "node1", problem) == ("Undrain", "/order/undrain?member=node2")


@pytest.mark.parametrize(("age_s", "order"), [(2, ""), (61, "alone")])
@pytest.mark.parametrize("others", [MemberState.UNSEEN, MemberState.JOINING])
def test_a_node_that_has_just_started_is_not_told_to_serve_alone(others: MemberState, age_s: int, order: str) -> None:
    report = farms.report(None, deadline_ns=0)
    me, *rest = (replace(peer, since_ns=NOW_NS - age_s * 10**9) for peer in report.peers)
    report = replace(report, peers=(me, *(replace(peer, state=others) for peer in rest)))

    first = farm_status(farms.config(), report, NOW_NS, LocalFacts(()))["problems"][0]

    assert first["next_step"].startswith("Wait: node1 has just started") == (not order)
    assert (first["order"], "--alone" in first["next_step"]) == (order, bool(order))


@pytest.mark.parametrize("nodes", [("node1", "node2"), ("node2", "node3")])
def test_the_advice_to_serve_alone_names_what_a_copy_here_may_lose(nodes: tuple[str, str]) -> None:
    module = MagicMock()
    module.name, module.pair.nodes = "db", nodes
    config = replace(farms.config(), modules=(module,))

    shown = farm_status(config, farms.report(None, deadline_ns=0), NOW_NS, LocalFacts(()))["problems"]

    step = next(one["next_step"] for one in shown if one.get("order") == "alone")
    assert ("written to db without node1 is lost" in step) == ("node1" in nodes)


def test_who_waits_to_be_let_in_is_not_told_to_serve_alone() -> None:
    report = farms.report(None, deadline_ns=0)
    serving = tuple(replace(peer, leased=peer.id != farms.NODES[0]) for peer in report.peers)

    def step(report: EngineReport) -> str:
        report = from_json(EngineReport, to_json(report))
        shown = farm_status(farms.config(), report, NOW_NS, LocalFacts(()))["problems"]
        return next(one["next_step"] for one in shown if "has no lease" in one["text"])

    assert "undrain node1 --alone" in step(report)
    assert step(replace(report, peers=serving)).startswith("Wait: node2 and node3 will let this node in within 30 s")


def test_status_says_when_exclusion_cannot_be_promised() -> None:
    config = farms.config(profile=Profile.AVAILABLE)

    status = farm_status(config, farms.report(farms.view(), exclusive=False), NOW_NS, LocalFacts(()))

    assert any("the other node serves, too" in problem["text"] for problem in status["problems"])


def test_two_servers_are_told_what_happens_when_one_fails() -> None:
    two = replace(farms.config(), members=farms.config().members[:2], voters=frozenset(farms.NODES[:2]))

    def texts(config: FarmConfig) -> str:
        return str(farm_status(config, farms.report(farms.view()), NOW_NS, LocalFacts(()))["problems"])

    assert "the other stops serving, too" in texts(two)
    assert '`gateway` and `profile = "available"`' in texts(two)
    assert "stops serving" not in texts(replace(two, tiebreaker="file:/shared"))
    assert "stops serving" not in texts(farms.config())


def test_a_drained_node_weighs_nothing_but_keeps_its_weight() -> None:
    status = farm_status(
        farms.config(), farms.report(farms.view(drained=frozenset({NodeId(1)}))), NOW_NS, LocalFacts(())
    )

    group = status["members"][1]["groups"][0]
    assert (group["weight"], group["effective_weight"], group["buckets"]) == (100, 0, 0)


@pytest.mark.parametrize("vip", [farms.VIP4, farms.VIP6])
@pytest.mark.parametrize("protocol", list(Protocol))
def test_scapy_reads_the_probe_frame_as_we_mean_it(vip: Address, protocol: Protocol) -> None:
    client = CLIENT if vip.version == 4 else ip_address("2001:db8::7")

    flow = ProbeFlow(client, 40000, vip, 80, protocol)
    (raw,) = probe_frames(bytes.fromhex("02fa12000001"), flow, PacketKind.OPENING, 7)
    frame = Ether(raw)

    header = frame[IP if vip.version == 4 else IPv6]
    transport = frame[TCP if protocol is Protocol.TCP else UDP]
    assert frame.dst == "02:fa:12:00:00:01"
    assert (header.src, header.dst) == (str(client), str(vip))
    assert (transport.sport, transport.dport) == (40000, 80)
    if protocol is Protocol.TCP:
        assert transport.flags == "S"
    assert len(bytes(header)) == len(bytes(frame)) - 14, "the length fields cover the whole frame"


@pytest.mark.parametrize("vip", [farms.VIP4, farms.VIP6])
@pytest.mark.parametrize("protocol", list(Protocol))
def test_scapy_reads_probes_of_fragments_as_we_mean_them(vip: Address, protocol: Protocol) -> None:
    client = CLIENT if vip.version == 4 else ip_address("2001:db8::7")
    flow = ProbeFlow(client, 40000, vip, 80, protocol)

    pieces = [Ether(raw) for raw in probe_frames(bytes(6), flow, PacketKind.LATER_FRAGMENT, 4711)]

    transport = pieces[0][TCP if protocol is Protocol.TCP else UDP]
    assert (transport.sport, transport.dport) == (40000, 80)
    header = IP if vip.version == 4 else IPv6ExtHdrFragment
    field = "frag" if vip.version == 4 else "offset"
    assert [piece[header].id for piece in pieces] == [4711, 4711]
    assert [getattr(piece[header], field) * 8 for piece in pieces] == [0, len(bytes(transport))]
    (lost,) = probe_frames(bytes(6), flow, PacketKind.LOST_FRAGMENT, 4711)
    assert lost == bytes(pieces[1])


@pytest.mark.parametrize("vip", [farms.VIP4, farms.VIP6])
def test_scapy_reads_probes_of_icmp_as_we_mean_them(vip: Address) -> None:
    client = CLIENT if vip.version == 4 else ip_address("2001:db8::7")
    flow = ProbeFlow(client, 40000, vip, 80, Protocol.TCP)

    (error,) = probe_frames(bytes(6), flow, PacketKind.ICMP_ERROR, 0)
    (echo,) = probe_frames(bytes(6), flow, PacketKind.ECHO, 0)

    ours = Ether(error)[IPerror if vip.version == 4 else IPerror6]
    assert (ours.src, ours.dst) == (str(vip), str(client))
    assert (ours.payload.sport, ours.payload.dport) == (80, 40000)
    assert (ICMP if vip.version == 4 else ICMPv6EchoRequest) in Ether(echo)


def ask(client: str = "203.0.113.7", port: int | None = None, vport: int | None = None) -> Question:
    vip = None if vport is None else farms.VIP4
    return Question(ip_address(client), port, vip, vport, None)


def test_explain_names_bucket_owner_and_proof() -> None:
    view = farms.view()
    bucket = bucket_of(farms.KEY, Affinity.CLIENT_IP, CLIENT, 0)
    owner = view.owner(0, bucket)
    seen: list[bytes] = []

    def probe(frame: bytes) -> Probe:
        seen.append(frame)
        return Probe(Verdict.PASS if owner == 0 else Verdict.DROP, frame, None, 1)

    answer = explain(farms.config(), farms.KEY, farms.report(view), ask(), probe, NOW_NS)

    assert answer["bucket"] == bucket
    assert answer["owner"] == f"node{(owner or 0) + 1}"
    assert answer["rule"] == "web"
    assert answer["proof"] is not None
    assert answer["proof"]["agrees"] is True
    assert Ether(seen[0])[TCP].dport == 80


def test_explain_reports_a_program_that_disagrees() -> None:
    view = farms.view()
    owner = view.owner(0, bucket_of(farms.KEY, Affinity.CLIENT_IP, CLIENT, 0))
    wrong = Verdict.DROP if owner == 0 else Verdict.PASS

    answer = explain(farms.config(), farms.KEY, farms.report(view), ask(), lambda f: Probe(wrong, f, None, 1), NOW_NS)

    assert answer["proof"] is not None
    assert answer["proof"]["agrees"] is False


def test_explain_hashes_the_port_where_the_rule_does() -> None:
    buckets = {
        explain(farms.config(), farms.KEY, farms.report(farms.view()), ask(port=port, vport=8080), None, NOW_NS)[
            "bucket"
        ]
        for port in range(40000, 40020)
    }

    assert len(buckets) > 10


def test_explain_refuses_a_service_that_no_rule_names() -> None:
    with raises_variant(NO_SUCH_RULE, vport=443) as caught:
        explain(farms.config(), farms.KEY, farms.report(farms.view()), ask(vport=443), None, NOW_NS)

    assert "10.77.0.100:80/tcp" in caught.value.values["served"]


RANGES = (
    Rule(1, "api", farms.VIP4, Protocol.TCP, 8000, Affinity.CLIENT_NETWORK, 1, 8099),
    Rule(2, "dns", farms.VIP4, Protocol.UDP, 53, Affinity.PACKET_ID, 0),
    Rule(3, "web", farms.VIP6, Protocol.TCP, 80, Affinity.CLIENT_IP_PORT, 0),
    Rule(4, "ssh", farms.VIP6, Protocol.TCP, 22, Affinity.CLIENT_IP, 0),
)
RANGED = replace(farms.config(), rules=RANGES)


def explained(question: Question) -> Explanation:
    return explain(RANGED, farms.KEY, farms.report(farms.view()), question, None, NOW_NS)


def test_explain_finds_the_rule_of_a_range_and_hashes_the_network() -> None:
    answers = [explained(Question(ip_address(f"203.0.113.{n}"), 4711, farms.VIP4, 8042)) for n in (7, 8)]

    assert {(each["rule"], each.get("ports"), each["vport"]) for each in answers} == {("api", "8000-8099", 8042)}
    assert {each["key"] for each in answers} == {"203.0.113.0/24"}
    assert len({each["bucket"] for each in answers}) == 1


@pytest.mark.parametrize("packet", [PacketKind.OPENING, PacketKind.FIRST_FRAGMENT, PacketKind.LOST_FRAGMENT])
def test_explain_places_a_datagram_by_its_id_as_all_its_fragments(packet: PacketKind) -> None:
    answer = explained(Question(CLIENT, 5353, farms.VIP4, 53, Protocol.UDP, packet, 4711))

    assert answer["bucket"] == bucket_of(farms.KEY, Affinity.PACKET_ID, CLIENT, 4711)
    assert answer["key"] == f"{CLIENT} packet id 4711"


def test_explain_sends_an_icmp_error_about_a_datagram_by_address() -> None:
    answer = explained(Question(CLIENT, 5353, farms.VIP4, 53, Protocol.UDP, PacketKind.ICMP_ERROR, 4711))

    assert answer["bucket"] == bucket_of(farms.KEY, Affinity.CLIENT_IP, CLIENT, 0)


def test_explain_says_that_nobody_can_place_a_lost_fragment_if_rules_differ() -> None:
    question = Question(ip_address("fd77::7"), 5353, farms.VIP6, 80, Protocol.TCP, PacketKind.LOST_FRAGMENT)
    dropped = [Probe(Verdict.DROP, b"", Reason.DROP_FRAGMENT_UNKNOWN)]

    answer = explain(RANGED, farms.KEY, farms.report(farms.view()), question, lambda _: dropped[0], NOW_NS)

    assert (answer["owner"], answer["rule"]) == (None, None)
    assert "first fragment" in answer["why"]
    assert answer["proof"] is not None
    assert answer["proof"]["agrees"]


def test_explain_tells_who_answers_a_ping() -> None:
    answer = explained(Question(CLIENT, None, farms.VIP4, packet=PacketKind.ECHO))

    assert (answer["rule"], answer["vport"], answer["affinity"]) == (None, None, "client-ip")
    assert answer["bucket"] == bucket_of(farms.KEY, Affinity.CLIENT_IP, CLIENT, 0)


def test_a_ping_of_a_floating_vip_goes_to_its_owner() -> None:
    rule = Rule(1, "any-tcp", farms.VIP4, Protocol.TCP, 0, Affinity.CLIENT_IP, 1, 65535)
    config = replace(RANGED, rules=(rule,), floating_vips=(farms.VIP4,))
    question = Question(CLIENT, None, farms.VIP4, packet=PacketKind.ECHO)

    answer = explain(config, farms.KEY, farms.report(farms.view()), question, None, NOW_NS)

    assert (answer["rule"], answer["group"]) == ("any-tcp", config.groups[1].name)


def test_an_ipv4_id_has_16_bits() -> None:
    with raises_variant(PACKET_ID_OUT_OF_RANGE, identification=1 << 16):
        explained(Question(CLIENT, 1, farms.VIP4, 53, Protocol.UDP, identification=1 << 16))


def test_a_check_that_only_warns_is_a_problem_while_clients_are_served() -> None:
    shop = module("shop", wanted=True)
    assert list(module_problems([shop])) == []

    shop["checks"].append(CheckData(resource="http.page", state="down", text="the certificate ends on 2027-01-04"))
    (found,) = module_problems([shop])
    assert found["text"] == "module shop has clients, but the certificate ends on 2027-01-04"


def test_a_module_that_waits_names_the_order_that_helps_and_its_only_server_is_missed() -> None:
    shop = module("shop", wanted=True)
    shop["waits_for"] = "it does not start until you say which node has the right files"
    shop["way_out"] = "Run `farmctl node promote shop` there"
    (found,) = module_problems([shop])
    assert found["text"].endswith(": it does not start until you say which node has the right files")
    assert found["next_step"] == "Run `farmctl node promote shop` there"
    (found,) = module_problems([{**shop, "way_out": "", "fails": True}])
    assert found["next_step"].startswith("Fix that, then")  # Else people would wait for ever.
    (found,) = module_problems([{**shop, "trouble": "stopped for good"}])
    assert found["next_step"] == "Run `farmctl node promote shop` there"

    shop |= {"waits_for": "", "serving": False, "state": "PRIM", "readiness": "Ready", "vips": ["192.0.2.1"]}
    (found,) = module_problems([shop])
    assert found["severity"] == "error"
    # A database may repeat its log for minutes. Who restarts it then waits for longer.
    (found,) = module_problems([{**shop, "state": "WAIT", "readiness": "Transient", "services": ["postgresql"]}])
    assert found["next_step"].startswith("Wait while it starts: `journalctl -fu postgresql`")


def test_who_asks_why_a_database_moved_reads_of_orders_and_of_its_mirror() -> None:
    def event(kind: str, **data: str) -> EventData:
        return EventData(id=1, at="", type=kind, text="", data=data)

    events = [
        event("module.swap_requested", module="db", by="root"),
        event("mirror.stepped-down", mirror="db", cause="node1 has taken over"),
        event("mirror.secondary", mirror="db"),
    ]
    found = [(one["action"], one["cause"]) for one in decisions(events)["db"]]
    assert found == [("swap", "root ordered it"), ("mirror stepped down", "node1 has taken over")]


def test_a_decision_is_known_as_soon_as_its_event_is_there(tmp_path: Path) -> None:
    events = EventLog(tmp_path)
    log = DecisionLog(events)
    assert log.of("db") == []
    for count in (1, 2):
        events.append("module.restart", "db is started again", {"module": "db", "cause": "it hung"})
        assert len(log.of("db")) == count
    events.append("module.state", "db is UP", {"module": "db"})
    assert len(log.of("db")) == 2


def test_status_sends_one_to_a_peer_that_is_joining() -> None:
    report = farms.report(farms.view())
    *others, third = report.peers
    report = replace(report, peers=(*others, replace(third, state=MemberState.JOINING)))
    assert "run `farmctl status` on node3" in str(problems(report))
    assert "node3 is joining" not in str(problems(replace(report, deadline_ns=0)))
