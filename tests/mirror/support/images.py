# SPDX-License-Identifier: Apache-2.0
"""An image without an agent."""

from __future__ import annotations

from pathlib import Path

from farmd.mirror.datapath.image import Image


class PlainImage(Image):
    """Its file lies in the folder `mount` below the folder that it is given."""

    @property
    def point(self) -> Path:
        """That folder, which this makes."""
        (point := self._folder / "mount").mkdir(mode=0o700, exist_ok=True)
        return point
