# SPDX-License-Identifier: Apache-2.0
"""Another build of farmd for a farm in a lab, as the next release would bring it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from farmd.control.install import layout
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from tests.released import recordings

ROOT = Path(__file__).parents[2]


def new_build(folder: Path, change: Callable[[Path], None]) -> Path:
    """The package built anew with a changed filter, as the next release would bring it; its place for PYTHONPATH."""
    for part in ("farmd", "ebpf", "cext"):
        shutil.copytree(ROOT / part, folder / part, ignore=shutil.ignore_patterns("*.bpf.o", "*.pyc.*"))
    for module in folder.rglob("*.so"):
        module.touch()  # Only those whose source is changed below are built again, which takes long.
    change(folder / "ebpf")
    subprocess.run([sys.executable, "cext/build.py"], cwd=folder, check=True, capture_output=True)
    return folder


def previous_release(folder: Path, commit: str = recordings.PREVIOUS) -> Path:
    """Unpack the package of an earlier release, and return its place for PYTHONPATH."""
    subprocess.run(["dpkg-deb", "--extract", recordings.package(commit), folder], check=True)
    (folder / "farmd").symlink_to(next(folder.glob("usr/lib/farmd/lib/*/site-packages/farmd")))
    (folder / "farmd/interfaces").symlink_to(".")  # The lab starts farm-web by the name that it has now.
    (folder / "usr/bin/python3").symlink_to(recordings.PYTHON)
    return folder


@contextmanager
def started_from(package: Path) -> Iterator[None]:
    """What a lab starts meanwhile runs from an unpacked `previous_release`, with its own Python and libraries."""
    python = str(layout.below(package, layout.PYTHON))
    with patch.dict(os.environ, PYTHONPATH=str(package)), patch.object(sys, "executable", python):
        yield


def edit(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new, 1))


def another_program(ebpf: Path) -> None:
    """One instruction more, and nothing else."""
    edit(ebpf / "farm.bpf.c", "return hook_verdict(", 'asm volatile("r0 = 1" ::: "r0");\n\treturn hook_verdict(')


def another_layout(ebpf: Path) -> None:
    edit(ebpf / "farm_abi.h", "FARM_ABI_VERSION = ", "FARM_ABI_VERSION = 9000 + ")


def upgrade(farm: Farm, node: str, package: Path) -> None:
    """Restart the daemon of `node` from another installation; its engine is left alone."""
    farm.lab.stop(node)
    host = farm.lab.plan.host(node)
    farm.wait(
        "the daemon has ended", lambda: ProcessRole.DAEMON not in {one.part for one in netns.processes(host.namespace)}
    )
    home = farm.lab.plan.home(host)
    argv = [sys.executable, "-m", "farmd.daemon", "--config", str(home / "farm.toml")]
    environment = {"PYTHONPATH": str(package), "PYTHONSAFEPATH": "1"}  # the folder we are in would come first
    netns.start_detached(host.namespace, argv, log=home / "farmd.log", environment=environment)
    farm.wait(f"{node} serves", lambda: farm.serves(node), seconds=60)


def has_successor(farm: Farm, node: str, after: int) -> bool:
    """Another engine has taken the place of the one that ran at event `after`."""
    return "engine.succeeded" in {event["type"] for event in farm.events(node, after=after)}
