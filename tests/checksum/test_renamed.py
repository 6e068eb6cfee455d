# SPDX-License-Identifier: Apache-2.0
"""The stream goes on removing the target's files while a verify reads them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from farmd.files.copying.checksum import Options, PassMode, Reads
from tests.checksum.rig import run

pytestmark = pytest.mark.root

# With real-time priority on the verify's only core, this runs as soon as the file was opened (0x20 is IN_OPEN).
_REMOVES = """
import contextlib, ctypes, os, sys
libc = ctypes.CDLL(None)
opens = libc.inotify_init()
libc.inotify_add_watch(opens, b"file", 0x20)
with contextlib.suppress(PermissionError):
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
print(flush=True)
for _ in range(int(sys.argv[1])):
    os.read(opens, 16)
os.unlink("file")
"""


@pytest.mark.parametrize("openings", [1, 2, 3])
def test_a_file_that_vanishes_between_two_openings_does_not_end_a_verify(tmp_path: Path, openings: int) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    for tree in (source, target):
        tree.mkdir()
        (tree / "file").write_bytes(os.urandom(100_000))
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    with subprocess.Popen([sys.executable, "-c", _REMOVES, str(openings)], cwd=target, stdout=subprocess.PIPE) as other:
        try:
            assert other.stdout is not None
            other.stdout.readline()
            run(source, target, Options(target, mode=PassMode.VERIFY, reads=Reads.CONTENTS, from_disk=True))
        finally:
            other.kill()
            os.sched_setaffinity(0, cores)
