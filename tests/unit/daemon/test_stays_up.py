# SPDX-License-Identifier: Apache-2.0
"""Farmd comes up, and its engine comes back, whatever else is wrong with the server. Real processes, a farm of one."""

from __future__ import annotations

import errno
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from configparser import ConfigParser
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.changes import CHANGE_RESETS_CONNECTIONS, RUN_DIRECTORY_READ_ONLY
from farmd.client import Client
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.filter.control import purge
from farmd.cluster.protocol.values.binary import read_voter_set
from farmd.config.farm import reader
from farmd.control.revisions.files import with_own
from farmd.control.revisions.folder import archive_of, note_used
from farmd.daemon.changes.startup import load_at_start, undo_unfit_edit
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.launch import PlainProcesses
from farmd.interfaces.cli.errors import ExitCode
from farmd.interfaces.cli.main import run
from tests.raising import raises_variant
from tests.unit import farms
from tests.unit.alone import write_farm
from tests.unit.namespaces import Namespace

pytestmark = [pytest.mark.root, pytest.mark.real_time, pytest.mark.long, pytest.mark.timeout(300)]


FORKS_FAIL = """
import subprocess
from farmd.daemon import main
begin, left = subprocess.Popen, [2]
def popen(*arguments, **options):
    if left[0]:
        left[0] -= 1
        raise BlockingIOError(11, "Resource temporarily unavailable")
    return begin(*arguments, **options)
subprocess.Popen = popen
main.main()
"""
"""A farmd for which the kernel has no process at first."""
EDITS_LATE = """
import os, pathlib, sys
from farmd.daemon import main
become, path = os.execv, pathlib.Path(sys.argv[-1])
def execv(*arguments):
    path.write_text(path.read_text().replace('delivery = "external"', ""))
    become(*arguments)
os.execv = execv
main.main()
"""
"""A farmd whose farm.toml gets another delivery just when it starts again."""
RESTARTS_IN_AN_ORDER = """
import asyncio
from farmd.daemon import farm_backend, main
set_weight = farm_backend.DaemonBackend.set_weight
async def late(self, *arguments):
    self._daemon.start_again()
    await asyncio.sleep(0.2)
    return await set_weight(self, *arguments)
farm_backend.DaemonBackend.set_weight = late
main.main()
"""
"""A farmd that begins to start again just after it has got an order."""


@contextmanager
def farmd(folder: Path, program: Sequence[str] = ("-m", "farmd.daemon")) -> Iterator[Client]:
    """A daemon in a network of its own; its engine ends with it."""
    with Namespace() as namespace, farmd_in(namespace, write_farm(folder, interface="eth0"), program) as client:
        yield client


@contextmanager
def farmd_in(namespace: Namespace, config: Path, program: Sequence[str] = ("-m", "farmd.daemon")) -> Iterator[Client]:
    """The same in a network that a test has prepared."""
    command = [sys.executable, "-P", *program, "--config", str(config)]
    namespace.ip("link add eth0 up type veth peer name other0")
    namespace.ip("link set other0 up")
    process = namespace.run(subprocess.Popen, command)
    try:
        yield Client(config.with_name("api.sock"))
    finally:
        for pid in (process.pid, engine_of(config)):
            if pid is not None:
                os.kill(pid, signal.SIGKILL)
        process.wait()
        purge(Path("/sys/fs/bpf") / config.parent.name)


def engine_of(config: Path) -> int | None:
    """The engine that runs with this farm.toml, if one does."""
    return process_with("farmd.cluster.engine.process", "--config", str(config))


def process_with(*last_words: str) -> int | None:
    """The process whose command line ends so, if there is one."""
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (folder / "cmdline").read_text().split("\0")[-len(last_words) - 1 : -1] == list(last_words):
                return int(folder.name)
    return None


def until(what: str, condition: Callable[[], bool], within_s: float = 120) -> None:
    end_s = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < end_s, what
        time.sleep(0.1)


def serves(client: Client) -> bool:
    with suppress(FarmError):
        return client.status().data["phase"] == "serving"
    return False


def test_an_engine_that_hangs_is_replaced(tmp_path: Path) -> None:
    with farmd(tmp_path) as client:
        until("it serves", lambda: serves(client))
        first = engine_of(tmp_path / "farm.toml")
        assert first is not None
        os.kill(first, signal.SIGSTOP)
        until("another engine runs", lambda: engine_of(tmp_path / "farm.toml") not in (first, None))
        until("it serves again", lambda: serves(client))


