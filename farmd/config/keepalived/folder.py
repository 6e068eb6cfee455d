# SPDX-License-Identifier: Apache-2.0
"""The folder that an import writes: a folder for each module, and what the take-over must know besides."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from farmd.base.errors import ConfigError, writing
from farmd.base.files.durable import replace_file
from farmd.base.files.user_tree import pinned_folder
from farmd.base.findings.catalogue.keepalived import NOT_AN_IMPORT, OUTPUT_EXISTS
from farmd.base.net.codec import from_json
from farmd.config.keepalived.modules import Imported
from farmd.config.keepalived.statements import LineFate
from farmd.config.module.reader import MODULE_FILE, parse_module
from farmd.config.module.writer import render_module
from farmd.config.text_file import read_bytes

_FILE = "import.json"


@dataclass(frozen=True, slots=True)
class ImportRecord:
    """The summary that an import stores in import.json, for the take-over."""

    modules: list[str]
    nodes: list[str]
    """The nodes whose files were imported."""
    lost: list[str]
    """The places of the lines that were not carried over."""
    networks: list[str]
    """The networks of the floating VIPs."""


def write_import(folder: Path, imported: Imported, nodes: Sequence[str], *, overwrite: bool) -> None:
    """Write the imported modules into `folder`, with an import.json that also names the imported `nodes`.

    Only the owner may read the files, because commands may hold passwords. Raises FarmError, also if a module's file
    exists with other content and `overwrite` is false.
    """
    texts = {folder / module.name / MODULE_FILE: render_module(module) for module in imported.modules}
    record = ImportRecord(
        modules=[module.name for module in imported.modules],
        nodes=list(nodes),
        lost=[f"{note.file}:{note.line}" for note in imported.notes if note.fate is LineFate.LOST],
        networks=sorted({str(address.network) for address in imported.addresses if address.network.num_addresses > 1}),
    )
    with writing(folder, "Name another folder with --output"):
        for path, text in texts.items():
            parse_module(text, path)
            if not overwrite and path.exists() and read_bytes(path) != text.encode():
                raise OUTPUT_EXISTS.error(path=path)
        for path, text in {**texts, folder / _FILE: json.dumps(asdict(record), indent=2) + "\n"}.items():
            with pinned_folder(path.parent, make=True, mode=0o700) as parent:
                replace_file(parent / path.name, text.encode())


def read_import(folder: Path) -> ImportRecord:
    """Read the record that `write_import` has stored in `folder`. Raise BadRequest if it is missing or damaged."""
    try:
        return from_json(ImportRecord, json.loads(read_bytes(folder / _FILE)), is_strict=True)
    except (ConfigError, ValueError, TypeError, KeyError):
        raise NOT_AN_IMPORT.error(folder=folder, file=_FILE) from None
