# SPDX-License-Identifier: Apache-2.0
"""SafeKit's packages: a zip with `conf/userconfig.xml` and `bin/`, unpacked into a module's folder.

What `--set` says stands beside the files, in `macros.json`.
"""

from __future__ import annotations

import codecs
import io
import json
import lzma
import re
import stat
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from farmd.base.errors import ConfigError, reason
from farmd.base.files.user_tree import create_file
from farmd.base.findings.catalogue.files import NOT_A_MACRO
from farmd.base.phrases import some_of
from farmd.config.module.reader import MODULE_FILE
from farmd.config.safekit.encoding import userconfig_text
from farmd.config.safekit.reader import SafeModule, parse_userconfig
from farmd.config.text_file import decode_anyhow, read_bytes

USERCONFIG = "conf/userconfig.xml"
MACROS = "macros.json"
_MOST_FILES = 500
_MOST_BYTES = 32 << 20
"""Of all files together, unpacked. Published packages have 100 kB."""
_METHODS = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED, zipfile.ZIP_LZMA)
"""Not bzip2: zipfile unpacks gigabytes of it before anybody can count them."""
_LITTER = re.compile(r"__MACOSX|\.DS_Store|\._.*|Thumbs\.db|desktop\.ini")
_DAMAGE = (
    zipfile.BadZipFile,
    zlib.error,
    lzma.LZMAError,
    EOFError,
    RuntimeError,
    ValueError,
    OverflowError,
    MemoryError,
)


def is_package(folder: Path) -> bool:
    """Return whether the module in `folder` is a SafeKit package, which has conf/userconfig.xml."""
    return (folder / USERCONFIG).is_file()


def load_package(folder: Path) -> SafeModule:
    """Load the unpacked SafeKit package in `folder`, with the macros that were set for it. Raises ConfigError."""
    path = folder / USERCONFIG
    return parse_userconfig(read_userconfig(folder), path, folder, read_macros(folder))


def read_userconfig(folder: Path) -> str:
    """Return the text of the userconfig.xml of the package in `folder`. Raises ConfigError."""
    return userconfig_text(read_bytes(folder / USERCONFIG, "Add the package again."))


def in_utf8(data: bytes) -> bytes:
    """Convert the userconfig.xml `data` to UTF-8, and adjust its XML declaration. UTF-8 is returned unchanged."""
    text = userconfig_text(data)
    if text.encode() == data.removeprefix(codecs.BOM_UTF8):
        return data
    return re.sub(r"""\A(<\?xml[^>]*\sencoding\s*=\s*["'])[\w.-]+""", r"\1UTF-8", text).encode()


def read_macros(folder: Path) -> dict[str, str]:
    """Return the macros that `--set` gave the package in `folder`; empty if there are none. Raises ConfigError."""
    path = folder / MACROS
    try:
        macros = dict(json.loads(decode_anyhow(read_bytes(path)))) if path.exists() else {}
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError.of_file(path, f"it cannot be read: {reason(error)}", "Add the package again.") from error
    return {str(name): str(value) for name, value in macros.items()}


def write_macros(folder: Path, macros: Mapping[str, str]) -> None:
    """Store the `macros` from `--set` in macros.json of the package in `folder`. Raises OSError."""
    (folder / MACROS).write_text(json.dumps(dict(macros), indent=2) + "\n")


def unpack(package: Path, target: Path) -> None:
    """Unpack a `.safe` file, or any other zip with a module in it, into the new folder `target`.

    Raises ConfigError for a file that is neither; nothing outside of `target` is written, whatever it says.
    """
    content = read_bytes(package, "Name a .safe package, or a folder.", _MOST_BYTES)
    if content.count(b"PK\x01\x02") > 20 * _MOST_FILES:  # zipfile would first read all these entries.
        raise _package_error(package, f"it has more than {_MOST_FILES} files")
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            left = _MOST_BYTES
            for name, entry in _module_files(package, archive).items():
                path = target / name
                path.parent.mkdir(parents=True, exist_ok=True)
                with archive.open(entry) as source, path.open("wb") as file:
                    while chunk := source.read(4096):  # What the entry says of its size may be a lie.
                        if (left := left - file.write(chunk)) < 0:
                            raise _package_error(package, f"it has more than {_MOST_BYTES >> 20} MiB unpacked")
                path.chmod(0o755 if path.parent == target / "bin" else 0o644)
    except _DAMAGE as error:
        step = f"Name a zip such as a .safe package, a module's folder, or its {MODULE_FILE}."
        raise ConfigError.of_file(package, f"it is not a zip file: {error}", step) from None
    except OSError as error:  # Such as a name that is a file and a folder at once.
        raise _package_error(package, f"it cannot be unpacked: {reason(error)}") from None


