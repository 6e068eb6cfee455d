# SPDX-License-Identifier: Apache-2.0
"""No program works in the backing directory below a mirror: not on the secondary, not at boot, not after `umount`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from farmd.config.mirror import reader
from farmd.config.mirror.reader import FILE, STARTED_WITH, Directory, MirrorConfig, as_text, save
from farmd.control.install import layout
from farmd.daemon.api.backend import ServerBackend
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.datapath.directories import UNWATCHED, flag_unguarded_replicas, guard_all
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.guard_mounts import NOTICE, guard, is_guarded, own_mounts
from farmd.mirror.datapath.kernel_mounts import is_mirror_mount, layers
from farmd.mirror.datapath.removal import remove
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import Generation
from tests import forkserver
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal, mutated
from tests.mirror.support.power import unmount
from tests.mirror.support.writing import until

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(10, group="variants")


def _guard(node: MirrorNode, code: int = 0) -> str:
    """`farmctl mirror cover`, which needs no farmd."""
    done = forkserver.run("farmd.interfaces.cli", "mirror", "cover", "--state", str(node.state), timeout_s=120)
    assert done.returncode == code, done.stderr
    return done.stderr


def _below(place: Path, words: str, unguard: str = "umount {}") -> subprocess.Popen[bytes]:
    """A shell that takes the guard mount off `place`, and then works there. An agent would guard it again."""
    return subprocess.Popen(["sh", "-c", f"{unguard.format(place)}; cd {place}; {words}"])


def test_programs_find_the_directory_empty_where_the_node_is_not_primary() -> None:
    with TwoNodes("mcv") as nodes:
        one, two = nodes.nodes
        (one.data / "table").write_text("rows")
        begin(nodes)
        place = two.places["data"]
        assert [each.name for each in place.iterdir()] == [NOTICE]
        assert "farmctl status m" in (place / NOTICE).read_text()
        with pytest.raises(OSError, match="Read-only"):
            (place / "postmaster.pid").write_text("a database that started by itself")

        (copy,) = two.status()["copies"].values()
        assert (Path(copy) / "table").read_text() == "rows"
        with pytest.raises(OSError, match="Read-only"):
            (Path(copy) / "table").write_text("behind the mirror's back")

        walk = ["find", str(two.state), "-xdev", "-name", "table", "-writable"]
        assert subprocess.run(walk, capture_output=True, text=True, check=True).stdout == "", "find reaches the replica"

        one.ctl("swap")
        two.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])
        assert (place / "table").read_text() == "rows"
        assert is_guarded(one.places["data"])


@rotates
def test_a_server_that_boots_guards_before_its_services_start() -> None:
    with TwoNodes("mcb") as nodes:
        one, two = nodes.nodes
        (one.data / "table").write_text("rows")
        begin(nodes)
        two.ctl("stop")
        two.unguard()

        place = two.places["data"]
        with (place / "table").open("a") as file:  # as a database that was started too early
            assert "the backing directory" in _guard(two, 8)
            assert f"(pid {os.getpid()})" in two.ctl("start", code=1)["stderr"]
            file.write("what no other server has")
        two.ctl("start")
        assert not (place / "table").exists()
        one.wait_in_sync()
        equal(nodes)


@pytest.mark.parametrize(("chosen", "rows"), [(0, "rows, and more"), (1, "rows")])
@rotates
def test_a_program_that_was_seen_at_a_start_is_remembered_until_a_replica_is_chosen(chosen: int, rows: str) -> None:
    with TwoNodes("mcl") as nodes:
        one = nodes.one
        (one.data / "table").write_text("rows")
        begin(nodes)
        one.ctl("stop")
        one.unguard()
        with (one.places["data"] / "table").open("a") as file:
            file.write(", and more")
            one.ctl("start", code=1)
        _guard(one)
        one.ctl("start")
        status = one.wait("asking", lambda status: "Promote this node to keep what they wrote" in status["why"])
        assert "mirror.uncovered" in {event["type"] for event in status["events"]}
        nodes.two.wait(
            "asking, too", lambda status: "Promote the peer (10.93.0.1) to keep what they wrote" in status["why"]
        )

        assert "would be lost" in nodes.two.ctl("promote", code=8)["stderr"]
        nodes.nodes[chosen].ctl("promote", "--accept", "stale" if chosen else "nothing")
        equal(nodes)
        assert any("this discards" in event["text"] for event in nodes.two.status()["events"]) == bool(chosen)
        assert [(node.data / "table").read_text() for node in nodes.nodes] == [rows, rows]
        nodes.nodes[chosen].ctl("demote")
        for node in nodes.nodes:
            node.wait("without doubt", lambda status: "promote either node" in status["why"])


@rotates
def test_an_error_in_the_settings_leaves_no_directory_unguarded_at_boot() -> None:
    with TwoNodes("mct", second="tmpfs") as nodes:
        one, _ = begin(nodes)
        one.ctl("stop")
        one.unguard()
        settings = one.state / "m" / FILE
        right = settings.read_text()
        settings.write_text(f"slowdwn = 3\n{right}")
        try:
            assert all(str(place) in one.status()["cover_trouble"] for place in one.places.values())
            _guard(one)
            assert all(map(is_guarded, one.places.values()))
            assert "cover_trouble" not in one.status()
        finally:
            settings.write_text(right)
        one.ctl("start")
        one.wait("without doubt", lambda status: "promote either node" in status["why"])


@pytest.mark.parametrize("fault", ["no settings", "no directory"])
@rotates
def test_after_a_guard_mount_has_failed_at_boot_a_person_chooses_the_replica(fault: str) -> None:
    with TwoNodes("mcf") as nodes:
        one, _ = begin(nodes)
        one.ctl("stop")
        one.unguard()
        place, settings = one.places["data"], one.state / "m" / FILE
        missing = settings if fault == "no settings" else place
        aside = missing.rename(missing.with_name("aside"))
        if fault == "no settings":
            settings.write_text("no = [")
            (one.state / "m" / STARTED_WITH).unlink()
        _guard(one, 8)
        aside.rename(missing)
        (place / "table").write_text("by a program that ends before the mirror starts")
        _guard(one)  # as its error advises; now the start finds the directory guarded
        one.ctl("start")
        for node in nodes.nodes:
            node.wait("asking", lambda status: "to keep what they wrote" in status["why"])
        one.ctl("promote")
        equal(nodes)
        assert (nodes.two.data / "table").exists()


@pytest.mark.parametrize("how", ["by hand", "stopped", "no real boot", "running"])
@rotates
def test_what_was_written_without_a_guard_mount_is_compared_also_if_the_guard_mount_is_back(how: str) -> None:
    """Only the boot of a server whose mirror was running needs no comparison."""
    plan = "log" if how == "running" else "compare"
    with TwoNodes("mcb") as nodes:
        one, two = begin(nodes)
        equal(nodes)
        two.ctl("stop")
        unmount(two.places["data"])
        if plan == "compare":
            (two.places["data"] / "stray").write_text("by a program that has ended")
        with pytest.MonkeyPatch.context() as patch:
            if how != "stopped":  # A real file WANTED would make farmd start the mirror now.
                patch.setattr(reader, "WANTED", FILE)
            if how != "no real boot":
                patch.setattr(guard_mounts, "boot_id", lambda: "the next boot")
            flag_unguarded_replicas(two.state, at_boot=how != "by hand")
        assert FlagFile(two.state / "m" / guard_mounts.BYPASSED).is_set == (how == "no real boot")
        assert [error for _, error in guard_all(two.state)] == [None]
        two.ctl("start")
        equal(nodes)
        assert one.status()["last_resync"]["plan"] == plan


def _boot(node: MirrorNode) -> None:
    node.unguard()
    flag_unguarded_replicas(node.state, at_boot=True)
    assert [error for _, error in guard_all(node.state)] == [None]


@rotates
def test_the_mirrors_own_writes_raise_no_alarm_after_a_reboot() -> None:
    with TwoNodes("mco") as nodes:
        one, two = begin(nodes)
        (one.data / "table").write_text("commit")
        one.ctl("stop")
        _boot(one)
        one.ctl("start")
        two.wait("without a doubt", lambda status: "promote either node" in status["why"])
        two.ctl("promote")
        equal(nodes)


@pytest.mark.parametrize("reboots", [False, True])
@rotates
def test_writes_below_the_unmounted_guard_mount_of_a_stopped_mirror_are_not_discarded_unasked(reboots: bool) -> None:
    with TwoNodes("mcw") as nodes:
        one, two = begin(nodes)
        one.ctl("stop")
        _below(one.places["data"], "printf commit >table").wait()
        if reboots:
            _boot(one)
        one.ctl("start")
        two.wait("told of it", lambda status: "to keep what they wrote" in status["why"])
        assert "would be lost" in two.refused("promote")
        one.ctl("promote")
        equal(nodes)
        assert (two.data / "table").read_text() == "commit"


SYSTEMD_HAS_JOBS = """
import sys
from farmd.config.mirror import reader
from farmd.mirror.node.monitors import shutdown
if "farmd.mirror.node" in sys.orig_argv:  # Only for the agent: farmd would start a wanted mirror again.
    reader.WANTED = reader.FILE
