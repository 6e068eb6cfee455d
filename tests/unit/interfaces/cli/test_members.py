# SPDX-License-Identifier: Apache-2.0
"""`farmctl node remove`: whoever is out must not know the keys, also if the command was cut short."""

from __future__ import annotations

import json
import threading
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from farmd.base.errors import PeerError, Refused
from farmd.base.findings.catalogue.founding import (
    BACKUP_OF_OTHER_SERVER,
    ONLY_HEARTBEATS,
    PORT_NOT_SERVED,
    SERVER_WAS_REMOVED,
    VIP_ANSWERS,
)
from farmd.base.findings.catalogue.operations import (
    MODULE_IS_NO_MEMBER,
    NOT_A_MEMBER,
    REMOVED_VOTER_NEEDED,
    REVISION_LATE_BEHIND,
    REVISION_LATE_NO_FARMD,
    REVISION_LATE_NO_QUORUM,
    VOTERS_LATE,
)
from farmd.base.findings.catalogue.usage import BAD_PORT
from farmd.config.farm import reader
from farmd.control.joining import farm_text, founding, frames, network
from farmd.control.joining.farm_text import NewMember
from farmd.control.operations import change, progress
from farmd.control.operations.nodes import members as operation
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import ClusterFiles
from farmd.control.revisions.revision import Revision
from farmd.host.frames import claims
from farmd.host.net import interfaces
from farmd.interfaces.cli.cluster import backup, configuration, init
from farmd.interfaces.cli.session import Session
from farmd.model.operations import RekeyOrder, RemovalOrder
from farmd.model.plans import Needs
from tests.raising import raises_kind
from tests.unit.control.joining.ports import ports
from tests.unit.fake_farmd import member


class Cluster:
    """What farmd on each server says; each change is in force at once."""

    def __init__(self) -> None:
        self.members = [member(1), member(2), member(3, "left")]
        self.knowing = {"node1", "node2", "node3"}
        self.changes: list[str] = []
        self.cut_at = ""
        self.is_settled = True
        self.asked: list[str] = []

    def client(self, session: Session) -> Any:
        """That of the server which `session` speaks to."""
        self.asked.append(session.node or "node1")
        return self

    def leave(self, *, force: bool, within_s: int) -> None:
        assert within_s == 0
        if not force and 2 * (sum(one["state"] != "left" for one in self.members) - 1) <= len(self.members):
            raise Refused("leave", "too few voters would stay", "Use --force")
        self.members[-1]["state"] = "left"

    def status(self) -> Any:
        return SimpleNamespace(data={"members": self.members, "problems": []})

    def configuration(self) -> Any:
        former = sorted(self.knowing - {one["name"] for one in self.members})
        revision = {"number": len(self.changes)}
        return SimpleNamespace(
            data={"revision": revision, "is_in_force": True, "former": former, "is_settled": self.is_settled}
        )

    def compare_configuration(self, *, remove: str) -> None:
        if remove == "node2":
            raise Refused("node node2", "module db has a replica of its data there", "Replace it")

    def drain(self, *_: object, **_how: object) -> None:
        raise AssertionError("it has lost its clients, and stays a member")

    def change(self, _: Session, *, remove: str = "", keys: str = "", **_how: object) -> Any:
        yield from ()
        if self.cut_at == keys != "":
            raise KeyboardInterrupt
        self.members = [one for one in self.members if one["name"] != remove]
        if keys == "drop":
            self.knowing = {one["name"] for one in self.members}
        self.changes.append(keys or remove)
        return SimpleNamespace(data={"revision": len(self.changes)})


@pytest.fixture
def cluster(monkeypatch):
    """Every session asks this cluster, and every change is made there."""
    cluster = Cluster()
    monkeypatch.setattr(Session, "client", lambda session: cluster.client(session))
    monkeypatch.setattr(operation, "commit", cluster.change)
    return cluster


def remove(node, **options):
    """Run the steps of a removal, and print them as farmctl does."""
    session = Session.from_environment()
    session.follow(operation.remove_member(session, RemovalOrder(node, **options)))


