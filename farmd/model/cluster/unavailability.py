# SPDX-License-Identifier: Apache-2.0
"""Why a node of the farm takes no new clients of a group, though it is alive and nobody drained it."""

from __future__ import annotations

from enum import IntEnum


class Unavailability(IntEnum):
    """What keeps a node from serving a group. Above RECOVERING another node should take its clients over at once."""

    NONE = 0
    RECOVERING = 1
    """The node could not serve until a moment ago. It takes clients only if no other node can."""
    NO_LISTENER = 2
    """Nobody listens on the port of one of the group's rules any more, or probes get no answer there."""
    NOT_WELL = 3
    """The group's module does not run there, or one of its checks fails."""
    UNATTENDED = 4
    """farmd does not run there any more."""

    @property
    def word(self) -> str:
        """The reason's name in JSON, such as `no-listener`."""
        return self.name.lower().replace("_", "-")


MEANINGS = {
    Unavailability.RECOVERING.word: "it has only just recovered",
    Unavailability.NO_LISTENER.word: "nothing answers there",
    Unavailability.NOT_WELL.word: "its module is not healthy there",
    Unavailability.UNATTENDED.word: "farmd does not run there",
}
"""What each `Unavailability.word` means, for messages."""
