# SPDX-License-Identifier: Apache-2.0
"""A module's state file: what its supervisor must know after a restart of farmd or of the server."""

from __future__ import annotations

import hashlib
import json
import secrets
import shlex
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from farmd.base.clock import boot_id
from farmd.base.errors import FarmError, writing
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.files.writer import PatientWriter
from farmd.modules.machine import RUNNING, ModuleMachine

MAKE_ROOM = "Make room on its disk, or set another state_dir in farm.toml"
_FILE = "state.json"
FIRST = "first"
"""A person has chosen this server's files as the initial data of a new mirror. The file is there until it has begun."""
BACKUPS_HELD = "backups-held"
"""The module had a backup command before it had a mirror. The file is there until a person has confirmed the data."""
WRITTEN = "written.json"
"""The files that the application has written outside its mirror."""


@dataclass(frozen=True, slots=True)
class ModuleMemory:
    """The content of a module's state file. It is written before scripts run that change what it says."""

    boot: str = ""
    """The boot of the server in which this was written."""
    wanted: bool | None = None
    """None: nobody has said yet whether the module should run."""
    settled: bool = False
    """The application runs and no script does: it can be taken over as it is."""
    rests: bool = False
    """The application does not run, and no script does."""
    group: str = field(default_factory=lambda: secrets.token_hex(4))
    """The end of the control group's name."""
    configured: str = ""
    """A digest of the module's files when the scripts `config` and `postconfig` last succeeded; or `failed`."""
    loops: tuple[float, ...] = ()
    """How many seconds ago each counted restart was."""
    trouble: str = ""
    """Why the module was stopped for good; "" again when somebody starts it."""
    paused: bool = False
    """A person has paused the module's checks: they stop no running application."""
    at_boot: str = ""
    """What a person wants at boot instead of what module.toml says; "" if nothing else."""
    services: tuple[str, ...] = ()
    """The systemd units that farmd has started for it."""
    since: str = ""
    """When the module's scripts last started or stopped the application, in UTC."""
    checks: Mapping[str, bool] | None = None
    """By a digest of each check, whether farmd acts on it (`farmd.modules.untried`). None: not recorded yet."""
    ran_in: str = ""
    """The last boot in which farmd has run the application here."""
    displaced_in: str = ""
    """The last boot in which farmd has stopped the application here, after somebody else had started it."""
    standby_in: str = ""
    """The boot in which `start_second` has begun here; "" again after `stop_second`."""
    agents: str = ""
    """The OCF agents of the application's last start, as JSON."""


