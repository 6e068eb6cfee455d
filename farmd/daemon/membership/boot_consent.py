# SPDX-License-Identifier: Apache-2.0
"""Of two nodes without a tiebreaker, one that has just booted does not serve alone until it has met the other.

It may have been removed while it was off, and only the other node could tell it so. The exception is a node that was
serving alone when it went down: its peer could not go on without it, except by a person's `--alone`.
"""

from __future__ import annotations

from pathlib import Path

from farmd.base.clock import boot_id
from farmd.daemon.runtime.state_file import StateFile

_ANY_BOOT = "any boot"


class BootConsent:
    """Whether this node may go on alone if its gateway answers."""

    def __init__(self, state_dir: Path) -> None:
        self._file = StateFile[str](state_dir / "may-serve-alone.json", "")
        self._valid_for = self._file.read()
        """The id of the boot in which the peer was met, or `_ANY_BOOT`."""

    @property
    def is_given(self) -> bool:
        """Whether it may."""
        return self._valid_for in (_ANY_BOOT, boot_id())

    def note(self, *, meets_peer: bool, has_lease: bool) -> None:
        """Take what is so now."""
        self._keep(boot_id() if meets_peer else _ANY_BOOT if has_lease else self._valid_for)

    def revoke(self) -> None:
        """This node has learned that it is out."""
        self._keep("")

    def _keep(self, valid_for: str) -> None:
        if valid_for != self._valid_for:
            self._valid_for = valid_for
            self._file.try_write(valid_for)
