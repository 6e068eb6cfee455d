# SPDX-License-Identifier: Apache-2.0
"""The first promotion of a mirror, ordered on the wrong server, does not erase the other server's files."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mirror.support.nodes import TwoNodes, begin, equal, mutated

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(1, group="variants")

SAYS_NOTHING_OF_FILES = """
from farmd.mirror.connection.peer import MirrorPeer

def say(peer, message, say=MirrorPeer.send_message):
    say(peer, {name: value for name, value in message.items() if name != "has_files"})

MirrorPeer.send_message = say
"""


def test_an_empty_node_is_refused_while_its_peer_has_files_or_is_away() -> None:
    with TwoNodes("fce", "--exclude", "*.tmp") as nodes:
        one, two = nodes.nodes
        for folder in (one.data / "lost+found", one.data / "base", two.data / "base"):
            folder.mkdir()
        for file in (one.data / "lost+found/#12", one.data / "base/own.tmp", two.data / "base/table"):
            file.write_text("rows")
        for word in ("first", "stale"):
            assert f"{two.address}) has files" in one.refused("promote", "--accept", word).replace(":7800", "")
        two.ctl("stop")
        assert "may have files" in one.refused("promote", "--accept", "first", "--yes")
        two.ctl("start")
        two.ctl("promote", "--accept", "first", "--yes")
        one.wait_in_sync()
        assert (one.data / "base/table").read_text() == "rows"


@rotates
def test_with_force_a_mirror_begins_empty() -> None:
    with TwoNodes("fcf") as nodes:
        (nodes.two.data / "old").touch()
        nodes.one.ctl("promote", "--accept", "first", "--yes", "--force")
        equal(nodes, nodes.one)
        assert list(nodes.two.data.iterdir()) == []


@rotates
def test_an_empty_mirror_begins_beside_an_earlier_release(tmp_path: Path) -> None:
    with mutated(tmp_path, SAYS_NOTHING_OF_FILES), TwoNodes("fco") as nodes:
        begin(nodes)
