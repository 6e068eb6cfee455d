# SPDX-License-Identifier: Apache-2.0
"""Module packages that are uploaded through the API: what one would do in this cluster, and its files."""

from __future__ import annotations

import base64
import binascii
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.api import PACKAGE_NOT_BASE64
from farmd.base.findings.finding import Finding, reworded
from farmd.config.module import store
from farmd.config.module.folder import load_any
from farmd.config.safekit.explain import Explained, explain
from farmd.config.safekit.package import is_package, unpack
from farmd.control.revisions import folder
from farmd.control.revisions.files import StoredFile
from farmd.daemon.changes.requests import PackageBody


@dataclass(frozen=True, slots=True)
class SentPackage:
    """An uploaded module package, written to a temporary file."""

    file: Path
    words: Sequence[Explained]
    macros: Mapping[str, str]
    """The package's own macros."""
    changed: Mapping[str, str]
    """Macros that the caller changed. A form sends all macros, but farmd may choose values for the unchanged ones."""


def examine(body: PackageBody, farm_toml: Path) -> dict[str, Any]:
    """Explain the uploaded module package in `body`, and check it against the cluster's `farm_toml`.

    In the answer, `words` explain its userconfig.xml, `macros` are all that can be set, `text` says what the module
    does, `problem` says why it cannot be added like this (or is None), and `warnings` lists lesser faults. Nothing is
    installed. Raises FarmError if the package cannot be read.
    """
    text, problem = "", None
    warnings: list[Finding] = []
    with _open_package(body) as sent:
        try:
            with store.prepared(farm_toml, sent.file, sent.changed, body.module, warnings.append) as staged:
                text = load_any(staged).summary
        except FarmError as error:
            subject = error.subject.removeprefix(f"{sent.file}/")
            problem = error_data(reworded(error, subject=subject))
    words = [
        {"line": item.line, "word": item.word.strip(), "effect": item.effect, "text": item.says} for item in sent.words
    ]
    answer = {"words": words, "macros": {**sent.macros, **sent.changed}, "text": text, "problem": problem}
    return answer | {"warnings": [warning.as_problem() for warning in warnings]}


def files_of(body: PackageBody, farm_toml: Path) -> Mapping[str, StoredFile]:
    """Return the files of an uploaded package as a revision holds them, by path below `modules/`. Raises FarmError."""
    with (
        _open_package(body) as sent,
        store.prepared(farm_toml, sent.file, sent.changed, body.module) as staged,
    ):
        return dict(folder.modules_in(staged.parent))


@contextmanager
def _open_package(body: PackageBody) -> Iterator[SentPackage]:
    macros = body.macros or {}
    try:
        data = base64.b64decode(body.package, validate=True)
    except binascii.Error as error:
        raise PACKAGE_NOT_BASE64.error() from error
    with tempfile.TemporaryDirectory() as name:
        file, unpacked = Path(name) / f"package{store.PACKAGE_SUFFIX}", Path(name) / "module"
        file.write_bytes(data)
        unpack(file, unpacked)
        words, package_macros = explain(unpacked) if is_package(unpacked) else ([], {})
        changed = {
            str(macro): str(value).strip() for macro, value in macros.items() if value != package_macros.get(macro)
        }
        yield SentPackage(file, words, package_macros, changed)
