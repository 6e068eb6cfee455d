# SPDX-License-Identifier: Apache-2.0
"""Long work of a mirror's child process, and the event of its end."""

from __future__ import annotations

import threading

from farmd.base.lineformat import Message
from farmd.mirror.node.background import Background


def test_the_end_of_aborted_work_is_not_taken_for_the_end_of_the_next() -> None:
    events: list[Message] = []
    may_end, background = threading.Event(), Background("a resync", events.append)
    background.begin(lambda: {"type": "resync-failed", "waited": may_end.wait(30)})

    background.is_over = True
    may_end.set()
    background.begin(lambda: {"type": "resync-ended"})
    background.wait()

    assert events == [{"type": "resync-ended"}]
