# SPDX-License-Identifier: Apache-2.0
"""Long work of a mirror's child process, and the event of its end."""

from __future__ import annotations

import os
import subprocess
import sys
import threading

from farmd.base.net.rpc_format import Message
from farmd.mirror.node.local.background import Background

THREAD_WITHOUT_MEMORY = """
import threading
from farmd.mirror.node import worker

def fail(thread):
    raise MemoryError

threading.Thread._bootstrap = fail
worker.ChildLoop.run = lambda _: threading.Thread().start()
worker.socket.socket = lambda fileno: None
worker.main()
"""


def test_a_child_ends_if_a_new_thread_has_no_memory_to_begin() -> None:
    ended = subprocess.run([sys.executable, "-c", THREAD_WITHOUT_MEMORY, "--control", "0"], timeout=60, check=False)

    assert ended.returncode == os.EX_OSERR


def test_the_end_of_aborted_work_is_not_taken_for_the_end_of_the_next() -> None:
    events: list[Message] = []
    may_end, background = threading.Event(), Background("a resync", events.append)
    background.begin(lambda: {"type": "resync-failed", "waited": may_end.wait(30)})

    background.is_over = True
    may_end.set()
    background.begin(lambda: {"type": "resync-ended"})
    background.wait()

    assert events == [{"type": "resync-ended"}]
