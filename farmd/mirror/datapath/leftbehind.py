# SPDX-License-Identifier: Apache-2.0
"""Checks the mirrors when farmd is removed from a server: `python -m farmd.mirror.datapath.leftbehind STEP STATE`.

STATE is the folder of this server's mirrors. `before_removal` first runs the STEP `object`, which prints objections to
the removal. When the mirrors have stopped, it runs `warn`, which warns about the replicas that stay on this server.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.config.mirror.reader import load_or_recall
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.datapath.directories import is_running
from farmd.mirror.datapath.replica_state import check_removal


def _print_objections(folders: list[Path]) -> None:
    """Print a line for each mirror that is primary here and has no module. Any line stops the package's removal.

    farmd stops or moves the application of a module. Other programs would lose their files while they run.
    """
    for folder in folders:
        with suppress(FarmError, OSError):  # People must be able to remove a farmd that is broken.
            config = load_or_recall(folder)
            hidden = set(config.paths) - set(guard_mounts.unguarded(config))
            is_mounted = not all(map(guard_mounts.is_guarded, hidden))
            if is_mounted and is_running(folder) and not config.has_module(folder):
                sys.stdout.write(
                    f"farmd is not removed: this node is the primary of mirror {config.name}. Stop the programs "
                    f"that use it, run `farmctl switchover {config.name}` or `farmctl mirror stop {config.name}`, "
                    "and try again\n"
                )


def _warn(folders: list[Path]) -> None:
    """Flag the replica of each mirror in `folders` as BYPASSED, and print its removal warnings to standard error.

    Without its guard mount a half-synced replica looks like good data. Without the flag: 1. a database commits to the
    unguarded replica; 2. farmd is installed again, and says that either node may be promoted.
    """
    for folder in folders:
        guard_mounts.flag_bypass(folder)
        try:
            config = load_or_recall(folder)
            if warnings := check_removal(config, folder, force=True):
                paths = ", ".join(map(str, config.paths))
                sys.stderr.write(f"farmd: mirror {folder.name} no longer hides {paths} from programs{warnings}\n")
        except (FarmError, OSError) as error:
            sys.stderr.write(
                f"farmd: the replica of mirror {folder.name} may be half-synced: {reason_and_file(error)}\n"
            )


if __name__ == "__main__":
    {"object": _print_objections, "warn": _warn}[sys.argv[1]](
        sorted(path.parent for path in Path(sys.argv[2]).glob("*/record"))
    )
