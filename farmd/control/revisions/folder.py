# SPDX-License-Identifier: Apache-2.0
"""Reads the cluster's files beside farm.toml, checks new ones in a staging folder, and puts them in place."""

from __future__ import annotations

import itertools
import math
import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import ConfigError, FarmError, Refused, reason, writing
from farmd.base.files.durable import replace_file, sync_folder, sync_tree
from farmd.base.findings.catalogue.revisions import (
    CLUSTER_FILE_MISSING,
    CLUSTER_FILE_UNREADABLE,
    MODULES_TOO_LARGE,
)
from farmd.base.places import DEFAULT_STATE_DIR
from farmd.config.edit import Set, edit
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.config.module.folder import MODULES, MOST_BYTES, plain_file
from farmd.config.module.review import review
from farmd.config.module.store import archive_module, named_as
from farmd.config.text_file import decode_anyhow
from farmd.config.toml_text import read_text, tables
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import AUTHORITY, FARM_KEY, KEYS, ClusterFiles, StoredFile, shared, with_own

EDITED = "farm.toml.edited"
"""Where an administrator's unapplied edit of farm.toml is saved when farmd has to overwrite it."""
EDITED_KEY = "farm.key.edited"
"""The same for farm.key."""
EDITED_MODULES = f"{MODULES}.edited"
"""The same for modules: a folder with their edited files."""
_STATE_DIR = re.compile(r"""(?m)^\s*state_dir\s*=\s*["'](.+?)["']""")


def read(config: FarmConfig, if_lost: ClusterFiles | None = None) -> ClusterFiles:
    """Read the cluster files of `config` from disk. Raises FarmError if they cannot be read.

    If farm.key is missing, it is taken from `if_lost`.
    """
    folder = config.path.absolute().parent / MODULES
    try:
        key = if_lost.keys[FARM_KEY] if if_lost and not config.key_file.exists() else _text_of(config.key_file)
        keys = {FARM_KEY: key}
        for name in KEYS[1:]:
            with suppress(FileNotFoundError):
                keys[name] = _text_of(config.path.with_name(name))
        return ClusterFiles(shared(read_text(config.path)), keys, dict(modules_in(folder)))
    except OSError as error:
        kind = CLUSTER_FILE_MISSING if isinstance(error, FileNotFoundError) else CLUSTER_FILE_UNREADABLE
        raise kind.error(path=error.filename or folder.parent, cause=reason(error)) from error


def text_here(farm_toml: Path) -> str:
    """Return the text of this node's `farm_toml`, even if it is invalid; "" if it is missing. Raises OSError."""
    return _text_of(farm_toml) if farm_toml.exists() else ""


def _text_of(path: Path) -> str:
    """Return the text of the file `path` with Unix line ends, whatever its encoding."""
    return decode_anyhow(path.read_bytes()).replace("\r\n", "\n")


def modules_in(folder: Path, left: float = MOST_BYTES) -> Iterator[tuple[str, StoredFile]]:
    """Yield the relative path and content of each module file in `folder`, normalized as all nodes get it.

    Raises Refused if they have more than `left` bytes.
    """
    for path, file in _raw_module_files(folder, left):
        yield path, replace(file, data=plain_file(path.partition("/")[2], file.data))


def _raw_module_files(folder: Path, left: float) -> Iterator[tuple[str, StoredFile]]:
    """Yield the relative path and raw content of each module file in `folder`. Raises Refused beyond `left` bytes."""
    for path in sorted(folder.glob("[!.]*/**/*")):  # Earlier versions lie in a folder that begins with a dot.
        if not path.is_file():
            continue
        left -= path.stat().st_size
        if left < 0:
            raise MODULES_TOO_LARGE.error(folder=folder, most_kib=MOST_BYTES >> 10)
        # Not os.access, which denies every file on a file system that is mounted noexec.
        yield str(path.relative_to(folder)), StoredFile(path.read_bytes(), bool(path.stat().st_mode & 0o111))


