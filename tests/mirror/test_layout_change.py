# SPDX-License-Identifier: Apache-2.0
"""Agents take other directories and exclusions, in the steps that farmd gives them for `farmctl module change`."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from farmd.base.files.durable import replace_file
from farmd.base.net.rpc import Line
from farmd.config.mirror.reader import NEXT, NEXT_REFUSED, SOCKET, Directory, as_text, load
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.kernel_mounts import FUSE_TYPE, is_mirror_mount, layers
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal, mutated
from tests.mirror.support.sharing import run

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(1, group="variants")

_DIES_AT_STEP = """
import os, sys
if "farmd.mirror.node" in sys.orig_argv:
    from farmd.mirror.node.local import layout
    steps = []
    def dying(owner, name):
        real = getattr(owner, name)
        def step(*words, **more):
            steps.append(name)
            if len(steps) == {number}:
                os._exit(9)
            return real(*words, **more)
        setattr(owner, name, step)
    dying(layout, "_switch_layout"), dying(layout.guard_mounts, "unguard"), dying(layout, "sync_folder")
"""


def order(node: MirrorNode, verb: str, **body: Any) -> dict[str, Any]:
    async def ask() -> dict[str, Any]:
        line = await Line.connect(node.state / "m" / SOCKET, "the agent")
        listening = asyncio.create_task(line.listen(lambda _: None))
        try:
            return (await line.ask("order", verb=verb, body=body))["data"]
        finally:
            line.close()
            listening.cancel()

    return asyncio.run(ask())


def leave_layout(node: MirrorNode, *, second: bool, exclude: tuple[str, ...] = ()) -> None:
    folder = node.state / "m"
    old = load(folder)
    found = [replace(old.directories[0], name="data" * second, exclude=exclude)]
    found += [Directory(str(node.second / "wal"), "wal", exclude)] * second
    replace_file(folder / NEXT, as_text(replace(old, directories=tuple(found))).encode())


def add_second(nodes: TwoNodes) -> None:
    for node in nodes.nodes:
        node.mount_second("tmpfs", lambda: None)
        (node.second / "wal").mkdir()


def test_a_directory_is_added_and_dropped_though_each_step_is_cut_short(tmp_path: Path) -> None:
    with TwoNodes("mla") as nodes:
        one, two = begin(nodes)
        (one.data / "old").write_text("committed")
        add_second(nodes)
        (one.second / "wal/new").write_text("committed, too")

        assert order(one, "stop", alone=True)["alone"]
        leave_layout(one, second=True)
        assert "--accept stale" in two.refused("promote"), "it would serve without the new directory"
        for number in (1, 2, 3):
            with mutated(tmp_path, _DIES_AT_STEP.format(number=number)):
                words = [sys.executable, "-m", "farmd.mirror.node", str(one.state / "m")]
                assert subprocess.run(words, timeout=60, check=False).returncode == 9
        one.start()
        one.ctl("promote")
        assert is_mirror_mount(one.second / "wal")
        assert (one.second / "wal/new").read_text() == "committed, too"

        two.ctl("stop")
        leave_layout(two, second=True)
        two.start()
        equal(nodes, one)
        assert (two.wal / "new").read_text() == "committed, too"
        assert not any(FlagFile(node.state / "m" / guard_mounts.BYPASSED).is_set for node in nodes.nodes)

        order(one, "stop", alone=True)
        two.ctl("stop")
        for node in nodes.nodes:
            leave_layout(node, second=False, exclude=("*.tmp",))
            node.start()
        one.ctl("promote")
        (one.places["data"] / "own.tmp").write_text("stays here")
        (one.places["data"] / "later").write_text("travels")
        two.wait_in_sync()
        copy = guard_mounts.backing(two.state / "m", load(two.state / "m").directories[0])
        assert sorted(path.name for path in copy.iterdir()) == ["later", "old"]
        for node in nodes.nodes:
            assert layers(node.second / "wal") == []
            assert (node.second / "wal/new").read_text() == "committed, too"


@rotates
def test_a_directory_that_is_in_use_is_not_added_and_the_mirror_serves_as_before() -> None:
    with TwoNodes("mlu") as nodes:
        one, two = begin(nodes)
        add_second(nodes)
        with subprocess.Popen(["sleep", "300"], cwd=one.second / "wal") as user:
            try:
                order(one, "stop", alone=True)
                leave_layout(one, second=True)
                one.start()
            finally:
                user.kill()

        assert f"sleep (pid {user.pid})" in (one.state / "m" / NEXT_REFUSED).read_text()
        assert layers(one.second / "wal") == []
        assert not FlagFile(one.state / "m" / guard_mounts.BYPASSED).is_set
        one.ctl("promote")
        two.wait_in_sync()
        assert one.wait_in_sync()["last_resync"]["plan"] == "log"


@rotates
def test_a_sandboxed_service_follows_the_mounts_of_a_mirror_to_its_removal() -> None:
    """farmd itself is such a service. A dead mount in its namespace made `module add` fail after `module remove`."""
    with TwoNodes("mlp", disks={1: "256M"}) as nodes:
        one, data = nodes.one, nodes.one.places["data"]
        run("mount", "--make-shared", one.home)
        one.ctl("stop")
        one.unguard()
        one.start()
        begin(nodes)
        words = ["unshare", "--mount", "--propagation", "slave", "sh", "-c", "echo there; exec sleep 300"]
        with subprocess.Popen(words, stdout=subprocess.PIPE) as service:

            def mounted() -> list[str]:
                lines = Path(f"/proc/{service.pid}/mountinfo").read_text().splitlines()
                return [line.partition(" - ")[2].split()[0] for line in lines if line.split()[4] == str(data)]

            try:
                service.stdout.readline()
                assert mounted() == ["tmpfs", FUSE_TYPE]
                one.ctl("demote")
                assert mounted() == ["tmpfs"]
                one.ctl("promote")
                (data / "file").write_text("new")
                assert Path(f"/proc/{service.pid}/root{data}/file").read_text() == "new"
                one.ctl("stop")
                one.ctl("remove")
                assert mounted() == []
            finally:
                service.kill()
