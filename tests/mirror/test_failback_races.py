# SPDX-License-Identifier: Apache-2.0
"""A resync from the activity log while programs change the tree: each test makes its change at one chosen step."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from farmd.base.files import handles
from farmd.files.copying import beneath
from farmd.mirror.activitylog import journal_file
from farmd.mirror.activitylog.extents import Bitmap, Extent, ExtentKind, Mark
from tests.mirror.support.failback import poke
from tests.mirror.support.logpair import LogPair
from tests.mirror.support.nodes import mutated
from tests.mirror.support.pair import MIRROR

pytestmark = pytest.mark.root

HOOKS = """
import errno, os, pathlib, subprocess, time
from farmd.mirror.activitylog import inode_paths, journal_file
from farmd.mirror.resync import contents, log_resync, round

def hook(owner, name):
    original, script = getattr(owner, name), pathlib.Path(FOLDER, name)

    def hooked(*args, **more):
        if os.access(script, os.F_OK):
            code = script.read_text()
            script.unlink()
            exec(code)
        return original(*args, **more)

    setattr(owner, name, hooked)

for name in ("_send_names", "_send_linked", "_send_contents", "_send_path", "_send_folder_attributes"):
    hook(round.RoundSender, name)
hook(contents.FileSender, "send_whole")
hook(contents.FileSender, "send_differing")
hook(contents.FileSender, "_send_range")
hook(inode_paths.InodePaths, "last_seen_path")
hook(log_resync.LogResync, "_forget_sent")
hook(log_resync.LogResync, "_await_applied")
hook(log_resync.LogResync, "_freeze")
hook(os, "getxattr")
hook(os, "stat")
"""
SIZE = 3 << 20


class HookedPair(LogPair):
    """The primary runs a script once, just before it calls a function in `HOOKS`."""

    def __init__(self, scripts: Path, freeze_s: float = 60.0, lines: str = "") -> None:
        self.scripts = scripts
        self._hooks = f"FOLDER = {str(scripts)!r}\n{HOOKS}\n{lines}"
        with mutated(scripts, self._hooks):
            super().__init__(freeze_s)

    def kill_primary(self) -> None:
        with mutated(self.scripts, self._hooks):
            super().kill_primary()

    def before(self, function: str, code: str) -> None:
        (self.scripts / function).write_text(code)

    def shell_before(self, function: str, command: str) -> None:
        """A program runs `command` in the mounted directory."""
        self.before(function, f"subprocess.run(['sh', '-ec', {f'cd {self.mount}; {command}'!r}], check=True)")

    def linked(self, names: str) -> None:
        """Make a file with each letter as a name."""
        (self.mount / names[0]).write_bytes(os.urandom(SIZE))
        for name in names[1:]:
            os.link(self.mount / names[0], self.mount / name)

    def fail_over(self, command: str) -> Bitmap:
        """The primary runs `command` while paired. Its peer never gets that, and takes over. Returns the old log."""
        self.fail_back()
        self.await_empty_log()
        saved = self.pair.base / "saved"
        subprocess.run(["cp", "-a", self.copy, saved], check=True)
        subprocess.run(["sh", "-ec", f"cd {self.mount}; {command}"], check=True)
        self.kill_primary()
        self.pair.secondary.kill()
        subprocess.run(["sh", "-ec", f"rm -r {self.copy}/*; cp -a {saved}/. {self.copy}"], check=True)
        return self.change_roles()

    def change_roles(self) -> Bitmap:
        """Both processes have ended. The peer becomes primary. Returns the log of the old primary."""
        self.backing, self.copy = self.pair.backing, self.pair.copy = self.copy, self.backing
        theirs = self.log()
        journal_file.clear(self.journal, MIRROR)
        self.start()
        return theirs

    def interrupt(self, function: str, their_log: Bitmap) -> None:
        """A resync ends just before `function`. The target has got all that was sent until then."""
        self.before(function, "args[0]._link.flush(); raise OSError(errno.EPIPE, 'interrupted')")
        with pytest.raises(AssertionError, match="interrupted"):
            self.fail_back(their_log)

    def check(self, their_log: Bitmap | None = None) -> None:
        """A resync, in which all scripts run, makes the replicas equal."""
        self.fail_back(their_log)
        assert {path.name for path in self.scripts.iterdir()} <= {"sitecustomize.py", "__pycache__"}
        assert self.differences() == []


@pytest.fixture(name="pair")
def _pair(tmp_path: Path) -> Iterator[HookedPair]:
    """Its first round is never frozen."""
    pair = HookedPair(tmp_path, lines="log_resync._FEW_EXTENTS = -1")
    with pair:
        yield pair


def marking(path: Path, kind: ExtentKind) -> Bitmap:
    """A log that names the first block of this file, or this directory."""
    with handles.scoped(os.open(path, os.O_PATH)) as fd:
        extent = Extent(kind, beneath.handle_of(fd))
    return Bitmap({extent: Mark(extent, 1, compare=False)})


# ---- files with several names ----


@pytest.mark.parametrize("name", "ab")
def test_a_file_in_the_targets_log_loses_a_name(pair: HookedPair, name: str) -> None:
    pair.linked("ab")
    pair.part_in_sync()
    poke(pair.copy / "a", 5, b"never sent")
    pair.shell_before("_send_names", f"rm {name}")
    with (pair.copy / "a").open():  # so the kernel knows a name of it
        pair.check(marking(pair.copy / "a", ExtentKind.DATA))


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("names", ["b", "bc"])
def test_the_name_goes_by_which_a_linked_file_is_to_be_sent(pair: HookedPair, names: str, is_new: bool) -> None:
    if not is_new:
        pair.linked("a")
    pair.part_in_sync()
    pair.linked("a" + names)
    (pair.mount / "a").rename(pair.mount / "x")  # The log names all names now, so the first round sends the file.
    (pair.mount / "x").rename(pair.mount / "a")
    pair.shell_before("_send_linked", "rm a")
    pair.check()


def test_the_name_goes_by_which_contents_are_to_be_sent(pair: HookedPair) -> None:
    pair.linked("ba")
    pair.part_in_sync()
    os.truncate(pair.mount / "a", 5000)
    pair.before("send_differing", f"subprocess.run([b'rm', {bytes(pair.mount)!r} + b'/' + args[1]], check=True)")
    pair.check()


@pytest.mark.parametrize("is_fifo", [False, True])
def test_a_changed_file_loses_one_of_three_names(pair: HookedPair, is_fifo: bool) -> None:
    first = pair.mount / "c"
    os.mkfifo(first) if is_fifo else first.write_bytes(os.urandom(SIZE))
    for name in "ba":
        os.link(first, pair.mount / name)
    pair.part_in_sync()
    os.chmod(pair.mount / "a", 0o600) if is_fifo else os.truncate(pair.mount / "a", 5000)
    pair.shell_before("_send_names", "rm c")
    pair.check()


def test_a_changed_file_takes_the_name_of_another_with_as_many_names(pair: HookedPair) -> None:
    """The target takes the file that it still has there for the changed one, and writes into it."""
    for names in ("ab", "cd", "ef"):
        pair.linked(names)
    pair.part_in_sync()
    poke(pair.mount / "a", 5, b"changed")
    pair.shell_before("_send_names", "rm c e; mv a c; mv b e")
    pair.check()


def test_a_name_that_waits_for_the_next_round_does_not_prove_the_log_wrong(tmp_path: Path) -> None:
    """In the frozen round the target's `a` still has the name `c`, because the names of the new `c` are not known."""
    pair = HookedPair(tmp_path, lines="log_resync.LogResync.has_little = lambda _: True")
    with pair:
        pair.linked("cba")
        pair.linked("pqr")
        pair.part_in_sync()
        (pair.mount / "r").rename(pair.mount / "c")
        poke(pair.mount / "a", 5, b"changed")
        pair.check()


