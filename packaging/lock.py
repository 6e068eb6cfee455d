# SPDX-License-Identifier: Apache-2.0
"""Writes the locks: exact versions, each with its hash. `make lock` runs it.

`requirements.lock` is what goes into the package, `development.lock` what `.ci/setup` installs: two machines that were
set up on two days run the same code. Only wheels for this machine's architecture and for Debian's Python are named.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
LOCK = Path(__file__).with_name("requirements.lock")
DEVELOPMENT = Path(__file__).with_name("development.lock")
_BUILDING = ("pip", "setuptools", "cffi", "editables")
"""What builds the project, beside hatchling."""
_NOT_NEWER = ("typer<0.29",)
"""From 0.29 on Typer reads arguments with pydantic, which doubles the time that each `farmctl` takes."""


def main() -> None:
    """Resolve farmd's dependencies anew and write them down."""
    _write(LOCK)
    _write(DEVELOPMENT, "--group", f"{ROOT / 'pyproject.toml'}:dev", *_BUILDING)


def _write(lock: Path, *more: str) -> None:
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--dry-run", "--ignore-installed", "--report", "-"]
    pip += ["--no-build-isolation", *_NOT_NEWER, *more, str(ROOT)]
    report = subprocess.run(pip, stdout=subprocess.PIPE, check=True).stdout
    lines = []
    for item in json.loads(report)["install"]:
        about, hashes = item["metadata"], item["download_info"].get("archive_info", {}).get("hashes")
        if hashes:
            lines.append(f"{about['name']}=={about['version']} --hash=sha256:{hashes['sha256']}")
    lock.write_text("\n".join(["# Written by packaging/lock.py.", *sorted(lines, key=str.lower)]) + "\n")


if __name__ == "__main__":
    main()