def check(files: ClusterFiles, farm_toml: Path, own: str | None = None) -> FarmConfig:
    """Validate `files` as this node's configuration, and return it parsed. Nothing is installed.

    `farm_toml` is the path of the real farm.toml. `own` is the text of a farm.toml whose `[node]` table replaces this
    server's present one. Raises ConfigError with each error's place.
    """
    KeyRing.parse(files.keys[FARM_KEY], farm_toml.with_name(FARM_KEY))
    with _staged(files, farm_toml, own) as staged:
        return reader.load(staged)


def review_changes(old: ClusterFiles, new: ClusterFiles, farm_toml: Path) -> None:
    """Raise FarmError if a module that is new or changed between the files `old` and `new` could not run.

    Unchanged modules are not reviewed. The files are staged in a temporary folder beside `farm_toml`.
    """
    with _staged(new, farm_toml) as staged:
        for module in sorted((staged.parent / MODULES).iterdir()):
            if _files_of_module(old.modules, module.name) != _files_of_module(new.modules, module.name):
                review(module, lambda _: None)


def put(files: ClusterFiles, farm_toml: Path, own: str | None = None) -> None:
    """Install the cluster's `files` beside `farm_toml`, farm.toml last. Unchanged modules are not touched.

    `own`: a farm.toml whose `[node]` table replaces this server's present one. May be repeated after a crash. Raises
    ConfigError before anything is changed, or FarmError if the disk refuses a write.
    """
    folder = farm_toml.absolute().parent
    with _staged(files, farm_toml, own) as staged:
        (folder / MODULES).mkdir(mode=0o755, exist_ok=True)
        installed = dict(_raw_module_files(folder / MODULES, math.inf))
        key_file = reader.load(staged).key_file
        for name in sorted({path.split("/")[0] for path in installed.keys() | files.modules.keys()}):
            if _files_of_module(installed, name) != _files_of_module(files.modules, name):
                if (new := staged.parent / MODULES / name).exists():
                    sync_tree(new)
                archive_module(folder / MODULES, name)
                if new.exists():
                    os.rename(new, folder / MODULES / name)
        sync_folder(folder / MODULES)
        key_file = folder / key_file.relative_to(staged.parent) if key_file.is_relative_to(staged.parent) else key_file
        for name, text in files.keys.items():
            # farm-web, a member of the folder's group, shows the authority's certificate to a server that joins.
            mode = 0o640 if name == AUTHORITY else 0o600
            place = key_file if name == FARM_KEY else folder / name
            replace_file(place, text.encode(), mode=mode, group=folder.stat().st_gid)
        replace_file(farm_toml, staged.read_bytes())


def archive_of(farm_toml: Path) -> RevisionArchive:
    """Return the archive of revisions of the node with this `farm_toml`, even if that file has an error."""
    with suppress(OSError):
        if match := _STATE_DIR.search(text_here(farm_toml)):
            return RevisionArchive(farm_toml.absolute().parent / match[1])
    return RevisionArchive(DEFAULT_STATE_DIR)


def install_newest(
    farm_toml: Path,
    archive: RevisionArchive,
    emit: Callable[[str], None] = lambda _: None,
    own: str | None = None,
    reloaded: Iterable[ClusterFiles] = (),
) -> bool:
    """Install the archive's newest revision beside `farm_toml` if it is not installed yet, as after a power cut.

    Return whether anything was installed. An unapplied edit is saved first, and `emit` reports where. Files that a
    reload has put in force (`reloaded`) are no such edit. `own` is the text of a farm.toml whose `[node]` table
    replaces this server's. Raises as `put` does.
    """
    newest = archive.newest()
    if newest is None or archive.is_installed(newest.revision):
        return False
    on_disk = None
    with suppress(FarmError):  # Files that do not parse count as an edit, too. A lost key does not.
        on_disk = read(reader.load(farm_toml), archive.used())
    known_files = [*reloaded, *(entry.revision.files for entry in archive.all())]
    known_files += [
        replace(files, keys=newest.revision.files.keys) for files in known_files
    ]  # A store's credentials come first.
    saved = []
    if (own or on_disk not in known_files) and farm_toml.exists():
        saved, text = _save_modules(farm_toml, known_files), farm_toml.read_bytes()
        current_text = decode_anyhow(text)
        is_unedited = (
            shared(current_text) in (files.farm_toml for files in known_files)
            and _node_table_source(farm_toml) == current_text
        )
        if own or not (saved and is_unedited):
            saved.append(_save_edit(farm_toml.with_name(EDITED), text))
    for kept in saved:
        emit(f"{_edit_name(kept, 'a ')} was edited here and not applied: the edit is now {kept}")
    put(newest.revision.files, farm_toml, own)
    _mark_edits_aside(saved)
    with writing(farm_toml, "See `df`"):
        archive.set_installed(newest.revision)
    return True


