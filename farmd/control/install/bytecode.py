# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.control.install.bytecode LIBRARIES`: compiles an installation. Its units may not write bytecode."""

from __future__ import annotations

import compileall
import importlib
import marshal
import re
import sys
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import CodeType

from farmd.control.install import method_code

_UNUSED = re.compile("/pygments/lexers/")
"""Nothing here uses Pygments' 300 languages."""


def store_methods(modules: Iterable[str], libraries: Path) -> None:
    """Import `modules`, and write the methods of the dataclasses that this makes below `libraries`. Raises OSError."""
    by_file: dict[str, dict[str, CodeType]] = defaultdict(dict)
    method_code.compile_by(lambda file, source: by_file[file].setdefault(source, method_code.compiled(source)))
    for module in modules:
        with suppress(ImportError):  # This server lacks an optional library.
            importlib.import_module(module)
    for file, methods in by_file.items():
        if file and Path(file).resolve().is_relative_to(libraries.resolve()):
            Path(file + method_code.SUFFIX).write_bytes(marshal.dumps(methods))


def _own_modules() -> list[str]:
    package = Path(__file__).parents[2]
    files = (file.relative_to(package.parent) for file in package.rglob("[!_]*.py"))
    return sorted(".".join(file.with_suffix("").parts) for file in files)


if __name__ == "__main__":
    if not compileall.compile_dir(sys.argv[1], rx=_UNUSED, quiet=1, workers=0):
        sys.exit(1)
    store_methods(_own_modules(), Path(sys.argv[1]))
