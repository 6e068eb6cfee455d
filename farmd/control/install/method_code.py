# SPDX-License-Identifier: Apache-2.0
"""Keeps the methods of dataclasses as bytecode. That saves each process about a fifth of its imports' time.

`dataclasses` writes each method as source text, and gives that to `exec`. In farmd's own environment on a server,
`farmd.pth` puts a look-up before that. The text is the key, so no entry can be outdated, and a missing one is compiled.
"""

import dataclasses
import marshal
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import CodeType
from typing import Any

SUFFIX = ".methods"
"""A module's file with this code is named like its bytecode, and then this."""


def use_stored_methods() -> None:
    """Have the dataclasses of this process take their methods from the files that `bytecode` has written."""
    compile_by(lambda bytecode_file, source: _stored(bytecode_file).get(source) or compiled(source))


def compile_by(code_of: Callable[[str, str], CodeType]) -> None:
    """Have `dataclasses` ask `code_of`. That gets the bytecode file of the class's module, or "", and the source."""

    def run(source: str, module_names: dict[str, Any], own_names: dict[str, Any]) -> None:
        bytecode_file = getattr(module_names.get("__spec__"), "cached", None) or ""
        exec(code_of(bytecode_file, source), module_names, own_names)

    vars(dataclasses)["exec"] = run


def compiled(source: str) -> CodeType:
    """Return the code that `exec` would make of `source`."""
    return compile(source, "<string>", "exec", dont_inherit=True)


@lru_cache(maxsize=1)
def _stored(bytecode_file: str) -> dict[str, CodeType]:
    if bytecode_file:
        with suppress(OSError, EOFError, ValueError), open(bytecode_file + SUFFIX, "rb") as file:
            return dict(marshal.loads(file.read()))
    return {}
