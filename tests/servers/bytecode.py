# SPDX-License-Identifier: Apache-2.0
"""Installing a package on many servers. Most of an installation is compiling, and every server gets the same result."""

from __future__ import annotations

import fcntl
import hashlib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from farmd.lab.lab import Lab
from farmd.lab.servers import Server

_ARCHIVE = "/var/tmp/bytecode.tar"
_PACK = f"find /usr/lib/farmd/lib -name __pycache__ | tar -cPf {_ARCHIVE} -T -"
_UNPACK = f"import os\nos.execvp('tar', ['tar', '-xPf', '{_ARCHIVE}'])\n"


def install(lab: Lab, node: str, package: Path) -> None:
    """As `Server.install`. The first server compiles; the others get its bytecode, which is kept beside the package."""
    server = lab.server(node)
    compiler = next(server.path("/usr/lib").glob("python3.*/compileall.py"))
    folder = package.parent / ".bytecode" / package.stem / compiler.parent.name
    folder.mkdir(parents=True, exist_ok=True)
    kept = folder / f"{hashlib.sha256(package.read_bytes()).hexdigest()}.tar"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not kept.exists():
            server.install(package)
            _keep(server, kept)
            return
        server.path(_ARCHIVE).write_bytes(kept.read_bytes())
    aside = compiler.rename(compiler.with_suffix(".aside"))
    try:
        compiler.write_text(_UNPACK)
        server.install(package)
    finally:
        aside.replace(compiler)
        server.path(_ARCHIVE).unlink()


def install_on_all(lab: Lab, package: Path, nodes: Sequence[str] = ()) -> None:
    """The same on `nodes` or on all servers, at once."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: install(lab, node, package), nodes or [host.name for host in lab.plan.members]))


def _keep(server: Server, kept: Path) -> None:
    packed = server.run(["sh", "-ec", _PACK])
    assert packed.returncode == 0, packed.stderr
    for earlier in kept.parent.glob("*.tar"):
        earlier.unlink()
    part = kept.with_suffix(".part")
    part.write_bytes(server.path(_ARCHIVE).read_bytes())
    part.replace(kept)
    server.path(_ARCHIVE).unlink()
