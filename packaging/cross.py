# SPDX-License-Identifier: Apache-2.0
"""Compiles farmd's C for another architecture: clang and lld, against the libraries of the oldest Debian."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from libraries import keep
from targets import ARCHITECTURES, OLDEST_DEBIAN, PYTHONS

from farmd.lab.plan import SUITES
from farmd.lab.serverdisk import sources_for

ROOT = Path(__file__).parents[1]
_PACKAGES = "python3,libpython3-dev,libbpf-dev,libssl-dev,libxxhash-dev,libgcc-12-dev,libc6-dev"
"""With the interpreter, so that qemu-user can run the result."""
_SOURCES = Path("/etc/apt/sources.list.d/debian.sources")


def compile_into(libraries: Path, architecture: str, cache: Path) -> None:
    """Replace farmd's compiled modules in `libraries`."""
    system = sysroot(architecture, cache)
    print(f"build: compiling for {architecture}", file=sys.stderr)
    with tempfile.TemporaryDirectory() as scratch:
        clone = Path(scratch)
        for folder in ("cext", "ebpf"):
            shutil.copytree(ROOT / folder, clone / folder)
        (clone / "farmd/cluster/filter").mkdir(parents=True)
        compiler = f"clang --target={architecture}-linux-gnu --sysroot={system} -fuse-ld=lld"
        compiler += f" -I{system}/usr/include/python{PYTHONS[0]}"
        subprocess.run(
            [sys.executable, clone / "cext/build.py"],
            env=os.environ | {"CC": compiler},
            check=True,
            stdout=subprocess.DEVNULL,
        )
        for module in clone.glob("farmd/**/*.so"):
            shutil.copyfile(module, libraries / module.relative_to(clone))


def sysroot(architecture: str, cache: Path) -> Path:
    """Headers and libraries of that architecture. They are fetched once, and kept in `cache`."""
    folder = cache / f"sysroot-debian{OLDEST_DEBIAN}-{architecture}"
    if folder.exists():
        return folder
    print(f"build: fetching Debian's libraries for {architecture}", file=sys.stderr)
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        tree = Path(scratch, "root")
        command = ["mmdebstrap", "--quiet", "--variant=extract", "--skip=check/qemu", f"--include={_PACKAGES}"]
        command += [f"--architectures={ARCHITECTURES[architecture]}", SUITES[OLDEST_DEBIAN], str(tree)]
        if _SOURCES.exists():  # This machine's mirror.
            sources = Path(scratch, "debian.sources")
            sources.write_text(sources_for(OLDEST_DEBIAN, _SOURCES.read_text()))
            command.append(str(sources))
        subprocess.run(command, check=True)
        for link in [path for path in tree.rglob("*") if path.is_symlink() and path.readlink().is_absolute()]:
            inside = os.path.relpath(f"{tree}{link.readlink()}", link.parent)  # Else it leads to this machine's file.
            link.unlink()
            link.symlink_to(inside)
        keep(tree, folder)
    return folder