# ---- large files, of which a directory's mark has only the size compared ----

LOST_CHANGES = [
    "rm d/a",
    "mv d/a e/b",
    "mv d/x d/a",
    "mv d/a d/t; mv d/x d/a; mv d/t d/x",
    "ln d/a e/b",
    "rm d/a; ln d/x d/a",
    "rm d/a; cp d/x d/a; ln d/a e/b; echo >> e/b; truncate -s -1 e/b",
    "truncate -s 0 d/a; rm d/a",
    "rm d/a; echo small > d/a",
]


def large_files(pair: HookedPair) -> None:
    """`d/a` and `d/x` have the same size and the same modification time."""
    for folder in "de":
        (pair.mount / folder).mkdir()
    for name in "ax":
        (pair.mount / "d" / name).write_bytes(os.urandom(SIZE))
        os.utime(pair.mount / "d" / name, ns=(0, 0))


@pytest.mark.parametrize("command", LOST_CHANGES)
@pytest.mark.rotates(3)
def test_a_change_of_large_files_that_the_peer_never_got_is_undone(pair: HookedPair, command: str) -> None:
    large_files(pair)
    pair.check(pair.fail_over(command))


@pytest.mark.parametrize("command", LOST_CHANGES)
@pytest.mark.rotates(3)
def test_a_resync_is_interrupted_before_the_contents_of_a_large_file(pair: HookedPair, command: str) -> None:
    """The target's file may have its full size already."""
    large_files(pair)
    theirs = pair.fail_over(command)
    pair.interrupt("_send_range", theirs)
    pair.check(theirs)


