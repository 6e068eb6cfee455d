# SPDX-License-Identifier: Apache-2.0
"""The packages of a release. That for the other architecture is run under qemu-user, as far as imports go."""

from __future__ import annotations

import platform
import shutil
import subprocess
from pathlib import Path

from farmd.control.install import layout, package

ROOT = Path(__file__).parents[2]
IMPORTS = """
import platform, farmd.cluster.filter._libbpf, farmd._checksum, farmd._mirrorfs
import farmd.daemon.main, cryptography.x509, jinja2
print(platform.machine())
"""


def test_one_build_gives_four_packages_and_the_foreign_one_imports(tmp_path: Path) -> None:
    built = subprocess.check_output([ROOT / "packaging/build", "--all"], text=True).splitlines()
    files = [ROOT / name for name in built if not name.endswith(".whl")]
    found = {(one.kind, one.architecture): file for file in files for one in [package.read(file.read_bytes(), "it")]}
    assert set(found) == {(kind, one) for kind in ("deb", "rpm") for one in layout.ARCHITECTURES}

    (other,) = set(layout.ARCHITECTURES) - {platform.machine()}
    subprocess.run(["dpkg-deb", "--extract", found[layout.Kind.DEB, other], tmp_path], check=True)
    (sysroot,) = (ROOT / ".build/packages").glob(f"sysroot-*-{other}")
    qemu = shutil.which(f"qemu-{other}-static") or f"qemu-{other}"
    python = [qemu, "-L", sysroot, sysroot / "usr/bin/python3", "-S", "-P", "-c", IMPORTS]
    libraries = {"PYTHONPATH": str(layout.below(tmp_path, layout.LIBRARIES))}

    assert subprocess.check_output(python, env=libraries, text=True) == f"{other}\n"
