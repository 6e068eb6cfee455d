# SPDX-License-Identifier: Apache-2.0
"""`farmctl user` changes no more of an account than it was asked to."""

from __future__ import annotations

import io
from unittest.mock import MagicMock

import pytest

from farmd.base.findings.catalogue.accounts import ACCOUNT_OF_OTHER_KIND
from farmd.base.findings.catalogue.files import NO_PASSWORD
from farmd.control.access import accounts
from farmd.interfaces.cli.cluster import user
from farmd.model.runtime.callers import AccessRole
from tests.raising import raises_kind


@pytest.fixture(name="session")
def _session(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    monkeypatch.setattr(user, "_set_password", lambda one, name, _, **more: one.client().set_user(name, **more))
    session = MagicMock()
    screen = {"name": "screen", "role": "monitor", "program": False}
    session.client().users().data = {"users": [screen, {"name": "deploy", "role": "control", "program": True}]}
    return session


def test_only_a_new_account_gets_the_default_role(session: MagicMock) -> None:
    for name in ("screen", "ada"):
        user.add(session, name)
    for name in ("deploy", "grafana"):
        user.token(session, name)
    user.add(session, "screen", AccessRole.CONTROL)

    roles = [call.kwargs["role"] for call in session.client().set_user.call_args_list]
    assert roles == ["monitor", "admin", "control", "monitor", "control"]


@pytest.mark.parametrize(("old", "new"), [("scrypt:x", f"{accounts.TOKEN}x"), (f"{accounts.TOKEN}x", "scrypt:x")])
def test_no_token_replaces_a_password_and_no_password_a_token(old: str, new: str) -> None:
    known = accounts.with_account({}, "screen", AccessRole.MONITOR, old)
    with raises_kind(ACCOUNT_OF_OTHER_KIND):
        accounts.with_account(known, "screen", None, new)
    assert (
        accounts.with_account(accounts.without_account(known, "screen"), "screen", AccessRole.MONITOR, new)[
            "screen"
        ].secret
        == new
    )


@pytest.mark.parametrize("given", [b"two words \n", b"two words ", "two words \r\n".encode("utf-16")])
def test_a_password_on_standard_input_loses_only_its_line_end(monkeypatch: pytest.MonkeyPatch, given: bytes) -> None:
    session = MagicMock(json=False, is_dry_run=False)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(given)))
    user.password(session, "screen", from_stdin=True)

    session.client().set_user.assert_called_once_with("screen", password="two words ")
    with raises_kind(NO_PASSWORD):
        user.password(session, "screen", from_stdin=True)
