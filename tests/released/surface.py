# SPDX-License-Identifier: Apache-2.0
"""The names that farmd offers to programs, one a line.

At a release: `python -m tests.released.surface > tests/released/names/COMMIT.txt`. Never edit such a file afterwards.
In that list, `{}` stands for a part of a route or an event's type that the code fills in.
"""

from __future__ import annotations

import importlib
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import typer
from pydantic import BaseModel

from farmd.cli.command_line import build_app
from farmd.config.app.schema import AppFile
from farmd.config.farm.schema import FarmFile
from farmd.config.mirror.schema import MirrorFile
from farmd.config.module.schema import ModuleFile
from farmd.findings.catalogue import kinds_by_code

PACKAGE = Path(__file__).parents[2] / "farmd"
PUBLIC_MODULES = ("farmd.client", "farmd.base.errors", "farmd.model.errors", "farmd.model.answers", "farmd.lab.lab")
_WITHOUT_EVENTS = {"cli", "config", "console", "doctor", "install", "lab", "metrics", "trace", "web"}
_NO_EVENT = re.compile(r"^(farmd|cgroup|fuse|uvicorn)\.|\.(jsonl?|txt|toml|pem|key|log|sock|deb|rpm|lock|service)$")


def commands(command=None, name="farmctl") -> Iterator[str]:
    """Hidden commands and flags count: they are the aliases."""
    command = command or typer.main.get_command(build_app())
    yield f"command {name}"
    flags = [flag for each in command.params for flag in (*each.opts, *each.secondary_opts) if flag.startswith("-")]
    flags += [flag for flag in ("--no-wait",) if _takes(command, flag)]  # It is no parameter of its own.
    yield from (f"flag {name} {flag}" for flag in (*flags, "-h", "--help"))
    for verb, below in getattr(command, "commands", {}).items():
        yield from commands(below, f"{name} {verb}")


def _takes(command, flag: str) -> bool:
    """The unknown flag behind it ends the parsing, so nothing is carried out."""
    try:
        command.make_context("farmctl", [flag, "--zzzz"])
    except Exception as error:  # Typer exports no name for its usage errors.
        return "--zzzz" in str(error)
    return False


def literals() -> Iterator[str]:
    """Routes, metrics and types of events, as the source spells them."""
    for file in PACKAGE.rglob("*.py"):
        text, package = re.sub(r"\{[\w.]+(:\w+)?\}", "{}", file.read_text()), file.relative_to(PACKAGE).parts[0]
        if package in ("daemon", "web", "compat"):
            yield from ("route " + re.sub(r"\{[^}]*\}", "{}", path) for path in re.findall(r'"(/v1/[^"]*)"', text))
        if package == "metrics":
            yield from (f"metric {name}" for name in re.findall(r'"(farm_\w+)"', text))
        if package not in _WITHOUT_EVENTS:
            found = re.findall(r'"([a-z]+(?:\.[a-z_{}-]+)+)"', text)
            yield from (f"event {name}" for name in found if not _NO_EVENT.search(name))


def settings(shape, prefix: str) -> Iterator[str]:
    """The keys of a file's schema, with those of its tables."""
    if inspect.isclass(shape) and issubclass(shape, BaseModel):
        for name, field in shape.model_fields.items():
            for key in getattr(field.validation_alias, "choices", None) or [field.alias or name]:
                yield f"{prefix}{key}"
                yield from settings(field.annotation, f"{prefix}{key}.")
    for part in get_args(shape):
        yield from settings(part, prefix)


def _parameters(name: str, function) -> Iterator[str]:
    yield f"python {name}"
    for place, each in enumerate(inspect.signature(function).parameters.values()):
        if each.kind is each.POSITIONAL_OR_KEYWORD and each.name not in ("self", "cls"):
            yield f"python {name} {place}:{each.name}"
        if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY) and each.name not in ("self", "cls"):
            yield f"python {name} {each.name}="


def python_names(*, with_imported: bool) -> Iterator[str]:
    for place in PUBLIC_MODULES:
        for name, thing in vars(importlib.import_module(place)).items():
            if name.startswith("_") or not (with_imported or getattr(thing, "__module__", None) == place):
                continue
            if inspect.isfunction(thing):
                yield from _parameters(f"{place}.{name}", thing)
            elif inspect.isclass(thing):
                yield f"python {place}.{name}"
                for method, function in inspect.getmembers(thing, inspect.isfunction):
                    if method == "__init__" or not method.startswith("_"):
                        yield from _parameters(f"{place}.{name}.{method}", function)
                if hasattr(thing, "__required_keys__"):
                    yield from (f"key {name}.{key}" for key in thing.__annotations__)


def names(*, with_imported: bool) -> set[str]:
    """`with_imported`: also the Python names that a public module only imports, as it does for an alias."""
    found = {*commands(), *literals(), *python_names(with_imported=with_imported)}
    found.update(f"finding {code}" for code in kinds_by_code())
    shapes = {"farm.toml": FarmFile, "module.toml": ModuleFile, "farm-app.toml": AppFile, "mirror.toml": MirrorFile}
    for file, shape in shapes.items():
        found.update(settings(shape, f"setting {file} "))
    return found


if __name__ == "__main__":
    print("\n".join(sorted(names(with_imported=False))))
