# SPDX-License-Identifier: Apache-2.0
"""A change of one module brings nobody else's unfinished edit into force."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import typer

from farmd.base.errors import FarmError, NotFound, error_of
from farmd.cli.module.install import remove
from farmd.cli.session import Session, run_on_all_nodes
from farmd.config.module import store
from farmd.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.findings.catalogue.operations import PEER_MAY_BE_NEWER, REMOVAL_LACKS_QUORUM
from farmd.findings.catalogue.revisions import OTHER_EDITS
from farmd.operations.module_advice import advice_after_removal
from farmd.operations.module_change import put_in_force, refuse_other_edits
from farmd.operations.module_remove import refuse_without_majority
from farmd.revisions.files import AUTHORITY, ClusterFiles, StoredFile, edited
from tests.raising import raises_kind

BEFORE = ClusterFiles("[farm]\n", {}, {"web/module.toml": StoredFile(b"services = []\n")})
WEB = {"web/module.toml": StoredFile(b'services = ["nginx"]\n'), "web/bin/logo": StoredFile(b"\xff")}


def session(after: ClusterFiles) -> Any:
    """A server whose files are `after`; the cluster goes by `BEFORE`."""
    answer = SimpleNamespace(data={"files": edited(BEFORE, after)})
    return SimpleNamespace(client=lambda: SimpleNamespace(compare_configuration=lambda: answer))


def test_an_edit_of_another_file_is_named(tmp_path: Path) -> None:
    (tmp_path / AUTHORITY).touch()
    config = tmp_path / "farm.toml"

    refuse_other_edits(session(BEFORE), config, "web")
    refuse_other_edits(session(ClusterFiles("[farm]\n", {}, WEB)), config, "web")
    with raises_kind(OTHER_EDITS, files=["farm.toml"]):
        refuse_other_edits(session(ClusterFiles("[farm]\nport = 4805\n", {}, WEB)), config, "web")
    with raises_kind(OTHER_EDITS, files=["modules/web/bin/logo", "modules/web/module.toml"]):
        refuse_other_edits(session(ClusterFiles("[farm]\n", {}, WEB)), config, "db")


def test_a_module_with_an_error_can_be_removed(tmp_path: Path) -> None:
    """It may have been copied there by hand, and blocks every other change."""
    (tmp_path / AUTHORITY).touch()

    def compare_configuration() -> None:
        raise error_of("config", "modules/web/module.toml:1:1", "this is not TOML", "Correct it")

    session: Any = SimpleNamespace(client=lambda: SimpleNamespace(compare_configuration=compare_configuration))
    refuse_other_edits(session, tmp_path / "farm.toml", "web")
    with pytest.raises(FarmError, match="not TOML"):  # Else it would be stopped, and not removed.
        refuse_other_edits(session, tmp_path / "farm.toml", "db")


DATABASE: Any = {"name": "db", "mode": "mirror", "services": ["postgresql@15-main"]}


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A session on a cluster's server that has the module db. Its `change` stands for farmd, which removes it."""
    (tmp_path / AUTHORITY).touch()
    (tmp_path / "modules/db").mkdir(parents=True)
    server = MagicMock(follow=Session(tmp_path).follow)
    server.client().module().data = DATABASE | {"state": "STOP"}
    server.client().configuration().data = {"modules": {}}
    server.change.side_effect = lambda *_, module, **__: store.remove(tmp_path / "farm.toml", module)

    def commit(*arguments: object, **wanted: object) -> Any:
        yield from ()
        server.change(*arguments, **wanted)

    monkeypatch.setattr("farmd.operations.module_remove.commit", commit)
    monkeypatch.setattr("farmd.operations.module_change.commit", commit)
    monkeypatch.setattr("farmd.operations.module_remove.patient_client", lambda _: server.patient)
    return server


def replica(role: str, newer: str | None, *, in_sync: bool = False) -> dict[str, Any]:
    """A mirror's status; `newer` None: the peer does not answer."""
    return {"role": role, "generation": "7-a", "newer": newer, "in_sync": in_sync, "peer": {"connected": bool(newer)}}


@pytest.mark.parametrize(
    ("status", "where"),
    [
        (replica("secondary", "neither", in_sync=True), "the other node"),
        (replica("waiting", "neither"), "the node that ran it last"),
        (replica("waiting", None) | {"generation": "0"}, "the node that ran it last"),
        ({"role": "stopped", "in_sync": False}, "the node that ran it last"),
        (replica("primary", None) | {"split": True}, "the node that ran it last"),
        (
            replica("waiting", "peer") | {"generation": "0", "peer": {"generation": "7-a"}},
            "the node that ran it last",
        ),
        (replica("waiting", "this") | {"peer": {"connected": True, "generation": "0"}}, "the node that ran it last"),
        (replica("primary", None), "this node"),
        (replica("waiting", "neither") | {"node": 1, "history": [{"node": 2}]}, "the other node"),
        (replica("waiting", "this"), "this node"),
        (replica("waiting", "peer"), "the other node"),
    ],
)
def test_who_removes_a_database_reads_on_which_server_it_goes_on(status: dict[str, Any], where: str) -> None:
    said = advice_after_removal(DATABASE, status)
    assert f"run this on {where}" in said
    assert "listen_addresses = '*'" in said
    assert said.endswith(": systemctl enable --now postgresql@15-main")


