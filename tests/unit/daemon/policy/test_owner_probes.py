# SPDX-License-Identifier: Apache-2.0
"""Which ports of a VIP with one owner count, and when the owner makes way."""

from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.policy.owner_ports import OwnerPorts
from farmd.daemon.policy.probe_findings import ProbeMeanings
from farmd.daemon.policy.probe_verdict import ROUTERS, ProbeVerdicts, network_subject, port_subject
from farmd.host.frames.client_probe import Outcome
from farmd.host.net.listeners import Listener
from farmd.model.network.rules import Affinity, Group, Protocol, Rule
from tests.unit import farms

FLOATING, DATABASE = ip_address("192.0.2.150"), ip_address("192.0.2.151")
ANY_TCP = Rule(1, "any-tcp", FLOATING, Protocol.TCP, 0, Affinity.CLIENT_IP, 0, 65535)
ANY_UDP = replace(ANY_TCP, index=2, protocol=Protocol.UDP)
SQL = Rule(3, "sql", DATABASE, Protocol.TCP, 5432, Affinity.CLIENT_IP, 1)
WEB = replace(ANY_TCP, port=80, last_port=None)
CONFIG = replace(
    farms.config(),
    vips=(FLOATING, DATABASE),
    floating_vips=(FLOATING,),
    groups=(Group(0, "gate"), Group(1, "db")),
    rules=(ANY_TCP, ANY_UDP, SQL),
    modules=(
        ModuleConfig("gate", Path(), ModuleMode.LIGHT, vips=(FLOATING,), floating=True, priorities={"node3": 0}),
        ModuleConfig("db", Path(), ModuleMode.MIRROR, vips=(DATABASE,), pair=PairConfig(("node1", "node3"), ("/db",))),
    ),
)
MEANINGS = ProbeMeanings(CONFIG, lambda group: ["eth1"])


def listener(port, address="0.0.0.0", protocol=Protocol.TCP, **more):
    return Listener(protocol, ip_address(address), port, **more)


def test_the_ports_that_clients_of_the_vip_could_use_are_probed():
    served = [listener(80), listener(443, FLOATING), listener(53, protocol=Protocol.UDP)]
    served += [listener(22), listener(4807), listener(25, "127.0.0.1"), listener(40000), listener(8080, is_full=True)]
    served += [listener(123, protocol=Protocol.UDP)]
    assert [one.port for one in OwnerPorts(CONFIG, ()).wanted(served, 0)] == [5432, 53, 80, 443]


def test_a_port_that_has_always_been_closed_is_no_fault_and_is_rarely_tried():
    ports = OwnerPorts(CONFIG, ())
    assert [ports.counted(WEB, Outcome.SILENT, now_s) for now_s in (0, 6)] == [None, None]
    assert [WEB in ports.wanted([listener(80)], now_s) for now_s in (12, 70)] == [False, True]
    assert ports.counted(WEB, Outcome.ANSWERED, 70) is Outcome.ANSWERED
    assert ports.counted(WEB, Outcome.RESET, 76) is Outcome.RESET


def test_a_standby_without_a_listener_is_reachable_unless_a_firewall_rejects():
    ports = OwnerPorts(CONFIG, ())
    assert ports.counted(SQL, Outcome.RESET, 0) is Outcome.ANSWERED
    assert ports.counted(SQL, Outcome.REFUSED, 6) is Outcome.REFUSED


def test_a_database_is_judged_as_soon_as_it_has_the_clients_and_not_while_it_starts():
    ports = OwnerPorts(CONFIG, ())
    assert ports.wanted([listener(5432, DATABASE)], 0) == []
    assert ports.wanted([listener(5432, DATABASE)], 6, owned=[SQL]) == [SQL]
    assert ports.counted(SQL, Outcome.SILENT, 6) is Outcome.SILENT


@pytest.mark.parametrize(("elsewhere", "ended"), [([port_subject(WEB)], {0: [80]}), ([], {})])
def test_only_a_service_that_ran_on_several_nodes_is_missed(elsewhere, ended):
    ports = OwnerPorts(CONFIG, ())
    ports.wanted([listener(80)], 0)
    ports.counted(WEB, Outcome.ANSWERED, 0)
    assert ports.ended(elsewhere) == {}
    ports.wanted([], 6)
    assert ports.ended([]) == ended


def test_an_owner_makes_way_only_for_a_node_that_could_do_better():
    def leaves(view, of_peers):
        return set(MEANINGS.to_leave(farms.report(view), {ROUTERS[4]}, of_peers))

    assert leaves(farms.view(), {}) == {"gate", "db"}
    assert leaves(farms.view(), {1: [port_subject(WEB)]}) == {"db"}
    assert leaves(farms.view(drained=frozenset({1})), {}) == {"db"}
    assert leaves(farms.view(frozenset({0})), {}) == set()


def test_what_is_cut_off_is_known_after_a_change_has_renumbered_it():
    rules = (replace(SQL, index=1, group=0), replace(ANY_TCP, index=2, group=1))
    after = ProbeMeanings(replace(CONFIG, groups=(Group(0, "db"), Group(1, "gate")), rules=rules), lambda group: [])
    names = MEANINGS.names({network_subject(0), port_subject(SQL), ROUTERS[6], SQL.index})
    assert after.subjects(names) == {network_subject(1), port_subject(rules[0]), ROUTERS[6]}


def test_a_network_that_is_repaired_for_all_moves_nothing():
    verdicts, network = ProbeVerdicts(), network_subject(0)
    for _ in range(5):
        verdicts.record_outcome(network, Outcome.SILENT)
    verdicts.given_away(0, {network})
    verdicts.record_outcome(network, Outcome.SILENT)  # This question went out before the repair.
    assert verdicts.given_away(0.5, {network}) == set()
    verdicts.record_outcome(network, Outcome.SILENT)
    assert verdicts.given_away(1, {network}) == {network}
