# SPDX-License-Identifier: Apache-2.0
"""A change of secrets on made-up nodes, which note the value with which they restart."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.errors import NotFound
from farmd.base.findings.catalogue.rolling import ROLL_LAST_NODE
from farmd.base.findings.catalogue.secrets import SECRET_CHANGE_UNDONE
from farmd.client import Answer
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying import secret_change
from farmd.control.operations.deploying.secret_change import SecretOrder
from farmd.control.operations.progress import run
from tests.raising import raises_kind
from tests.support.operations import conducted

ORDER = SecretOrder("shop", "p", 0, 0)


def answer(**data):
    return Answer(data, "a", "", (), {"data": data})


class Node:
    stage, state, file, value, fails_with, trouble = "serving", "up", "old", "old", (), ""
    wanted = is_deployed = True
    check = "http"

    def __init__(self, name, nodes, log):
        self.name, self.nodes, self.log = name, nodes, log

    def passes(self):
        return self.value not in self.fails_with

    def serves(self):
        return (self.state, self.stage) == ("up", "serving") and self.wanted and self.passes()

    def status(self):
        members = [{"name": node.name, "state": node.state, "self": node is self} for node in self.nodes.values()]
        return answer(members=[member | {"role": "node", "groups": []} for member in members])

    def roll(self, *_, **__):
        has_relief = any(node.serves() for node in self.nodes.values() if node is not self)
        group = {"name": "shop", "serves": self.serves(), "is_well": self.serves(), "has_relief": has_relief}
        rest = {"is_drained": False, "is_primary": False, "connections": 0, "modules": ["shop"]}
        return answer(groups=[group | {"has_peers": True}], **rest)

    begin_roll = roll

    def steer_roll(self, _roll, command, stage="serving", **_):
        self.stage = self.stage if command == "renew" else stage

    def run_checks(self, modules):
        outcome = {"module": "shop", "check": "http", "passes": self.passes(), "said": "500"}
        return answer(checks=[outcome] * self.wanted)

    def module(self, name):
        if name != "shop":
            raise NotFound("", "", "")
        checks = [{"resource": self.check, "state": "up" if self.passes() else "down", "text": "500"}]
        rest = {"state": "UP", "readiness": "Ready", "waits_for": ""}
        return answer(name=name, wanted=self.wanted, trouble=self.trouble, checks=checks, **rest)

    def order_module(self, _name, verb):
        self.log.append(f"{self.name} {verb} {self.file}" + " with clients" * self.serves())
        self.value, self.wanted, self.trouble = self.file, True, ""
        return answer()

    def secrets(self, _application):
        return answer(is_deployed=self.is_deployed)

    def claim_secret_proposal(self, *_):
        return answer(values={"KEY": "new"})

    def try_secrets(self, _application, _roll, values):
        self.file = values.get("KEY", "old")
        return answer()

    def commit_secrets(self, _application, values):
        self.log.append(f"commit {values['KEY']}")


@pytest.fixture
def nodes(monkeypatch):
    nodes, log = {}, []
    nodes |= {name: Node(name, nodes, log) for name in "abc"}
    monkeypatch.setattr(Clients, "client", lambda cluster: nodes[cluster.node or "a"])
    monkeypatch.setattr(secret_change, "_SETTLE_S", 0)
    monkeypatch.setattr("farmd.control.operations.rolling._MOVE_S", 0)
    return nodes


def change():
    run(conducted("secret", ORDER, Clients(Path()), "a"))


def test_the_first_node_and_each_with_a_worker_wait_whether_a_process_ends(nodes, monkeypatch):
    nodes["c"].check = "service.farm-app-shop@worker-mail"
    monkeypatch.setattr(secret_change, "clock", SimpleNamespace(sleep=lambda _: nodes["a"].log.append("wait")))

    change()

    assert nodes["a"].log == ["b restart new", "wait", "c restart new", "wait", "a restart new", "commit new"]


def test_each_node_restarts_without_clients_and_the_commit_comes_last(nodes):
    change()

    assert nodes["a"].log == ["b restart new", "c restart new", "a restart new", "commit new"]


def test_a_failure_on_the_second_node_takes_both_back(nodes):
    nodes["c"].fails_with = ("new",)

    with raises_kind(SECRET_CHANGE_UNDONE):
        change()

    assert nodes["a"].log == ["b restart new", "c restart new", "c restart old", "b restart old"]
    assert all(node.serves() for node in nodes.values())


def test_ctrl_c_takes_the_nodes_back(nodes):
    def interrupt(progress):
        if (progress.step, progress.node) == ("drain", "c") and "back" not in progress.text:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(secret_change.change_secrets(SimpleNamespace(order=ORDER, cluster=Clients(Path()))), interrupt)

    assert nodes["a"].log == ["b restart new", "b restart old"]


def test_an_application_that_fails_already_can_get_one_missing_secret_after_the_other(nodes):
    for node in nodes.values():
        node.fails_with = ("old", "new")

    change()

    assert nodes["a"].log[-1] == "commit new"


def test_a_module_that_was_given_up_starts_and_one_that_a_person_stopped_does_not(nodes):
    nodes["b"].wanted, nodes["b"].trouble = False, "has failed too often"
    nodes["c"].wanted = False

    change()

    assert nodes["a"].log == ["b start new", "a restart new", "commit new"]


def test_the_last_node_that_serves_risks_no_untried_value(nodes):
    nodes["b"].state = nodes["c"].state = "failed"

    with raises_kind(ROLL_LAST_NODE):
        change()

    assert nodes["a"].log == []


def test_before_the_first_deployment_nothing_restarts(nodes):
    nodes["a"].is_deployed = False

    change()

    assert nodes["a"].log == ["commit new"]
