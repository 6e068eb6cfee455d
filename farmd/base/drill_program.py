# SPDX-License-Identifier: Apache-2.0
"""The two ends of a *drill program*: the part of a standby drill that talks to this node's engine or libvirt.

Containers and guests cannot start in the sandbox, so such a program runs as root on the node, and isolates them itself.
`farmd.mirror.sandbox.on_node` runs `python -m PROGRAM VERB` with a `NodeDrill` on standard input, in this order:

    examine   before the replica is cloned: is there a reason why no drill can be isolated?
    run       starts the application on the clones, and judges it. It is killed when the standby is needed
    clean     removes all that `run` has started or made. Also after a kill or a reboot, and perhaps twice

What it prints is the drill's log. An OSError means that the drill could not be made, which is no failure.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path, PurePath

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.net.codec import from_json, to_json


@dataclass(frozen=True, slots=True)
class NodeDrill:
    """One drill of `module`."""

    module: str
    within_s: float
    """The module's `script_timeout`."""
    clones: Mapping[str, str] = field(default_factory=dict)
    """For each mirrored directory, the folder with its clone; empty for `examine`.

    Only root can enter the folder above a clone. That belongs to the drill, so the program may open it to a user.
    """

    @property
    def scratch(self) -> Path:
        """A folder in memory for the program's files, which only root can enter. It lasts until after `clean`."""
        return Path("/run/farm-trial", self.module)

    def in_clone(self, path: str) -> str | None:
        """Return where the clones have the absolute `path`; None if it lies in no mirrored directory."""
        for directory, clone in self.clones.items():
            if PurePath(path).is_relative_to(directory):
                return str(clone / PurePath(path).relative_to(directory))
        return None


@dataclass(frozen=True, slots=True)
class NodeVerdict:
    """Whether the application has started in a drill, or why no drill could be made."""

    good: bool
    message: str = ""
    """Such as "its 3 containers run", or "db has ended with status 1"."""
    doubt: str = ""
    """Why the failure may be due to the drill, such as "a drill has no network"."""
    last_lines: tuple[str, ...] = ()
    """The output of what has failed. farmd quotes the lines that say why."""
    hindrance: str = ""
    """Why no drill can be isolated, such as "web has the host's network". The other fields then mean nothing."""
    trouble: str = ""
    """The error that the verb has raised."""


def serve(
    examine: Callable[[NodeDrill], str], run: Callable[[NodeDrill], NodeVerdict], clean: Callable[[NodeDrill], None]
) -> None:
    """Be a drill program with these three verbs. `examine` returns the `hindrance`, or ""."""
    drill = from_json(NodeDrill, json.load(sys.stdin))
    answer, sys.stdout = sys.stdout, sys.stderr
    verdict = NodeVerdict(good=True)
    try:
        match sys.argv[1]:
            case "examine":
                verdict = NodeVerdict(good=True, hindrance=examine(drill))
            case "run":
                verdict = run(drill)
            case _:
                clean(drill)
    except (OSError, FarmError) as error:
        verdict = NodeVerdict(good=False, trouble=reason_and_file(error))
    json.dump(to_json(verdict), answer)
    answer.flush()
    os._exit(0)  # A thread that still copies output would abort Python's orderly end.