def test_an_engine_that_ends_for_ready_alone_is_not_called_lost(tmp_path: Path) -> None:
    config = write_farm(tmp_path, interface="eth0", peers=["10.77.0.12", "10.77.0.13"])
    with Namespace() as namespace, farmd_in(namespace, config) as client:

        def takes_the_order() -> bool:
            with suppress(FarmError):
                return bool(client.ready("node1", alone=True))
            return False

        until("it takes the order", takes_the_order)
        until("it serves", lambda: serves(client))
        said = {event["type"]: event["text"] for event in client.events(after=0).data["events"]}
        assert "`farmctl undrain node1 --alone`" in said["engine.ordered"]
        assert "engine.lost" not in said


def test_farmd_says_at_its_start_that_the_last_engine_was_killed(tmp_path: Path) -> None:
    config = write_farm(tmp_path, interface="eth0")

    def events_until_both_are_killed() -> list[str]:
        with Namespace() as namespace, farmd_in(namespace, config) as client:
            until("it serves", lambda: serves(client))
            return [event["type"] for event in client.events(after=0).data["events"]]

    assert "engine.missed" not in events_until_both_are_killed()
    assert events_until_both_are_killed().count("engine.missed") == 1


def test_an_edit_that_nobody_has_applied_takes_no_server_out_of_its_farm(tmp_path: Path) -> None:
    """Something else starts its engine or farmd again."""
    config = write_farm(tmp_path, interface="eth0")
    text, edited = config.read_text(), config.with_name("farm.toml.edited")
    with Namespace() as namespace, farmd_in(namespace, config) as client:
        until("it serves", lambda: serves(client))
        config.write_text("[[vip")
        first = engine_of(config)
        assert first is not None
        os.kill(first, signal.SIGKILL)
        until("another engine runs", lambda: engine_of(config) not in (first, None))
        until("it serves again", lambda: serves(client))
        assert edited.read_text() == "[[vip"
    for edit in (text.replace('name = "alone"', 'name = "other"'), text.replace("[farm]", "[farm"), with_own("", text)):
        config.write_text(edit)
        assert load_at_start(config, as_ordered=False)[0].config.farm == "alone"
        assert edited.read_text() == edit


def test_an_edit_while_farmd_starts_again_is_put_aside_and_the_reload_holds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config, edited = tmp_path / "farm.toml", tmp_path / "farm.toml.edited"
    with farmd(tmp_path, ("-c", EDITS_LATE)) as client:
        until("it serves", lambda: serves(client))
        engine = engine_of(config)
        config.write_text(config.read_text().replace("port = 80\n", "port = 81\n"))
        reloaded = reader.load(config)
        client.reload()
        until("the edit is put aside", edited.exists)
        until("the next one serves", lambda: serves(client))
        assert "external" not in edited.read_text()
        assert (reader.load(config), engine_of(config)) == (reloaded, engine)
        for _ in range(2):  # Each reload starts another farmd.
            assert run(["--socket", str(client.path), "node", "reload"]) == ExitCode.FAILED
            assert f"NOT reloaded: farmd had put it aside as {edited}" in capsys.readouterr().err
            until("the next one serves", lambda: serves(client))
        config.write_text(config.read_text().replace("port = 81\n", "port = 82\n"))
        assert run(["--socket", str(client.path), "node", "reload"]) == ExitCode.OK
        assert capsys.readouterr().out.startswith("farm.toml is valid")
        assert [rule["port"] for rule in client.status().data["rules"]] == [82], "the next farmd answers"


def test_a_reload_counts_the_connections_afresh_before_it_takes_another_number(tmp_path: Path) -> None:
    config = write_farm(tmp_path, interface="eth0")
    with Namespace() as namespace, farmd_in(namespace, config) as client:
        namespace.ip("link set lo up")
        namespace.ip("address add 10.77.0.11/24 dev eth0")
        until("it serves", lambda: serves(client))
        config.write_text(config.read_text().replace("number = 0", "number = 1"))
        place = ("10.77.0.11", 80)
        with (
            namespace.run(socket.create_server, place),
            namespace.run(socket.create_connection, place),
            raises_variant(CHANGE_RESETS_CONNECTIONS),
        ):
            client.reload()


def test_an_order_that_is_under_way_when_farmd_starts_again_is_answered(tmp_path: Path) -> None:
    with farmd(tmp_path, ("-c", RESTARTS_IN_AN_ORDER)) as client:
        until("it serves", lambda: serves(client))
        assert client.set_weight("node1", 30, None).data["text"] == "node1 has the weight 30"


