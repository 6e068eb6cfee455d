# SPDX-License-Identifier: Apache-2.0
"""A real Docker Compose, which reads files without an engine."""

import fcntl
import tempfile
from pathlib import Path

import pytest

from farmd.lab import serverdisk

_PROGRAM = Path(__file__).parents[4] / ".build" / "compose" / "docker-compose"
_DEBIAN = 13
"""The Compose of Debian 12 is too old for farmd. That of Debian 13 runs there too."""


@pytest.fixture(scope="session")
def compose_program() -> Path:
    """Debian's Docker Compose. It is fetched at the first use, and not installed."""
    _PROGRAM.parent.mkdir(parents=True, exist_ok=True)
    with _PROGRAM.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not _PROGRAM.exists():
            with tempfile.TemporaryDirectory(dir=_PROGRAM.parent) as scratch:
                root = Path(scratch, "root")
                serverdisk.unpack(_DEBIAN, "docker-compose", root)
                (root / "usr/libexec/docker/cli-plugins/docker-compose").rename(_PROGRAM)
    return _PROGRAM
