# SPDX-License-Identifier: Apache-2.0
"""Of two nodes without a tiebreaker, one that has just booted does not serve alone until it has met the other.

It may have been removed while it was off, and only the other node could tell it so. The exception is a node that was
serving alone when it went down: its peer could not go on without it, except by a person's `--alone`.
"""

from __future__ import annotations

from pathlib import Path

from farmd.base.clock import boot_id
from farmd.base.files.state_file import StateFile

_ANY_BOOT = "any boot"


class BootConsent:
    """Remembers on the disk whether this node may serve alone if its gateway answers."""

    def __init__(self, state_dir: Path) -> None:
        self._file = StateFile[str](state_dir / "may-serve-alone.json", "")
        self._valid_for = self._file.read()
        """The id of the boot in which the peer was met, or `_ANY_BOOT`."""

    @property
    def is_given(self) -> bool:
        """Whether this node may serve alone in the present boot."""
        return self._valid_for in (_ANY_BOOT, boot_id())

    def observe(self, *, meets_peer: bool, has_lease: bool) -> None:
        """Record whether this node may serve alone, from what it observes now.

        If it `meets_peer`, it may during this boot. If it `has_lease` without its peer, and so serves alone already, it
        may after a reboot too. Otherwise nothing changes.
        """
        self._store(boot_id() if meets_peer else _ANY_BOOT if has_lease else self._valid_for)

    def revoke(self) -> None:
        """Withdraw the consent to serve alone, because this node was removed from the cluster."""
        self._store("")

    def _store(self, valid_for: str) -> None:
        """Store `valid_for` on the disk if it has changed: the boot id during which this node may serve alone.

        `_ANY_BOOT` means every boot, and "" none.
        """
        if valid_for != self._valid_for:
            self._valid_for = valid_for
            self._file.try_write(valid_for)