def test_farmd_comes_up_on_a_host_that_cannot_have_all_that_farm_toml_gives_it(tmp_path: Path) -> None:
    """Or nobody could take a VIP back that no server can have: farmd would end at each start, everywhere."""
    config = write_farm(tmp_path, interface='eth1", "eth0')
    text = config.read_text().replace('delivery = "external"\n', "")
    config.write_text(f'{text}[[vip]]\naddress = "fd77::100"\n')
    with Namespace() as namespace:
        no_ipv6 = Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6")
        namespace.run(no_ipv6.write_text, "1")
        with farmd_in(namespace, config) as client:

            def says(text: str) -> bool:
                with suppress(FarmError):
                    return any(text in problem["text"] for problem in client.status().data["problems"])
                return False

            until("it says what is wrong", lambda: says("IPv6 is switched off on lo"))
            assert "10.77.0.100" in namespace.ip("address show lo")
            namespace.run(no_ipv6.write_text, "0")
            until("it says what else is wrong", lambda: says("interface eth1"))
            namespace.ip("link add eth1 up type veth peer name other1")
            until("everything is fine", lambda: serves(client) and not says("eth1"))
            until(
                "eth1 is filtered, too", lambda: "eth1" in [one["interface"] for one in client.status().data["filter"]]
            )


def test_a_server_whose_disk_takes_nothing_serves(tmp_path: Path) -> None:
    (tmp_path / "state").symlink_to("/proc/no")
    with farmd(tmp_path) as client:
        until("it serves", lambda: serves(client))
        assert client.status().warnings


@pytest.mark.parametrize("port", [80, 81], ids=["the same file", "another rule"])
def test_a_reload_does_not_end_a_server_whose_disk_takes_nothing_any_more(tmp_path: Path, port: int) -> None:
    """A reload starts farmd again, so whatever stops a start would end a server that was well."""
    config, state = tmp_path / "farm.toml", tmp_path / "state"
    with farmd(tmp_path) as client:
        until("it serves", lambda: serves(client))
        # A new farm writes a second voter set just after its first lease. No view follows until that is on the disk.
        store = ConfigStore(state)
        until(
            "the second roll is written",
            lambda: bool((text := store.voter_set()) and read_voter_set(text).since.counter > 1),
        )
        engine, before = engine_of(config), client.status().data["config_hash"]
        subprocess.run(["mount", "--bind", "--read-only", state, state], check=True)
        try:
            config.write_text(config.read_text().replace("port = 80\n", f"port = {port}\n"))
            client.reload()
            until("farmd starts again", lambda: process_with("--config", str(config), "--as-ordered") is not None)
            until("the next one serves", lambda: serves(client))
            client.timeout_s = 60  # farmd starts once more when a new file comes into force.
            until("the file is in force", lambda: (client.status().data["config_hash"] == before) == (port == 80))
            assert engine_of(config) == engine
        finally:
            subprocess.run(["umount", "--lazy", state], check=True)


def test_a_reload_is_refused_if_the_next_farmd_could_not_make_its_sockets(tmp_path: Path) -> None:
    with farmd(tmp_path) as client:
        until("it serves", lambda: serves(client))
        folder = reader.load(tmp_path / "farm.toml").api_socket.parent
        subprocess.run(["mount", "--bind", "--read-only", folder, folder], check=True)
        try:
            with pytest.raises(FarmError, check=RUN_DIRECTORY_READ_ONLY.matches):
                client.reload()
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.parametrize("is_edited", [False, True], ids=["as applied", "edited since"])
def test_a_revision_that_a_read_only_folder_held_up_comes_into_force_by_itself(tmp_path: Path, is_edited: bool) -> None:
    config, folder = write_farm(tmp_path, interface="eth0"), tmp_path / "run"
    folder.mkdir()
    config.write_text(config.read_text().replace("/api.sock", "/run/api.sock"))
    with Namespace() as namespace, farmd_in(namespace, config):
        client = Client(folder / "api.sock")
        until("it serves", lambda: serves(client))
        before = client.status().data["config_hash"]
        subprocess.run(["mount", "--bind", "--read-only", folder, folder], check=True)
        try:
            config.write_text(config.read_text().replace("port = 80\n", "port = 81\n"))
            with pytest.raises(FarmError, check=RUN_DIRECTORY_READ_ONLY.matches):
                client.change_configuration()
            assert any(f"{folder} is read-only" in one["text"] for one in client.status().data["problems"])
            if is_edited:
                config.write_text(config.read_text().replace("port = 81\n", "port = 82\n"))
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)
        if is_edited:
            time.sleep(2.5)
            assert "config.accepted" not in [event["type"] for event in client.events().data["events"]]
        else:
            until("it is in force", lambda: serves(client) and client.status().data["config_hash"] != before)


def test_farmd_goes_on_when_no_process_can_be_started(tmp_path: Path) -> None:
    with farmd(tmp_path, ("-c", FORKS_FAIL)) as client:
        until("it serves", lambda: serves(client))
        kinds = [event["type"] for event in client.events().data["events"]]
        assert kinds.count("engine.failed") == 1, kinds  # Two starts failed, for the same reason.


