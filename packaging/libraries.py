# SPDX-License-Identifier: Apache-2.0
"""The locked Python libraries of a package, for all Pythons in one folder."""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

from targets import PYTHONS, is_needed, marker, pip_options

LOCK = Path(__file__).with_name("requirements.lock")


def locked(architecture: str, cache: Path) -> Path:
    """The folder with the libraries. It is made once for each lock, and kept in `cache`."""
    digest = hashlib.sha256(LOCK.read_bytes() + Path(__file__).read_bytes() + repr(PYTHONS).encode()).hexdigest()
    folder = cache / f"libraries-{architecture}-{digest[:12]}"
    if folder.exists():
        return folder
    print(f"build: fetching the locked wheels for {architecture}", file=sys.stderr)
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        wheels, tree = Path(scratch, "wheels"), Path(scratch, "tree")
        pins = LOCK.read_text().splitlines()[1:]
        _download(pins, PYTHONS[0], architecture, wheels)
        first = set(wheels.iterdir())
        bound = {_name(wheel.name) for wheel in first if not re.search("-(none|abi3)-", wheel.name)}
        for python in PYTHONS[1:]:
            _download(
                [pin for pin in pins if _name(pin.split("==")[0].replace("-", "_").replace(".", "_")) in bound],
                python,
                architecture,
                wheels,
            )
        for wheel in [*sorted(set(wheels.iterdir()) - first), *first]:
            unpack(wheel, tree)
        strip(tree)
        keep(tree, folder)
    return folder


def keep(tree: Path, folder: Path) -> None:
    """Put `tree` into the cache, unless another build has been faster."""
    try:
        tree.rename(folder)
    except OSError:
        if not folder.exists():
            raise


def unpack(wheel: Path, folder: Path) -> None:
    """Unpack a wheel's libraries, without its programs."""
    with zipfile.ZipFile(wheel) as archive:
        for member in archive.infolist():
            if member.is_dir() or member.filename.split("/")[0].endswith(".data"):
                continue
            file, data = folder / member.filename, archive.read(member)
            if file.suffix == ".py":  # Modules are no programs.
                data = re.sub(rb"\A#!.*", b"", data)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(data)
            file.chmod(0o755 if data.startswith(b"#!") else 0o644)


def strip(folder: Path) -> None:
    """Take symbols and debug information out of the compiled files. LLVM's strip knows every architecture."""
    subprocess.run(["llvm-strip", "--strip-unneeded", *folder.rglob("*.so")], check=True)


def _name(wheel: str) -> str:
    return wheel.split("-")[0].lower()


def _download(pins: list[str], python: str, architecture: str, folder: Path) -> None:
    pip = [sys.executable, "-m", "pip", "download", "-qq", "--no-deps", "--require-hashes", "--dest", str(folder)]
    with tempfile.NamedTemporaryFile("w") as lock:
        # Without the markers: pip would judge them by its own Python.
        needed = (pin.replace(marker(pin), "") for pin in pins if is_needed(pin, python))
        print(*needed, sep="\n", file=lock, flush=True)
        subprocess.run([*pip, *pip_options(python, architecture), "-r", lock.name], check=True)
