# SPDX-License-Identifier: Apache-2.0
"""The stream under mutual TLS 1.3: it carries everything, and nobody without the farm's certificate gets in."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.mirror.support.certificates import make_credentials
from tests.mirror.support.pair import EngineError, Pair, connected, stop
from tests.mirror.support.trees import differences

pytestmark = pytest.mark.root


def test_replication_under_tls(tmp_path: Path) -> None:
    keys = make_credentials(tmp_path / "keys")
    with Pair() as pair:
        pair.join(keys)
        for number in range(20):
            (pair.mount / f"f{number}").write_bytes(os.urandom(1 + number * 200_000))
        pair.await_acks()

        assert differences(pair.backing, pair.copy) == []


def test_a_peer_that_stalls_gets_every_record_in_order(tmp_path: Path) -> None:
    """What was encrypted and finds no room in the socket waits for it, before what comes behind it."""
    keys = make_credentials(tmp_path / "keys")
    with Pair(peer_ms=60_000) as pair, ThreadPoolExecutor(32) as writers, ExitStack() as stack:
        pair.join(keys)
        files = [stack.enter_context((pair.mount / f"f{n}").open("wb", 0)) for n in range(32)]
        stop(pair.secondary.process.pid)
        try:
            # More than both socket buffers hold; a strict write of each thread waits for the peer.
            done = [writers.submit(file.write, os.urandom(1 << 20)) for file in files]
            end = time.monotonic() + 60
            while pair.primary.do("stats")["stats"]["waiting"] < len(files):
                assert time.monotonic() < end, "the writes did not all reach the stream"
            assert not any(each.done() for each in done)
        finally:
            pair.secondary.process.send_signal(signal.SIGCONT)
        assert [each.result(60) for each in done] == [1 << 20] * len(files)
        pair.await_acks()

        assert differences(pair.backing, pair.copy) == []


def test_a_connection_that_is_over_leaves_nothing_behind(tmp_path: Path) -> None:
    keys = make_credentials(tmp_path / "keys")
    with Pair() as pair:
        counts = []
        for _ in range(4):
            pair.join(keys)
            (pair.mount / "file").write_text("x")
            pair.await_acks()
            pair.primary.do("detach")
            pair.secondary.wait_for("ended")
            engines = (pair.primary, pair.secondary)
            counts.append([len(os.listdir(f"/proc/{each.process.pid}/fd")) for each in engines])
        assert counts[1:] == counts[1:2] * 3


def test_a_connection_that_the_primary_closes_did_not_break(tmp_path: Path) -> None:
    with Pair() as pair:
        pair.join(make_credentials(tmp_path / "keys"))
        pair.await_acks()
        pair.primary.do("detach")
        assert pair.secondary.wait_for("ended")["code"] == 0


def test_a_damaged_record_is_not_taken_for_the_end_of_the_connection(tmp_path: Path) -> None:
    ours, theirs = connected()
    with Pair() as pair, theirs.dup() as wire:
        pair.join(make_credentials(tmp_path / "keys"), (ours, theirs))
        wire.sendall(b"\x17\x03\x03\x00\x20" + bytes(32))
        assert pair.primary.wait_for("lost")["text"] == "the connection to the peer broke: Bad message"


@pytest.mark.parametrize("wrong", ["another mirror's authority", "another node's name"])
def test_a_stranger_is_refused(tmp_path: Path, wrong: str) -> None:
    ours, theirs = make_credentials(tmp_path / "keys")
    if wrong == "another mirror's authority":
        theirs = make_credentials(tmp_path / "other")[1]
    else:
        ours |= {"peer_name": "mirror-node-3"}
    with Pair() as pair:
        with pytest.raises(EngineError, match="TLS handshake"):
            pair.join((ours, theirs))
        (pair.mount / "file").write_text("x")
        assert os.listdir(pair.copy) == []
