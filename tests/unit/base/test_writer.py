# SPDX-License-Identifier: Apache-2.0
"""Writes to a disk that hangs keep nobody."""

from __future__ import annotations

import threading

import pytest

from farmd.base.files.writer import PatientWriter


def test_a_disk_that_hangs_keeps_nobody_and_gets_all_of_it_later() -> None:
    disk, writer, written = threading.Event(), PatientWriter(), list[str]()
    writer.do(lambda: written.append("before"))
    assert (written, writer.is_behind) == (["before"], False)

    def hang() -> None:
        disk.wait()

    writer.do(hang)
    for _ in range(1000):
        writer.do(lambda: written.append("meanwhile"))
    assert (written, writer.is_behind) == (["before"], True)

    disk.set()
    assert writer.finish(60)
    assert written == ["before"] + 1000 * ["meanwhile"]


def test_what_a_disk_refuses_is_said() -> None:
    def refused() -> None:
        raise TimeoutError("the disk's own")

    with pytest.raises(TimeoutError, match="own"):
        PatientWriter().do(refused)


def test_without_a_thread_it_is_written_all_the_same_and_only_once() -> None:
    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    writer, written = PatientWriter(), list[str]()
    with pytest.MonkeyPatch.context() as lacking:
        lacking.setattr(threading.Thread, "start", start)
        writer.do(lambda: written.append("without"))
    assert written == ["without"]

    writer.do(lambda: written.append(threading.current_thread().name))
    assert writer.finish(60)
    assert written == ["without", "disk_0"]
