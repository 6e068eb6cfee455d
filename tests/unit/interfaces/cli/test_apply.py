# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply` while farmd starts again, and what it says of the undo."""

from __future__ import annotations

import json
from typing import Any

import pytest

from farmd.client import Client
from farmd.interfaces.cli.output import envelope

CHANGES = "+ port = 81\n\nNobody will serve this any more"
MEMBERS_STAY = "The nodes keep their new addresses and names, even if nobody confirms this change"
"""As 0.4.0 and earlier word it."""


@pytest.mark.parametrize("is_made", [False, True], ids=["before the change", "after the change"])
@pytest.mark.parametrize("confirm_s", [0, 60])
def test_apply_goes_on_when_a_restart_cuts_the_answer_off(ctl, tmp_path, monkeypatch, confirm_s, is_made):
    number, requests = 4, 0

    def exchange(_: Client, method: str, target: str, *_rest: object) -> tuple[int, bytes]:
        nonlocal number, requests
        data: dict[str, Any] = {"revision": number, "difference": "" if number == 5 else CHANGES, "text": "-"}
        kind = "Change"
        if (method, target) == ("POST", "/v1/configuration"):
            assert not (confirm_s and number == 5), "farmd refuses that until the change is confirmed"
            requests += 1
            number = data["revision"] = 5 if is_made or requests > 1 else 4
            if requests == 1:
                raise OSError("the answer is incomplete or not HTTP")
        elif target == "/v1/configuration":
            kind, data = (
                "Configuration",
                {
                    "revision": {"number": number, "confirm_s": confirm_s},
                    "is_in_force": True,
                    "kept_by_undo": [],
                    "confirm_left_s": 60,
                },
            )
        elif target == "/v1/configuration/revisions/5":
            kind, data = "Revision", {"difference": "+ port = 81", "with_warnings": CHANGES}
        elif target == "/v1/status":
            kind, data = "FarmStatus", {}
        return 200, json.dumps(envelope(kind, data)).encode()

    monkeypatch.setattr(Client, "_exchange", exchange)
    said = ctl("--socket", str(tmp_path / "api.sock"), "apply", "--confirm", str(confirm_s))
    assert (number, "no HTTP" in said.err) == (5, False)
    assert said.err.count(CHANGES) == 1
    assert ("unless you run `farmctl cluster confirm`" in said.out) == bool(confirm_s)


@pytest.mark.parametrize(
    ("answer", "difference", "undo"),
    [
        ({"kept_by_undo": []}, "farm.key: changed", "it is taken back in 15 s"),
        ({"kept_by_undo": ["farm.key"]}, "-", "the new farm.key will stay in any case; any other change"),
        (
            {"kept_by_undo": ["farm.toml", "modules/db/module.toml"]},
            "-",
            "the new node addresses and node names will",
        ),
    ],
)
def test_apply_says_what_its_undo_keeps(ctl, monkeypatch, answer, difference, undo):
    now = {"revision": {"number": 5, "confirm_s": 60}, "is_in_force": True, "confirm_left_s": 15.5, **answer}
    answers = {
        ("POST", "/v1/configuration"): envelope("Change", {"revision": 5, "difference": difference, "text": "-"}),
        ("GET", "/v1/configuration"): envelope("Configuration", now),
        ("GET", "/v1/status"): envelope("FarmStatus", {}),
    }
    monkeypatch.setattr(Client, "_exchange", lambda _, *call: (200, json.dumps(answers[call[:2]]).encode()))

    assert f"in force; {undo}" in ctl("--socket", "api.sock", "apply", "--confirm", "60").out
