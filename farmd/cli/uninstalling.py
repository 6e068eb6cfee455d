# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.cli.uninstalling SOCKET MIRRORS` says why the package must not be removed now, or prints nothing.

MIRRORS is the folder of this server's mirrors. At a removal farmd stops or moves the application of a module. It cannot
do that for the programs of a mirror that people run by hand: they would lose their files while they run.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.config.mirrorfile import load_or_recall


def main(socket: Path, mirrors: Path) -> None:
    """Print a line for each mirror without a module that is primary here."""
    with suppress(FarmError):  # People must be able to remove a farmd that is broken.
        for name in (one["name"] for one in Client(socket).mirrors().data["mirrors"] if one["role"] == "primary"):
            if not load_or_recall(mirrors / name).has_module(mirrors / name):
                sys.stdout.write(
                    f"farmd is not removed: this server is the primary of mirror {name}. Stop the programs that use "
                    f"it, run `farmctl mirror swap {name}` or `farmctl mirror stop {name}`, and try again\n"
                )


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
