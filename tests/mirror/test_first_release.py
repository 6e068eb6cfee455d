# SPDX-License-Identifier: Apache-2.0
"""A mirror that the first release has made and run goes on under this version."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.mirror.support.releases import FIRST, TODAY, Node, built_tree, free_address, in_sync, python

pytestmark = pytest.mark.root

REFUSED = 8


@pytest.fixture(scope="module")
def first() -> Path:
    return built_tree(FIRST)


@contextmanager
def witness(tree: Path, folder: Path, address: str):
    words = ("--listen", address, "--folder", folder / "witness", "--keys", folder / "keys/witness")
    program = ("farmd.registers.server", "--alone") if tree == TODAY else ("farmd.mirrord.witness",)
    with subprocess.Popen(**python(tree, *program, *words), stderr=subprocess.PIPE) as process:
        try:
            assert b"listen" in process.stderr.readline()
            yield
        finally:
            process.terminate()


@pytest.fixture
def nodes(tmp_path_factory, first):
    folder = tmp_path_factory.mktemp("m")  # A socket's path must be short.
    both = Node(folder / "1", first), Node(folder / "2", first)
    yield both
    for node in both:
        node.tree = TODAY
        node.run("stop", "--force")
        node.run("remove", "--force")


def run_the_first_release(one: Node, two: Node, arbiter: str, *, image: bool) -> None:
    """Afterwards node 1 is primary, and has a file that the stopped node 2 lacks."""
    keys = one.home.with_name("keys")
    identity = ()
    for number, node, peer in ((1, one, two), (2, two, one)):
        shape = ("--image", "32M") if image else ("--directory", node.home / "wal", "--exclude", "data:*.tmp")
        places = ("--node", number, "--listen", node.address, "--peer", peer.address, "--keys", keys / f"node-{number}")
        made = node.do("create", "--directory", node.data, *shape, *places, "--arbiter", arbiter, *identity)
        identity = ("--id", made["mirror"])
        node.do("start")
    one.do("promote", "--accept", "first")
    (one.data / "both").write_text("on both nodes")
    one.wait(in_sync)
    two.do("stop")
    with (one.data / "alone").open("w") as file:
        file.write("only on node 1")
        file.flush()
        os.fsync(file.fileno())


@pytest.mark.parametrize(("kind", "image"), [("witness", False), ("operator", True), ("file", False)])
@pytest.mark.rotates(1)
def test_two_migrated_nodes_keep_their_data_and_history_and_replicate_again(nodes, first, kind, image):
    one, two = nodes
    folder, address = one.home.parent, free_address()
    arbiter = {"witness": f"witness:{address}", "operator": "operator", "file": f"file:{folder}/register"}[kind]
    subprocess.run(**python(first, "farmd.cli", "mirror", "keygen", "db", "--out", folder / "keys"), check=True)
    with ExitStack() as running:
        if kind == "witness":
            running.enter_context(witness(first, folder, address))
        run_the_first_release(one, two, arbiter, image=image)
        released = one.status()
        one.do("stop")  # As the changelog asks.

        one.tree = two.tree = TODAY
        if kind == "witness":
            running.close()
            running.enter_context(witness(TODAY, folder, address))
        two.do("start")
        if kind != "operator":
            assert two.run("promote").returncode == REFUSED, "the register still says that this replica is stale"
        one.do("start")
        assert one.status()["generation"] == released["generation"]
        assert two.run("promote").returncode == REFUSED

        one.do("promote")
        (one.data / "new").write_text("after the migration")
        one.wait(in_sync)
        one.do("swap")
        two.wait(in_sync)

        found = {name: (two.data / name).read_text() for name in ("both", "alone", "new")}
        assert found == {"both": "on both nodes", "alone": "only on node 1", "new": "after the migration"}
        assert two.do("verify")["differences"] == 0
