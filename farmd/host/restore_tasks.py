# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.host.restore_tasks FOLDER TASK`: fetches a backup, and exchanges a module's data for it.

It runs with all rights of root, in a unit of its own. FOLDER has the `RestoreJob`, and gets the command's log and each
task's result. The data lie in FOLDER too, or in a folder of the same name in the job's `room`:

    fetched/PATH    each directory as the restore command has written it
    before/PATH     each directory as it was. `before` gets its name only when the copy is complete and durable
"""

from __future__ import annotations

import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path

from farmd.base import libc, programs
from farmd.base.envelope import error_data
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files import selinux
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import scoped, through_for_others
from farmd.base.files.links import open_folder, private_folder, real_path, shut_out_others
from farmd.base.files.owners import change_owners, owners_of
from farmd.base.findings.catalogue import restoring
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import duration, in_bytes, last_line_of
from farmd.base.privacy import private
from farmd.host import datafolders, shell, systemd
from farmd.model.restore import RestoreJob, RestoreOutcome, RestoreTask

JOB_FILE = "job.json"
LOG_FILE = "restore.log"
_REVERSES = {
    RestoreTask.FETCH: RestoreTask.CLEAN,
    RestoreTask.CLEAN: RestoreTask.FETCH,
    RestoreTask.REPLACE: RestoreTask.UNDO,
    RestoreTask.UNDO: RestoreTask.REPLACE,
}
"""For each task, the one whose result no longer holds once it has begun."""
_QUOTED_LINES = 3
_MOST_CHARACTERS = 400


def result_file(folder: Path, task: RestoreTask) -> Path:
    """Return the file in the restore's `folder` that has the outcome or the error of `task`, once that has ended."""
    return folder / f"{task}.json"


