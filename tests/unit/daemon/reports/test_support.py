# SPDX-License-Identifier: Apache-2.0
"""The support file: what is in it, from whom, and who may have it."""

from __future__ import annotations

import io
import json
import tarfile
from base64 import b64decode
from pathlib import Path
from typing import Any, cast

import pytest

from farmd.base.errors import FarmError
from farmd.client import Answer
from farmd.daemon.api.server import build
from farmd.daemon.reports import support
from farmd.daemon.reports.support import SupportRoutes
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.interfaces.cli.main import run
from tests.unit.fake_farmd import FakeFarmd, serving
from tests.unit.interfaces.console.browsing import OURS, Site, send


@pytest.fixture(autouse=True)
def few_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(support, "_FARMCTL", {"status.txt": "status"})
    monkeypatch.setattr(support, "_SYSTEM", {"system.txt": "uname -a", "missing.txt": "no-such-command"})


def texts(packed: bytes) -> dict[str, str]:
    """By node and name, without the folder."""
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        members = {name.partition("/")[2]: archive.extractfile(name) for name in archive.getnames()}
        return {name: file.read().decode() for name, file in members.items() if file}


def test_farmctl_writes_what_a_server_says(tmp_path: Path) -> None:
    file = tmp_path / "support.tar.gz"
    with serving(tmp_path) as farm:
        assert run(["--socket", str(farm.path), "debug", "support", str(file)]) == 0
        assert run(["--socket", str(farm.path), "debug", "support", str(file)]) == 8  # It overwrites nothing.
    found = texts(file.read_bytes())
    assert "cluster web as node1 sees it" in found["node1/status.txt"]
    assert "Linux" in found["node1/system.txt"]
    assert found["node1/missing.txt"] == "no-such-command: it cannot be run: No such file or directory\n"


async def test_a_server_that_does_not_answer_has_the_reason_in_its_place(tmp_path: Path) -> None:
    class Nodes:
        async def call_all(self, method: str, path: str, *, within_s: float) -> dict[str, Answer[Any] | FarmError]:
            assert (method, path) == ("GET", "/v1/support/here")
            node1: Answer[Any] = Answer({"status.txt": "everything is fine\n"}, "node1", "", (), {})
            return {"node1": node1, "node2": FarmError("node2", "it is silent", "Look there")}

    desk = SupportRoutes(tmp_path / "api.sock", tmp_path / "farm.toml", "node1", cast(ClusterNodes, Nodes()))
    api = build(FakeFarmd(tmp_path), desk.routes)
    made = json.loads((await send(api, "GET", "/v1/support", {}, b""))[2])["data"]
    assert made["nodes"] == ["node1", "node2"]
    assert made["silent"] == ["node2: it is silent. Look there"]
    found = texts(b64decode(made["file"]))
    assert found == {"node1/status.txt": "everything is fine\n", "node2/error.txt": "node2: it is silent. Look there\n"}


async def test_a_slow_server_tells_what_it_can_in_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(support, "_FARMCTL", {})
    monkeypatch.setattr(support, "_SYSTEM", {"1": "echo quick", "2": "sleep 60", "3": "echo late"})
    monkeypatch.setattr(support, "_SERVER_S", support._SPARE_S + 1.5)
    desk = SupportRoutes(tmp_path / "api.sock", tmp_path / "farm.toml", "node1", None)
    desk._commands.pop("doctor.txt")
    made = json.loads((await send(build(FakeFarmd(tmp_path), desk.routes), "GET", "/v1/support", {}, b""))[2])
    found = texts(b64decode(made["data"]["file"]))
    assert found["node1/1"] == "quick\n"
    assert "did not end within" in found["node1/2"]
    assert found["node1/3"] == "echo was not run: this node was too slow\n"


async def test_the_console_gives_it_to_administrators_only(tmp_path: Path) -> None:
    site = Site(tmp_path, SupportRoutes(tmp_path / "api.sock", tmp_path / "farm.toml", "node1", None).routes)

    await site.sign_in("control")
    assert (await site.browse("POST", "/support"))[0] == 403
    await site.sign_in("admin")
    cookie = "; ".join(f"{name}={value}" for name, value in site.cookies.items())
    status, headers, body = await send(site.app, "POST", "/support", {**OURS, "cookie": cookie}, b"")
    assert (status, headers["content-type"]) == (200, "application/gzip")
    assert "Linux" in texts(body)["node1/system.txt"]
