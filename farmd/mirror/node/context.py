# SPDX-License-Identifier: Apache-2.0
"""The interface that the agent offers to its parts, so that they need not import the agent."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.connection.peer import MirrorPeer
from farmd.mirror.node.arbitration.arbiters import Arbiter
from farmd.mirror.node.monitors.promotion_times import PromotionTimes
from farmd.mirror.protocol.commands import PublishEvent
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.events import MirrorInput


class AgentContext(Protocol):
    """One node of a mirror. `config` and `arbiter` may be replaced while it runs, so do not keep them."""

    config: MirrorConfig
    folder: Path
    core: MirrorCore
    peer: MirrorPeer
    arbiter: Arbiter
    promotion_times: PromotionTimes
    hanging_disk: str
    receiver_hang: str

    @property
    def post(self) -> Callable[[MirrorInput], None]:
        """The function that puts an event into the state machine's queue."""

    def publish_event(self, command: PublishEvent) -> None:
        """Write an event into the system's log, and give it to farmd."""