def snapshot(config: FarmConfig) -> ClusterFiles | None:
    """Read the cluster files like `read`, but keep `[node]` in farm.toml. Return None if they cannot be read."""
    with suppress(FarmError, OSError):
        return replace(read(config), farm_toml=read_text(config.path))
    return None


def note_used(config: FarmConfig, files: ClusterFiles | None = None) -> None:
    """Remember `files`, or else the present files, as those with which farmd came up. `go_back` restores them."""
    archive = RevisionArchive(config.state_dir)
    try:
        archive.set_used(files or snapshot(config))
    except OSError:
        with suppress(OSError):  # Otherwise `go_back` would restore older files.
            archive.set_used(None)


def go_back(farm_toml: Path, archive: RevisionArchive) -> str:
    """Restore the files with which farmd last came up, if they were edited since and the edit was not applied.

    Returns a sentence that says where the edit is now; "" if nothing was restored. Raises as `put`.
    """
    used, newest = archive.used() or archive.left(), archive.newest()
    if used is None:
        return ""
    known = [replace(used, farm_toml=shared(used.farm_toml)), *([newest.revision.files] if newest else [])]
    text = farm_toml.read_bytes() if farm_toml.exists() else b""
    on_disk = None
    with suppress(FarmError):
        on_disk = read(reader.parse(used.farm_toml, farm_toml))
    is_known = on_disk in known
    if is_known and with_own("", decode_anyhow(text)) == with_own("", used.farm_toml):
        return ""
    back = on_disk if on_disk is not None and is_known else known[0]
    edits = {} if text == used.farm_toml.encode() else {EDITED: text}
    if on_disk is not None and on_disk.keys[FARM_KEY] != back.keys[FARM_KEY]:
        edits[EDITED_KEY] = on_disk.keys[FARM_KEY].encode()
    saved = [_save_edit(farm_toml.with_name(name), data) for name, data in edits.items()] + _save_modules(
        farm_toml, known
    )
    put(back, farm_toml, own=used.farm_toml)
    _mark_edits_aside(saved)
    places = "".join(f"; the edited {_edit_name(kept)} is kept as {kept}" for kept in saved)
    return f"farmd has restored the configuration from before the edit{places}"


def _edit_name(kept: Path, article: str = "") -> str:
    """Return what messages call the original of the saved edit `kept`: its file name, or `article` plus "module"."""
    return f"{article}module" if kept.name == EDITED_MODULES else kept.stem


def _save_edit(kept: Path, edited: bytes) -> Path:
    """Write `edited` to the file `kept`, and return that path. Raises FarmError.

    A different edit that lies there already gets a number at the end of its name.
    """
    with writing(kept, "See `df`"):
        kept.parent.mkdir(parents=True, exist_ok=True)
        if kept.is_file() and kept.read_bytes() != edited:
            numbered = (kept.with_name(f"{kept.name}.{number}") for number in itertools.count(1))
            kept.rename(next(path for path in numbered if not path.exists()))
        replace_file(kept, edited, mode=0o600)
    return kept


def _save_modules(farm_toml: Path, known: Sequence[ClusterFiles]) -> list[Path]:
    """Set aside the module files that none of the `known` revisions has. Return their folder in a list, or []."""
    kept, edited = farm_toml.with_name(EDITED_MODULES), False
    with suppress(OSError, Refused):  # `put` also keeps the last versions of each module, however large.
        for path, file in modules_in(farm_toml.with_name(MODULES)):
            if all(files.modules.get(path) != file for files in known):
                _save_edit(kept / path, file.data)
                edited = True
    return [kept] if edited else []


def saved_edit_advice(verb: str) -> str:
    """Return advice on reusing an edit that farmd has set aside, ending with "and `verb` again".

    Copying the whole file back could undo a colleague's change.
    """
    return (
        "That copy may lack later changes. Copy only the lines that you still want from it, and delete it. "
        f"Then check with `farmctl apply --dry-run`, and {verb} again"
    )