shutdown._jobs = lambda: {jobs}
"""


@pytest.mark.parametrize("jobs", [{}, {"shutdown.target": False}], ids=["systemctl stop", "shutdown"])
@rotates
def test_a_boot_costs_a_comparison_only_if_the_server_has_run_without_the_agent(
    tmp_path: Path, jobs: dict[str, bool]
) -> None:
    """As for `fsck`: farmd and the agent are stopped, and the mirror is still wanted."""
    with mutated(tmp_path, SYSTEMD_HAS_JOBS.format(jobs=jobs)), TwoNodes("mcu") as nodes:
        two, folder = nodes.two, nodes.two.state / "m"

        def compares_after_boot() -> bool:
            two.unguard()
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(reader, "WANTED", FILE)
                patch.setattr(guard_mounts, "boot_id", lambda: "the next boot")
                flag_unguarded_replicas(two.state, at_boot=True)
            assert [error for _, error in guard_all(two.state)] == [None]
            return FlagFile(folder / MUST_COMPARE_ALL).is_set

        begin(nodes)
        two.ctl("stop")
        assert compares_after_boot() != bool(jobs)
        assert compares_after_boot(), "no agent has run between these two boots"
        two.ctl("start")
        equal(nodes)
        assert not (folder / UNWATCHED).exists()


@rotates
def test_the_command_that_guards_notes_a_missing_guard_mount() -> None:
    with TwoNodes("mcn") as nodes:
        begin(nodes)
        nodes.one.ctl("stop")
        flag = FlagFile(nodes.one.state / "m" / MUST_COMPARE_ALL)
        _guard(nodes.one)
        assert not flag.is_set
        nodes.one.unguard()
        _guard(nodes.one)
        assert flag.is_set


def test_whatever_is_wrong_with_one_mirror_the_others_are_guarded(tmp_path: Path) -> None:
    """And one that was never started stays as it is: its database runs on."""

    def mirror(name: str, text: str = "") -> Path:
        directory, folder = tmp_path / f"{name}-data", tmp_path / "mirrors" / name
        directory.mkdir()
        folder.mkdir(parents=True)
        addresses = ("192.0.2.1:7800", "192.0.2.2:7800")
        config = MirrorConfig(name, "ab" * 16, 1, (Directory(str(directory)),), *addresses, keys="/keys")
        (folder / FILE).write_text(text or as_text(config))
        (folder / "record").touch()
        return directory

    mirror("a", "no = [")
    mirror("b").rmdir()
    well, new = mirror("c"), mirror("d")
    (tmp_path / "mirrors/d/record").unlink()
    try:
        words = [sys.executable, "-m", "farmd.interfaces.cli", "mirror", "cover", "--state", str(tmp_path / "mirrors")]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        assert done.returncode == 8
        assert "a is not guarded" in done.stderr
        assert "b-data is not guarded: it cannot" in done.stderr
        assert is_guarded(well)
        assert not is_guarded(new)
    finally:
        subprocess.run(["umount", str(well)], check=True)


@rotates
def test_an_idle_primarys_directory_that_was_unmounted_is_mounted_again() -> None:
    with TwoNodes("mcu", second="tmpfs") as nodes:
        one, two = begin(nodes)
        for place in one.places.values():
            with one.paused():
                subprocess.run(["umount", str(place)], check=True)
                with pytest.raises(OSError, match="Read-only"):
                    (place / "file").write_text("into the backing directory")
        one.wait("mounted again", lambda _: all(is_mirror_mount(place) for place in one.places.values()))
        (one.wal / "file").write_text("x")
        assert (two.wal / "file").read_text() == "x"
        one.wait("telling of it", lambda status: "mirror.mounted-again" in {each["type"] for each in status["events"]})


@rotates
def test_a_guard_mount_that_was_made_writable_is_guarded_and_the_replica_stays_in_sync() -> None:
    with TwoNodes("mcw") as nodes:
        two, place = nodes.two, nodes.two.places["data"]
        begin(nodes)
        resync = nodes.one.status()["last_resync"]
        with two.paused():
            subprocess.run(["sh", "-c", f"cd {place}; mount -o remount,rw {place}; touch stray"], check=True)
        two.wait("aware of it", lambda status: any("writable" in each["text"] for each in status["events"]))
        assert [each.name for each in place.iterdir()] == [NOTICE]
        with pytest.raises(OSError, match="Read-only"):
            (place / "table").touch()
        equal(nodes, nodes.one)
        assert nodes.one.status()["last_resync"] == resync
        two.ctl("stop")
        two.ctl("start")
        two.wait_in_sync()
        nodes.one.ctl("swap")
        equal(nodes, two)


@rotates
def test_a_guard_mount_that_was_unmounted_is_put_back_and_everything_is_compared() -> None:
    """An administrator sees `farmd-cover` in df, and unmounts it; a program writes to the backing directory."""
    with TwoNodes("mcp") as nodes:
        begin(nodes)
        with nodes.two.paused():
            _below(nodes.two.places["data"], "echo into the backing directory >wrong").wait()
        nodes.two.wait("told of it", lambda status: "was unguarded" in str(status["events"]))
        equal(nodes)


@pytest.mark.parametrize(
    ("unguard", "chosen", "rows"),
    [("umount {0}; umount {0}", 0, "an old backup"), ("mount --bind {backing} {0}", 1, "rows")],
)
@rotates
def test_a_primary_that_was_unguarded_steps_down_and_either_replica_can_serve(
    unguard: str, chosen: int, rows: str
) -> None:
    """If it served on, programs would read from the kernel's cache what neither disk has any more."""
    with TwoNodes("mcq") as nodes:
        one, _ = begin(nodes)
        place = one.places["data"]
        (place / "table").write_text("rows")
        assert (place / "table").read_text() == "rows"
        unguard = unguard.format(place, backing=one.backing)
        with one.paused():
            _below(place, "printf 'an old backup' >table", unguard).wait()
        status = one.wait("told of it", lambda status: "was unguarded" in status["trouble"])
        assert status["role"] != "primary"
        one.wait("connected again", lambda status: "promote the other node, or fix" in status["trouble"])
        one.wait("warning", lambda status: "Promoting the other node discards" in status["trouble"])
        one.wait("covered", lambda status: not status["data_path_pid"] and not status["barred"])
        assert is_guarded(place)
        assert FlagFile(one.state / "m" / guard_mounts.BYPASSED).is_set, "the next agent must know of it"

        nodes.nodes[chosen].ctl("promote", "--accept", "stale" if chosen else "nothing")
        equal(nodes)
        assert [(node.data / "table").read_text() for node in nodes.nodes] == [rows, rows]