class RestoreWork:
    """The tasks of one restore on this node. Its methods raise FarmError and OSError."""

    def __init__(self, folder: Path, job: RestoreJob) -> None:
        self._job = job
        self._log = folder / LOG_FILE
        self._room = real_path(Path(job.room)) / folder.name if job.room else folder.resolve()
        self._fetched = self._room / "fetched"
        self._before = self._room / "before"

    def run(self, task: RestoreTask) -> RestoreOutcome:
        """Carry out `task`, and return its outcome."""
        os.close(open_folder(self._room, make=True, mode=0o700))
        with private_folder(self._room, make=False):
            match task:
                case RestoreTask.FETCH:
                    return self._fetch()
                case RestoreTask.REPLACE:
                    return self._replace()
                case RestoreTask.UNDO:
                    self._undo()
                case RestoreTask.CLEAN:
                    _delete(self._fetched)
                    _delete(self._before.with_suffix(".part"))
        return RestoreOutcome()

    def _fetch(self) -> RestoreOutcome:
        """Run the restore command in an empty folder, and give its files this node's owners.

        Raises FarmError if the command fails, the backup lacks a directory, or the exchange would not have room.
        """
        for path in self._job.directories:
            if self._room.is_relative_to(real_path(Path(path))):
                raise restoring.RESTORE_ROOM_INSIDE.error(room=self._room, path=path)
        _delete(self._fetched)
        self._fetched.mkdir(0o700)
        self._run_command()
        copies = self._copies()
        if not self._job.may_be_empty and not any(os.listdir(copies[path]) for path in self._job.directories):
            raise restoring.BACKUP_IS_EMPTY.error(directories=self._job.directories)
        self._give_to_local_owners(copies)
        self._require_room(copies)
        _sync(self._room)
        users, groups = owners_of([str(copies[path]) for path in self._job.directories], ())
        shared = tuple(path for path in self._job.shared_paths if path in copies)
        return RestoreOutcome(_size_bytes(list(copies.values())), shared, users, groups, fetched_in=str(self._fetched))

    def _run_command(self) -> None:
        """Run the restore command with its output in the log. Raises FarmError if it fails or takes too long."""
        job = self._job
        base = {"PATH": os.environ.get("PATH", os.defpath), "HOME": os.path.expanduser("~"), "LANG": "C.UTF-8"}
        argv, environment = shell.invocation(job.command, base | job.environment, "-ec")
        with scoped(os.open(self._log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)) as log:
            process = subprocess.Popen(
                [*argv, "restore", *filter(None, [job.backup])],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._fetched,
                env=environment,
                start_new_session=True,
            )
        try:
            status = process.wait(job.timeout_s)
        except subprocess.TimeoutExpired:
            cause = f"has not ended within {duration(job.timeout_s)}"
            raise restoring.RESTORE_COMMAND_FAILED.error(cause=cause, log=self._log) from None
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if status:
            cause = f"ended with status {status}: {_last_words(self._log) or 'it said nothing'}"
            raise restoring.RESTORE_COMMAND_FAILED.error(cause=cause, log=self._log)

    def _copies(self) -> dict[str, Path]:
        """Return the fetched copy of each directory, and of each shared path that the backup has, by path.

        A backup has a directory under the real path that it had on the standby. Raises FarmError if one is missing.
        """
        copies: dict[str, Path] = {}
        for path in (*self._job.directories, *self._job.shared_paths):
            for name in (path, str(real_path(Path(path))), self._job.other_names.get(path, path)):
                copy = _below(self._fetched, name)
                if copy.is_dir() and copy.resolve() == copy:  # A link in a backup must not choose what root copies.
                    copies.setdefault(path, copy)
            if path in self._job.directories and path not in copies:
                raise restoring.BACKUP_LACKS_DIRECTORY.error(path=path, has=_content(self._fetched) or "nothing")
        return copies

    def _give_to_local_owners(self, copies: Mapping[str, Path]) -> None:
        """Give the fetched `copies` the ids that their owners have on this node.

        A backup keeps numbers, and a new server hands out other ones. So the owner of each copy is taken for the owner
        of the present directory; or, if that is root's or missing, for the user of the module's services.
        """
        service_ids = self._service_ids()
        users: dict[int, int] = {}
        groups: dict[int, int] = {}
        for path, copy in copies.items():
            local_ids = service_ids if path in self._job.directories else (0, 0)
            with suppress(FileNotFoundError):
                if (present := os.stat(path)).st_uid:
                    local_ids = present.st_uid, present.st_gid
            old = copy.stat()
            for changes, old_id, local_id in zip((users, groups), (old.st_uid, old.st_gid), local_ids, strict=True):
                if old_id and local_id:
                    changes.setdefault(old_id, local_id)
        users, groups = ({old: new for old, new in ids.items() if old != new} for ids in (users, groups))
        with scoped(open_folder(self._fetched)) as top:
            change_owners(top, users, groups)

    def _service_ids(self) -> tuple[int, int]:
        """Return the uid and gid of the first of the module's services that names a user; root's if none does."""
        for unit in self._job.services if systemd.present() else ():
            user = programs.run(["systemctl", "show", "--property=User", "--value", "--", unit]).output.strip()
            with suppress(KeyError):
                account = pwd.getpwnam(user)
                return account.pw_uid, account.pw_gid
        return 0, 0

    def _require_room(self, copies: Mapping[str, Path]) -> None:
        """Raise FarmError unless there is room to set the present data aside, and then for the fetched `copies`."""
        present_bytes = _size_bytes([Path(path) for path in copies])
        needs = [(self._room, present_bytes)]
        for path, copy in copies.items():
            place = next(folder for folder in (Path(path), *Path(path).parents) if folder.exists())
            needs.append((place, _size_bytes([copy]) - _size_bytes([Path(path)])))
        for place, needed_bytes in needs:
            if (free_bytes := shutil.disk_usage(place).free) < needed_bytes:
                raise restoring.NO_ROOM_TO_RESTORE.error(
                    path=place, needed=in_bytes(needed_bytes), free=in_bytes(free_bytes)
                )

    def _replace(self) -> RestoreOutcome:
        """Set the present data aside, unless that is done, and fill the directories with the fetched data."""
        copies = self._copies()
        part = self._before.with_suffix(".part")
        if not self._before.exists():
            _delete(part)
            part.mkdir(0o700)
        self._control_services("stop")
        if part.exists():
            for path in copies:
                with _opened(Path(path)) as present:
                    _below(part, path).mkdir(0o700, parents=True)
                    _copy(present, _below(part, path))
            _sync(part)
            part.rename(self._before)
            sync_folder(self._room)
        for path, copy in copies.items():
            self._fill(Path(path), copy)
        shared = tuple(path for path in self._job.shared_paths if path in copies)
        return RestoreOutcome(shared_paths=shared, set_aside_in=str(self._before))

    def _undo(self) -> None:
        """Fill the directories with the data that were set aside. Until those are complete, nothing has changed."""
        has_begun = self._before.exists() or self._before.with_suffix(".part").exists()
        for path in (*self._job.directories, *self._job.shared_paths):
            if (copy := _below(self._before, path)).is_dir():
                self._fill(Path(path), copy)
        if self._before.exists():  # A later exchange must set the data aside anew.
            self._before.rename(self._before.with_suffix(".part"))
            sync_folder(self._room)
        if has_begun:
            self._control_services("start", "--no-block")

    def _fill(self, directory: Path, source: Path) -> None:
        """Replace all that is in `directory` with a durable copy of `source`. It may be a mount point."""
        with _opened(directory) as target:
            shut_out_others(target)
            keeps = ("!", "-path", f"{target}/lost+found")
            programs.run(["find", f"{target}/", "-xdev", "-mindepth", "1", *keeps, "-delete"]).checked()
            _copy(source, target)
            # A mirror does not see syncfs, so each file is synced.
            kinds = ("(", "-type", "f", "-o", "-type", "d", ")")
            programs.run(["find", f"{target}/", "-xdev", *kinds, "-exec", "sync", "{}", "+"]).checked()
        if selinux.mode():  # The copy has the labels of the folder into which it was fetched.
            with suppress(OSError):
                programs.run(["restorecon", "-R", directory])

    def _control_services(self, *command: str) -> None:
        """Give systemctl `command` for the module's services, unless the module's supervisor looks after them."""
        if self._job.services and not self._job.is_managed and systemd.present():
            programs.run(["systemctl", *command, "--", *self._job.services]).checked()


