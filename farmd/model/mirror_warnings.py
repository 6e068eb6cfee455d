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


def stopped(name: str) -> ProblemData:
    """Somebody has stopped the mirror on this node, or has never started it."""
    text = f"mirror {name} is stopped on this node, so this copy gets no changes and cannot serve"
    return ProblemData(severity="warning", text=text, next_step=f"Run `farmctl mirror start {name}`")


def module_split_advice(name: str) -> str:
    """The steps that end the split brain of a module. `demote` is refused while the application runs."""
    return (
        "Choose the server whose changes you will lose: clients may still be writing there. "
        f"Only if it is primary, run `farmctl module stop {name}` and "
        f"`farmctl mirror demote {name}` there. "
        f"Back its data up from the path that `farmctl mirror status {name}` shows there as `copy here`. "
        f"Run `farmctl mirror resync {name} --give-up` there. "
        f"If the server that you keep is not primary, run `farmctl module prim {name} --accept stale` on it. "
        f"If you stopped the module, run `farmctl module start {name}` where you stopped it"
    )
