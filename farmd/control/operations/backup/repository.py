# SPDX-License-Identifier: Apache-2.0
"""The cluster's restic repository, as this node reaches it. It works with restic 0.14 and later."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from threading import Timer
from urllib.parse import quote, unquote

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue import cluster_backups as findings
from farmd.base.phrases import duration
from farmd.base.privacy import private
from farmd.config.module.cluster_backup import SECRETS_OWNER
from farmd.control.access import application_secrets
from farmd.control.operations import clock

LOCATION, PASSWORD = "RESTIC_REPOSITORY", "RESTIC_PASSWORD"
CLUSTER_ID = "BACKUP_CLUSTER_ID"
"""A random word that all snapshots of a cluster have. Without it, a cluster only reads the repository."""
SETTINGS = "cluster:settings"
"""The subject of the snapshots that have the settings. No module has a colon in its name."""
_TAG = "farmd"
_KEPT = ("--keep-within=2d", "--keep-daily=14", "--keep-weekly=8", "--keep-monthly=12")
_ASK_S = 120.0
_LOCKED_S, _LOCKED_AGAIN_S = 6 * 3600.0, 10.0
_INCOMPLETE = 3
_QUOTED_LINES = 3


@dataclass(frozen=True, slots=True)
class ResticSnapshot:
    """One backup of a `subject`: a mirror module's name, `SETTINGS`, or what `folder_subject` returns."""

    ident: str
    subject: str
    at_s: float
    tags: tuple[str, ...] = ()

    def values(self, key: str) -> list[str]:
        """Return the values that the snapshot has got for `key` by `tag`."""
        return [unquote(text.partition("=")[2]) for text in self.tags if text.startswith(f"{key}=")]


def tag(key: str, value: str) -> str:
    """Return a snapshot's tag for `value`. restic would split it at commas."""
    return f"{key}={quote(value, safe=' :/()')}"


def folder_subject(path: str) -> str:
    """Return the subject of the snapshots of the shared path or upload folder `path`."""
    return f"cluster:{path}"


def shown_location(location: str) -> str:
    """Return the repository `location` without the password that a URL may have."""
    return re.sub(r"(//[^/:@]*):[^/]*@", r"\1@", location)


def stored_variables(state_dir: Path) -> dict[str, str]:
    """Return the variables for restic in this node's list of secrets; {} if there are none. Raises FarmError."""
    with suppress(FileNotFoundError):
        secrets = application_secrets.parse((state_dir / application_secrets.FILE).read_text())
        return application_secrets.values_of(secrets, SECRETS_OWNER)
    return {}