@pytest.mark.parametrize("program", ["farmd.daemon", "farmd.cluster.engine.process"])
def test_farmd_refuses_a_time_namespace_where_leases_would_end_too_late(tmp_path: Path, program: str) -> None:
    config = write_farm(tmp_path, interface="eth0")
    config.write_text(config.read_text().replace('delivery = "external"\n', ""))
    unshare = ["unshare", "--time", "--boottime", "3600", "--fork", "--kill-child"]
    command = [*unshare, sys.executable, "-P", "-m", program, "--config", str(config)]
    with Namespace() as namespace:
        done = namespace.run(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    assert "CLOCK_BOOTTIME is 3600 s off" in done.stdout + done.stderr


def test_systemd_never_gives_up() -> None:
    kept = set()
    for path in (Path(__file__).parents[3] / "farmd/control/install/units").glob("*.service"):
        unit = ConfigParser(strict=False, interpolation=None)
        unit.read(path)
        if unit["Service"].get("Restart") == "always":
            kept.add(path.name)
            assert unit["Unit"].get("StartLimitIntervalSec") == "0", path
    assert kept == {"farmd.service", "farm-web.service", "farm-drain.service", "farm-uploads@.service"}


def test_an_engine_that_fails_for_want_of_descriptors_does_not_end_farmd(monkeypatch: pytest.MonkeyPatch) -> None:
    """farmd then looks for an edit of farm.toml to undo, which needs descriptors, too."""
    configs: Any = SimpleNamespace(current=SimpleNamespace(config=farms.config()))
    supervisor = EngineSupervisor(configs, farms.config(), print, Mock(), PlainProcesses())
    monkeypatch.setattr(
        "farmd.control.revisions.folder.go_back", going_back := Mock(side_effect=OSError(errno.EMFILE, ""))
    )

    supervisor._undo_edit()

    going_back.assert_called_once()


def test_a_lost_key_file_is_told_and_a_restart_restores_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = write_farm(tmp_path, interface="eth0")
    key = reader.load(config).key_file
    text = key.read_text()
    with Namespace() as namespace, farmd_in(namespace, config) as client:
        until("it serves", lambda: serves(client))
        key.unlink()
        assert run(["--socket", str(client.path), "status"]) == 0
        assert f"{key} is missing" in capsys.readouterr().out
        doctor = [Path(sys.executable).with_name("farmctl"), "doctor", "--config", config]  # It forks.
        said = namespace.run(subprocess.run, doctor, capture_output=True, text=True, check=False)
        assert f"{key} does not exist" in said.stdout
    with Namespace() as namespace, farmd_in(namespace, config) as client:
        until("it serves again", lambda: serves(client))
        assert key.read_text() == text


def test_ports_for_health_and_metrics_that_were_taken_are_tried_again(tmp_path: Path) -> None:
    config, ports = write_farm(tmp_path, interface="eth0"), {"health": 9001, "metrics": 9002}
    tables = "".join(f'\n[{name}]\nlisten = "127.0.0.1:{port}"\n' for name, port in ports.items())
    config.write_text(config.read_text() + tables)
    with (
        Namespace() as namespace,
        namespace.run(socket.create_server, ("", ports["health"])) as first,
        namespace.run(socket.create_server, ("", ports["metrics"])) as second,
        farmd_in(namespace, config) as client,
    ):

        def refused() -> int:
            return sum("cannot be listened on" in one["text"] for one in client.status().data["problems"])

        until("it serves", lambda: serves(client))
        assert refused() == 2
        first.close()
        until("it has one port", lambda: refused() == 1)
        second.close()
        until("it has both", lambda: refused() == 0)
        assert "healthy" in namespace.shell(f"curl -s http://127.0.0.1:{ports['health']}/health?format=json")
        assert "farm_" in namespace.shell(f"curl -s http://127.0.0.1:{ports['metrics']}/metrics")
        told = [event["type"] for event in client.events().data["events"]]
        assert (told.count("health.failed"), told.count("metrics.failed")) == (1, 1)


def test_an_edit_that_is_put_aside_for_a_missing_interface_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    card = Mock()
    card.name = "lo"
    monkeypatch.setattr("farmd.host.net.interfaces.every", lambda: [card])
    config = write_farm(tmp_path)
    note_used(reader.load(config))
    config.write_text(config.read_text().replace('["lo"]', '["eth99"]'))
    told = undo_unfit_edit(reader.load(config), archive_of(config))
    assert "eth99" in told
    assert told.endswith(f"is kept as {config}.edited")
