# SPDX-License-Identifier: Apache-2.0
"""Confirms what a comparison has found, without holding applications up for more than a moment.

A file that is being written differs for a moment, so a finding counts only if a second comparison repeats it while the
file stands still. Most files stand still by themselves, and their ctime shows that. Only the few small files that never
do are compared while changes are frozen. A large one is left out: it is *busy*.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from farmd.base.errors import TimedOut
from farmd.files.copying.checksum import Difference, DifferenceKind
from farmd.mirror.resync.recheck import paths_to_recheck

FREEZE_S = 0.8
"""Applications wait this long at most."""
_ROUNDS = 3
_COARSE_CTIME_S = 0.05
"""For this long after a change, a file may change again and keep its ctime."""
_MOST_FROZEN_BYTES, _MOST_FROZEN_NAMES = 32 << 20, 200

_PathComparison = Callable[[tuple[bytes, ...]], Awaitable[list[Difference]]]


class _Stamp(NamedTuple):
    """What changes with a name. A name that does not exist has the stamp of the nearest folder above it."""

    inode: int
    ctime_ns: int
    size: int


@dataclass(slots=True)
class ConfirmedFindings:
    """The names that really differ or cannot be read, and those that were too busy to tell."""

    lasting: list[Difference] = field(default_factory=list)
    busy: list[Difference] = field(default_factory=list)


async def confirm_gently(
    findings: list[Difference],
    root_fd: int,
    settle: Callable[[], Awaitable[None]],
    compare: _PathComparison,
    compare_frozen: _PathComparison,
) -> ConfirmedFindings:
    """Compare the names in `findings` again, and sort them. `root_fd` is the primary's replica.

    `settle` returns when the peer has every change that began before the call. `compare` compares some paths while
    applications write, and `compare_frozen` while they wait. The first and the last may raise TimedOut.
    """
    result = ConfirmedFindings(busy=findings)
    try:
        for _ in range(_ROUNDS):
            if not result.busy:
                break
            before = await asyncio.to_thread(_stamps, root_fd, result.busy)
            await asyncio.sleep(_COARSE_CTIME_S)
            await settle()
            again = await compare(await asyncio.to_thread(paths_to_recheck, result.busy, root_fd))
            after = await asyncio.to_thread(_stamps, root_fd, again)
            result.busy = []
            for finding in again:
                has_stood_still = finding.path in before and before[finding.path] == after.get(finding.path)
                is_lasting = has_stood_still and finding.kind is not DifferenceKind.CHANGING
                (result.lasting if is_lasting else result.busy).append(finding)
        if small := await asyncio.to_thread(_smallest, root_fd, result.busy):
            frozen = await compare_frozen(paths_to_recheck(small, root_fd))
            result.busy = [finding for finding in result.busy if finding not in small]
            for finding in frozen:
                (result.busy if finding.kind is DifferenceKind.CHANGING else result.lasting).append(finding)
    except TimedOut:
        pass  # What is not confirmed by now stays busy.
    result.lasting = list(dict.fromkeys(result.lasting))
    return result


def _smallest(root_fd: int, findings: list[Difference]) -> list[Difference]:
    """Return those `findings` whose files can be read together in a moment."""
    sizes = {path: stamp.size for path, stamp in _stamps(root_fd, findings).items()}
    chosen, total_bytes = [], 0
    for finding in sorted(findings, key=lambda finding: sizes.get(finding.path, 0))[:_MOST_FROZEN_NAMES]:
        total_bytes += sizes.get(finding.path, 0)
        if total_bytes > _MOST_FROZEN_BYTES:
            break
        chosen.append(finding)
    return chosen


def _stamps(root_fd: int, findings: Iterable[Difference]) -> dict[bytes, _Stamp]:
    """Return the stamp of each path in `findings` that can be examined."""
    stamps = {finding.path: _stamp(root_fd, finding.path) for finding in findings}
    return {path: stamp for path, stamp in stamps.items() if stamp}


def _stamp(root_fd: int, path: bytes) -> _Stamp | None:
    try:
        status = os.stat(path or b".", dir_fd=root_fd, follow_symlinks=False)
    except (FileNotFoundError, NotADirectoryError):
        return _stamp(root_fd, os.path.dirname(path)) if path else None
    except OSError:
        return None
    return _Stamp(status.st_ino, status.st_ctime_ns, status.st_size if stat.S_ISREG(status.st_mode) else 0)
