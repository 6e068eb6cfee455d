# SPDX-License-Identifier: Apache-2.0
"""Freezes a single-instance job while its node has no lease, because another node may start the job meanwhile.

If the lease returns soon and the job is still this node's, it goes on. Otherwise it is killed without running again.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.lack import has_descriptors


class JobFreezer:
    """Writes to the control groups of one job. A group that is gone, or refuses, is left out."""

    def __init__(self) -> None:
        self.is_frozen = False
        self._folders: Sequence[Path] = ()

    def follow(self, folders: Sequence[Path]) -> None:
        """Set the job's control groups to `folders`, and give them the present frozen state.

        An earlier farmd may have left them frozen.
        """
        if folders != self._folders:
            self._folders = folders
            self._write("cgroup.freeze", self.is_frozen)

    def set_frozen(self, is_frozen: bool) -> None:
        """Freeze the job, or let it go on."""
        if is_frozen is not self.is_frozen:
            self.is_frozen = is_frozen
            self._write("cgroup.freeze", is_frozen)

    def kill(self) -> None:
        """Kill the job, and thaw its control groups for the scripts that stop it.

        Without descriptors the job goes on counting as frozen, so that the caller kills it at a later step.
        """
        if has_descriptors():
            self._write("cgroup.kill", True)
            self.set_frozen(False)

    def kill_commands(self) -> str:
        """Return the lines of a shell script that kill the job and thaw its control groups, as `kill` does."""
        folders = (shlex.quote(str(folder)) for folder in self._folders)
        return "".join(f"echo 1 >{folder}/cgroup.kill; echo 0 >{folder}/cgroup.freeze\n" for folder in folders)

    def _write(self, name: str, value: bool) -> None:
        """Write `value` as 0 or 1 to the file `name` in each of the job's control groups."""
        for folder in self._folders:
            with suppress(OSError):
                (folder / name).write_text(str(int(value)))
