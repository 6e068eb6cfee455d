# SPDX-License-Identifier: Apache-2.0
"""Removes the mirrors that a person made in a lab, before the lab's files are deleted."""

from __future__ import annotations

import sys
from pathlib import Path

from farmd.base import programs
from farmd.base.findings.catalogue.lab import LAB_NOT_REMOVED


def forget_mirrors(lab: Path) -> None:
    """Remove every mirror in the lab's folder `lab`, so that deleting that folder cannot delete mirrored files.

    Raises FarmError, and nothing may be deleted.
    """
    for file in lab.glob("*/state/mirrors/*/mirror.toml"):
        command = [sys.executable, "-P", "-m", "farmd.mirror.datapath.removal", str(file.parent)]
        if failure := programs.run(command).failure:
            raise LAB_NOT_REMOVED.error(lab=lab.name, cause=failure)
