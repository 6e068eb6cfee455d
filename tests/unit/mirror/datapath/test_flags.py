# SPDX-License-Identifier: Apache-2.0
"""What a node remembers about its replica if a flag file is damaged, or cannot be written."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import MagicMock, patch

from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.guard_mounts import BYPASSED
from farmd.mirror.datapath.replica_state import VERIFY_FINDING
from farmd.mirror.node.local.journal import NodeJournal
from farmd.mirror.node.replication.last_verify import LastVerify
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import Cause, Generation, HistoryEntry

LED_BY_ONE = (HistoryEntry(Generation(1, 11), NodeId(1), 0, next(iter(Cause))),)
FINDING = {"differences": 1, "not_compared": 0, "unreadable_on": 0}


def _flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def _on_node_two(folder: Path) -> tuple[LastVerify, MagicMock]:
    peer = MagicMock(handlers={})
    return LastVerify(MagicMock(node=2, other=1), peer, folder), peer


def test_a_damaged_flag_is_set_and_has_no_detail(tmp_path: Path) -> None:
    flag = FlagFile(tmp_path / "flag")
    flag.set(b"why")
    was_set = flag.path.read_bytes()
    assert flag.detail == b"why"
    flag.clear()
    was_clear = flag.path.read_bytes()
    assert not flag.is_set
    for content in (was_set, was_clear):
        for at in (*range(20), 4095):
            flag.path.write_bytes(content)
            _flip(flag.path, at)
            assert (flag.is_set, flag.detail) == (True, b"")
    for content in (b"", bytes(4096)):
        flag.path.write_bytes(content)
        flag.reserve()
        assert flag.is_set


def test_a_damaged_flag_still_says_that_the_mirror_was_bypassed(tmp_path: Path) -> None:
    FlagFile(tmp_path / BYPASSED).set(b"/srv/db")
    _flip(tmp_path / BYPASSED, 0)
    assert NodeJournal(tmp_path, bytes(16)).bypassed


def test_a_damaged_finding_still_doubts_the_replica(tmp_path: Path) -> None:
    _on_node_two(tmp_path)[1].handlers["verified"](FINDING)
    _flip(tmp_path / VERIFY_FINDING, (tmp_path / VERIFY_FINDING).read_bytes().index(b"1, "))  # "0 differences"

    restarted, _ = _on_node_two(tmp_path)

    assert restarted.doubts_this_replica(LED_BY_ONE)
    assert "is damaged" in restarted.in_words(in_sync=True)


def test_a_secondary_that_cannot_write_the_finding_disconnects(tmp_path: Path) -> None:
    last, peer = _on_node_two(tmp_path)
    with patch("os.fsync", side_effect=OSError(errno.EIO, "Input/output error")):
        peer.handlers["verified"](FINDING)

    assert "cannot be written" in peer.drop.call_args.args[0]
    assert last.doubts_this_replica(LED_BY_ONE)