_MOUNTS_SLOWLY = """
import time
from farmd.mirror.datapath import guard_mounts, image
mount = image.mount_device
image.mount_device = lambda *places: (time.sleep(1), mount(*places))
guard_mounts.refuse_if_inside = lambda *places: None
"""
"""A mount then begins before the primary steps down, and ends afterwards."""


@rotates
def test_an_image_is_not_mounted_again_on_a_primary_that_was_unguarded(tmp_path: Path) -> None:
    with mutated(tmp_path, _MOUNTS_SLOWLY), TwoNodes("mci", "--image", "64M") as nodes:
        one, _ = begin(nodes)
        place = one.places["data"]
        with (place / "table").open("w"):
            with one.paused():
                _below(place, "true", "umount -l {0}; umount {0}").wait()
            # Not by `trouble`: if the slow mount ends first, the node steps down because the path has changed.
            one.wait("told of it", lambda status: "mirror.uncovered" in [each["type"] for each in status["events"]])
            one.wait("unmounted", lambda status: not status["data_path_pid"])
            nodes.two.ctl("promote", "--accept", "stale")
            one.wait_in_sync()
            assert is_guarded(place)


_LOOKS_SLOWLY = """
import time
from farmd.mirror.datapath import guard_mounts
look = guard_mounts.refuse_if_inside
guard_mounts.refuse_if_inside = lambda *places: (time.sleep(3), look(*places))
"""
"""As on a busy server with many programs."""


