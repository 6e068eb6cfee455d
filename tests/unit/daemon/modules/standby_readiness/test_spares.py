# SPDX-License-Identifier: Apache-2.0
"""Which folders can take a replica, and which primaries may give one away."""

import os
import subprocess
from dataclasses import asdict, replace

import pytest

from farmd.daemon.modules.standby_readiness.spares import folder_lacks
from farmd.daemon.policy.new_standby import Hold, MirrorFacts, Proof, decide, is_still_wanted
from farmd.daemon.runtime.routes import body_from
from farmd.host.spare_folders import survey
from farmd.model.new_standby import SpareNeeds, StandbyOrder

POSTGRESQL = ["PG_VERSION", "base/1/1259", "base/5/13393", "pg_wal/000000010000000000000001"]
MARIADB = ["ibdata1", "mysql/user.frm", "sys/db.opt", "test/db.opt", "#innodb_redo/0"]


def fill(folder, files, size=100_000):
    for file in files:
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_bytes(bytes(size))


def reasons(folder, size_bytes=1, former=None, **changes):
    lacks = folder_lacks([str(folder)], [survey(str(folder)) | changes], [size_bytes], former or {})
    return [lack["reason"] for lack in lacks]


@pytest.mark.parametrize(
    ("files", "own"),
    [(POSTGRESQL, "base/5/16384"), (POSTGRESQL, "base/16388/1259"), (MARIADB, "shop/t.ibd"), ([], "dump.rdb")],
)
def test_what_an_installation_leaves_may_be_set_aside_but_no_data(tmp_path, files, own):
    assert reasons(tmp_path / "missing") == []
    fill(tmp_path, files)
    fill(tmp_path, ["small"], size=100)
    assert reasons(tmp_path) == []
    fill(tmp_path, [own])
    assert reasons(tmp_path) == ["own-data"]


def test_an_old_replica_is_no_data_until_somebody_writes_to_it(tmp_path):
    fill(tmp_path, ["table"])
    former = {str(tmp_path): survey(str(tmp_path))["stamp"]}
    assert reasons(tmp_path, former=former) == []
    os.utime(tmp_path / "table", ns=(0, former[str(tmp_path)] + 1))
    assert reasons(tmp_path, former=former) == ["own-data"]


def test_a_folder_in_which_a_program_works_is_in_use(tmp_path):
    with subprocess.Popen(["cat"], cwd=tmp_path, stdin=subprocess.PIPE):
        assert reasons(tmp_path) == ["in-use"]


@pytest.mark.parametrize(("size_gb", "there_gb", "lacks"), [(9, 0, []), (10, 0, ["no-room"]), (1, 5, ["no-room"])])
def test_there_must_be_room_for_the_data_and_for_what_is_set_aside(tmp_path, size_gb, there_gb, lacks):
    assert reasons(tmp_path, size_gb * 10**9, free_bytes=10**10, bytes=there_gb * 10**9) == lacks


def test_directories_on_one_disk_share_its_room(tmp_path):
    empty = survey(str(tmp_path)) | {"free_bytes": 10**10}
    assert len(list(folder_lacks(["/a", "/b"], [empty, empty], [6 * 10**9] * 2, {}))) == 1
    assert list(folder_lacks(["/a", "/b"], [empty, empty | {"device": -1}], [6 * 10**9] * 2, {})) == []


ALONE = {"role": "primary", "gate": "alone", "peer": {"connected": False}, "history": [{"cause": "promoted"}]}
LOST = MirrorFacts("db", "node2", ALONE, 1800.0, gone_s=1800.0)
MOVE = StandbyOrder("db", "node3", "node2")


@pytest.mark.parametrize(
    ("changes", "hold"),
    [
        ({"replica": ALONE | {"gate": "peer"}}, Hold.DOUBT),
        ({"replica": ALONE | {"arbiter": "operator"}}, Hold.DOUBT),
        ({"replica": ALONE | {"resync_halted": True}}, Hold.DOUBT),
        ({"replica": ALONE | {"history": [{"cause": "forced"}]}}, Hold.DOUBT),
        ({"heal_after_s": None}, Hold.OFF),
        ({"drained": ["node4"]}, Hold.DRAIN),
        ({"runs": False}, Hold.STOPPED),
        ({"is_layout_due": True}, Hold.LAYOUT),
        ({"is_package": True}, Hold.PACKAGE),
    ],
)
def test_what_holds_a_move_up(changes, hold):
    assert decide(LOST, ["node3"]).is_due
    decision = decide(replace(LOST, **changes), ["node3"])
    assert (decision.order, decision.hold, decision.is_due) == (MOVE, hold, False)


@pytest.mark.parametrize(
    "changes",
    [
        {"gone_s": 1799.0},
        {"gone_s": None, "proof": Proof.PASSED},
        {"gone_s": None, "proof": Proof.FAILED},
        {"standby": "node4"},
        {"replica": ALONE | {"peer": {"connected": True}}},
        {"replica": ALONE | {"role": "waiting"}},
    ],
)
def test_an_order_lapses_with_its_reason(changes):
    assert is_still_wanted(LOST, MOVE)
    assert not is_still_wanted(replace(LOST, **changes), MOVE)


@pytest.mark.parametrize("body", [replace(MOVE, tried=["node4"]), SpareNeeds([1], {"redis": "7"}, ["/bin/redis"])])
def test_the_routes_can_read_their_bodies(body):
    assert body_from(asdict(body), type(body)) == body
