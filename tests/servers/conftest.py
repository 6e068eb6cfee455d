# SPDX-License-Identifier: Apache-2.0
"""Whole servers for a test or a module, gone afterwards also when it fails."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.conftest import lab_name
from tests.servers.cloning import Servers

MakeServers = Callable[..., Lab]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """An upgrade of three whole servers alone may take ten minutes on a busy machine."""
    for item in items:
        if item.path.parent == Path(__file__).parent and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(1200))


def _maker() -> Iterator[MakeServers]:
    labs: list[Lab] = []

    def make(count: int, *, clone_of=None, **shape: Any) -> Lab:
        lab = Servers(LabPlan(name=lab_name(), nodes=count, servers=True, **shape))
        labs.append(lab)
        if clone_of:
            lab.up_as_clone(clone_of, newest_package())
        else:
            lab.up()
        return lab

    yield make
    for lab in labs:
        lab.down()


@pytest.fixture
def make_servers() -> Iterator[MakeServers]:
    """Builds a lab of so many bare servers, booted; further arguments are `LabPlan`'s.

    With `clone_of`, such as `database.form_farm`, they are the cluster that this function makes, after a restart.
    """
    yield from _maker()


@pytest.fixture(scope="module")
def module_servers() -> Iterator[MakeServers]:
    """The same for all tests of a module."""
    yield from _maker()


@pytest.fixture(scope="session")
def package() -> Path:
    """The newest package that `make deb` built."""
    return newest_package()


def newest_package() -> Path:
    """The newest package that `make deb` built."""
    found = sorted((Path(__file__).parents[2] / "dist").glob("farmd_*.deb"), key=lambda path: path.stat().st_mtime)
    assert found, "There is no package: run `make deb` first."
    return found[-1]


def newer(package: Path, folder: Path, version: str = "9.9.9", *, breaks: bool = False) -> Path:
    """The same package under a higher version; one that `breaks` has a farmd that ends at once."""
    subprocess.run(["dpkg-deb", "-R", package, folder / "tree"], check=True)
    control = folder / "tree" / "DEBIAN" / "control"
    control.write_text(re.sub(r"(?m)^Version: .*$", f"Version: {version}", control.read_text()))
    for source in (folder / "tree").rglob("*.py"):
        source.touch()  # As in a new build.
    if breaks:
        (folder / "tree/usr/sbin/farmd").write_text("#!/bin/sh\nexit 1\n")
    file = folder / f"farmd_{version}.deb"
    subprocess.run(["dpkg-deb", "-Zgzip", "-z1", "-b", folder / "tree", file], check=True, stdout=subprocess.DEVNULL)
    return file
