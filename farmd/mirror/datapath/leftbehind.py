# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.datapath.leftbehind STATE` warns of the copies that a removal of the package uncovers.

STATE is the folder of this server's mirrors, which must have stopped. Without its cover a half-synced copy looks like
good data.
"""

from __future__ import annotations

import sys
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.config.mirrorfile import load_or_recall
from farmd.mirror.datapath.copystate import check_removal


def main(state: Path) -> None:
    """Write to standard error what `farmctl mirror remove --force` would say of each copy."""
    for folder in sorted(path.parent for path in state.glob("*/record")):
        try:
            config = load_or_recall(folder)
            if warnings := check_removal(config, folder, force=True):
                paths = ", ".join(map(str, config.paths))
                sys.stderr.write(f"farmd: mirror {folder.name} no longer hides {paths} from programs{warnings}\n")
        except (FarmError, OSError) as error:
            sys.stderr.write(f"farmd: the copy of mirror {folder.name} may be half-synced: {reason_and_file(error)}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
