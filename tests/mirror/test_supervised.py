# SPDX-License-Identifier: Apache-2.0
"""farmd looks after its mirrors: they come back after any death, and outlive farmd's own."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from farmd.config.farm.values import ServerConfig
from farmd.config.mirror.reader import WANTED, load, parse_host_port
from farmd.interfaces.doctor.examine import daemon_and_mirrors
from tests.mirror.support.nodes import DEADLINE_S, MirrorNode, TwoNodes, begin, equal

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(2, group="variants")


def _restart_farmd(node: MirrorNode) -> None:
    node.kill_farmd()
    node.start_farmd()
    node.wait_for_farmd()


def _warnings(node: MirrorNode) -> list[str]:
    """What both `status` and `doctor` warn of."""
    problems = [each["text"] for each in node.api().status().data["problems"] if each["severity"] == "warning"]
    found = daemon_and_mirrors(ServerConfig("server", node.run / "api.sock", node.run), is_in_farm=False)
    return [each.text for each in found if each.level == "warn" and each.text in problems]


@rotates
def test_status_and_doctor_warn_of_a_tablespace_outside_of_the_mirror() -> None:
    with TwoNodes("msl") as nodes, tempfile.TemporaryDirectory(dir="/var/lib") as space:
        one = nodes.one
        one.supervised = True
        one.ctl("start")
        begin(nodes)
        Path(space, "table").write_text("rows")
        (one.data / "pg_tblspc").mkdir()
        (one.data / "pg_tblspc/16384").symlink_to(space)
        _restart_farmd(one)  # It would search again only after a minute.
        text = f"mirror m has a link to {space}, and the other node gets no copy of the data there"
        one.wait("warned", lambda _: _warnings(one) == [text])
        one.ctl("swap")


def test_mirrors_outlive_farmd_and_come_back_after_a_reboot() -> None:
    with TwoNodes("msv") as nodes:
        one, two = nodes.nodes
        for node in nodes.nodes:
            node.supervised = True
            node.ctl("start")
        begin(nodes)

        engine = one.data_path_pid()
        one.kill_farmd()
        (one.data / "without-farmd").write_text("written")
        one.start_farmd()
        one.wait_for_farmd()
        assert one.status()["role"] == "primary"
        assert one.data_path_pid() == engine, "the mount is that of before"

        two.kill()
        two.wait_in_sync()
        two.wait("in farmd's events", lambda _: two.api().events().data["events"][-1]["type"] == "mirror.secondary")
        assert "mirror.process.lost" in [event["type"] for event in two.api().events().data["events"]]

        two.kill_farmd()
        two.kill()
        two.start_farmd()  # as after a reboot: nobody orders anything
        two.wait_for_farmd()
        two.wait_in_sync()
        assert any("while no farmd watched it" in event["text"] for event in two.api().events().data["events"])
        equal(nodes)


@rotates
def test_promote_waits_for_an_agent_that_farmd_is_about_to_start() -> None:
    with TwoNodes("msw") as nodes:
        one = nodes.one
        one.supervised = True
        one.ctl("start")
        begin(nodes)
        one.kill()
        one.api().order_mirror("m", "promote", {})
        one.wait_in_sync()

        one.kill_farmd()
        one.kill()
        one.start_farmd()  # as after a reboot
        one.wait_for_farmd()
        one.api().order_mirror("m", "promote", {})
        equal(nodes)


@rotates
def test_who_stops_a_mirror_past_farmd_is_told_why_it_comes_back() -> None:
    with TwoNodes("mst") as nodes:
        two = nodes.two
        two.supervised = True
        two.ctl("start")
        begin(nodes)
        first = two.pids()[0]
        os.kill(first, signal.SIGTERM)  # as `systemctl stop` does
        two.wait("back", lambda status: status["in_sync"] and not Path(f"/proc/{first}").exists())
        told = [event["text"] for event in two.api().events().data["events"] if event["type"] == "mirror.signalled"]
        assert ["`farmctl mirror stop m`" in text for text in told] == [True]
        assert "`farmctl mirror stop m`" in two.log(100_000)


@rotates
def test_a_mirror_that_was_stopped_stays_stopped_and_one_that_cannot_run_is_a_problem() -> None:
    with TwoNodes("mss") as nodes:
        one, two = nodes.nodes
        two.supervised = True
        two.ctl("start")
        begin(nodes)
        two.ctl("stop")
        _restart_farmd(two)
        status = two.api().status().data
        assert (status["farm"], len(status["problems"])) == ("", 1)
        assert _warnings(two) == ["mirror m is stopped on this node, so this replica gets no changes and cannot serve"]
        assert [(each["role"], each["wanted"]) for each in status["mirrors"]] == [("stopped", False)]

        two.ctl("start")
        two.wait_in_sync()
        two.kill_farmd()
        two.kill()
        file = two.state / "m/mirror.toml"
        text = file.read_text()
        file.write_text(text.replace("node = 2", "node = 3"))
        two.start_farmd()
        two.wait_for_farmd()
        end = time.monotonic() + DEADLINE_S
        while "nodes are 1 and 2" not in str(problems := two.api().status().data["problems"]):
            assert time.monotonic() < end, problems
            time.sleep(0.1)
        assert problems[0]["severity"] == "error"

        file.write_text(text)
        two.wait_in_sync()
        equal(nodes, one)


@rotates
def test_a_mirror_names_who_holds_its_port_and_starts_when_the_port_is_free() -> None:
    with TwoNodes("msp") as nodes:
        _, two = begin(nodes)
        two.kill()
        address = parse_host_port(load(two.state / "m").listen)
        take = f"import socket; s = socket.create_server({address}); print(); input()"
        command = ["nsenter", f"--net=/run/netns/{two.netns}", sys.executable, "-uc", take]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stranger:
            assert stranger.stdout is not None
            stranger.stdout.readline()
            two.supervised = True
            (two.state / "m" / WANTED).touch()
            two.wait("naming it", lambda status: f"(pid {stranger.pid}) holds this TCP port" in status["why"])
            stranger.kill()
        two.wait_in_sync()


@rotates
def test_a_secondary_tells_that_it_has_no_primary_unless_it_takes_over() -> None:
    with TwoNodes("msn") as nodes:
        one, two = begin(nodes)
        one.ctl("swap")
        one.wait_in_sync()
        two.ctl("demote")
        one.wait("waiting", lambda status: status["role"] == "waiting")
        one.ctl("promote")
        two.wait_in_sync()
        one.kill()
        two.wait("told of it", lambda _: two.api().events().data["events"][-1]["type"] == "mirror.no-primary")
        for node, news in (
            (one, "(10.93.0.2) has stopped being primary"),
            (two, "(10.93.0.1) was primary, and cannot be reached"),
        ):
            events = node.api().events().data["events"]
            assert [news in event["text"] for event in events if event["type"] == "mirror.no-primary"] == [True]