@pytest.mark.parametrize(
    ("has_terminal", "yes", "goes_on"), [(True, False, False), (True, True, True), (False, False, True)]
)
def test_a_removal_asks_at_a_terminal_and_says_how_to_start_the_application(
    server, monkeypatch, capsys, tmp_path, has_terminal, yes, goes_on
):
    (tmp_path / "modules/web").mkdir()
    server.client().module().data = {"name": "web", "mode": "farm", "services": ["nginx"], "state": "STOP"}
    monkeypatch.setattr("sys.stdin.isatty", lambda: has_terminal)
    monkeypatch.setattr("typer.confirm", lambda *_, **__: False)

    with nullcontext() if goes_on else pytest.raises(typer.Abort):
        remove(server, "web", yes=yes, config=tmp_path / "farm.toml")

    assert server.client().order_module.called == goes_on
    assert (tmp_path / "modules/web").exists() != goes_on
    if goes_on:
        said = capsys.readouterr().out
        assert "is stopped on all nodes" in said
        assert said.endswith(": systemctl start nginx\n")


def test_a_database_is_not_removed_where_nobody_knows_whether_its_replica_is_the_newest() -> None:
    with raises_kind(PEER_MAY_BE_NEWER, module="db"):
        advice_after_removal(DATABASE, replica("waiting", None))


@pytest.mark.parametrize(("first_on", "where"), [("node1", "node1"), ("", "the node that ran it before")])
def test_after_a_mirror_that_never_began_only_one_server_has_the_data(first_on: str, where: str) -> None:
    new = {"generation": "0", "image_bytes": 1 << 30, "directory": "/srv/db"}
    status = replica("waiting", "neither") | new | {"peer": {"connected": True, "generation": "0"}}
    said = advice_after_removal(DATABASE | {"first_on": first_on}, status)
    assert f"run this on {where}, as the other node never got a copy" in said
    assert "image" not in said


def test_a_module_is_not_stopped_for_a_removal_that_no_majority_can_agree_to() -> None:
    def members(*states: str) -> Any:
        return [{"name": f"node{number}", "voter": True, "state": state} for number, state in enumerate(states, 1)]

    refuse_without_majority("db", members("up", "up", "failed"))
    with raises_kind(REMOVAL_LACKS_QUORUM, away=["node2"]):
        refuse_without_majority("db", members("up", "failed"))


def test_a_removal_without_the_secondary_warns_that_the_module_cannot_be_added_again() -> None:
    assert "cannot add the module again" in advice_after_removal(DATABASE, replica("primary", None))
    assert "cannot add the module again" not in advice_after_removal(DATABASE, replica("primary", "neither"))


@pytest.mark.parametrize("services", [[], ["db"]])
def test_the_server_with_the_data_is_named_before_the_mirror_ends(server, tmp_path, capsys, services):
    server.client().module().node = "node1"
    server.client().module().data |= {"peer": "node2", "services": services}
    server.client().mirrors().data = {"mirrors": [replica("primary", None) | {"name": "db"}]}
    server.change.side_effect = SystemExit  # A power cut.
    with pytest.raises(SystemExit):
        remove(server, "db", yes=True, config=tmp_path / "farm.toml")
    assert "use the data on node1, as the replica on node2 lacks" in capsys.readouterr().err


FULL = FarmError("node3", "No space left on device", "Make room")


@pytest.mark.parametrize("is_late", [False, True])
def test_a_failed_removal_keeps_the_files_and_says_what_it_has_stopped(server, tmp_path, capsys, is_late):
    (server.change if is_late else server.patient.compare_configuration).side_effect = FULL
    with pytest.raises(FarmError, match="No space"):
        remove(server, "db", yes=True, config=tmp_path / "farm.toml")
    assert (tmp_path / "modules/db").exists()
    assert server.client().order_module.called == is_late
    assert ("start it: farmctl module start db --node all" in capsys.readouterr().err) == is_late


def test_a_full_disk_on_another_server_leaves_no_new_module(server, tmp_path):
    config = tmp_path / "farm.toml"
    server.change.side_effect = FULL

    def add() -> None:
        (tmp_path / "modules/web").mkdir()
        list(put_in_force(server, config, "", "web"))

    with pytest.raises(FarmError, match="web is not added"), store.undone_if_refused(config, "web"):
        add()


@pytest.mark.parametrize(
    ("was", "newer", "where"),
    [
        ("primary", None, "this"),
        ("primary", "peer", "the other"),
        ("secondary", "neither", "the other"),
        ("secondary", None, ""),
    ],
)
def test_a_removal_judges_the_replicas_after_the_stop(server, monkeypatch, capsys, tmp_path, was, newer, where):
    server.client().module().node = "this node"
    replicas = replica(was, "neither", in_sync=True), replica("waiting", newer)
    monkeypatch.setattr(
        "farmd.operations.module_remove._replica_status", lambda client, _: replicas[client.order_module.called]
    )
    with nullcontext() if where else raises_kind(PEER_MAY_BE_NEWER):
        remove(server, "db", yes=True, config=tmp_path / "farm.toml")
    assert server.change.called == bool(where)
    if where:
        assert f"run this on {where} node" in capsys.readouterr().out


@pytest.mark.parametrize("has_it", ["node1", "node2", ""])
def test_a_command_to_all_nodes_fails_only_if_all_lack_the_module(monkeypatch: pytest.MonkeyPatch, has_it: str) -> None:
    client = MagicMock()
    client.status().data = {"members": [{"name": "node1"}, {"name": "node2"}]}
    monkeypatch.setattr(Session, "client", lambda _: client)

    def start(there: Session) -> None:
        if there.node != has_it:
            raise NO_SUCH_MODULE.error(module="db")

    with nullcontext() if has_it else pytest.raises(NotFound):
        run_on_all_nodes(Session(Path()), start)
