# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/cluster/engine/test_surprises.py` shares with other tests."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.protocol.values.binary import voter_set_text
from farmd.config.farm import reader
from tests.support.cluster.process import before


@contextmanager
def engine(config: Path, error_output: int) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "farmd.cluster.engine.process", "--config", str(config)]
    farm = reader.load(config)
    ConfigStore(farm.state_dir).write_voter_set(voter_set_text(before(farm)))
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=error_output)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
