# SPDX-License-Identifier: Apache-2.0
"""For `connections --plain-swap`: engines replace planes without `held` and `fresh`, to show what that costs.

Python loads a file of this name from PYTHONPATH when it starts, so this also reaches the engines that farmd starts.
"""

from farmd.cluster.protocol import serving
from farmd.cluster.protocol.values.commands import WritePlanes
from farmd.model.planes import Planes


def _plain(planes: tuple[Planes, ...]) -> WritePlanes:
    return WritePlanes(tuple(Planes(own=group.own) for group in planes))


serving.WritePlanes = _plain  # type: ignore[assignment,attr-defined]