@rotates
def test_a_program_that_got_below_the_guard_mount_is_named_until_it_ends(tmp_path: Path) -> None:
    """Nobody counts its replica as equal or promotes it meanwhile."""
    with mutated(tmp_path, _LOOKS_SLOWLY), TwoNodes("mcw") as nodes:
        one, two = begin(nodes)
        place = two.places["data"]
        # "It is not mounted?"
        mount = f"mount --bind {two.backing} {{}}"
        with two.paused():
            program = _below(place, "while date >>rows; do sleep 0.02; done", mount)
            until("it writes", (two.backing / "rows").exists)
        with program:
            try:
                name = f"sh (pid {program.pid})"
                two.wait("told of it", lambda status: name in status["why"])
                assert name in two.refused("promote")
                assert not one.status()["in_sync"]
                two.kill()
                assert name in two.ctl("start", code=1)["stderr"]
            finally:
                program.kill()
        # A trial's application sees a clone at that path.
        words = f"mount --bind {one.home} {place}; cd {place}; exec sleep 300"
        with subprocess.Popen(["unshare", "--mount", "sh", "-c", words]) as trial:
            try:
                until("it is there", lambda: Path(f"/proc/{trial.pid}/cwd").readlink() == place)
                two.ctl("start")
            finally:
                trial.kill()
        one.wait_in_sync()
        equal(nodes)
        assert not (one.data / "rows").exists()


