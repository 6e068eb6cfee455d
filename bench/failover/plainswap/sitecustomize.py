# SPDX-License-Identifier: Apache-2.0
"""For `connections --plain-swap`: engines replace bitmaps without `held` and `fresh`, to show what that costs.

Python loads a file of this name from PYTHONPATH when it starts, so this also reaches the engines that farmd starts.
"""

from farmd.cluster.protocol import serving
from farmd.cluster.protocol.values.commands import WriteBitmaps
from farmd.model.bitmaps import Bitmaps


def _plain(bitmaps: tuple[Bitmaps, ...]) -> WriteBitmaps:
    return WriteBitmaps(tuple(Bitmaps(own=group.own) for group in bitmaps))


serving.WriteBitmaps = _plain  # type: ignore[assignment,attr-defined]