def test_both_nodes_lose_power_after_a_large_file_was_sent(pair: HookedPair) -> None:
    """The target's disk has the file's size and time, but not its contents."""
    large_files(pair)
    theirs = pair.fail_over("rm d/a")
    pair.interrupt("_freeze", theirs)
    assert pair.differences() == []
    poke(pair.copy / "d/a", 0, bytes(SIZE))
    os.utime(pair.copy / "d/a", ns=(0, 0))
    pair.kill_primary()
    pair.start()
    pair.check(theirs)


def test_a_power_loss_brings_back_a_large_file_that_was_replaced_by_one_of_its_size(pair: HookedPair) -> None:
    """The peer has the new file and takes over. The old primary's disk has never got that file."""
    large_files(pair)
    pair.fail_back()
    pair.await_empty_log()
    path = pair.backing / "d/a"
    contents, (removed,) = path.read_bytes(), marking(path, ExtentKind.WHOLE).marks
    subprocess.run(["sh", "-ec", "rm a; cp x a"], cwd=pair.mount / "d", check=True)
    pair.await_acks()
    pair.kill_primary()
    pair.pair.secondary.kill()
    path.unlink()
    path.write_bytes(contents)
    theirs = pair.change_roles()
    if removed in theirs.marks:  # After a real power loss the file has its old handle again.
        theirs.marks |= marking(path, ExtentKind.WHOLE).marks
    pair.check(theirs)


def test_changed_blocks_do_not_give_another_file_the_right_size(pair: HookedPair) -> None:
    large_files(pair)
    theirs = pair.fail_over("rm d/a; echo small > d/a")
    poke(pair.mount / "d/a", 5, b"changed")
    pair.interrupt("_await_applied", theirs)
    pair.check(theirs)


def test_large_files_beside_a_changed_name_are_not_compared(pair: HookedPair) -> None:
    """They may be a database of terabytes. A difference that no log names shows whether the resync has read them."""
    large_files(pair)
    theirs = pair.fail_over("rm d/a; touch d/new")
    poke(pair.copy / "d/x", 5, b"in no log")
    assert pair.fail_back(theirs)["bytes_moved"] == SIZE


# ---- the frozen round ----

LITTLE_WHILE_FROZEN = """
def paced(self, size, original=log_resync.LogResync._paced):
    if self._frozen_at is not None and size > 65536:
        raise ValueError("much is sent while changes are frozen")
    original(self, size)

log_resync.LogResync._paced = paced
log_resync._QUICK_S = 60
"""


