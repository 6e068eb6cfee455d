# SPDX-License-Identifier: Apache-2.0
"""The plans of a standalone mirror's commands, and the consent that a promotion needs, on two real nodes."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.consent import unanswered_plan
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal
from tests.mirror.support.releases import TODAY, Node, built_tree, in_sync, python

pytestmark = [pytest.mark.root, pytest.mark.lab]


def _refusal(node: MirrorNode, *words: str) -> dict[str, Any]:
    return json.loads(node.refused(*words).splitlines()[-1])["data"]


def _risks(plan: dict[str, Any]) -> list[str]:
    return [risk["code"] for risk in plan["risks"]]


def test_in_a_partition_no_door_makes_a_second_primary_without_its_code() -> None:
    with TwoNodes("ppa", arbiter="operator") as nodes:
        one, two = begin(nodes)
        nodes.cut()
        one.wait("alone", lambda status: status["gate"] == "alone")
        two.wait("cut off", lambda status: not status["peer"]["connected"])
        (one.data / "row").write_text("committed alone")

        plan = two.ctl("promote", "--dry-run")
        assert _risks(plan) == ["second-primary"]
        for options in ((), ("--yes",), ("--accept", "stale"), ("--accept", "inconsistent", "--force", "--yes")):
            refusal = _refusal(two, "promote", *options)
            assert (refusal["finding"], refusal["accept"]) == ("risk-not-accepted", "second-primary")
        with pytest.raises(FarmError) as caught:
            two.api().order_mirror("m", "promote", {"yes": True})
        assert unanswered_plan(caught.value).ident == plan["ident"]
        assert two.status()["role"] == "waiting"

        nodes.mend()
        equal(nodes, one)
        assert (two.data / "row").read_text() == "committed alone"
        one.kill()
        two.ctl("promote", "--accept", "second-primary")
        (two.data / "later").write_text("on the new primary")


def test_a_dry_run_changes_nothing_and_is_refused_as_the_run_would_be() -> None:
    with TwoNodes("ppd") as nodes:
        one, two = nodes.nodes
        assert _risks(one.ctl("promote", "--dry-run")) == ["first", "files-replaced"]
        assert _refusal(one, "promote", "--accept", "first")["finding"] == "consent-needed"
        begin(nodes)
        before = one.status()

        orders = {
            ("swap",): [],
            ("swap", "--force"): ["forced"],
            ("demote",): [],
            ("stop",): [],
            ("start",): [],
            ("resync",): ["peer-overwritten"],
            ("resync", "--limit", "1"): [],
            ("verify",): [],
            ("verify", "--repair"): ["peer-overwritten", "writes-wait"],
        }
        for words, risks in orders.items():
            assert _risks(one.ctl(*words, "--dry-run")) == risks, words
        after = one.status()
        for key in ("role", "generation", "in_sync", "job", "last_resync", "data_path_pid"):
            assert after[key] == before[key], key

        for words in (("promote",), ("demote",), ("swap",), ("resync",), ("resync", "--give-up"), ("remove",)):
            assert _refusal(two, *words, "--dry-run")["finding"] == _refusal(two, *words)["finding"], words

        two.ctl("stop")
        assert [step["code"] for step in two.ctl("remove", "--dry-run")["steps"]] == ["remove"]
        (one.data / "row").write_text("committed alone")
        one.kill()
        two.ctl("start")
        plan = two.ctl("promote", "--dry-run")
        assert _risks(plan) == ["stale"]
        two.api().order_mirror("m", "promote", {"accept": "stale", "plan": plan["ident"]})
        assert two.status()["role"] == "primary"


@pytest.mark.parametrize("is_farmd_upgraded", [True, False])
def test_the_last_release_takes_an_accepted_loss_and_its_agent_gets_the_guard(tmp_path_factory, is_farmd_upgraded):
    folder = tmp_path_factory.mktemp("m")  # A socket's path must be short.
    one, two = (Node(folder / name, built_tree("7227c079")) for name in "12")
    try:
        identity = ()
        for number, node, peer in ((1, one, two), (2, two, one)):
            places = ("--number", number, "--listen", node.address, "--peer", peer.address, "--no-tls")
            identity = ("--id", node.do("create", "--directory", node.data, *places, *identity)["mirror"])
            node.do("start")
        one.do("promote", "--accept", "first")
        one.wait(in_sync)
        one.do("stop")
        two.wait(lambda status: not status["peer"]["connected"])
        accepted = ("--accept", "stale", "--accept", "second-primary")

        if is_farmd_upgraded:
            two.tree = TODAY
            for options in ((), accepted[:2]):
                refusal = json.loads(two.run("promote", *options).stderr.splitlines()[-1])
                assert refusal["data"]["accept"] == "second-primary"
            two.do("promote", *accepted)
        else:
            with two._farmd() as api:
                subprocess.run(
                    **python(TODAY, "farmd.interfaces.cli", "--socket", api, "node", "promote", "db", *accepted),
                    check=True,
                )
        assert two.status()["role"] == "primary"
    finally:
        for node in (one, two):
            node.run("stop", "--force")
            node.run("remove", "--force")