@dataclass(frozen=True, slots=True)
class Repository:
    """The repository that restic opens with these `variables`. Its methods raise FarmError."""

    variables: Mapping[str, str] = field(repr=False)
    cache: Path | None = None
    """Without a cache, nothing is left on this node."""
    tell: Callable[[str], object] = lambda _: None
    """Gets each line of a long command's progress."""

    @classmethod
    def stored(cls, state_dir: Path, tell: Callable[[str], object] = lambda _: None) -> Repository:
        """Return the repository that the list of secrets in `state_dir` names."""
        if LOCATION not in (variables := stored_variables(state_dir)):
            raise findings.NO_REPOSITORY.error()
        return cls(variables, state_dir / "restic-cache", tell)

    @property
    def name(self) -> str:
        """The repository's location, for messages."""
        return shown_location(self.variables[LOCATION])

    def ident(self) -> str:
        """Return the ID that restic has given the repository."""
        return str(json.loads(self._ask("cat", "config"))["id"])

    def exists(self) -> bool:
        """Return whether the repository can be opened. restic 0.14 does not tell a missing one from a silent host."""
        try:
            self.ident()
        except FarmError as error:
            if findings.WRONG_REPOSITORY_PASSWORD.matches(error):
                raise
            return False
        return True

    def create(self) -> None:
        """Make the repository. restic refuses to overwrite one."""
        self._run(["init"], within_s=_ASK_S)

    def snapshots(self, subject: str = "") -> list[ResticSnapshot]:
        """Return the snapshots that farmd has made, of `subject` or of all, oldest first."""
        snapshots = []
        for data in json.loads(self._ask("snapshots", "--json", f"--tag={_TAG}")) or ():
            at_s = datetime.fromisoformat(data["time"]).timestamp()
            snapshots.append(ResticSnapshot(data["id"], data["hostname"], at_s, tuple(data["tags"])))
        return sorted((each for each in snapshots if subject in ("", each.subject)), key=lambda each: each.at_s)

    def save(self, subject: str, paths: Sequence[str], tags: Iterable[str] = ()) -> str:
        """Make a snapshot of `subject` with the folders `paths`, and return its ID."""
        return self._save(subject, tags, ["--", *paths])

    def save_text(self, subject: str, name: str, text: str, tags: Iterable[str] = ()) -> str:
        """Make a snapshot of `subject` with the one file `name`, and return its ID. The `text` touches no disk."""
        return self._save(subject, tags, ["--stdin", f"--stdin-filename={name}"], text.encode())

    def read_text(self, snapshot: ResticSnapshot, name: str) -> str:
        """Return the file `name` of a `snapshot` that `save_text` has made."""
        return self._ask("dump", snapshot.ident, f"/{name}")

    def restore(self, snapshot: str, target: Path) -> None:
        """Write the files of the `snapshot` with this ID below `target`, with their whole paths."""
        self._run(["restore", "--no-lock", f"--target={target}", "--", snapshot], is_shown=True)

    def forget_old(self) -> None:
        """Delete the cluster's old snapshots, and the data that only those had. Each subject keeps its newest."""
        tags = f"--tag={_TAG},{self._cluster_tag()}"
        self._run_locking(["forget", tags, "--group-by=host", *_KEPT, "--prune", "--compact"])

    def _cluster_tag(self) -> str:
        if CLUSTER_ID not in self.variables:
            raise findings.NO_REPOSITORY.error()
        return tag("cluster", self.variables[CLUSTER_ID])

    def _save(self, subject: str, tags: Iterable[str], arguments: Sequence[str], stdin: bytes = b"") -> str:
        # The subject stands for the host, so it has one history, whichever node makes the backup.
        options = [f"--host={subject}", *(f"--tag={text}" for text in (_TAG, self._cluster_tag(), *tags))]
        output = self._run_locking(["backup", *options, *arguments], stdin)
        if not (saved := re.search(r"snapshot (\w+) saved", output)):
            raise self._failure("backup", "it has named no snapshot")
        return saved[1]

    def _ask(self, *arguments: str) -> str:
        """Return the output of a command that only reads. It takes no lock, so no lost node's lock is in its way."""
        return self._run([arguments[0], "--no-lock", *arguments[1:]], within_s=_ASK_S)

    def _run_locking(self, arguments: Sequence[str], stdin: bytes = b"") -> str:
        """Run a command that needs a lock, and wait for that. restic 0.14 has no option for this."""
        until_s = clock.now_s() + _LOCKED_S
        while True:
            try:
                return self._run(arguments, stdin, is_shown=True)
            except _Locked:
                if clock.now_s() > until_s:
                    raise self._failure(arguments[0], f"it was locked for {duration(_LOCKED_S)}") from None
            self.tell("waiting for another job's lock on the repository")
            self._run(["unlock"], within_s=_ASK_S)  # This removes only the locks of jobs that have died.
            clock.sleep(_LOCKED_AGAIN_S)

    def _run(
        self, arguments: Sequence[str], stdin: bytes = b"", *, within_s: float | None = None, is_shown: bool = False
    ) -> str:
        command = arguments[0]
        try:
            status, output, errors = self._restic(arguments, stdin, within_s, self.tell if is_shown else None)
        except OSError as error:
            raise self._failure(command, reason_and_file(error)) from error
        if status == 0 or (status == _INCOMPLETE and _have_only_vanished(errors)):
            return output
        if status == -signal.SIGKILL and within_s:
            errors = f"{errors}\nno answer within {duration(within_s)}"
        if "repository is already locked" in errors:
            raise _Locked
        if "wrong password" in errors:
            raise findings.WRONG_REPOSITORY_PASSWORD.error(repository=self.name)
        lines = errors.replace(self.variables[LOCATION], self.name).strip().splitlines()
        cause = " ".join(dict.fromkeys([*lines[:1], *lines[-_QUOTED_LINES:]]))
        raise self._failure(command, private(cause[:600]) or f"exit status {status}")

    def _restic(
        self, arguments: Sequence[str], stdin: bytes, within_s: float | None, tell: Callable[[str], object] | None
    ) -> tuple[int, str, str]:
        """Run restic, and return its status, its output and its errors. Raises OSError."""
        environment = {"PATH": os.environ.get("PATH", os.defpath), "HOME": os.path.expanduser("~root")}
        environment |= {"RESTIC_PROGRESS_FPS": "0.2", **self.variables}
        cache = ["--no-cache"] if self.cache is None else [f"--cache-dir={self.cache}", "--cleanup-cache"]
        with tempfile.TemporaryFile() as errors:
            # A question runs in a session of its own, where ssh cannot prompt: no later job could answer it.
            with subprocess.Popen(
                ["restic", *cache, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=environment,
                start_new_session=within_s is not None,
            ) as process:
                assert process.stdin is not None
                assert process.stdout is not None
                deadline = Timer(within_s or 0, _kill_group, [process.pid])
                lines = []
                try:
                    if within_s is not None:
                        deadline.start()
                    with suppress(BrokenPipeError), process.stdin:
                        process.stdin.write(stdin)
                    for line in process.stdout:
                        lines.append(line.decode(errors="replace"))
                        if tell and line.strip():
                            tell(lines[-1].strip())
                    process.wait()
                finally:
                    deadline.cancel()
            errors.seek(0)
            return process.returncode, "".join(lines), errors.read().decode(errors="replace")

    def _failure(self, command: str, cause: str) -> FarmError:
        return findings.RESTIC_FAILED.error(repository=self.name, command=command, cause=cause)


class _Locked(Exception):
    """Another job has a lock that excludes this command."""


def _kill_group(leader: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


def _have_only_vanished(errors: str) -> bool:
    """Return whether all files that restic could not read were deleted meanwhile, as happens among live uploads."""
    lines = [line for line in errors.splitlines() if line.strip() and not line.startswith("Warning: at least one")]
    return all("no such file or directory" in line for line in lines)
