# SPDX-License-Identifier: Apache-2.0
"""The moments after a node died: what the other one may do at once, and what it must wait for."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from farmd.base.errors import FarmError
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal, fail_over, mutated

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(5, group="variants")

FAR_S = 300.0
"""A peer that is silent for so long is lost, by the mirror's own measure. No test waits for it."""


@rotates
def test_who_knows_that_the_secondary_is_gone_spares_applications_the_wait() -> None:
    with TwoNodes("mtg", peer_timeout_s=FAR_S) as nodes:
        one, two = begin(nodes)
        nodes.cut()
        writer = threading.Thread(target=(one.data / "row").write_text, args=("committed",))
        writer.start()
        writer.join(1)
        assert writer.is_alive(), "a write was acknowledged that only this node has"
        one.api().order_mirror("m", "peer-gone", {})
        writer.join(60)
        assert not writer.is_alive()
        assert one.status()["gate"] == "alone"

        two.api().order_mirror("m", "peer-gone", {})
        assert "stale" in two.refused("promote")
        nodes.mend()
        one.wait_in_sync()
        assert (two.data / "row").read_text() == "committed"


def test_who_knows_that_the_primary_is_gone_promotes_at_once() -> None:
    with TwoNodes("mtp", peer_timeout_s=FAR_S) as nodes:
        one, two = begin(nodes)
        (one.data / "row").write_text("committed")
        nodes.cut()
        two.api().order_mirror("m", "peer-gone", {})
        began = time.monotonic()
        two.api().order_mirror("m", "promote", {})
        assert time.monotonic() - began < FAR_S / 2
        assert (two.data / "row").read_text() == "committed"


def _stream_ports(primary: MirrorNode) -> tuple[int, int]:
    """The primary's port of the stream, and the secondary's."""
    lines = subprocess.check_output(["ip", "netns", "exec", primary.netns, "ss", "-Htnp"], text=True).splitlines()
    owner = f"pid={primary.data_path_pid()},"
    (stream,) = (line for line in lines if owner in line)
    own, peer = (int(address.rpartition(":")[2]) for address in stream.split()[3:5])
    return own, peer


@rotates
def test_a_secondary_that_hears_nothing_gets_the_register_before_its_primary() -> None:
    """The end of the stream overtook the message `takes-over`, and the primary went on alone without clients."""
    with TwoNodes("mtd", peer_timeout_s=FAR_S) as nodes:
        one, two = begin(nodes)
        (one.data / "row").write_text("committed")
        nodes.deafen(two, but=_stream_ports(one))
        time.sleep(3)  # A control message of node 2 is unacknowledged by now, so its TCP holds back the next ones.
        two.api().order_mirror("m", "peer-gone", {})
        time.sleep(0.5)
        two.api().order_mirror("m", "promote", {})
        assert (two.data / "row").read_text() == "committed"


@rotates
def test_a_primary_knows_until_farmd_there_says_so_that_the_old_application_may_run() -> None:
    with TwoNodes("mto") as nodes:
        one, two = begin(nodes)
        for primary, other in ((one, two), (two, one), (one, two)):
            assert (primary.status()["peer"]["old_application"], other.status()["old_application"]) == (True, True)
            primary.api().order_mirror("m", "application-ended", {})  # Too late: it is about an earlier mount.
            other.api().order_mirror("m", "application-ended", {})
            primary.wait("told of the end", lambda status: not status["peer"]["old_application"])
            assert other.status()["old_application"] is False
            primary.api().order_mirror("m", "swap", {})
            other.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])


@rotates
def test_a_forced_swap_does_not_wait_for_somebodys_shell(tmp_path: Path) -> None:
    """So a module's clients do not, either: its application has ended by then."""
    lines = f"from farmd.mirror.node.replication import primary\nprimary.IDLE_WAIT_S = {FAR_S}\n"
    with mutated(tmp_path, lines), TwoNodes("mts") as nodes:
        one, two = begin(nodes)
        with subprocess.Popen(["sleep", str(FAR_S)], cwd=one.data) as shell:
            try:
                assert f"sleep (pid {shell.pid})" in one.refused("swap")
                one.ctl("swap", "--force")
                assert two.status()["role"] == "primary"
            finally:
                shell.kill()


@rotates
def test_a_stop_answers_a_promotion_that_waits_for_the_arbiter() -> None:
    with TwoNodes("msp", arbiter="witness:10.93.0.1:7900") as nodes, ThreadPoolExecutor() as people:
        first = people.submit(nodes.one.refused, "promote", "--accept", "first", "--yes")
        nodes.one.wait("asking the tiebreaker", lambda status: status["role"] == "claiming")
        nodes.one.ctl("stop")
        assert "was stopped" in first.result()


@pytest.mark.parametrize(("verb", "code"), [("demote", 8), ("swap", 8), ("stop", 0)])
@rotates
def test_a_stop_answers_an_order_to_resign_that_waits_for_programs(tmp_path: Path, verb: str, code: int) -> None:
    lines = f"from farmd.mirror.node.replication import primary\nprimary.FORCED_IDLE_WAIT_S = {FAR_S}\n"
    with mutated(tmp_path, lines), TwoNodes("msr") as nodes, ThreadPoolExecutor() as people:
        one, two = begin(nodes)
        (one.data / "file").write_text("before the stop")
        with subprocess.Popen(["sleep", str(FAR_S)], cwd=one.data) as shell:
            try:
                first = people.submit(one.ctl, verb, "--force", code=code)
                one.wait("resigning", lambda status: status["role"] == "resigning")
                one.ctl("stop", "--force")
                assert "stopped" in first.result()["stderr" if code else "text"]
            finally:
                shell.kill()
        two.ctl("promote")
        assert (two.data / "file").read_text() == "before the stop"


