# SPDX-License-Identifier: Apache-2.0
"""Changes that `farmctl apply` refuses because the farm would stop serving on the way, or lose its way back."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import PeerError
from farmd.base.findings.catalogue.changes import (
    AGREEING_VOTERS_AWAY,
    ENGINE_WITHOUT_FARMD,
    KEY_NOT_IN_USE,
    NEW_VOTERS_AWAY,
    RESTART_LOSES_QUORUM,
    SEVERAL_ROLE_CHANGES,
)
from farmd.base.findings.catalogue.revisions import AWAITS_CONFIRMATION, TOO_FEW_REACHED
from farmd.config.farm.keyring import KeyRing
from farmd.control.operations import change as operation
from farmd.control.operations import progress
from farmd.control.revisions import folder
from farmd.control.revisions.change_lock import LOCK_NS
from farmd.control.revisions.files import ClusterFiles
from farmd.daemon.changes.proposal import Via
from farmd.daemon.changes.requests import ChangeBody, DifferenceBody
from farmd.daemon.changes.revision_check import check_revision
from farmd.model.runtime.callers import AccessRole, Caller
from tests.raising import raises_kind, raises_variant
from tests.support.daemon.coordinator import Cluster, Newcomer, agreed_change, api_of, members
from tests.support.daemon.rules import (
    started,
)


def proposed(cluster: Cluster, **body: str) -> ClusterFiles:
    keeper = cluster.keepers["node0"]
    files, _ = api_of(keeper)._reviewed_files(ChangeBody(**body), keeper.basis())
    check_revision(Via.DIFF, keeper.basis(), files, keeper)
    return files


def write_strange_key(home: Path) -> str:
    key = KeyRing.new().render()
    (home / "node0" / "farm.key").write_text(key)
    return key


def test_a_key_that_the_servers_do_not_know_is_refused_and_rekey_is_not(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    write_strange_key(tmp_path)
    with raises_variant(KEY_NOT_IN_USE):
        proposed(cluster)
    for step in ("add", "use", "drop"):
        asyncio.run(cluster.change("node0", proposed(cluster, keys=step), "ops", step))


def test_a_key_that_reloads_have_brought_is_applied(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    key, keeper = write_strange_key(tmp_path), cluster.keepers["node0"]
    keeper.archive.set_used(folder.snapshot(keeper.read_from_disk()[0]))
    assert proposed(cluster).keys["farm.key"] == key


def test_the_only_server_applies_any_key(tmp_path: Path) -> None:
    cluster = started(tmp_path, 1)
    key = write_strange_key(tmp_path)
    assert proposed(cluster).keys["farm.key"] == key


def test_roles_change_one_at_a_time(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    text = cluster.files("node0").farm_toml
    first, second = (text.replace(f"number = {n}\n", f'number = {n}\nrole = "witness"\n') for n in (1, 2))
    asyncio.run(cluster.change("node0", proposed(cluster, farm_toml=first), "ops", "a witness"))
    with raises_kind(SEVERAL_ROLE_CHANGES, changed=["node1", "node2"]):
        proposed(cluster, farm_toml=second)


def test_no_new_engines_while_an_old_one_runs_without_its_farmd(tmp_path: Path) -> None:
    cluster = started(tmp_path)
    cluster.away, keeper = {"node2"}, cluster.keepers["node0"]
    keeper.heard = AsyncMock(return_value=[1, 2])
    files = cluster.with_vip("node0", "192.0.2.102")
    asyncio.run(cluster.change("node0", files, "ops", "the engines stay"))
    external = replace(files, farm_toml=files.farm_toml.replace("[farm]\n", '[farm]\ndelivery = "external"\n'))
    with raises_kind(ENGINE_WITHOUT_FARMD, names=["node2"]):
        asyncio.run(cluster.change("node0", external, "ops", "new engines"))
    assert cluster.files("node1") == files
    keeper.heard = AsyncMock(return_value=[1])
    assert asyncio.run(cluster.change("node0", external, "ops", "node2 is off"))[1] == ["node2"]


def edit(cluster: Cluster, old: str, new: str, **how: bool) -> int:
    """Apply farm.toml with this edit on node0. The number of the revision."""
    files = cluster.files("node0")
    files = replace(files, farm_toml=files.farm_toml.replace(old, new))
    return asyncio.run(cluster.change("node0", files, "ops", "a test", **how))[0].number


def without_node1(home: Path, count: int = 3) -> Cluster:
    cluster = started(home, count)
    cluster.away = {"node1"}
    cluster.keepers["node0"].heard = AsyncMock(return_value=set(range(count)) - {1})
    return cluster


WITNESS = "number = 2\n", 'number = 2\nrole = "witness"\n'


def test_no_new_engine_for_a_voter_that_the_majority_needs_while_another_is_away(tmp_path: Path) -> None:
    cluster = without_node1(tmp_path)
    with raises_variant(RESTART_LOSES_QUORUM, names=["node2"], away="node1"):
        edit(cluster, *WITNESS)
    assert edit(cluster, *WITNESS, alone=True) == 1


def test_five_voters_can_spare_one_that_is_away_and_one_that_gets_a_new_engine(tmp_path: Path) -> None:
    assert edit(without_node1(tmp_path, 5), *WITNESS) == 1


@pytest.mark.parametrize("new", ["", members(3).removeprefix(members(2)).replace("= 2", "= 7")], ids=["gone", "number"])
def test_a_server_that_was_not_asked_is_not_blamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new: str) -> None:
    monkeypatch.setattr("farmd.daemon.changes.round._RETRY_S", 0.001)
    with raises_variant(AGREEING_VOTERS_AWAY, away="node1", unasked="node2"):
        edit(without_node1(tmp_path), members(3).removeprefix(members(2)), new)


def test_nobody_asks_for_locks_until_the_first_ones_have_run_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = started(tmp_path)
    slow = AsyncMock(side_effect=PeerError("a server", "it is silent", "Wait"))
    cluster.keepers["node0"].ask = slow
    monkeypatch.setattr("farmd.daemon.changes.round._RETRY_S", 0.001)
    monkeypatch.setattr("farmd.daemon.changes.round.boot_ns", lambda: slow.call_count * 3 * 10**9)
    with raises_kind(TOO_FEW_REACHED, reached=1, voters=3):
        edit(cluster, *WITNESS)
    assert sum(not call.args[2]["ends"] for call in slow.call_args_list) * 3 * 10**9 < LOCK_NS


def test_no_voters_that_could_not_take_the_change_back(tmp_path: Path) -> None:
    cluster = without_node1(tmp_path)
    with raises_variant(NEW_VOTERS_AWAY, away="node1"):
        edit(cluster, "[farm]\n", '[farm]\nvoters = ["node1", "node2"]\n')
    assert edit(cluster, "[farm]\n", '[farm]\nvoters = ["node0", "node2"]\n') == 1


@pytest.mark.parametrize(("count", "said"), [(1, "node0 is the only voter"), (2, "only node0 and node1 vote"), (3, "")])
def test_diff_and_apply_warn_of_too_few_voters_once(tmp_path: Path, count: int, said: str) -> None:
    cluster = started(tmp_path, 4)
    old, voters = proposed(cluster), [f"node{number}" for number in range(count)]
    text = (tmp_path / "node0" / "farm.toml").read_text().replace("[farm]\n", f"[farm]\nvoters = {voters}\n")
    new, api = proposed(cluster, farm_toml=text), api_of(cluster.keepers["node0"])
    warnings = [line for line in api._describe_changes(old, new).splitlines() if "all nodes stop serving" in line]
    assert [line.split(": ")[1] for line in warnings] == [said] * bool(said)
    assert api._describe_changes(new, new) == ""


def test_a_new_voter_whose_farmd_restarts_is_not_called_away(tmp_path: Path) -> None:
    cluster = without_node1(tmp_path)
    cluster.keepers["node0"].heard = AsyncMock(return_value=[0, 1, 2])
    assert edit(cluster, "[farm]\n", '[farm]\nvoters = ["node1"]\n') == 1


@pytest.mark.parametrize("verdict", [{"confirm": True}, {"revision": 0}])
def test_only_a_verdict_follows_a_change_that_waits_for_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verdict: dict[str, Any]
) -> None:
    """Any other revision would cancel the undo."""
    cluster = started(tmp_path)
    new, api = Newcomer(cluster, tmp_path, monkeypatch), api_of(cluster.keepers["node1"])
    asyncio.run(cluster.add_vip("node0", "192.0.2.102", confirm_s=60))

    request = Mock(**{"state.caller": Caller("eve", AccessRole.ADMIN)})
    with raises_kind(AWAITS_CONFIRMATION, number=1, by="ops"):
        asyncio.run(new.join())
    removals: list[dict[str, Any]] = [{"remove": "node2"}, {"module": "shop"}]
    others: list[dict[str, Any]] = [{}, {"keys": "add"}, {"third_vote": ""}, {"confirm_s": 9, "alone": True}]
    for body in others + removals:
        with raises_kind(AWAITS_CONFIRMATION, number=1, by="ops"):
            asyncio.run(agreed_change(api, **body))
    for body in removals:
        with raises_kind(AWAITS_CONFIRMATION, number=1, by="ops"):
            asyncio.run(api._compare(DifferenceBody(**body)))
    asyncio.run(api._compare(DifferenceBody()))
    assert 0 < asyncio.run(api._current(request))["confirm_left_s"] < 60

    assert asyncio.run(agreed_change(api, **verdict))["revision"] == 2
    assert asyncio.run(agreed_change(api, keys="add"))["revision"] == 3


@pytest.mark.parametrize(
    ("number", "said"),
    [(1, "in force; it is taken back in 32 s unless"), (2, "revision 2 has followed it already: nobody confirmed")],
)
def test_apply_says_how_much_time_is_left(monkeypatch: pytest.MonkeyPatch, number: int, said: str) -> None:
    session = Mock(json=False)
    client, revision = session.client(), {"number": number, "confirm_s": 60, "why": "nobody confirmed"}
    client.change_configuration.return_value = Mock(warnings=(), data={"revision": 1, "difference": "", "text": ""})
    client.configuration().data = {
        "revision": revision,
        "is_in_force": True,
        "confirm_left_s": 32.7,
        "kept_by_undo": [],
    }
    client.status().data = {}
    monkeypatch.setattr(operation, "patient_client", lambda _: client)
    steps = []
    progress.run(operation.apply(session, confirm_s=60), steps.append)
    assert said in steps[-1].text


def test_apply_of_the_same_files_asks_for_no_confirmation() -> None:
    now = {"revision": {"number": 1, "confirm_s": 0}, "confirm_left_s": None}
    assert (
        operation._describe_outcome(now, 1)
        == "nothing that the nodes share has changed, so there is nothing to confirm"
    )
