# SPDX-License-Identifier: Apache-2.0
"""Writes the locks: exact versions, with the hash of each wheel for each Python and architecture. `make lock` runs it.

`requirements.lock` is what goes into the packages, and `building.lock` what `make demo` builds farmd with. The other
targets install `development.lock`, which has both and the tools of the tests. So two machines that were set up on two
days run the same code. With `--keep`, what is locked already keeps its version.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from targets import ARCHITECTURES, PYTHONS, is_needed, marker, pip_options

ROOT = Path(__file__).parents[1]
LOCK = Path(__file__).with_name("requirements.lock")
DEVELOPMENT = Path(__file__).with_name("development.lock")
BUILDING = Path(__file__).with_name("building.lock")
_PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
_BUILD_TOOLS = ("pip", "setuptools", "cffi", "editables", "hatchling")


def main() -> None:
    """Resolve farmd's dependencies and write them down."""
    kept = [line.split()[0] for line in DEVELOPMENT.read_text().splitlines()[1:]] if "--keep" in sys.argv else []
    everything = _resolve(kept, "--group", f"{ROOT / 'pyproject.toml'}:dev", *_BUILD_TOOLS)
    hashes = {pin: {_hash(wheel)} if _is_pure(wheel) else set() for pin, wheel in everything.items()}
    compiled = [pin for pin, found in hashes.items() if not found]
    for architecture in ARCHITECTURES:
        for python in PYTHONS:
            needed = [pin for pin in compiled if is_needed(pin, python)]
            for pin, wheel in _wheels("--no-deps", *pip_options(python, architecture), *needed).items():
                hashes[pin].add(_hash(wheel))
    shipped = _resolve(everything).keys()
    building = _resolve(everything, *_BUILD_TOOLS).keys() - shipped
    for lock, pins in ((LOCK, shipped), (BUILDING, building), (DEVELOPMENT, everything.keys())):
        lines = [
            " --hash=sha256:".join([pin + marker(pin), *sorted(hashes[pin])]) for pin in sorted(pins, key=str.lower)
        ]
        lock.write_text("\n".join(["# Written by packaging/lock.py.", *lines]) + "\n")


def _resolve(pins: Iterable[str], *more: str) -> dict[str, Any]:
    """What farmd and `more` need. A package among `pins` gets that version."""
    with tempfile.NamedTemporaryFile("w") as constraints:
        print(*pins, sep="\n", file=constraints, flush=True)
        return _wheels("--constraint", constraints.name, *more, *_PROJECT["dependencies"])


def _wheels(*arguments: str) -> dict[str, Any]:
    """The files that pip would download, by `NAME==VERSION`. It runs on the oldest Python, which needs the most."""
    pip = [sys.executable, "-m", "pip", "--python", f"/usr/bin/python{PYTHONS[0]}"]
    pip += ["install", "--quiet", "--dry-run", "--ignore-installed", "--report", "-"]
    report = json.loads(subprocess.run([*pip, *arguments], stdout=subprocess.PIPE, check=True).stdout)
    downloads = [item for item in report["install"] if "archive_info" in item["download_info"]]
    return {"{name}=={version}".format_map(item["metadata"]): item["download_info"] for item in downloads}


def _hash(wheel: Any) -> str:
    return str(wheel["archive_info"]["hashes"]["sha256"])


def _is_pure(wheel: Any) -> bool:
    return str(wheel["url"]).endswith("-none-any.whl")


if __name__ == "__main__":
    main()
