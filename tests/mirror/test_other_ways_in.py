# SPDX-License-Identifier: Apache-2.0
"""Files that programs reach in a second way: by an excluded hard link, by another mount of an image."""

from __future__ import annotations

import itertools
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from time import sleep

import pytest

from farmd.mirror.datapath.guard_mounts import is_guarded
from tests.mirror.support.nodes import TwoNodes, begin
from tests.mirror.support.sharing import run

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(1, group="variants")


@rotates
def test_a_file_is_replicated_although_its_excluded_name_was_used_first() -> None:
    with TwoNodes("wex", "--exclude", "*.tmp") as nodes:
        one, two = nodes.nodes
        (one.data / "table.tmp").write_text("old")
        os.link(one.data / "table.tmp", one.data / "table")
        begin(nodes)
        assert (one.data / "table.tmp").read_text() == "old"
        (one.data / "table").write_text("new")
        assert (two.data / "table").read_text() == "new"

        nodes.cut()
        (one.data / "table").write_text("alone")
        nodes.mend()
        one.wait("in sync again", lambda status: status["in_sync"] and (two.data / "table").read_text() == "alone")


@rotates
def test_a_swap_keeps_what_was_written_through_another_mount_of_the_image() -> None:
    """As by a container, whose programs have no file open at the moment of the order."""
    with TwoNodes("wim", "--image", "32M") as nodes, ThreadPoolExecutor() as pool:
        one, two = begin(nodes)
        volume = nodes.base / "volume"
        volume.mkdir()
        run("mount", "--bind", one.data, volume)
        written: dict[str, str] = {}
        try:
            swap = pool.submit(one.ctl, "swap")
            while not swap.done() and not is_guarded(one.places["data"]):
                sleep(0.05)
            with suppress(OSError):
                for name in map(str, itertools.takewhile(lambda _: not swap.done(), itertools.count())):
                    (volume / name).write_text(name)
                    written[name] = name
                    sleep(0.1)
            swap.result()
        finally:
            run("umount", "-l", volume)
        assert written
        assert {name: (two.data / name).read_text() for name in written} == written
