# SPDX-License-Identifier: Apache-2.0
"""A change of one module brings nobody else's unfinished edit into force."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from farmd.base.errors import FarmError, NotFound, error_of
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.catalogue.revisions import OTHER_EDITS
from farmd.config.module import store
from farmd.control.operations.module_changes.module_change import put_in_force, refuse_other_edits
from farmd.control.revisions.files import AUTHORITY, ClusterFiles, StoredFile, edited
from farmd.interfaces.cli.session import Session, run_on_all_nodes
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


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A session on a cluster's server. Its `change` stands for farmd."""
    (tmp_path / AUTHORITY).touch()
    (tmp_path / "modules").mkdir()
    server = MagicMock()

    def commit(*arguments: object, **wanted: object) -> Any:
        yield from ()
        server.change(*arguments, **wanted)

    monkeypatch.setattr("farmd.control.operations.module_changes.module_change.commit", commit)
    return server


FULL = FarmError("node3", "No space left on device", "Make room")


def test_a_full_disk_on_another_server_leaves_no_new_module(server, tmp_path):
    config = tmp_path / "farm.toml"
    server.change.side_effect = FULL

    def add() -> None:
        (tmp_path / "modules/web").mkdir()
        list(put_in_force(server, config, "", "web"))

    with pytest.raises(FarmError, match="web is not added"), store.undone_if_refused(config, "web"):
        add()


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
