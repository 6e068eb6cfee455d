# SPDX-License-Identifier: Apache-2.0
"""The `file:` store on real NFS 4.2: Debian's kernel in QEMU is the server and both clients."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.kernels.nfs_store import CASES
from tests.kernels.run import FOLDER, find_kernel, run_in_guest

_LIMIT_S = 900
_MODULES = ("virtio_pci", "9pnet_virtio", "9p", "overlay", "veth", "brd", "crc32c_generic", "ext4", "nfsd", "nfsv4")
_PACKAGES = ("nfs-kernel-server", "nfs-common", "libwrap0")

pytestmark = [pytest.mark.root, pytest.mark.long, pytest.mark.timeout(_LIMIT_S + 300)]


def nfs_tools() -> Path:
    """Unpacked, not installed: this machine shall not become an NFS server."""
    tools = FOLDER / "nfs"
    if not tools.exists():
        (part := FOLDER / "nfs.part").mkdir(parents=True, exist_ok=True)
        subprocess.run(["apt-get", "-q", "download", *_PACKAGES], cwd=part, check=True)
        for package in part.glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, part], check=True)
        part.rename(tools)
    return tools


@pytest.fixture(scope="module")
def console() -> str:
    kernel, tools = find_kernel(), nfs_tools()
    found = f"PATH={tools}/usr/sbin:{tools}/sbin:$PATH LD_LIBRARY_PATH={tools}/usr/lib/x86_64-linux-gnu"
    command = f"{found} .venv/bin/python -u -m tests.kernels.nfs_store"
    return run_in_guest(
        kernel, command, modules=_MODULES, limit_s=_LIMIT_S, show=lambda line: print(line, end="")
    ).console


@pytest.mark.parametrize("case", CASES)
def test_on_nfs(console: str, case: Callable[..., None]) -> None:
    assert f"right: {case.__name__}" in console, console