class MemoryFile:
    """Holds a module's persistent state and writes its file. A full or hanging disk does not stop the supervisor."""

    def __init__(self, folder: Path, complain: Callable[[str], None]) -> None:
        """Load the state file in `folder`. `complain` is called with the reason when a write fails."""
        self.now = load(folder)
        self.is_held = False
        """This version of the module cannot start. The file goes on saying what was wanted, for the next version."""
        self._folder = folder
        self._complain = complain
        self._disk = PatientWriter()
        self._is_unsaved = False

    @property
    def is_of_this_boot(self) -> bool:
        """Whether the state file was written since the server's last boot."""
        return self.now.boot == boot_id()

    @property
    def may_run(self) -> bool:
        """Whether the application may still run: in this boot, it ran or was starting or stopping at the last write."""
        return self.is_of_this_boot and self.now.wanted is not None and not self.now.rests

    @property
    def unsettle_command(self) -> str:
        """A shell command that edits the state file, so that the next farmd does not adopt the
        application as running.
        """
        return f'sed -i \'s/"settled": true/"settled": false/\' {shlex.quote(str(self._folder))}/{_FILE}\n'

    def follow(self, machine: ModuleMachine, services: tuple[str, ...], since: str) -> None:
        """Write the state of `machine` to the module's state file, if it has changed. Does nothing while `is_held`.

        `services` are the units that farmd has started, and `since` is when the application last started or stopped.
        """
        if self.is_held:
            return
        previous = self.now
        now = replace(
            previous,
            boot=boot_id(),
            wanted=machine.wanted or machine.makes_way,
            settled=machine.busy is None and machine.state in RUNNING,
            rests=machine.busy is None and machine.state not in RUNNING,
            loops=tuple(map(round, machine.loops.ages_s(time.monotonic()))),
            trouble="" if machine.makes_way else machine.failure,
            services=services,
            since=since,
            ran_in=boot_id() if machine.runs else previous.ran_in,
        )
        has_changed = replace(now, loops=previous.loops) != previous  # The ages grow by themselves.
        if has_changed or len(now.loops) != len(previous.loops) or self._is_unsaved:
            self.write(now)

    def note_displaced(self) -> None:
        """Record that farmd is about to stop an application that somebody else has started in this boot."""
        if self.now.displaced_in != boot_id():
            self.write(replace(self.now, displaced_in=boot_id()))

    def write(self, now: ModuleMemory) -> None:
        """Save `now` as the module's state. If the file cannot be written, complain, and keep the state in memory."""
        try:
            self._disk.do(lambda: save(self._folder, now))
            self._is_unsaved = False
        except (FarmError, OSError) as error:  # OSError: no descriptor to read the old file.
            if not self._is_unsaved:
                self._complain(str(error))
            self._is_unsaved = True
        self.now = now

    def close(self) -> None:
        """Wait up to 2 s for the state file's last write: a reload replaces this process, and its threads with it."""
        self._disk.finish(2.0)


def digest_of(folder: Path) -> str:
    """Return a digest of all files of the module in `folder`, as stored in `ModuleMemory.configured`."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return hashlib.sha256(b"".join(map(content_of, files))).hexdigest()[:16]


def content_of(path: Path) -> bytes:
    """Return a file's content, or its modification time if farmd may not read the file.

    A module can have such files, because its scripts run with all rights.
    """
    try:
        return path.read_bytes()
    except PermissionError:
        return str(path.stat().st_mtime_ns).encode()


def load(folder: Path) -> ModuleMemory:
    """Read the module's state file in `folder`; return a new `ModuleMemory` if it is missing or invalid.

    Raises OSError if farmd lacks descriptors or memory: a new `ModuleMemory` would overwrite what the file says.
    """
    return StateFile.of_type(ModuleMemory, folder / _FILE, ModuleMemory(), is_strict=True).read()


def forget(folder: Path, *, is_left: bool = False) -> None:
    """Delete the state files of a removed module, so that a later module of that name starts afresh.

    `is_left`: the module's mirror is still there. Then the state file stays: to end the mirror, farmd needs to know
    whether the module ran.
    """
    for name in (FIRST,) if is_left else (_FILE, FIRST, WRITTEN, BACKUPS_HELD):
        (folder / name).unlink(missing_ok=True)


def save(folder: Path, memory: ModuleMemory) -> None:
    """Write the module's state file, with a sync if the change matters after a reboot. Raises FarmError."""
    text, before = json.dumps(asdict(memory)), load(folder)
    lasting_part = replace(memory, settled=before.settled, rests=before.rests, loops=before.loops, since=before.since)
    lasting_part = replace(lasting_part, ran_in=before.ran_in, standby_in=before.standby_in)
    with writing(folder / _FILE, MAKE_ROOM):
        if memory.wanted and lasting_part == before and len(memory.loops) == len(before.loops):
            # No sync: it would delay a takeover. Until a reboot farmd reads the new file without a sync. If a power
            # cut loses the file, the module counts as new, and the boot policy `auto` starts a new module.
            new = folder / f"{_FILE}.new"
            new.touch(mode=0o600)
            new.write_text(text)
            new.rename(folder / _FILE)
            return
        folder.mkdir(parents=True, exist_ok=True)
        replace_file(folder / _FILE, text.encode())