@pytest.mark.parametrize("step", ["add", "use", "drop"])
def test_a_removal_that_was_cut_short_goes_on_when_it_is_typed_again(cluster, step):
    cluster.cut_at = step
    with pytest.raises(KeyboardInterrupt):
        remove("node3", force=True)
    assert cluster.configuration().data["former"] == ["node3"]

    cluster.cut_at = ""
    remove("node3")
    assert cluster.changes[-3:] == ["add", "use", "drop"]
    assert cluster.changes.count("node3") == 1
    with raises_kind(NOT_A_MEMBER, name="node3"):
        remove("node3")


def test_the_name_of_a_module_leads_to_module_remove(cluster, monkeypatch):
    status = {"members": cluster.members, "modules": [{"name": "nginx"}]}
    monkeypatch.setattr(cluster, "status", lambda: SimpleNamespace(data=status))
    with raises_kind(MODULE_IS_NO_MEMBER, name="nginx"):
        remove("nginx")


def test_a_server_that_cannot_be_removed_keeps_its_clients(cluster):
    with pytest.raises(Refused, match="module db has a replica"):
        remove("node2", force=True)


@pytest.mark.parametrize(
    ("kind", "order"),
    [
        (operation.REMOVE, RemovalOrder("node3", force=True, alone=True)),
        (operation.REPLACE, RemovalOrder("node3", force=True, alone=True)),
        (operation.REKEY, RekeyOrder(force=True, alone=True)),
    ],
)
def test_a_plan_without_a_quorum_needs_the_code_of_a_second_primary(cluster, monkeypatch, kind, order):
    members = [member(1), member(2, "failed"), member(3, "failed")]
    status = {"members": members, "problems": [], "pairs": {"db": ["node1", "node2"]}}
    monkeypatch.setattr(cluster, "status", lambda: SimpleNamespace(data=status, node="node1"))
    monkeypatch.setattr(operation, "_node_answers", lambda *_: False)

    needs = {risk.code: risk.needs for risk in kind.plan(Session.from_environment(), order).risks}

    assert (needs["second-primary"], needs["keys-missed"], cluster.changes) == (Needs.CODE, Needs.YES, [])


def test_a_witness_leaves_without_a_drain(cluster):
    cluster.members = [member(1), member(2), member(3, role="witness")]
    remove("witness")
    assert cluster.changes == ["witness", "add", "use", "drop"]


def test_a_server_cannot_prevent_its_removal_by_closing_its_port(cluster, monkeypatch):
    cluster.members = [member(1), member(2), member(3), member(4, role="witness")]
    monkeypatch.setattr(cluster, "leave", MagicMock(side_effect=PeerError("witness", "no answer", "See there")))
    remove("witness")
    assert cluster.changes == ["witness", "add", "use", "drop"]


@pytest.mark.parametrize("order", ["third-vote", "voters"])
def test_a_removal_says_that_two_servers_need_a_tiebreaker(cluster, order, monkeypatch, capsys):
    problems = [{"text": "the two nodes have no tiebreaker", "next_step": "Choose a store", "order": order}]
    monkeypatch.setattr(
        cluster, "status", lambda: SimpleNamespace(data={"members": cluster.members, "problems": problems})
    )
    remove("node3")
    assert "the two nodes have no tiebreaker. Choose a store" in capsys.readouterr().err


def test_a_server_whose_vote_is_needed_is_not_made_to_leave(cluster, monkeypatch):
    """One of four is off. Without a second one nobody would serve."""
    cluster.members = [member(1), member(2), member(3, "left"), member(4, "drained")]

    def refuse(*_: object, **_how: object) -> int:
        raise Refused("the configuration", "only 2 of 4 voters can be reached", "Bring them back")

    monkeypatch.setattr(cluster, "drain", lambda *_, **_how: None)
    monkeypatch.setattr(operation, "commit", refuse)
    with pytest.raises(Refused, match="only 2 of 4"):
        remove("node4", force=True)
    assert cluster.members[3]["state"] == "drained"


