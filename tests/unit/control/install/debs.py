# SPDX-License-Identifier: Apache-2.0
"""Small packages, made by dpkg itself."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

SUMS = b"d41d8cd98f00b204e9800998ecf8427e  usr/bin/farmctl\n"


def deb(file: Path, name: str = "farmd", version: str = "2", architecture: str = "amd64", how: str = "xz") -> Path:
    """A package without files."""
    with tempfile.TemporaryDirectory() as tree:
        control = Path(tree, "DEBIAN")
        control.mkdir()
        control.chmod(0o755)
        fields = f"Package: {name}\nVersion: {version}\nArchitecture: {architecture}\n"
        (control / "control").write_text(f"{fields}Maintainer: x <x@y>\nDescription: x\n")
        (control / "md5sums").write_bytes(SUMS)
        subprocess.run(["dpkg-deb", f"-Z{how}", "--build", tree, file], check=True, capture_output=True)
    return file