@pytest.mark.parametrize("what", ["file", "folder", "linked file"])
def test_what_was_moved_is_not_sent_while_changes_are_frozen(tmp_path: Path, what: str) -> None:
    """One mark may stand for terabytes. Each frozen round would time out."""
    pair = HookedPair(tmp_path, lines=LITTLE_WHILE_FROZEN)
    with pair:
        pair.fail_back()
        (pair.mount / "folder").mkdir()
        (pair.mount / "folder/file").write_bytes(os.urandom(SIZE))
        if what == "linked file":
            for name in "ab":
                os.link(pair.mount / "folder/file", pair.mount / name)
        pair.await_acks()
        pair.part()
        pair.part_in_sync()
        if what == "linked file":
            poke(pair.mount / "a", 0, os.urandom(SIZE))
        (pair.mount / ("folder" if what == "folder" else "folder/file")).rename(pair.mount / "moved")
        pair.check()


def test_a_frozen_round_without_contents_ends_in_time(tmp_path: Path) -> None:
    pair = HookedPair(tmp_path, freeze_s=3.0, lines="log_resync.LogResync.has_little = lambda _: True")
    with pair:
        (pair.mount / "folder").mkdir()
        pair.before("_send_path", "time.sleep(3.1)")
        with pytest.raises(AssertionError, match="its last round took longer than 3 s"):
            pair.fail_back()


# ---- whom an error blames ----


@pytest.mark.parametrize("is_file", [False, True])
def test_a_folder_that_the_target_lacks_is_sent(pair: HookedPair, is_file: bool) -> None:
    """The log is wrong. The resync must not fail at the same file each time."""
    (pair.mount / "sub").mkdir()
    (pair.mount / "sub/old").write_text("old")
    pair.part_in_sync()
    (pair.mount / "sub/new").write_text("new")
    shutil.rmtree(pair.copy / "sub")
    if is_file:
        (pair.copy / "sub").touch()
    pair.check()


@pytest.mark.parametrize("make", ["mkfifo", "mkdir"])
def test_something_else_takes_the_place_of_a_small_file(pair: HookedPair, make: str) -> None:
    (pair.mount / "file").write_text("small")
    pair.shell_before("send_whole", f"rm file; {make} file")
    pair.check()


def test_an_extended_attribute_goes_while_it_is_read(pair: HookedPair) -> None:
    (pair.mount / "file").touch()
    os.setxattr(pair.mount / "file", "user.color", b"blue")
    pair.before("getxattr", f"os.removexattr({str(pair.mount / 'file')!r}, 'user.color')")
    pair.check()


def test_a_file_takes_the_place_of_a_folder_that_is_being_compared(pair: HookedPair) -> None:
    (pair.mount / "sub").mkdir()
    (pair.mount / "sub/file").touch()
    pair.part_in_sync()
    pair.shell_before("stat", "rm -r sub; touch sub")
    script = (pair.scripts / "stat").rename(pair.scripts / "later")
    pair.before("_send_names", f"os.rename({str(script)!r}, {str(pair.scripts / 'stat')!r})")
    pair.check(marking(pair.copy / "sub", ExtentKind.NAMES))


def test_a_folder_whose_path_cannot_be_found_ends_only_the_resync(pair: HookedPair) -> None:
    """That happens if it is moved just then."""
    pair.linked("ab")
    pair.before("last_seen_path", "raise inode_paths.Unfindable('it is being moved')")
    with pytest.raises(AssertionError, match="farmd will compare everything"):
        pair.fail_back()


def test_a_journal_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    lines = "log_resync._FEW_EXTENTS = log_resync._SYNC_BYTES = -1\n"
    lines += "log_resync.LogManager.await_tally = lambda *_: None"
    pair = HookedPair(tmp_path, lines=lines)
    with pair:
        pair.linked("a")
        pair.before("_forget_sent", "os.dup2(os.open('/dev/full', os.O_WRONLY), args[0]._log_manager._file._fd)")
        with pytest.raises(AssertionError, match="the activity log cannot be written"):
            pair.fail_back()
