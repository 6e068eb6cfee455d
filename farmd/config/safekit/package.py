# SPDX-License-Identifier: Apache-2.0
"""SafeKit's packages: a zip with `conf/userconfig.xml` and `bin/`, unpacked into a module's folder without a change.

What `--set` says stands beside the files, in `macros.json`.
"""

from __future__ import annotations

import codecs
import json
import re
import stat
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from farmd.base.errors import BadRequest, ConfigError, reason
from farmd.config.module.reader import MODULE_FILE
from farmd.config.safekit.reader import SafeModule, parse_userconfig
from farmd.config.text_file import decode_anyhow, read_bytes

USERCONFIG = "conf/userconfig.xml"
MACROS = "macros.json"
_MOST_FILES = 500
_MOST_BYTES = 32 << 20
"""Of all files together, unpacked. Published packages have 100 kB."""


def is_package(folder: Path) -> bool:
    """Whether a module's folder has SafeKit's files."""
    return (folder / USERCONFIG).is_file()


def load_package(folder: Path) -> SafeModule:
    """The module in `folder`. Raises ConfigError."""
    path = folder / USERCONFIG
    return parse_userconfig(read_userconfig(folder), path, folder, read_macros(folder))


def read_userconfig(folder: Path) -> str:
    """The text of a package's userconfig.xml. Raises ConfigError."""
    return decode_anyhow(read_bytes(folder / USERCONFIG, "Add the package again."))


def in_utf8(data: bytes) -> bytes:
    """A userconfig.xml in UTF-8, with a declaration that says so. One that is UTF-8 stays as it is."""
    text = decode_anyhow(data)
    if text.encode() == data.removeprefix(codecs.BOM_UTF8):
        return data
    return re.sub(r"""\A(<\?xml[^>]*\sencoding\s*=\s*["'])[\w.-]+""", r"\1UTF-8", text).encode()


def read_macros(folder: Path) -> dict[str, str]:
    """What the administrator set. Raises ConfigError."""
    path = folder / MACROS
    try:
        macros = dict(json.loads(decode_anyhow(read_bytes(path)))) if path.exists() else {}
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError.of_file(path, f"it cannot be read: {reason(error)}", "Add the package again.") from error
    return {str(name): str(value) for name, value in macros.items()}


def write_macros(folder: Path, macros: Mapping[str, str]) -> None:
    """Keep what the administrator set. Raises OSError."""
    (folder / MACROS).write_text(json.dumps(dict(macros), indent=2) + "\n")


def unpack(package: Path, target: Path) -> None:
    """Unpack a `.safe` file, or a module of ours that was packed, into the new folder `target`.

    Raises ConfigError for a file that is neither; nothing outside of `target` is written, whatever it says.
    """
    try:
        with zipfile.ZipFile(package) as archive:
            entries = [entry for entry in archive.infolist() if not entry.is_dir()]
            _check_entries(package, entries)
            left = _MOST_BYTES
            for entry in entries:
                path = target / _inside(package, entry.filename)
                path.parent.mkdir(parents=True, exist_ok=True)
                with archive.open(entry) as source:
                    data = source.read(left + 1)  # What the entry says of its size may be a lie.
                left -= len(data)
                if left < 0:
                    raise _refused(package, f"it has more than {_MOST_BYTES >> 20} MiB unpacked")
                path.write_bytes(data)
                path.chmod(0o755 if path.parent == target / "bin" else 0o644)
    except (zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, RuntimeError, ValueError) as error:
        raise _refused(package, f"it is not a zip file: {error}") from None
    except FileNotFoundError:
        raise ConfigError.of_file(package, "there is no such file", "Name a .safe package, or a folder.") from None
    except OSError as error:  # Such as a name that is a file and a folder at once.
        raise _refused(package, f"it cannot be unpacked: {reason(error)}") from None
    if not is_package(target) and not (target / MODULE_FILE).is_file():
        raise _refused(package, f"it has neither {USERCONFIG} nor {MODULE_FILE}")


def pack(folder: Path, package: Path) -> None:
    """Write the module in `folder` into one file, which `unpack` reads. Raises OSError."""
    with zipfile.ZipFile(package, "x", zipfile.ZIP_DEFLATED) as archive:
        for path in sorted(one for one in folder.rglob("*") if one.is_file()):
            archive.write(path, path.relative_to(folder))


def parse_settings(settings: list[str]) -> dict[str, str]:
    """`NAME=VALUE` as given on a command line. Raises BadRequest."""
    values = {}
    for one in settings:
        name, equal, value = one.partition("=")
        if not name or not equal:
            raise BadRequest("--set", f'"{one}" is not a macro with a value', "Write --set NAME=VALUE")
        values[name] = value
    return values


def _check_entries(package: Path, entries: list[zipfile.ZipInfo]) -> None:
    if len(entries) > _MOST_FILES:
        raise _refused(package, f"it has {len(entries)} files, more than {_MOST_FILES}")
    for entry in entries:
        if stat.S_ISLNK(entry.external_attr >> 16):
            raise _refused(package, f'"{entry.filename[:80]}" is a link')
        if entry.flag_bits & 1:
            raise _refused(package, "it is encrypted")


def _inside(package: Path, name: str) -> PurePosixPath:
    path = PurePosixPath(name.replace("\\", "/"))
    if path.is_absolute() or ".." in path.parts or ":" in name or not path.parts or "\0" in name:
        raise _refused(package, f'"{name[:80]}" would be written outside of the module')
    return path


def _refused(package: Path, cause: str) -> ConfigError:
    return ConfigError.of_file(package, cause, "Get the package again from where it came from.")
