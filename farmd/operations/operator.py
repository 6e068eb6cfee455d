# SPDX-License-Identifier: Apache-2.0
"""What an operation may ask of the person who started it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from farmd.model.rules import Affinity


class Operator(Protocol):
    """The person who started an operation."""

    @property
    def yes(self) -> bool:
        """Whether they have agreed beforehand."""

    @property
    def is_present(self) -> bool:
        """Whether they could answer a question."""

    def agree(self, question: str, *, default: bool = False) -> None:
        """Returns only if they say yes."""

    def choose_affinity(self) -> Affinity | None:
        """Ask whether the site keeps sessions on its nodes. None if they cannot be asked, or do not want to be."""

    def offer_mirror_port(self, nodes: Sequence[str], port: int) -> None:
        """Offer to open a mirror's port in the firewalls of its two nodes."""

    def offer_module_ports(self, config: Path, name: str) -> None:
        """Offer to open the ports of the module `name`, whose files lie beside `config`."""
