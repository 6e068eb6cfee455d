# SPDX-License-Identifier: Apache-2.0
"""Which writes wait for the standby with each `ack`, and that a running mirror takes another one."""

import mmap
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from farmd.base.files.handles import scoped
from farmd.config.mirror.reader import FILE
from farmd.interfaces.doctor.farm import mirror_link
from tests.mirror.support.nodes import TwoNodes, begin, equal
from tests.mirror.support.pair import Pair, stop

pytestmark = [pytest.mark.root, pytest.mark.lab]

ROUND_TRIP_MS = 40


def does_write_wait(pair, flags):
    """Whether a write returns only when a stopped standby goes on."""
    standby = pair.secondary.process.pid
    with ThreadPoolExecutor(1) as program, scoped(os.open(pair.mount / "file", os.O_RDWR | flags)) as fd:
        pair.await_acks()
        stop(standby)
        writing = program.submit(os.pwrite, fd, mmap.mmap(-1, 4096), 0)
        try:
            while not wait([writing], 0.05).done:
                if pair.primary.do("stats")["stats"]["waiting"]:
                    return not wait([writing], 0.3).done
        finally:
            os.kill(standby, signal.SIGCONT)
        return writing.result() != 4096


def test_with_barrier_only_synced_writes_wait_and_the_mode_changes_while_mounted():
    syncs = (os.O_DSYNC, os.O_SYNC, os.O_DIRECT | os.O_DSYNC, os.O_DIRECT | os.O_SYNC)
    every = (0, os.O_DIRECT, *syncs)
    with Pair(ack="barrier", peer_ms=60_000) as pair:
        pair.join()
        (pair.mount / "file").write_bytes(bytes(4096))
        assert [flags for flags in every if does_write_wait(pair, flags)] == list(syncs)
        for mode, waiting in (("strict", every), ("async", ()), ("barrier", syncs)):
            pair.primary.do("set-ack-mode", mode=mode)
            assert tuple(flags for flags in every if does_write_wait(pair, flags)) == waiting, mode


def test_on_a_far_link_barrier_frees_bulk_writes_and_a_switchover_loses_none_of_them():
    def round_trips_per_write(node):
        with scoped(os.open(node.data / "table", os.O_RDWR | os.O_CREAT)) as fd:
            began_s = time.monotonic()
            for _ in range(50):
                os.write(fd, os.urandom(8192))
            return (time.monotonic() - began_s) * 1000 / ROUND_TRIP_MS / 50

    with TwoNodes("ack", round_trip_ms=ROUND_TRIP_MS) as nodes:
        one, two = begin(nodes)
        assert round_trips_per_write(one) >= 1
        assert ROUND_TRIP_MS <= one.status()["peer"]["round_trip_ms"] < 2 * ROUND_TRIP_MS
        assert "Each write waits" in next(mirror_link(one.status())).text

        for node in nodes.nodes:
            settings = node.state / "m" / FILE
            settings.write_text('ack = "barrier"\n' + settings.read_text().replace('ack = "strict"', ""))
            node.wait("on barrier", lambda status: status["ack"] == "barrier")
        assert "Each commit waits" in next(mirror_link(one.status())).text
        assert round_trips_per_write(one) < 1

        (one.data / "unsynced").write_bytes(last := os.urandom(30 << 20))
        one.api().order_mirror("m", "swap", {})
        two.wait("primary", lambda status: status["role"] == "primary")
        assert (two.data / "unsynced").read_bytes() == last
        assert round_trips_per_write(two) < 1
        equal(nodes, two)
