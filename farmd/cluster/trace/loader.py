# SPDX-License-Identifier: Apache-2.0
"""Finds the distribution's bcc, and kernel headers for it to compile against.

`import bcc` is not enough: a venv does not see the distribution's modules, and an unrelated package on the Python
package index has the same name. bcc needs headers only for its own prologue and the UAPI types (all our offsets come
from BTF), so those of another kernel version do when the running kernel has none.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import platform
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from farmd.base.findings.catalogue.tools import BCC_BROKEN, BCC_IS_ANOTHER, BCC_MISSING, KERNEL_HEADERS_MISSING
from farmd.base.packages import install_advice

DISTRIBUTION = Path("/usr/lib/python3/dist-packages")
MODULES = Path("/lib/modules")
SOURCES = Path("/usr/src")
KHEADERS = Path("/sys/kernel/kheaders.tar.xz")
_SOURCE_VARIABLE = "BCC_KERNEL_SOURCE"


def load_bcc(places: Sequence[Path] = ()) -> Any:
    """Import and return the distribution's `bcc` module. Raises FarmError, naming the package, if it is missing.

    `places` are the folders to try first; by default, those in which distributions install it.
    """
    module = sys.modules.get("bcc") or _import_bcc(places or _system_places())
    if module is None:
        raise BCC_MISSING.error(advice=install_advice("bcc"))
    if not hasattr(module, "BPF"):
        raise BCC_IS_ANOTHER.error(path=module.__file__, advice=install_advice("bcc"))
    return module


def _system_places() -> list[Path]:
    """Return the folders in which a distribution may have installed bcc's Python module.

    Debian has one folder for all versions of Python. The RHEL family has bcc in that of its first Python.
    """
    return [DISTRIBUTION, *sorted(Path("/usr/lib").glob("python3.*/site-packages"))]


def _import_bcc(places: Sequence[Path]) -> Any:
    """Import bcc from the first of `places` that has it, or else by the normal search. Return None if both fail."""
    for place in places:
        if not (place / "bcc" / "__init__.py").is_file():
            continue
        path = place / "bcc" / "__init__.py"
        spec = importlib.util.spec_from_file_location("bcc", path, submodule_search_locations=[str(path.parent)])
        assert spec is not None  # for a file that exists and ends in .py there always is one
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules["bcc"] = module  # its parts import one another by this name
        try:
            spec.loader.exec_module(module)
        except (ImportError, OSError) as error:
            del sys.modules["bcc"]
            raise BCC_BROKEN.error(path=path, cause=error, advice=install_advice("bcc", again=True)) from error
        return module
    try:
        return importlib.import_module("bcc")
    except ImportError:
        return None


@contextmanager
def kernel_headers(
    release: str = "", *, modules: Path = MODULES, sources: Path = SOURCES, kheaders: Path = KHEADERS
) -> Iterator[str]:
    """Make bcc find kernel headers inside the block, and yield a description of the headers that it will use.

    BCC_KERNEL_SOURCE comes first. Next come those of the kernel `release` (default: the running one) in `modules` or
    `kheaders`. Else Debian's newest pair of header packages in `sources` is merged into a temporary tree of links.
    Raises FarmError, with the package to install, if there are none.
    """
    release = release or platform.release()
    if os.environ.get(_SOURCE_VARIABLE):
        yield f"those in {os.environ[_SOURCE_VARIABLE]}"
        return
    if (modules / release / "build" / "include").is_dir() or kheaders.exists():
        yield f"those of {release}"
        return
    pair = _newest_pair(sources)
    if pair is None:
        raise KERNEL_HEADERS_MISSING.error(release=release, advice=install_advice("kernel headers"))
    with TemporaryDirectory(prefix="farmd-headers-") as tree:
        merge(Path(tree), pair)
        os.environ[_SOURCE_VARIABLE] = tree
        try:
            yield f"those of {pair[1].name.removeprefix('linux-headers-')} (none for {release} are installed)"
        finally:
            del os.environ[_SOURCE_VARIABLE]


def _newest_pair(sources: Path) -> tuple[Path, Path] | None:
    """Return the common and flavour folders of the newest Debian kernel headers in `sources`, or None."""
    for common in sorted(sources.glob("linux-headers-*-common"), key=_version, reverse=True):
        for flavour in sorted(sources.glob(common.name.removesuffix("common") + "*")):
            if flavour != common and (flavour / "include" / "generated").is_dir():
                return common, flavour
    return None


def _version(path: Path) -> list[int]:
    """Return the numbers in the name of a kernel header folder, for sorting by version."""
    return [int(part) for part in path.name.replace("-", ".").split(".") if part.isdigit()]


def merge(target: Path, trees: Sequence[Path]) -> None:
    """Fill `target` with symbolic links to the union of `trees`. If several have a file, the last tree wins."""
    names: dict[str, list[Path]] = {}
    for tree in trees:
        for entry in tree.iterdir():
            names.setdefault(entry.name, []).append(entry)
    for name, entries in names.items():
        if len(entries) > 1 and all(entry.is_dir() for entry in entries):
            (target / name).mkdir()
            merge(target / name, entries)
        else:
            (target / name).symlink_to(entries[-1])
