# SPDX-License-Identifier: Apache-2.0
"""Runs each deployment in a systemd unit of its own, so that it outlasts farmctl, ssh and farmd."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from farmd.host.launch import Launcher


async def start_operation(launcher: Launcher, unit: str, socket: Path, output: Path, words: Sequence[str]) -> None:
    """Start `python -m farmd.operations` with the arguments `words`, detached in the systemd unit `unit`.

    The process reaches farmd's API at `socket`, and prints to the file `output`. `OperationRecord.read(output)` returns
    its progress.
    """
    arguments = ["--socket", str(socket), "--log", str(output), *words]
    await launcher.detach(unit, "farmd.operations", arguments, output)