def edits_aside(farm_toml: Path) -> list[Path]:
    """Return the paths of the saved copies of unapplied edits that farmd has overwritten, beside `farm_toml`.

    A copy is listed only until somebody writes the file that has replaced it.
    """
    edits = []
    for kept in map(farm_toml.with_name, (EDITED, EDITED_KEY, EDITED_MODULES)):
        with suppress(OSError):
            if kept.stat().st_mtime_ns == _replaced_ns(kept):
                edits.append(kept)
    return edits


def _mark_edits_aside(saved: Iterable[Path]) -> None:
    """Give each `saved` edit the modification time of the file that replaced it, by which `edits_aside` finds it.

    That mark outlasts a restart of farmd.
    """
    for kept in saved:
        with suppress(OSError):
            os.utime(kept, ns=(_replaced_ns(kept),) * 2)


def _replaced_ns(kept: Path) -> int:
    """Return the last modification time of the file or modules' folder that replaced the edit `kept`.

    Raises OSError.
    """
    place = kept.with_suffix("")
    return max(path.stat().st_mtime_ns for path in (place, *place.glob("[!.]*/**/*")))


def write_modules(modules: Mapping[str, StoredFile], staging: Path, mode: int = 0o755) -> None:
    """Write these files into the folder `modules` in the private folder `staging`. Raises OSError.

    Folders and programs get `mode`. Other files get it without the right to execute.
    """
    (staging / MODULES).mkdir(mode=0o755, exist_ok=True)
    for path, file in modules.items():
        target = staging / MODULES / path
        target.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        target.write_bytes(file.data)
        target.chmod(mode if file.is_program else mode & 0o666)
        for parent in target.relative_to(staging).parents[:-1]:
            (staging / parent).chmod(mode)


def _files_of_module(modules: Mapping[str, StoredFile], name: str) -> dict[str, StoredFile]:
    return {path: file for path, file in modules.items() if path.split("/")[0] == name}


def _node_table_source(farm_toml: Path) -> str:
    """Return the farm.toml text from which this node's `[node]` table is to be taken.

    That is the present farm.toml, or, if its table has an error, the farm.toml with which farmd last came up.
    Otherwise the error would block changes made elsewhere, on this server or on all.
    """
    from farmd.config.farm.schema import ServerFile
    from farmd.config.schema_errors import read_shape

    text = text_here(farm_toml)
    if (table := with_own("", text)).strip() and (used := archive_of(farm_toml).used()) is not None:
        try:
            read_shape(ServerFile, table, farm_toml)
        except ConfigError:
            return used.farm_toml
    return text


def _following_rename(own: str, new: str, farm_toml: Path) -> str:
    """Return the farm.toml text `own`, with `[node]` renamed if the text `new` has renamed this node's member."""
    with suppress(ConfigError, LookupError, TypeError, AttributeError):  # The reader says what is wrong.
        name = tables(own)["node"]["name"]
        names = {member["number"]: member["name"] for member in tables(new)["member"]}
        if name in names.values():
            return own
        used = archive_of(farm_toml).used()
        for text in (own, *([used.farm_toml] if used else ())):
            for member in tables(text).get("member", ()):
                if member["name"] == name:
                    return edit(own, Set(("node", "name"), names[member["number"]]))
    return own


@contextmanager
def _staged(files: ClusterFiles, farm_toml: Path, own: str | None = None) -> Iterator[Path]:
    """Write `files` as this node would have them into a temporary folder, and yield the path of its farm.toml.

    The keys are not written. `own` is the text of a farm.toml whose `[node]` table replaces this server's present one.
    Errors name the real `farm_toml`.
    """
    folder = farm_toml.absolute().parent
    with (
        writing(folder, "See `df`"),
        tempfile.TemporaryDirectory(prefix=".new-", dir=folder) as name,
        named_as(folder, Path(name)),
    ):
        staging = Path(name)
        table = _following_rename(own or _node_table_source(farm_toml), files.farm_toml, farm_toml)
        (staging / farm_toml.name).write_text(with_own(files.farm_toml, table))
        write_modules(files.modules, staging)
        yield staging / farm_toml.name
