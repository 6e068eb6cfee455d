# SPDX-License-Identifier: Apache-2.0
"""The registers of two servers in a real etcd, as Debian has it."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from farmd.base.errors import PeerError
from farmd.registers.opening import open_store
from farmd.registers.store import RegisterStore, StoredValue

_CLIENTS, _PEERS = "http://127.0.0.1:23790", "http://127.0.0.1:23800"


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[RegisterStore]:
    command = [
        "etcd",
        "--data-dir",
        str(tmp_path),
        "--listen-client-urls",
        _CLIENTS,
        "--advertise-client-urls",
        _CLIENTS,
    ]
    command += ["--listen-peer-urls", _PEERS, "--log-level", "error"]
    store = open_store(_CLIENTS.replace("http:", "etcd:"), {})
    with subprocess.Popen(command) as server:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            with suppress(PeerError):
                store.read("first")
                break
            time.sleep(0.2)
        yield store
        server.terminate()


def test_of_many_at_once_one_gets_the_register(etcd: RegisterStore) -> None:
    held = StoredValue()
    for turn in range(20):
        with ThreadPoolExecutor(6) as crowd:
            texts = [f"{turn} by {number}".encode() for number in range(6)]
            done = [one for one in crowd.map(partial(etcd.swap, "one", held), texts) if one]
        assert len(done) == 1
        held = etcd.read("one")
        assert held == done[0]