@pytest.mark.parametrize("instead", ["nothing", "a link", "an empty folder"])
@rotates
def test_a_folder_above_the_directory_that_was_renamed_is_named_with_the_way_out(instead: str) -> None:
    with TwoNodes("mcm", second="tmpfs", below="pg") as nodes:
        one, two = begin(nodes)
        old, new = two.places["wal"].parent, two.second / "renamed"
        made = {"nothing": "true", "a link": f"ln -s {new} {old}", "an empty folder": f"mkdir -p {old}/wal"}[instead]
        with two.paused():
            subprocess.run(["sh", "-c", f"mv {old} {new} && {made}"], check=True)
        try:
            why = two.wait("told of it", lambda status: status["barred"] and not status["in_sync"])["why"]
            assert f"a folder above it was renamed, and it is at {new}/wal now" in why
            assert "its old name" in why
            assert "was renamed" in two.refused("promote")
            one.wait("alone", lambda status: status["gate"] == "alone")
            (one.wal / "meanwhile").write_text("rows")
        finally:
            subprocess.run(["sh", "-c", f"rm -rf {old}; mv {new} {old}"], check=True)
        equal(nodes, one)
        assert "was unguarded" not in str(two.status()["events"])
        one.ctl("swap")
        two.wait("primary", lambda status: status["role"] == "primary" and status["in_sync"])


