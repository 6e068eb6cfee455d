# SPDX-License-Identifier: Apache-2.0
"""Accounts are changed by a plan, and only root on a node takes the last human administrator away."""

import json
from unittest.mock import AsyncMock

import pytest

from farmd.base.findings.catalogue.accounts import LAST_ADMIN, NO_SUCH_USER, PASSWORD_TOO_SHORT
from farmd.client import Client
from farmd.config.farm.keyring import KeyRing
from farmd.control.access.authenticator import Authenticator
from farmd.daemon.accounts.users import Users
from farmd.model.plans import Consent
from tests.raising import raises_kind
from tests.support.daemon.in_process import InProcessApi

PASSWORD = "correct horse battery"


class Node(InProcessApi):
    """Its administrators are the person `ops` and the program `ci`."""

    def __init__(self, folder, monkeypatch, capsys):
        self.guard = Authenticator(KeyRing.new())
        routes = Users(folder, self.guard, AsyncMock(), lambda *_: None).routes
        super().__init__(folder, monkeypatch, capsys, lambda: routes, self.guard)
        Client().set_user("ops", role="admin", password=PASSWORD)
        self.token = Client().set_user("ci", role="admin", token=True).data["token"]

    def roles(self):
        return {account.name: account.role for account in self.guard.accounts.values() if account.is_there}


@pytest.fixture
def node(tmp_path, monkeypatch, capsys):
    return Node(tmp_path, monkeypatch, capsys)


@pytest.mark.parametrize("is_person", [True, False])
def test_no_account_takes_the_last_human_admin_away(node, is_person):
    node.authorization = f"Bearer {node.guard.log_in('ops', PASSWORD) if is_person else node.token}"
    client = Client(consenter=Consent(yes=True))

    with raises_kind(LAST_ADMIN):
        client.remove_user("ops")
    with raises_kind(LAST_ADMIN):
        client.set_user("ops", role="control")
    with raises_kind(LAST_ADMIN):
        client.plan("remove-user", user="ops")
    client.set_user("next", role="admin", password=PASSWORD)
    client.remove_user("ops")

    assert node.roles() == {"ci": "admin", "next": "admin"}


@pytest.mark.parametrize("words", ["user remove ops", "user role ops monitor"])
def test_root_takes_the_last_human_admin_away_only_with_consent(node, words):
    code, _, errors = node.farmctl(words)

    assert (code, "--yes" in errors, node.roles()["ops"]) == (8, True, "admin")
    assert node.farmctl(f"{words} --yes")[0] == 0
    assert node.roles().get("ops") != "admin"


def test_another_account_goes_without_a_question(node):
    assert (node.farmctl("user remove ci")[0], node.roles()) == (0, {"ops": "admin"})


@pytest.mark.parametrize(
    ("words", "order", "step"),
    [
        ("user add new", {"user": "new", "role": "admin", "password": PASSWORD}, "add-user"),
        ("user password ops", {"user": "ops", "password": PASSWORD}, "set-password"),
        ("user token ci", {"user": "ci", "token": True}, "set-token"),
        ("user role ci monitor", {"user": "ci", "role": "monitor"}, "set-role"),
    ],
)
def test_a_dry_run_asks_for_no_password_and_shows_the_plan_of_the_api(node, words, order, step):
    before = node.guard.accounts

    code, printed, errors = node.farmctl(f"{words} --dry-run --json", typed="")
    plan = json.loads(printed)["data"]

    assert (code, errors, node.guard.accounts) == (0, "", before)
    assert plan == Client().plan("set-user", **order).data
    assert [entry["code"] for entry in plan["steps"]] == [step]
    assert not any(secret in printed for secret in (PASSWORD, "argon2", "sha256"))


def test_a_plan_is_refused_as_its_run_would_be(node):
    with raises_kind(PASSWORD_TOO_SHORT):
        Client().plan("set-user", user="ops", password="short")
    with raises_kind(NO_SUCH_USER):
        Client().plan("remove-user", user="nobody")
