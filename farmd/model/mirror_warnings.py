# SPDX-License-Identifier: Apache-2.0
"""Warnings and advice about mirrors that more than one of farmd, farmctl and `doctor` need."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.model.answers import ProblemData


def outside(name: str, folders: Sequence[str]) -> ProblemData:
    """Links lead out of the mirror's directories, to `folders` with data."""
    text = f"mirror {name} has a link to {', '.join(folders)}, and the other node gets no copy of the data there"
    step = (
        "If the application needs those data after a failover, stop it, and move them into the mirror. "
        "Or remove the mirror on both nodes, and create it again with one more `--directory` for each such folder"
    )
    return ProblemData(severity="warning", text=text, next_step=step)