@rotates
def test_a_primary_whose_directory_was_moved_so_steps_down_and_can_serve_again() -> None:
    with TwoNodes("mcn", second="tmpfs", below="pg") as nodes:
        one, _ = begin(nodes)
        old, new = one.places["wal"].parent, one.second / "renamed"
        old.rename(new)
        try:
            one.wait("told of it", lambda status: "was renamed" in status["why"] and status["role"] != "primary")
        finally:
            new.rename(old)
        one.wait("mended", lambda status: not status["barred"])
        assert "its old name" not in one.status()["trouble"]
        assert is_guarded(one.places["wal"])
        one.ctl("promote")
        (one.wal / "file").write_text("rows")
        equal(nodes, one)


@rotates
def test_an_empty_directory_at_the_old_path_of_a_primarys_is_left_alone() -> None:
    with TwoNodes("mce", second="tmpfs", below="pg") as nodes:
        one, _ = begin(nodes)
        place = one.places["wal"]
        (place / "table").write_text("rows")
        old, new = place.parent, one.second / "renamed"
        old.rename(new)
        try:
            place.mkdir(parents=True)
            where = f"it is at {new}/wal now"
            one.wait("told of it", lambda status: where in status["why"] and status["role"] != "primary")
            assert where in one.refused("promote")
            until("no dead mount stays", lambda: is_guarded(new / "wal"))
            one.ctl("stop")
            assert where in one.ctl("start", code=1)["stderr"]
            assert where in one.refused("remove")
            assert layers(place) == []
        finally:
            subprocess.run(["sh", "-c", f"rm -rf {old}; mv {new} {old}"], check=True)
        one.ctl("start")
        one.ctl("promote")
        assert (place / "table").read_text() == "rows"
        equal(nodes, one)


