# SPDX-License-Identifier: Apache-2.0
"""Commands that one node cannot carry out alone. farmd passes them on, so that API and console can give them, too."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import FarmError, PeerError, error_of
from farmd.base.findings.catalogue.member_commands import (
    CANNOT_CALL_BACK,
    LAST_NODE,
    UNSERVED_AFTER_UNDO,
    WEIGHT_HAS_NO_EFFECT,
)
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.preflight import check_drain
from farmd.daemon.policy.snapshot import Snapshot
from farmd.model.cluster.nodes import MemberState, Role
from farmd.model.cluster.view import weights_table
from tests.raising import raises_kind, raises_variant
from tests.support.daemon.commands import (
    backend_of,
    carried_out,
)
from tests.support.daemon.coordinator import Cluster
from tests.support.daemon.preflight import FARM, ONE, THREE, TWO, seen
from tests.unit import farms

_SILENT = PeerError("node2", "it is silent", "Switch it on")


@pytest.mark.parametrize("node", ["node2", "node3"])
async def test_only_the_drain_of_its_owner_says_that_a_modules_connections_end(
    node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FarmConfig, "single", frozenset({"heavy"}))
    view = farms.view()
    view = replace(view, weights=(view.weights[0], weights_table({TWO: 100})))
    backend, _ = backend_of(farms.report(view), AsyncMock())
    monkeypatch.setattr(backend, "_submit_command", AsyncMock(side_effect=lambda text, _: {"text": text}))
    text = (await carried_out(backend.drain(node, force=True, reason=None)))["text"]
    assert ("module heavy over, the move ends the module's connections" in text) == (node == "node2")


async def test_a_drain_that_is_refused_here_goes_to_the_node_which_knows_its_modules() -> None:
    call = AsyncMock(return_value=MagicMock(data={"accepted": True, "text": "node2 takes no new clients"}))
    backend, _ = backend_of(seen({}, drained=frozenset({ONE, THREE})), call)
    assert (await carried_out(backend.drain("node2", force=False, reason="fan")))[
        "text"
    ] == "node2 takes no new clients"
    assert [asked.args for asked in call.await_args_list] == [
        ("node2", "POST", "/v1/plans/members/node2/drain", {}),
        ("node2", "POST", "/v1/members/node2/drain", {"reason": "fan", "owner": ""}),
    ]

    call.side_effect = _SILENT
    with raises_variant(LAST_NODE):
        await carried_out(backend.drain("node2", force=False, reason=None))


@pytest.mark.parametrize("role", [Role.NODE, Role.WITNESS])
async def test_ready_calls_a_server_back_that_has_left(role: Role) -> None:
    config = replace(FARM, members=tuple(replace(one, role=role) if one.id == TWO else one for one in FARM.members))
    call = AsyncMock()
    backend, ask = backend_of(seen({TWO: MemberState.LEFT}), call, config)
    await carried_out(backend.ready("node2"))
    call.assert_awaited_once_with("node2", "POST", "/v1/members/node2/ready", {})
    assert ask.await_count == (role is Role.NODE), "a node may have been drained, too"

    call.side_effect = _SILENT
    with raises_kind(CANNOT_CALL_BACK, node="node2"):
        await carried_out(backend.ready("node2"))

    call.side_effect = error_of("config", "farm.toml:39:9", "this is not TOML", "Correct the line")
    with pytest.raises(FarmError, match=r"node2: farm.toml:39:9: this is not TOML. Correct the line"):
        await carried_out(backend.ready("node2"))


async def test_a_weight_is_not_set_for_a_module_that_one_node_serves_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """That would give a database's clients to a server without the database."""
    groups = tuple(replace(FARM.groups[0], name=name, index=at) for at, name in enumerate(("web", "db", "mail")))
    monkeypatch.setattr(FarmConfig, "single", frozenset({"db"}))
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.EngineClient.submit", ordered := AsyncMock())
    backend, _ = backend_of(seen({}), AsyncMock(), replace(FARM, groups=groups))

    assert (await carried_out(backend.set_weight("node3", 50, None)))["text"] == "node3 has the weight 50"
    with raises_kind(WEIGHT_HAS_NO_EFFECT, groups=["db"]):
        await carried_out(backend.set_weight("node3", 50, "db"))

    assert [call.args[0].group for call in ordered.await_args_list] == [0, 2]


@pytest.mark.parametrize(
    ("order", "without_second"), [("drain", seen({}, frozenset({TWO}))), ("weight", seen({TWO: MemberState.FAILED}))]
)
def test_an_order_must_leave_a_node_that_serves_after_the_undo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, order: str, without_second: EngineReport
) -> None:
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.EngineClient.submit", AsyncMock())
    cluster = Cluster(tmp_path)
    files = cluster.files("node0")
    standby = replace(files, farm_toml=files.farm_toml.replace("number = 2\n", "number = 2\nweight = 0\n"))
    asyncio.run(cluster.change("node0", standby, "ops", "node2 stands by"))
    asyncio.run(cluster.change("node0", files, "ops", "node2 serves", confirm_s=60))
    config = replace(cluster.keepers["node0"].read_from_disk()[0], state_dir=tmp_path / "node0" / "state")

    def give(report: EngineReport) -> None:
        backend, _ = backend_of(report, AsyncMock(), config)
        asyncio.run(
            carried_out(backend.drain("node0", False, None))
            if order == "drain"
            else carried_out(backend.set_weight("node0", 0, None))
        )

    give(seen({}))
    with raises_kind(UNSERVED_AFTER_UNDO):
        give(without_second)
    asyncio.run(cluster.change("node0", files, "ops", "confirmed", is_verdict=True))
    give(without_second)


def test_a_drain_must_leave_a_node_for_a_group_that_only_the_undo_brings_back() -> None:
    old = replace(FARM.groups[0], name="old", index=len(FARM.groups))
    undone = replace(FARM, groups=(*FARM.groups, old), weights=(*FARM.weights, {ONE: 100, TWO: 100}))
    check_drain(Snapshot(FARM, seen({}), undone), FARM.members[ONE])
    with raises_kind(UNSERVED_AFTER_UNDO, group="old"):
        check_drain(Snapshot(FARM, seen({}, frozenset({TWO})), undone), FARM.members[ONE])

    unserved = replace(undone, weights=(*FARM.weights, {}))  # No drain makes that worse.
    check_drain(Snapshot(FARM, seen({}), unserved), FARM.members[ONE])


async def test_orders_that_are_never_refused_do_not_wait_for_the_archive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its disk may hang."""
    monkeypatch.setattr("farmd.daemon.runtime.engine_client.EngineClient.submit", AsyncMock())
    monkeypatch.setattr("farmd.daemon.farm_backend.after_undo", lambda _: pytest.fail("the archive was read"))
    backend, _ = backend_of(seen({}), AsyncMock())
    await carried_out(backend.drain("node2", force=True, reason=None))
    await carried_out(backend.set_weight("node2", 50, None))
