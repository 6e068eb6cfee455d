# SPDX-License-Identifier: Apache-2.0
"""What people are told of an application that is gone on a node that is fine."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from farmd.base.clock import boot_ns, utc_of_boot_ns
from farmd.base.net.codec import from_json, to_json
from farmd.cluster.engine.report import EngineReport
from farmd.config.module.values import ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.policy.explain import _explain_owner
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.daemon.policy.traffic import refusal
from farmd.model.answers import FarmStatus
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import successor, weights_table
from tests.health import unhealthy
from tests.unit import farms

N1, N2, N3 = farms.NODES
GONE = (Unavailability.NO_LISTENER,)


def report(said: dict[NodeId, tuple[Unavailability, ...]], missing: dict[int, int]) -> EngineReport:
    """The farm after those nodes have given group `default` away, as node1 sees it."""
    before = farms.report(farms.view())
    assert before.view is not None
    unavailable = (frozenset(said), frozenset[NodeId]()) if len(said) < len(farms.NODES) else ()
    view = successor(before.view, before.view.ballot, before.view.members, unavailable=unavailable)
    peers = tuple(replace(peer, unavailable=said.get(peer.id, ())) for peer in before.peers)
    made = replace(before, view=view, peers=peers, missing=missing)
    assert from_json(EngineReport, to_json(made)) == made
    return made


def status(told: EngineReport) -> FarmStatus:
    return farm_status(farms.config(), told, boot_ns(), LocalFacts(()))


def test_who_serves_its_clients_now() -> None:
    since_ns = boot_ns()
    shown = status(report({N1: GONE}, {1: since_ns}))
    (problem,) = (one for one in shown["problems"] if "nothing listens" in one["text"])
    since = utc_of_boot_ns(since_ns)[11:19]
    assert problem["text"] == (
        f"nothing listens on web (10.77.0.100:80) here since {since} UTC; clients are served by node2 and node3"
    )
    assert shown["members"][0]["groups"][0].get("hindrance") == "no-listener"
    assert shown["members"][0]["groups"][0]["effective_weight"] == 0
    assert shown["members"][0]["groups"][1]["effective_weight"] == 100
    assert "node1 gets no new clients of service default (nothing answers there)" in unhealthy(shown)


def test_what_the_others_say_of_it() -> None:
    (problem,) = (one for one in status(report({N2: GONE}, {}))["problems"] if "cannot serve" in one["text"])
    what, who = problem["text"].split("; ")
    assert what == "node2 cannot serve new clients of service default: nothing answers there"
    assert who == "clients are served by node1 and node3"


def test_a_standby_needs_no_listener() -> None:
    """The module of group `default` runs on one node at a time, and that is another one now."""
    single = ModuleConfig("default", Path("default"), pair=PairConfig(("node1", "node3"), ()))
    config = replace(farms.config(), modules=(single,))
    shown = farm_status(config, report({N1: GONE, N2: GONE}, {1: boot_ns()}), boot_ns(), LocalFacts(()))
    assert not [one for one in shown["problems"] if "default" in one["text"] or "nothing listens" in one["text"]]
    assert not [one for one in unhealthy(shown) if "default" in one]


def test_a_node_that_recovers() -> None:
    """While others serve its clients it waits; once it has clients again it is well."""
    waits = status(report({N2: (Unavailability.RECOVERING,)}, {}))
    (problem,) = (one for one in waits["problems"] if one["code"] == "node-recovering")
    assert problem["text"] == "node2 can serve default again, and gets its clients back soon"
    assert problem["next_step"] == "Wait 3 s. Only a node that has failed repeatedly waits longer, at most 30 s"
    assert "node2 gets no new clients of service default (it has only just recovered)" in unhealthy(waits)

    serves = status(report(dict.fromkeys(farms.NODES, (Unavailability.RECOVERING,)), {}))
    assert not [one for one in serves["problems"] if "group" in one["text"]]
    assert not [one for one in unhealthy(serves) if "group" in one]


def test_an_application_that_is_dead_everywhere_is_one_problem() -> None:
    since_ns = boot_ns()
    told = report(dict.fromkeys(farms.NODES, GONE), {1: since_ns, 2: since_ns + 10**9})
    shown = status(told)
    (problem,) = (one for one in shown["problems"] if "default" in str(one))
    since = utc_of_boot_ns(since_ns)[11:19]
    assert problem["text"] == (
        f"nothing listens on web and web6 on node1, node2 and node3 since {since} UTC: new clients are refused"
    )
    assert [one for one in unhealthy(shown) if "default" in one] == [
        "no node can serve all of service default (nothing answers there)"
    ]
    for owner in farms.NODES:
        assert refusal(farms.config(), told, farms.config().rules[0], owner).endswith("so the client is refused; ")


def test_a_port_that_the_others_lack_though_they_have_clients() -> None:
    shown = status(report(dict.fromkeys(farms.NODES, GONE), {}))
    texts = [one["text"] for one in shown["problems"] if "service default" in one["text"]]
    assert texts == [
        f"a port of service default has no listener on {name}, "
        "and no other node can serve all of service default: some new clients are refused"
        for name in ("node2", "node3")
    ]


def test_a_drained_node_that_has_to_serve() -> None:
    told = report({N1: GONE, N3: GONE}, {})
    assert told.view is not None
    view = successor(
        told.view, told.view.ballot, told.view.members, drained=frozenset({N2}), unavailable=told.view.unavailable
    )
    assert [view.weight(0, node) for node in farms.NODES] == [0, 100, 0]
    assert view.weight(1, N2) == 0
    problems = status(replace(told, view=view))["problems"]
    (problem,) = (one for one in problems if "is drained" in one["text"])
    assert problem["text"].startswith("node2 is drained, but still gets new clients of service default")
    assert "`farmctl undrain node2`" in problem["next_step"]


def test_where_no_node_can_serve_the_whole_group() -> None:
    config = farms.config()
    together = replace(config, rules=(*config.rules[:2], replace(config.rules[2], group=0)))
    told = report(dict.fromkeys(farms.NODES, GONE), {3: boot_ns()})
    problems = farm_status(together, told, boot_ns(), LocalFacts(()))["problems"]
    (problem,) = (one for one in problems if "default" in str(one))
    assert problem["text"].startswith("nothing listens on api (10.77.0.100:8080) here since ")
    assert problem["text"].endswith(
        ", and no other node can serve all of service default: some new clients are refused"
    )
    assert "a group of its own" in problem["next_step"]
    web, _, api = together.rules
    asked = [refusal(together, told, *question) for question in ((web, N1), (api, N1), (web, N2))]
    assert ["may be" in asked[2], "is refused" in asked[1], asked[0]] == [True, True, ""]


def test_explain_says_why_a_node_has_no_share() -> None:
    told = report({N1: GONE}, {1: boot_ns()})
    assert _explain_owner(farms.config(), told, 0, N2).endswith("weights: node1 0 (no-listener), node2 100, node3 100")
    assert _explain_owner(farms.config(), told, 1, N2).endswith("weights: node1 100, node2 100, node3 100")


def test_a_server_without_the_database_says_that_nobody_serves_it() -> None:
    """Both of its servers may be down, or its data be on the one that is."""
    module = ModuleConfig("heavy", Path(), pair=PairConfig(("node2", "node3"), ()))
    config = replace(farms.config(), modules=(module,))
    told = report({}, {})
    assert told.view is not None
    weights = (told.view.weights[0], weights_table({N3: 100}))
    view = replace(told.view, weights=weights, members=frozenset((N1, N2)))

    def dark(unavailability: Unavailability) -> list[str]:
        peers = tuple(replace(peer, unavailable=(Unavailability.NONE, unavailability)) for peer in told.peers)
        shown = farm_status(config, replace(told, view=view, peers=peers), boot_ns(), LocalFacts(()))
        return [one["text"] for one in shown["problems"] if "nobody serves" in one["text"]]

    assert dark(Unavailability.NONE) == ["nobody serves heavy; its nodes are node2 and node3"]
    assert dark(Unavailability.NOT_WELL) == []  # Somebody stopped it on the one that is there.


def test_a_node_without_farmd_is_named_in_a_farm_that_shares_no_clients() -> None:
    modules = (ModuleConfig(name, Path(), mode=ModuleMode.LIGHT) for name in ("default", "heavy"))
    config, told = replace(farms.config(), modules=tuple(modules)), report({N2: (Unavailability.UNATTENDED,) * 2}, {})
    shown = farm_status(config, told, boot_ns(), LocalFacts(()))
    (problem,) = (one for one in shown["problems"] if "farmd does not run" in one["text"])
    assert problem["next_step"] == "Run `systemctl start farmd` on node2"


def test_a_node_without_farmd_that_keeps_its_clients_is_no_outage() -> None:
    shown = status(report(dict.fromkeys(farms.NODES, (Unavailability.UNATTENDED,)), {}))
    assert "farmd does not run on node2, which keeps the clients of service default" in unhealthy(shown)
    assert "no node can serve" not in str(unhealthy(shown))