@contextmanager
def _other_disk(over: Path) -> Iterator[None]:
    subprocess.run(["mount", "-t", "tmpfs", "new", str(over)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", str(over)], check=True)


@pytest.mark.parametrize("above", ["", "..", "../.."])
@rotates
def test_a_node_leaves_the_mirror_while_another_disk_hides_its_directory(above: str) -> None:
    """An administrator moves the database to a larger disk, and mounts that at the directory or above it."""
    with TwoNodes("mch", second="tmpfs", below="pg") as nodes:
        one, two = begin(nodes)
        for node in (two, one):
            place = node.places["wal"]
            over = (place / above).resolve()
            with _other_disk(over):
                place.mkdir(parents=True, exist_ok=True)
                (place / "new").write_text("rows")
                if node is one:
                    assert f"mounted over {over}," in one.refused("swap")
                status = node.wait("told of it", lambda status: status["barred"] and status["role"] == "waiting")
                assert not status["in_sync"]
                assert f"`umount {over}`" in status["why"]
                assert f"mounted over {over}," in node.refused("promote")
                if node is two:
                    two.ctl("stop")
                    assert f"mounted over {over}," in two.ctl("start", code=1)["stderr"]
                    assert f"mounted over {over}," in two.refused("remove")
                assert (place / "new").read_text() == "rows"
            if node is one:
                one.wait("mended", lambda status: not status["barred"])
                one.ctl("promote")
            else:
                two.ctl("start")
            (one.wal / f"after{node.number}").write_text("rows")
            equal(nodes, one)


def test_a_new_disk_over_the_guard_mount_of_a_lost_one_does_not_hinder_the_removal(tmp_path: Path) -> None:
    """The server has booted without the directory's disk. To unmount the new one would bring no replica back."""
    place, folder = tmp_path / "data", tmp_path / "m"
    place.mkdir()
    directory = Directory(str(place), own_mount=True)
    config = MirrorConfig("m", "ab" * 16, 1, (directory,), "192.0.2.1:7800", "192.0.2.2:7800")
    save(folder, config)
    guard(config, folder)
    try:
        with _other_disk(place):
            remove(folder)
    finally:
        subprocess.run(["umount", str(place)], check=True)
    assert not folder.exists()


@rotates
def test_an_image_that_another_disk_has_hidden_serves_again() -> None:
    with TwoNodes("mci", "--image", "64M") as nodes:
        one, _ = begin(nodes)
        place = one.places["data"]
        with (place / "table").open("w") as file:
            file.write("rows")
            file.flush()
            os.fsync(file.fileno())
        with _other_disk(place):
            one.wait("told of it", lambda status: status["barred"] and status["data_path_pid"] is None)
        one.wait("mended", lambda status: not status["barred"])
        assert is_guarded(place)
        one.ctl("promote")
        assert (place / "table").read_text() == "rows"


@pytest.mark.parametrize("order", ["start", "remove"])
@rotates
def test_a_disk_that_is_mounted_late_above_the_guard_mount_of_the_boot_is_no_obstacle(order: str) -> None:
    with TwoNodes("mcl", second="tmpfs", below="pg") as nodes:
        _, two = begin(nodes)
        two.ctl("stop")
        two.unguard()
        disk, aside = two.places["wal"].parent, two.second / "disk"
        disk.rename(aside)
        two.places["wal"].mkdir(parents=True)
        _guard(two)
        subprocess.run(["mount", "--bind", str(aside), str(disk)], check=True)
        two.ctl(order)
        assert (two.places["wal"] / NOTICE).exists() == (order == "start")
        if order == "start":
            equal(nodes)


@pytest.mark.parametrize("options", [(), ("--image", "64M")])
@rotates
def test_a_program_in_a_mount_that_was_detached_is_named(options: tuple[str, ...]) -> None:
    with TwoNodes("mcz", *options) as nodes:
        one, _ = begin(nodes)
        place = one.places["data"]
        with (place / "table").open("w") as file:
            subprocess.run(["umount", "-l", str(place)], check=True)
            assert f"(pid {os.getpid()})" in one.refused("swap")
            until("it is mounted again", lambda: not is_guarded(place))
            assert f"(pid {os.getpid()})" in one.refused("demote")
            assert os.path.samestat(os.fstat(file.fileno()), (place / "table").stat()), "two file systems on one disk"
        one.ctl("swap")


@rotates
def test_a_stopped_mirror_does_not_keep_its_file_system_in_use() -> None:
    """So it can be checked or replaced. Who deletes the mirror's folder by hand then deletes none of its files."""
    with TwoNodes("mcd", disks={2: "256M"}) as nodes:
        one, two = nodes.nodes
        (one.data / "table").write_text("rows")
        begin(nodes)
        assert two.disk is not None
        for _ in range(2):
            two.ctl("stop")
            assert own_mounts(two.state / "m") == []
            assert is_guarded(two.places["data"])
            subprocess.run(["umount", str(two.places["data"])], check=True)
            unmount(two.disk.point)
            two.disk.mount()
            _guard(two)
            assert not (two.places["data"] / "table").exists()
            two.ctl("start")
            equal(nodes)


def test_a_mirror_that_is_removed_leaves_an_ordinary_directory() -> None:
    with TwoNodes("mcr") as nodes:
        one, two = nodes.nodes
        (one.data / "table").write_text("rows")
        begin(nodes)
        assert "Stop it first" in two.refused("remove")
        two.ctl("stop")
        two.ctl("remove")
        assert (two.places["data"] / "table").read_text() == "rows"
        assert not (two.state / "m").exists()
        assert not is_guarded(two.places["data"])


def test_removing_the_package_warns_of_a_half_synced_replica_and_of_the_only_current_one(tmp_path: Path) -> None:
    mirrors, me = tmp_path / "var/lib/farmd/mirrors", NodeId(1)
    for name in ("mixed", "whole"):
        (mirrors / name).mkdir(parents=True)
        directories = (Directory(f"/srv/{name}"),)
        config = MirrorConfig(name, "00" * 16, 1, directories, "192.0.2.1:7800", "192.0.2.2:7800")
        (mirrors / name / FILE).write_text(as_text(config))
        record = MirrorRecord(bytes(16), me, Generation(1, 1), consistent=name == "whole", peer_stale=True)
        (mirrors / name / "record").write_bytes(encode_slot(record, 0))
    lines = layout.scriptlet(layout.Kind.DEB, "before_removal").splitlines()
    script = "\n".join(line for line in lines if "stand_down" not in line)  # It would stop this machine's modules.
    for place in ("/var/lib/farmd", "/etc/farmd", "/run/"):
        script = script.replace(place, f"{tmp_path}{place}")
    script = script.replace("/usr/lib/farmd/bin/python3", sys.executable).replace("/usr/lib/farmd", str(tmp_path))

    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True)

    warning, other = done.stderr.splitlines()
    assert "/srv/whole from programs. Warning: this may be the only current replica" in other
    assert "no longer hides /srv/mixed from programs. Warning: this replica is half-synced" in warning


@pytest.mark.parametrize("has_left", [False, True])
def test_removing_the_package_shows_why_leave_fails_unless_there_is_no_cluster(tmp_path: Path, has_left: bool) -> None:
    backend = MagicMock()
    backend.name, backend._daemon.left = "node1", has_left
    said = f"farmctl: {ServerBackend.no_cluster_error(backend)}\n"
    script = layout.scriptlet(layout.Kind.DEB, "leave")
    script = 'farmctl() { echo data; printf %s "$SAID" >&2; return 1; }\n' + script
    script = script.replace("-S /run/farmd/api.sock", f"-d {tmp_path}")

    command = ["env", f"SAID={said}", "sh", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, check=True)

    assert (done.stdout, done.stderr) == ("data\n", "farmctl: node1: this node has left the cluster.\n" * has_left)


def test_the_package_can_be_purged_and_every_file_of_a_mirror_stays(tmp_path: Path) -> None:
    state, share = tmp_path / "var/lib/farmd", tmp_path / "all of us"
    backing = state / "mirrors/m/backing"
    backing.mkdir(parents=True)
    share.mkdir()
    (share / "file").touch()
    script = layout.scriptlet(layout.Kind.DEB, "purge")
    for place in ("/var/lib/farmd", "/etc/farmd", "/run/"):
        script = script.replace(place, f"{tmp_path}{place}")

    begin = 'mount --bind "$1" "$2" && mount -t tmpfs farmd-cover "$1" && sh -c "$3"; ls "$1"'
    words = ["unshare", "--mount", "sh", "-c", begin, "sh", str(share), str(backing), script]
    done = subprocess.run(words, capture_output=True, text=True, check=True)

    assert done.stdout == "file\n", done.stderr
    assert not state.exists()


@rotates
def test_a_mirror_whose_settings_were_moved_away_is_guarded() -> None:
    with TwoNodes("mcm") as nodes:
        one, _ = begin(nodes)
        one.ctl("stop")
        one.unguard()
        aside = (one.state / "m" / FILE).rename(nodes.base / "aside")
        _guard(one)
        aside.rename(one.state / "m" / FILE)
        with pytest.raises(OSError, match="Read-only"):
            (one.places["data"] / "table").touch()