def _module_files(package: Path, archive: zipfile.ZipFile) -> dict[PurePosixPath, zipfile.ZipInfo]:
    """Return the zip's entries by their paths within the module, without enclosing folders and desktop litter.

    Raises ConfigError unless `archive` holds exactly one module.
    """
    entries = [entry for entry in archive.infolist() if not entry.filename.endswith(("/", "\\"))]
    named = {_safe_entry_path(package, entry.filename): entry for entry in entries}
    files = {path: entry for path, entry in named.items() if not any(map(_LITTER.fullmatch, path.parts))}
    _check_entries(package, list(files.values()))
    tops = {path.parents[own.count("/")] for path in files for own in (USERCONFIG, MODULE_FILE) if path.match(own)}
    if not tops:
        raise _package_error(
            package, f"it has neither {USERCONFIG} nor {MODULE_FILE}", "Name a zip of a module's folder."
        )
    top = min(tops, key=lambda path: len(path.parts))
    if not all(other_top.is_relative_to(top) for other_top in tops):
        raise _package_error(
            package, f"it has several modules: {some_of(sorted(map(str, tops)))}", "Pack each by itself."
        )
    return {path.relative_to(top): entry for path, entry in files.items() if path.is_relative_to(top)}


def pack(folder: Path, package: Path) -> None:
    """Write the module in `folder` into the new private file `package`, which `unpack` reads. Raises OSError."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for path in sorted(entry for entry in folder.rglob("*") if entry.is_file()):
            archive.write(path, path.relative_to(folder))
    create_file(package, content.getvalue())


def parse_settings(settings: list[str]) -> dict[str, str]:
    """Parse the `NAME=VALUE` options of `--set` into a dict. Raises BadRequest."""
    values = {}
    for setting in settings:
        name, equal, value = setting.partition("=")
        if not name or not equal:
            raise NOT_A_MACRO.error(name=setting)
        values[name.strip()] = value
    return values


def _check_entries(package: Path, entries: list[zipfile.ZipInfo]) -> None:
    """Raise ConfigError if the zip `package` has too many `entries`, or one that must not be unpacked.

    That is a link, an encrypted file, or one in an unsupported compression.
    """
    if len(entries) > _MOST_FILES:
        raise _package_error(package, f"it has {len(entries)} files, more than {_MOST_FILES}")
    for entry in entries:
        if stat.S_ISLNK(entry.external_attr >> 16):
            raise _package_error(package, f'"{entry.filename[:80]}" is a link')
        if entry.flag_bits & 1:
            raise _package_error(package, "it is encrypted")
        if entry.compress_type not in _METHODS:
            cause = f"it is compressed by method {entry.compress_type}, which farmd does not unpack"
            raise _package_error(package, cause, "Unpack it with `unzip`, and name the folder.")


def _safe_entry_path(package: Path, name: str) -> PurePosixPath:
    """Return the zip entry's `name` as a relative path. Raise ConfigError if it could lead outside of the module."""
    path = PurePosixPath(name.replace("\\", "/"))
    if path.is_absolute() or ".." in path.parts or ":" in name or not path.parts or "\0" in name:
        raise _package_error(package, f'"{name[:80]}" would be written outside of the module')
    return path


def _package_error(
    package: Path, cause: str, step: str = "Get the package again from where it came from."
) -> ConfigError:
    return ConfigError.of_file(package, cause, step)
