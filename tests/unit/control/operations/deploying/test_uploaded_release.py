# SPDX-License-Identifier: Apache-2.0
"""The real deployment gets archives that reach beyond their application. The made-up cluster can only be read."""

import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.errors import FarmError
from farmd.config.app.reader import parse_app
from farmd.control.operations.apps.deploy import AppOrder
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import run
from farmd.model.rolling import ReleaseOrder
from farmd.modules.apps.translation import module_changes
from tests.support.apps.archives import tar_entry, write_archive
from tests.support.operations import conducted

SHOP = """name = "shop"
hosts = ["shop.example.com"]
static = { "/static/" = "public" }
[web]
command = "serve"
[worker.mail]
command = "work"
"""
REFUSED = {
    "another name": ({"farm-app.toml": SHOP.replace("shop", "chat")}, [], "names chat"),
    "a neighbour's host": ({"farm-app.toml": SHOP.replace("shop.example", "chat.example")}, [], "chat.example.com"),
    "a new host": ({"farm-app.toml": SHOP.replace("shop.example", "bank.example")}, [], "bank.example.com"),
    "a host with settings": ({"farm-app.toml": SHOP.replace('.com"', '.com\\n  x"')}, [], "not a host name"),
    "a worker's name": ({"farm-app.toml": SHOP.replace("worker.mail", 'worker."a\\nUser=root"')}, [], "cannot name"),
    "a signal": ({"farm-app.toml": f'{SHOP}stop_signal = "SIGINT\\nUser=root"\n'}, [], "stop_signal"),
    "a schedule": ({"farm-app.toml": f'{SHOP}[timer.a]\ncommand = "id"\nschedule = "daily\\nx"\n'}, [], "schedule"),
    "a static prefix": ({"farm-app.toml": SHOP.replace("/static/", "/a { root /; } #/")}, [], "static"),
    "a static folder": ({"farm-app.toml": SHOP.replace('"public"', '"../../chat/release"')}, [], "static"),
    "a user": ({"farm-app.toml": f'user = "root"\n{SHOP}'}, [], "user"),
    "a path upwards": ({"../../../escaped": "x"}, [], "outside of its folder"),
    "an absolute path": ({"/nowhere/escaped": "x"}, [], "outside of its folder"),
    "a file behind a link": ({"a/escaped": "x"}, [tar_entry("a", type=tarfile.SYMTYPE, linkname="../../..")], "a link"),
    "a hard link": ({}, [tar_entry("a", type=tarfile.LNKTYPE, linkname="../../../neighbour")], "outside"),
    "a device": ({}, [tar_entry("a", type=tarfile.CHRTYPE, devmajor=1, devminor=3)], "no folder, file"),
    "a linked farm-app.toml": (
        {"farm-app.toml": None},
        [tar_entry("farm-app.toml", type=tarfile.SYMTYPE, linkname="../../../neighbour")],
        "not a plain file",
    ),
}


@pytest.fixture
def refusal(tmp_path, monkeypatch):
    """Return a function that deploys the file `archive` with the token of `application`, and returns the error."""
    modules = {}
    for name in ("shop", "chat"):
        modules |= module_changes(parse_app(SHOP.replace("shop", name)), modules)
    client = SimpleNamespace(
        modules=lambda: SimpleNamespace(data={"modules": []}),
        configuration=lambda: SimpleNamespace(data={"modules": modules}),
    )
    monkeypatch.setattr(Clients, "client", lambda _: client)
    (tmp_path / "neighbour").write_text("KEY = hunter2")
    (tmp_path / "upload").mkdir()

    def deploy(archive, application="shop"):
        order = AppOrder(application, ReleaseOrder(), is_restricted=True, archive=str(archive))
        with pytest.raises(FarmError) as raised:
            run(conducted("application", order, Clients(Path())))
        assert {path.name for path in tmp_path.rglob("*")} == {"neighbour", "upload", "archive"}
        assert "hunter2" not in str(raised.value)
        return str(raised.value)

    return deploy


@pytest.mark.parametrize("case", REFUSED)
def test_a_release_that_reaches_beyond_its_application_is_refused_and_leaves_nothing(refusal, tmp_path, case):
    changed, entries, cause = REFUSED[case]
    write_archive(archive := tmp_path / "upload/archive", {"farm-app.toml": SHOP} | changed, entries)

    assert cause in refusal(archive)


def test_a_token_makes_no_new_application(refusal, tmp_path):
    write_archive(archive := tmp_path / "upload/archive", {"farm-app.toml": SHOP.replace("shop", "wiki")})

    assert "does not exist yet" in refusal(archive, "wiki")


def test_an_archive_whose_packing_broke_off_is_refused(refusal, tmp_path):
    write_archive(archive := tmp_path / "upload/archive", {"farm-app.toml": SHOP})
    archive.write_bytes(archive.read_bytes()[:-12])

    assert "cut off" in refusal(archive)
