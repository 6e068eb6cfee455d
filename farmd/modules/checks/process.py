# SPDX-License-Identifier: Apache-2.0
"""Are as many processes of a name there as there should be? Their end is known at once, by pidfd."""

from __future__ import annotations

import re

from farmd.host import processes
from farmd.modules.checks.probe import CheckFailed, ComingBack, ModuleProbe

_WATCHED = 64
"""At most so many processes are watched for their end. The end of any other is seen only at the next poll."""


class ProcessCheck(ModuleProbe):
    """Counts processes whose name matches, and whose command line does if `arguments` is given."""

    def __init__(self, name: str, arguments: re.Pattern[str] | None, at_least: int, at_most: int | None) -> None:
        """Prepare to count the processes that match the regular expression `name` and, if given, `arguments`.

        The check passes with `at_least` to `at_most` of them; None sets no upper limit.
        """
        self._name = re.compile(name)
        self._arguments = arguments
        self._at_least = at_least
        self._at_most = at_most
        self._pids: list[int] = []
        self._ended = False
        """A watched process has ended since the last poll."""
        self._came = False
        """A poll has found enough processes. A script that ends with `program &` returns before the program runs."""

    async def poll(self) -> str:
        """Count the matching processes, and return the count as text. Raises CheckFailed for too few or too many."""
        pids = self._pids
        if self._ended or self._at_most is not None or not self._enough():
            pids = [process.pid for process in processes.every() if self._fits(process)]
        self._ended = False
        self._pids = pids[:_WATCHED]
        count = f"{len(pids)} process{'' if len(pids) == 1 else 'es'} {self._name.pattern}"
        if len(pids) < self._at_least:
            missing = f"{count}, fewer than {self._at_least}" if pids else f"no process {self._name.pattern} runs"
            raise CheckFailed(missing) if self._came else ComingBack(missing)
        self._came = True
        if self._at_most is not None and len(pids) > self._at_most:
            raise CheckFailed(f"{count}, more than {self._at_most}")
        return count

    async def changed(self) -> None:
        """Wait until one of the watched processes ends."""
        await processes.any_end(self._pids)
        self._ended = True

    def _enough(self) -> bool:
        """Return whether `at_least` processes of the last poll still run, which is far quicker than reading /proc."""
        first = [processes.find(pid) for pid in self._pids[: max(self._at_least, 1)]]
        return len(first) >= max(self._at_least, 1) and all(
            process is not None and self._fits(process) for process in first
        )

    def _fits(self, process: processes.ServerProcess) -> bool:
        # The kernel keeps 15 characters of a name.
        if not (self._name.fullmatch(process.name) or process.name == self._name.pattern[:15]):
            return False
        return self._arguments is None or self._arguments.search(process.command) is not None
