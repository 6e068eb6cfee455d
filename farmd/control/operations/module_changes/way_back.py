# SPDX-License-Identifier: Apache-2.0
"""How a removed stack or guest runs on without farmd. That needs the files of the node on which it runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Steps

GiveBack = Callable[[], Steps[str]]
"""Gives a removed module back, and returns what the person must know."""


@dataclass(frozen=True, slots=True)
class WayBack:
    """The steps of one kind of module. Each gets the cluster, the module's name and its module.toml."""

    what: str
    """Ends the plan's sentence "NODE gives ..."."""
    check: Callable[[Clients, str, str, Mapping[str, Any]], None]
    """Also gets the status of its mirror here. Raises Refused unless this node can give it back."""
    prepare: Callable[[Clients, str, str, bool, ExitStack], GiveBack | None]
    """Runs before its stop. Also gets whether it was meant to run, and a stack that is closed after the removal."""
