# SPDX-License-Identifier: Apache-2.0
"""The form of a state machine's table: each change of state that can happen, and its cause.

Tests hold the code to these tables: each change that they see has a row, and they see each row. `make diagrams` draws
the tables in `docs/`. The product does not look changes up in them, so a missing row cannot stop a server.
"""

from __future__ import annotations

from enum import Enum

BEGIN = "[*]"
"""The source of the row that leads to a machine's first state."""
ANY = "any"
"""The source of a row that may be taken in every state."""

Transitions = dict[tuple[Enum | str, Enum], str]
"""(source, target) -> cause."""