@rotates
def test_a_primary_without_farmd_hands_over_when_its_peer_asks_though_programs_are_in() -> None:
    with TwoNodes("mtf") as nodes:
        one, two = begin(nodes)

        def is_primary(status: dict[str, Any]) -> bool:
            if status["role"] == "waiting" and not status["peer"]["primary"]:
                with suppress(FarmError):  # The first one was too slow to say whose turn it is. A module does the same.
                    two.api().order_mirror("m", "promote", {})
            return bool(status["role"] == "primary")

        with (one.data / "row").open("wb", buffering=0) as row:
            row.write(b"committed")
            one.kill_farmd()
            two.api().order_mirror("m", "ask", {})
            two.wait("primary", is_primary)
            with pytest.raises(OSError, match="not connected"):
                row.write(b"too late")
        assert (two.data / "row").read_text() == "committed"


@rotates
def test_a_primary_without_farmd_hands_over_what_no_program_uses_any_more() -> None:
    with TwoNodes("mti") as nodes:
        one, two = begin(nodes)
        with (one.data / "row").open("wb", buffering=0) as row:
            one.kill_farmd()
            two.api().order_mirror("m", "ask-if-idle", {})
            time.sleep(1)
            row.write(b"committed")
        two.api().order_mirror("m", "ask-if-idle", {})
        two.wait("primary", lambda status: bool(status["role"] == "primary"))
        assert (two.data / "row").read_text() == "committed"


@rotates
def test_promotion_right_behind_the_primarys_death_waits_until_it_is_certain() -> None:
    with TwoNodes("mtw") as nodes:
        one, two = begin(nodes)
        (one.data / "row").write_text("committed")
        assert "Run `switchover`" in two.refused("promote")
        nodes.cut()  # first, so that its end is not heard
        one.kill()
        two.ctl("promote")
        assert (two.data / "row").read_text() == "committed"


@pytest.mark.parametrize("who", [0, 1])
@rotates
def test_promotion_right_behind_the_death_of_a_data_path(who: int) -> None:
    with TwoNodes("mtd") as nodes:
        begin(nodes)
        (nodes.one.data / "row").write_text("committed")
        os.kill(nodes.one.status()["data_path_pid"], signal.SIGKILL)
        node = nodes.nodes[who]
        node.api().order_mirror("m", "promote", {})
        assert (node.data / "row").read_text() == "committed"
        equal(nodes, node)


STRANGERS = """
import resource, socket, sys, time
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
silent = []
for _ in range(1500):
    silent.append(socket.create_connection((sys.argv[1], 7800), 60))
    time.sleep(0.002)  # Each time the port's backlog overflows, TCP waits for a second.
print("there", flush=True)
sys.stdin.read()
"""


@rotates
def test_silent_connections_do_not_close_the_mirrors_port() -> None:
    """More than a process may have descriptors."""
    with TwoNodes("mts") as nodes:
        one, two = begin(nodes)
        two.kill()
        command = ["nsenter", f"--net=/run/netns/{two.netns}", sys.executable, "-c", STRANGERS, one.address]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as strangers:
            assert strangers.stdout is not None
            assert strangers.stdout.readline() == "there\n"
            two.ctl("start")
            one.wait_in_sync()


@pytest.mark.parametrize("arbiter", ["operator", None])
@rotates
def test_behind_a_split_brain_that_was_mended_either_node_may_lead(arbiter: str | None) -> None:
    """Whichever side is given up."""
    with TwoNodes("mtb", arbiter=arbiter) as nodes:
        one, two = begin(nodes)
        nodes.cut()
        one.wait("alone", lambda status: status["gate"] == "alone")
        two.wait("alone", lambda status: not status["peer"]["connected"])
        (one.data / "right").write_text("kept")
        two.ctl("promote", "--accept", "stale", "--accept", "second-primary")  # an operator's mistake
        (two.data / "wrong").write_text("given up")
        if arbiter is None:  # A shared register tells the old primary, even behind the cut cable.
            one.wait("not primary", lambda status: status["role"] == "waiting")
        nodes.mend()
        two.wait("split", lambda status: bool(status["split"]))
        two.ctl("demote")
        two.ctl("resync", "--give-up")
        if arbiter is None:
            one.ctl("promote", "--accept", "stale")
        one.wait_in_sync()

        fail_over(one, two)
        assert (two.data / "right").read_text() == "kept"
        one.ctl("start")
        equal(nodes, two)


@rotates
def test_without_a_third_machine_a_node_that_was_down_is_not_promoted_unasked() -> None:
    with TwoNodes("mto", arbiter="operator") as nodes:
        one, two = begin(nodes)
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        (one.data / "row").write_text("committed alone")
        one.kill()
        two.ctl("start")
        assert "may have served without this node" in two.refused("promote")
        one.ctl("start")
        two.wait("connected", lambda status: status["peer"]["connected"])
        assert "stale" in two.refused("promote")
        one.ctl("promote")
        two.wait_in_sync()
        assert (two.data / "row").read_text() == "committed alone"
