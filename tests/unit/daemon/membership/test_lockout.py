# SPDX-License-Identifier: Apache-2.0
"""A server that was removed is switched on again, and hears nobody."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.errors import PeerError
from farmd.base.findings.catalogue.members import NODE_REMOVED
from farmd.config.farm.keyring import KeyRing
from farmd.control.joining import caller
from farmd.control.joining.certificates import make_authority
from farmd.control.revisions.files import AUTHORITY
from farmd.daemon.membership.lockout import Lockout, RemovalWatch
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.model.cluster.nodes import MemberState
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.farms import config


def test_who_was_locked_out_does_not_go_on_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = make_authority("web")
    second = make_authority("web", first)
    third = make_authority("web", second)
    earlier, ours, later, latest = (made[0] for made in (first, second, third, make_authority("web", third)))
    stranger = make_authority("web")
    forged = make_authority("web", (ours, stranger[1]))[0]
    (tmp_path / AUTHORITY).write_text(ours)
    farm = config(tmp_path)
    shown: list[str] = []
    peer = SimpleNamespace(id=farm.members[1].id, state=MemberState.FAILED)
    told: list[str] = []

    def ask(_: str, __: float) -> tuple[str, None]:
        if not shown:
            raise PeerError("server", "it is silent", "Start it")
        return shown[0], None

    monkeypatch.setattr(caller, "ask_authority", ask)
    lockout = Lockout(farm, FakeEngine(SimpleNamespace(peers=[peer])), lambda kind, *_: told.append(kind))

    def may_be_alone(*pem: str) -> bool:
        shown[:] = pem
        asyncio.run(lockout.poll())
        return not lockout._is_out

    assert may_be_alone(), "the other one is dead"
    assert may_be_alone(ours)
    assert may_be_alone(earlier), "the other one is out"
    assert may_be_alone(stranger[0]), "another cluster has its address now"
    assert may_be_alone(forged), "somebody without the cluster's keys answers there"
    assert not may_be_alone(latest)
    assert may_be_alone(ours)
    told.clear()
    assert not may_be_alone(later)
    assert not may_be_alone(), "what was known stays so"
    assert told == ["cluster.locked-out"]
    shown_to_people = asyncio.run(lockout.show())
    assert shown_to_people.problems[0]["explains_all"]
    assert [one["code"] for one in shown_to_people.problems] == ["node-removed"]
    peer.state = MemberState.UP
    assert may_be_alone(ours)
    leaves = []
    lockout.leave = lambda: leaves.append(True)
    assert may_be_alone(ours)
    assert not leaves
    assert not may_be_alone(later), "the node that it hears was removed, too"
    assert leaves

    ring = KeyRing.new()
    farm.key_file.write_text(replace(ring, keys={**ring.keys, 99: bytes(range(32))}).render())
    assert may_be_alone(later), "the third node is a step ahead in a change of keys"


async def test_a_node_that_has_left_remembers_its_removal_until_it_has_another_authority(tmp_path, monkeypatch):
    ours = make_authority("web")
    shown, forgotten = [ours[0]], []
    (tmp_path / AUTHORITY).write_text(ours[0])
    monkeypatch.setattr(caller, "ask_authority", lambda *_: (shown[0], None))
    farm = config(tmp_path)
    watch = RemovalWatch(farm, lambda: forgotten.append(True))
    await watch.poll()
    assert (watch.is_removed, forgotten) == (False, [])

    shown[0] = make_authority("web", ours)[0]
    await watch.poll()
    assert forgotten
    assert [problem["code"] for problem in (await RemovalWatch(farm, print).show()).problems] == ["node-removed"]
    (tmp_path / AUTHORITY).write_text(shown[0])
    assert not RemovalWatch(farm, print).is_removed


def test_the_cause_of_all_problems_is_shown_alone() -> None:
    """The others' advice would have people make this server serve beside the cluster."""

    cut_off = farms.report(farms.view(), deadline_ns=0)
    status = farm_status(farms.config(), cut_off, cut_off.at_ns, LocalFacts((), (NODE_REMOVED(),)))
    assert [problem["code"] for problem in status["problems"]] == ["node-removed"]