def test_a_server_is_asked_itself_to_let_its_clients_go(cluster, monkeypatch):
    """It alone knows which of its modules other servers would take over."""
    cluster.members = [member(1), member(2), member(3)]
    drained: list[str] = []

    def drain(node: str, **_how: object) -> None:
        drained.append(cluster.asked[-1])
        cluster.members[2] = member(3, "drained")

    monkeypatch.setattr(cluster, "drain", drain)
    remove("node3")
    assert drained == ["node3"]


def test_the_last_server_gets_new_keys_only_when_it_needs_no_vote_of_the_removed_one(cluster, monkeypatch):
    cluster.members, cluster.is_settled = [member(1), member(3, "left")], False
    monkeypatch.setattr(operation, "_EVERYWHERE_S", 0)
    with raises_kind(REMOVED_VOTER_NEEDED):
        remove("node3")
    assert cluster.changes == ["node3"]


def test_a_removal_that_is_not_in_force_names_the_server_that_cannot_write_it(cluster, monkeypatch):
    """farmd still goes by the old configuration, so its status names the removed server."""

    def stuck() -> Any:
        why = "it cannot be written" if cluster.asked[-1] == "node2" else ""
        said = {"revision": {"number": 1}, "is_in_force": False, "former": ["node3"], "why_behind": why}
        return SimpleNamespace(data=said)

    monkeypatch.setattr(cluster, "configuration", stuck)
    monkeypatch.setattr(change, "_IN_FORCE_S", 0)
    with raises_kind(REVISION_LATE_BEHIND, cause="on node2 it cannot be written") as caught:
        remove("node3")
    assert "`farmctl node remove node3` again" in caught.value.next_step


def test_a_late_revision_names_the_node_whose_farmd_is_stopped(cluster, monkeypatch):

    def asked() -> Any:
        if cluster.asked[-1] != "node1":
            raise PeerError(cluster.asked[-1], "nobody listens", "Wait")
        return SimpleNamespace(data={"revision": {"number": 1}, "is_in_force": False})

    monkeypatch.setattr(cluster, "configuration", asked)
    monkeypatch.setattr(change, "_IN_FORCE_S", 0)
    with raises_kind(REVISION_LATE_NO_FARMD, silent=["node2"]):
        list(change.wait_in_force(Session.from_environment(), 1))


def test_a_removal_is_not_done_while_the_removed_server_votes(cluster, monkeypatch):
    late = {"severity": "error", "text": "the disk of node2 is full", "next_step": "Make room"}
    said = {"voter_change": late}
    monkeypatch.setattr(cluster, "status", lambda: SimpleNamespace(data={"members": cluster.members, **said}))
    monkeypatch.setattr(change, "_VOTERS_S", 0)
    with raises_kind(VOTERS_LATE, achieved="node3 is no longer in the cluster", cause=late["text"]):
        remove("node3")
    assert cluster.changes == ["node3", "add", "use", "drop"]


def test_a_playbook_may_run_init_and_join_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(founding, "FOLDER", tmp_path)
    done: list[str] = []
    status: dict[str, Any] = {"farm": "", "phase": "no farm", "problems": []}
    client = SimpleNamespace(status=lambda: SimpleNamespace(data=status))
    session: Any = SimpleNamespace(
        done=lambda text, **_: done.append(text), client=lambda: client, agree=lambda plan: plan()
    )
    monkeypatch.setattr(init, "start_units", lambda: status.update(farm="web", phase="serving"))
    monkeypatch.setattr(init, "_web_listens", lambda _: True)
    vip, other, own = map(ip_address, ("192.0.2.100", "192.0.2.12", "192.0.2.11"))
    assert not init._is_member_already(session, vip)
    first, second = NewMember("node1", 0, str(own)), NewMember("node2", 1, str(other))
    text = farm_text.with_member(farm_text.first("web", first, vip, ports("443"), None), second)
    (tmp_path / "farm.toml").write_text(text + '\n[node]\nname = "node1"\n')
    assert not init._is_member_already(session, ip_address("192.0.2.13")), "another cluster's"
    assert init._is_member_already(session, vip)
    assert status["phase"] == "serving", "the first time was cut short before farmd started again"
    assert init._is_member_already(session, other)
    assert ["nothing to do" in text for text in done] == [False, True]
    with raises_kind(PORT_NOT_SERVED, port="80"):
        init._is_member_already(session, vip, ports("80"))
    status["problems"] = [{"text": "this node is out of the cluster", "next_step": "-", "explains_all": True}]
    with raises_kind(SERVER_WAS_REMOVED, cause="this node is out of the cluster"):
        init._is_member_already(session, vip)
    status["problems"] = []
    assert init._is_member_already(session, vip, ports("443"))