@contextmanager
def _opened(directory: Path) -> Iterator[Path]:
    """Yield a path that leads to `directory` even if its name is replaced. A missing directory is made.

    Raises FarmError if it is read-only, as a mirror's directories are on a node that is not primary.
    """
    with scoped(open_folder(real_path(directory), make=True, mode=0o755)) as fd:
        if os.statvfs(fd).f_flag & os.ST_RDONLY:
            raise restoring.RESTORE_TARGET_READ_ONLY.error(path=directory)
        yield Path(through_for_others(fd))


def _below(folder: Path, path: str) -> Path:
    return folder / Path(path).relative_to("/")


def _copy(source: Path, target: Path) -> None:
    """Copy all that is in `source` into the folder `target`, which also gets its owner and mode."""
    programs.run(["cp", "--archive", "--reflink=auto", "--", f"{source}/.", f"{target}/."]).checked()


def _delete(folder: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(folder)


def _sync(folder: Path) -> None:
    with scoped(os.open(folder, os.O_RDONLY | os.O_DIRECTORY)) as fd:
        libc.call("syncfs", fd)


def _size_bytes(folders: Sequence[Path]) -> int:
    return datafolders.weigh(list(map(str, folders)), inf)


def _content(fetched: Path) -> list[str]:
    """Return the topmost folders in `fetched` that hold files, as absolute paths; at most five."""
    folders = []
    for folder, subfolders, files in os.walk(fetched):
        if files:
            folders.append(f"/{Path(folder).relative_to(fetched)}".removesuffix("."))
            subfolders.clear()
    return sorted(folders)[:5]


def _last_words(log: Path) -> str:
    """Return the last lines of `log` as one line, marked as private; "" if it is empty."""
    if not last_line_of(log):
        return ""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - 10 * _MOST_CHARACTERS))
        lines = file.read().decode(errors="replace").strip().splitlines()
    return private(" ".join(" ".join(lines[-_QUOTED_LINES:]).split())[-_MOST_CHARACTERS:])


def main(folder: Path, task: RestoreTask) -> None:
    """Carry out `task` of the restore in `folder`, and write its result there."""
    os.umask(0o022)
    if (
        task in (RestoreTask.UNDO, RestoreTask.CLEAN) and not (folder / JOB_FILE).exists()
    ):  # The restore has ended before its begin.
        replace_file(result_file(folder, task), json.dumps({"outcome": {}}).encode())
        return
    job = from_json(RestoreJob, json.loads((folder / JOB_FILE).read_text()))
    try:
        result_file(folder, _REVERSES[task]).unlink(missing_ok=True)
        sync_folder(folder)
        result = {"outcome": to_json(RestoreWork(folder, job).run(task))}
    except FarmError as error:
        result = {"error": error_data(error)}
    except OSError as error:
        result = {"error": error_data(restoring.RESTORE_TASK_FAILED.error(cause=reason_and_file(error)))}
    try:
        replace_file(result_file(folder, task), json.dumps(result).encode())
    except OSError:
        if task is not RestoreTask.FETCH:
            raise
        RestoreWork(folder, job).run(RestoreTask.CLEAN)  # The backup has filled the disk.
        replace_file(result_file(folder, task), json.dumps(result if "error" in result else {}).encode())


if __name__ == "__main__":
    main(Path(sys.argv[1]), RestoreTask(sys.argv[2]))
