# SPDX-License-Identifier: Apache-2.0
"""The sources from which a module can be added (a folder, its file, or a zip), and the copy that
farmd makes of them.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from farmd.base.errors import ConfigError, reason
from farmd.base.files.user_tree import open_file, read_tree
from farmd.base.findings.catalogue import files as file_findings
from farmd.base.phrases import some_of
from farmd.config.module.folder import plain_file
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.review import Warn
from farmd.config.module.scripts import convert_scripts
from farmd.config.safekit.encoding import known_text
from farmd.config.safekit.package import MACROS, USERCONFIG, in_utf8, is_package, read_macros, unpack, write_macros
from farmd.config.text_file import read_bytes

PACKAGE_SUFFIX = ".safe"
"""The suffix of SafeKit's packages, and of the zips that `farmctl module package` writes."""
_OWN_FILES = {".toml": MODULE_FILE, ".xml": USERCONFIG}
_BESIDE = ("bin", "conf", MACROS, MODULE_FILE)
"""The entries that are copied along with a module's file. Not the whole folder: it may be a person's home, and all
nodes get the copy.
"""
_MOST_READ_BYTES = 32 << 20
"""`review` has the real limit. This one stops a folder that was named by mistake from filling the memory."""


def is_source(path: Path) -> bool:
    """Return whether the argument `path` means a module's files rather than a template.

    `nginx` means the template even if a folder of that name exists, unless the folder holds a module.
    """
    has_module = is_package(path) or (path / MODULE_FILE).is_file()
    return has_module or bool(path.suffix) or len(path.parts) > 1 or _is_zip(path)


def name_of(source: Path) -> str:
    """Return the default name of the module in `source`: that of its folder, or of its file without the suffix."""
    path = _folder_of(source) or source.absolute()
    return path.name.removesuffix(PACKAGE_SUFFIX) if path.is_dir() else path.stem


def original_path(source: Path, inside: str) -> Path:
    """Return the user's own path for the file `inside`, a relative path in farmd's copy of `source`."""
    if inside == _OWN_FILES.get(source.suffix.lower()) and source.is_file():
        return source
    return (_folder_of(source) or source) / inside


def stage(source: Path, target: Path, macros: Mapping[str, str], warn: Warn = lambda _: None) -> None:
    """Copy or unpack the module in `source` into the new folder `target`, in the form that Linux and every release
    read.

    `macros` are stored as the settings of a SafeKit package; any other module refuses them. `warn` gets a finding for
    each file that is converted or left out. Raises ConfigError, BadRequest, and OSError if `target` cannot be written.
    """
    if source.is_dir():
        copy_folder(source, target)
    elif source.suffix.lower() in _OWN_FILES and not _is_zip(source):
        _copy_file(source, target, warn)
    elif source.suffix.lower() in (PACKAGE_SUFFIX, ".zip") or _is_zip(source):
        unpack(source, target)
    else:
        raise file_findings.NO_MODULE.error(path=source, is_missing=not os.path.lexists(source))
    for finding in convert_scripts(target):
        warn(finding)
    _normalize_config_file(target, warn)
    if not macros:
        return
    if not is_package(target):
        raise file_findings.NO_MACROS.error()
    write_macros(target, read_macros(target) | dict(macros))


def copy_folder(folder: Path, target: Path, without: Sequence[str] = ()) -> None:
    """Copy a module's folder to the new folder `target`, except its entries `without`. Links become what they lead to.

    Raises ConfigError, and OSError if `target` cannot be written.
    """
    try:
        entries = read_tree(folder, _MOST_READ_BYTES, without)
    except OSError as error:
        cause = f"it cannot be copied: {reason(error)}"
        raise ConfigError.of_file(Path(error.filename), cause, "Correct or remove it.") from None
    for name, mode, data in entries:
        if data is None:
            (target / name).mkdir(parents=True)
        else:
            (target / name).write_bytes(data)
        # The source may be read-only, or writable for all.
        (target / name).chmod(mode & 0o755 | (0o700 if data is None else 0o600))


def _folder_of(source: Path) -> Path | None:
    """Return the module's folder if `source` is its module.toml or userconfig.xml; else None."""
    if source.name not in (MODULE_FILE, Path(USERCONFIG).name):
        return None
    path = source.absolute()
    return path.parents[1] if path.match(USERCONFIG) else path.parent


def _is_zip(path: Path) -> bool:
    """Return whether `path` is a readable file that begins like a zip archive."""
    try:
        with open_file(path) as file:
            return file.read(4) == b"PK\x03\x04"
    except OSError:
        return False


def _copy_file(source: Path, target: Path, warn: Warn) -> None:
    """Copy the module's file `source` into `target` under its standard name.

    If it has that name already, the module's other files beside it come along, and `warn` names those left out.
    """
    data, destination = (
        read_bytes(source, "Name a module's folder, or a package."),
        target / _OWN_FILES[source.suffix.lower()],
    )
    if folder := _folder_of(source):
        wanted = {*_BESIDE} - {"conf" if destination.name == MODULE_FILE else MODULE_FILE}
        others = sorted(entry.name for entry in folder.iterdir() if entry.name not in {*wanted, source.name})
        copy_folder(folder, target, without=others)
        if others:
            warn(file_findings.LEFT_OUT(file=source.name, names=some_of(others)))
    destination.parent.mkdir(parents=True, exist_ok=True)
    destination.write_bytes(data)


def _normalize_config_file(target: Path, warn: Warn) -> None:
    """Rewrite the module.toml or userconfig.xml in `target` in the encoding and spellings that every release reads.

    `warn` gets a finding if the encoding had to be guessed.
    """
    name = USERCONFIG if is_package(target) else MODULE_FILE
    if not (path := target / name).is_file():
        return  # The reader reports the missing file.
    data = read_bytes(path)
    if name == USERCONFIG and data and not known_text(data):
        warn(file_findings.ENCODING_GUESSED(file=name))
    if (plain := in_utf8(data) if name == USERCONFIG else plain_file(name, data)) != data:
        path.write_bytes(plain)