def test_a_second_cluster_of_the_same_name_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its virtual MAC is the same, so both would answer every client, and neither would notice the other."""
    answering = {reader.virtual_mac("web")}
    monkeypatch.setattr(founding, "FOLDER", tmp_path)
    monkeypatch.setattr(founding, "check_new", lambda _: None)
    monkeypatch.setattr(network, "of_first", lambda *_: network.FirstNetwork(ip_address("192.0.2.12"), None))
    monkeypatch.setattr(interfaces, "facts", lambda _: ("eth0",))
    monkeypatch.setattr(claims, "claims", lambda vips, *_: dict.fromkeys(vips, answering))
    with raises_kind(VIP_ANSWERS, vip="192.0.2.100"):
        init.init(Session.from_environment(), "192.0.2.100", ["80"])
    assert not list(tmp_path.iterdir())


def test_a_new_server_of_any_name_becomes_the_old_one_whose_address_it_has(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    me, other = NewMember("old1", 0, "192.0.2.11"), NewMember("old2", 1, "192.0.2.12")
    text = farm_text.with_member(farm_text.first("web", me, ip_address("192.0.2.100"), ports("80"), None), other)
    saved = Revision(1, "2026-12-24T12:00:00.000Z", "old1", "saved", ClusterFiles(text, founding.new_keys("web")))
    (tmp_path / "saved").write_text(json.dumps(saved.encode()))
    folder = tmp_path / "etc"
    folder.mkdir()
    monkeypatch.setattr(founding, "FOLDER", folder)
    monkeypatch.setattr(backup, "start_units", lambda: None)
    monkeypatch.setattr(founding, "own_addresses", lambda: [ip_address("127.0.0.1")])
    with raises_kind(BACKUP_OF_OTHER_SERVER, addresses="old1 at 192.0.2.11 and old2 at 192.0.2.12"):
        backup.restore(Session(tmp_path), tmp_path / "saved")

    monkeypatch.setattr(founding, "own_addresses", lambda: [ip_address("127.0.0.1"), ip_address("192.0.2.12")])
    monkeypatch.setattr(RevisionArchive, "add", lambda *_: None)
    backup.restore(Session(tmp_path), tmp_path / "saved")
    assert reader.load(folder / "farm.toml").me.name == "old2"


def test_a_change_that_takes_long_says_what_it_waits_for(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    has_said = threading.Event()

    def note(text: str) -> None:
        said.append(text)
        has_said.set()

    def refuse_late(**_: object) -> None:
        has_said.wait(10)
        raise Refused("the configuration", "too few voters can be reached", "Bring them back")

    monkeypatch.setattr(progress, "_REMIND_S", 0.01)
    monkeypatch.setattr("farmd.interfaces.cli.session.print_note", note)
    monkeypatch.setattr(Session, "client", lambda _: SimpleNamespace(change_configuration=refuse_late))
    with pytest.raises(Refused):
        configuration.apply(Session.from_environment())
    assert said[0].startswith("waiting for the nodes to agree (")


def test_a_removal_does_not_advise_a_force_that_would_not_help(monkeypatch: pytest.MonkeyPatch) -> None:
    client = MagicMock()
    client.drain.side_effect = Refused("drain node2", "no other node would serve", "Start one, or use --force")
    client.drain.side_effect.finding = "last-serving-node"
    monkeypatch.setattr(Session, "client", lambda _: client)
    with pytest.raises(Refused) as refusal:
        list(operation._drain_and_leave(Session.from_environment(), member(2), leaves=True))
    assert refusal.value.cause == "no other node would serve"
    assert "--force" not in refusal.value.next_step


def test_new_keys_name_a_server_that_is_heard_but_does_not_answer(cluster, monkeypatch):
    mute = MagicMock()
    cluster.members = [member(1), member(2), member(3)]
    mute.configuration.side_effect = PeerError("server node3", "it is silent", "Wait")
    monkeypatch.setattr(Session, "client", lambda session: mute if session.node == "node3" else cluster)
    monkeypatch.setattr(operation, "_ANSWER_S", 0)
    with raises_kind(ONLY_HEARTBEATS, nodes=["node3"], port=4807):
        operation.REKEY.plan(Session.from_environment(), RekeyOrder())

    mute.configuration.side_effect = Refused("node3", "it says why itself", "Fix that")
    with pytest.raises(Refused, match="it says why itself"):
        operation.REKEY.plan(Session.from_environment(), RekeyOrder())


@pytest.mark.parametrize(
    ("vip", "router", "why"),
    [
        ("192.0.2.100", ip_address("192.0.2.1"), ""),
        ("192.0.2.100", None, "this node has no default route"),
        ("2001:db8::100", None, "the VIP is an IPv6 address"),
    ],
)
def test_init_says_that_two_servers_without_a_gateway_stop_together(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], vip: str, router: object, why: str
) -> None:
    monkeypatch.setattr(founding, "gateway", lambda: router)
    monkeypatch.setattr(frames, "floods", lambda *_: True)
    init._first_farm_toml("web", NewMember("node1", 0, "192.0.2.11"), ip_address(vip), ports("80"))
    assert capsys.readouterr().err.partition(", so farm.toml has no `gateway`: if one of two")[0] == why


def test_join_says_that_the_two_servers_would_stop_together(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("token.JoinToken", "founding", "caller", "echo", "frames"):
        monkeypatch.setattr(f"farmd.control.joining.{name}", MagicMock(), raising=False)
    for name in ("revision.Revision", "archive.RevisionArchive"):
        monkeypatch.setattr(f"farmd.control.revisions.{name}", MagicMock())
    monkeypatch.setattr("farmd.config.farm.reader.load", MagicMock())
    for name in ("doctor.examine.bare", "cli.cluster.init.start_units"):
        monkeypatch.setattr(f"farmd.interfaces.{name}", list)
    monkeypatch.setattr(init, "_is_member_already", lambda *_: False)
    monkeypatch.setattr(init, "_original_of_clone", lambda: None)
    for name in ("_start_node", "_systemctl", "_offer_ports", "offer_here"):
        monkeypatch.setattr(init, name, MagicMock())
    monkeypatch.setattr(network, "address_for", lambda _: "192.0.2.12")
    monkeypatch.setattr(network, "is_behind_router", lambda _: False)
    problem = {"text": "the two nodes have no tiebreaker", "next_step": "Choose a store", "order": "third-vote"}
    session = MagicMock(follow=Session(Path()).follow)
    session.client().status().data = {"phase": "serving", "problems": [problem]}
    init.join(session, "192.0.2.11", "token")
    assert "the two nodes have no tiebreaker. Choose a store" in capsys.readouterr().err


def test_a_revision_that_waits_for_a_majority_says_so(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    session = MagicMock()
    problem = {"order": "alone", "next_step": "Run `farmctl undrain node1 --alone`"}
    session.client().configuration().data = {"is_in_force": False, "revision": {"number": 6}}
    session.client().status().data = {"members": [member(1), member(2, "failed")], "problems": [problem]}
    monkeypatch.setattr(progress, "_REMIND_S", 0.01)
    monkeypatch.setattr(change, "_IN_FORCE_S", 0.5)
    with raises_kind(REVISION_LATE_NO_QUORUM, remedy=problem["next_step"]):
        Session(Path()).follow(change.wait_in_force(session, 6))
    assert "no majority of the voters; `farmctl status` says" in capsys.readouterr().err


@pytest.mark.parametrize("given", [["0"], ["65536"], ["http"], ["90-80"], ["53/sctp"], [""], ["8080", "8000-8099"]])
def test_init_refuses_what_is_no_port(given: list[str]) -> None:
    with raises_kind(BAD_PORT) as caught:
        init._parse_ports(given)
    assert caught.value.subject == "--port"
