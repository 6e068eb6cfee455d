# SPDX-License-Identifier: Apache-2.0
"""The cluster's files where farmd reads them, beside farm.toml: read, checked in a folder apart, put in place."""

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
from farmd.base.places import DEFAULT_STATE_DIR
from farmd.config.edit import Set, edit
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.config.module.folder import MODULES, MOST_BYTES, plain_file
from farmd.config.module.review import review
from farmd.config.module.store import earlier, keep, named_as
from farmd.config.text_file import decode_anyhow
from farmd.config.toml_text import read_text, tables
from farmd.findings.catalogue.revisions import (
    CLUSTER_FILE_MISSING,
    CLUSTER_FILE_UNREADABLE,
    MODULE_CHANGE_UNDONE,
    MODULES_TOO_LARGE,
    NO_EARLIER_MODULE,
)
from farmd.revisions.archive import RevisionArchive
from farmd.revisions.files import AUTHORITY, FARM_KEY, KEYS, ClusterFiles, StoredFile, shared, with_own

EDITED = "farm.toml.edited"
"""Where an administrator's unapplied edit of farm.toml is saved when farmd has to overwrite it."""
EDITED_KEY = "farm.key.edited"
"""The same for farm.key."""
EDITED_MODULES = f"{MODULES}.edited"
"""The same for modules: a folder with their edited files."""
_STATE_DIR = re.compile(r"""(?m)^\s*state_dir\s*=\s*["'](.+?)["']""")


def read(config: FarmConfig, if_lost: ClusterFiles | None = None) -> ClusterFiles:
    """The files of `config` as they are now. FarmError if they cannot be read. `if_lost` may give a lost farm.key."""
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
    """The text of this server's farm.toml, whatever is wrong with it; "" if there is no such file. Raises OSError."""
    return _text_of(farm_toml) if farm_toml.exists() else ""


def _text_of(path: Path) -> str:
    return decode_anyhow(path.read_bytes()).replace("\r\n", "\n")


def modules_in(folder: Path, left: float = MOST_BYTES) -> Iterator[tuple[str, StoredFile]]:
    """The files of all modules in `folder` as all servers get them, by their path there.

    Raises Refused if they have more than `left` bytes.
    """
    for path, file in _as_saved(folder, left):
        yield path, replace(file, data=plain_file(path.partition("/")[2], file.data))


def _as_saved(folder: Path, left: float) -> Iterator[tuple[str, StoredFile]]:
    for path in sorted(folder.glob("[!.]*/**/*")):  # Earlier versions lie in a folder that begins with a dot.
        if not path.is_file():
            continue
        left -= path.stat().st_size
        if left < 0:
            raise MODULES_TOO_LARGE.error(folder=folder, most_kib=MOST_BYTES >> 10)
        yield str(path.relative_to(folder)), StoredFile(path.read_bytes(), os.access(path, os.X_OK))


def check(files: ClusterFiles, farm_toml: Path, own: str | None = None) -> FarmConfig:
    """Could this server go by `files`? Raises ConfigError with the place of every error. `own`: see `put`."""
    KeyRing.parse(files.keys[FARM_KEY], farm_toml.with_name(FARM_KEY))
    with _staged(files, farm_toml, own) as staged:
        return reader.load(staged)


def review_changes(old: ClusterFiles, new: ClusterFiles, farm_toml: Path) -> None:
    """Raises as `review` if a module that is new or changed could not run. The others stay, however they are."""
    with _staged(new, farm_toml) as staged:
        for module in sorted((staged.parent / MODULES).iterdir()):
            if _of(old.modules, module.name) != _of(new.modules, module.name):
                review(module, lambda _: None)


def put(files: ClusterFiles, farm_toml: Path, own: str | None = None) -> None:
    """Put `files` in their place, farm.toml last. Unchanged modules are not touched.

    `own`: a farm.toml whose `[node]` table replaces this server's present one. May be repeated after a crash. Raises
    ConfigError before anything is changed, or FarmError if the disk refuses a write.
    """
    folder = farm_toml.absolute().parent
    with _staged(files, farm_toml, own) as staged:
        (folder / MODULES).mkdir(mode=0o755, exist_ok=True)
        here = dict(_as_saved(folder / MODULES, math.inf))
        key_file = reader.load(staged).key_file
        for name in sorted({path.split("/")[0] for path in here.keys() | files.modules.keys()}):
            if _of(here, name) != _of(files.modules, name):
                if (new := staged.parent / MODULES / name).exists():
                    sync_tree(new)
                keep(folder / MODULES, name)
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
    """This server's archive. It is found even if farm.toml has an error."""
    with suppress(OSError):
        if found := _STATE_DIR.search(text_here(farm_toml)):
            return RevisionArchive(farm_toml.absolute().parent / found[1])
    return RevisionArchive(DEFAULT_STATE_DIR)


def finish(
    farm_toml: Path,
    archive: RevisionArchive,
    emit: Callable[[str], None] = lambda _: None,
    own: str | None = None,
    reloaded: Iterable[ClusterFiles] = (),
) -> bool:
    """Install the newest revision if that is still to do, as after a power cut. Returns whether it was.

    An unapplied edit is saved first, and `emit` reports where. Files that a reload has put in force
    (`reloaded`) are no such edit. `own` and errors: see `put`.
    """
    newest = archive.newest()
    if newest is None or archive.is_installed(newest.revision):
        return False
    here = None
    with suppress(FarmError):  # Files that do not parse count as an edit, too. A lost key does not.
        here = read(reader.load(farm_toml), archive.used())
    known = [*reloaded, *(one.revision.files for one in archive.all())]
    known += [replace(one, keys=newest.revision.files.keys) for one in known]  # A store's credentials come first.
    saved = []
    if (own or here not in known) and farm_toml.exists():
        saved, text = _save_modules(farm_toml, known), farm_toml.read_bytes()
        now = decode_anyhow(text)
        is_unedited = shared(now) in (one.farm_toml for one in known) and _with_good_table(farm_toml) == now
        if own or not (saved and is_unedited):
            saved.append(_save(farm_toml.with_name(EDITED), text))
    for kept in saved:
        emit(f"{_shown(kept, 'a ')} was edited here and not applied: the edit is now {kept}")
    put(newest.revision.files, farm_toml, own)
    _mark(saved)
    with writing(farm_toml, "See `df`"):
        archive.set_installed(newest.revision)
    return True


def snapshot(config: FarmConfig) -> ClusterFiles | None:
    """As `read`, but farm.toml keeps its `[node]` table. None if the files cannot be read."""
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
    here = None
    with suppress(FarmError):
        here = read(reader.parse(used.farm_toml, farm_toml))
    is_known = here in known
    if is_known and with_own("", decode_anyhow(text)) == with_own("", used.farm_toml):
        return ""
    back = here if here is not None and is_known else known[0]
    edits = {} if text == used.farm_toml.encode() else {EDITED: text}
    if here is not None and here.keys[FARM_KEY] != back.keys[FARM_KEY]:
        edits[EDITED_KEY] = here.keys[FARM_KEY].encode()
    saved = [_save(farm_toml.with_name(name), data) for name, data in edits.items()] + _save_modules(farm_toml, known)
    put(back, farm_toml, own=used.farm_toml)
    _mark(saved)
    places = "".join(f"; the edited {_shown(kept)} is kept as {kept}" for kept in saved)
    return f"farmd has restored the configuration from before the edit{places}"


def _shown(kept: Path, article: str = "") -> str:
    return f"{article}module" if kept.name == EDITED_MODULES else kept.stem


def _save(kept: Path, edited: bytes) -> Path:
    """Write `edited` to `kept`. Another edit that lies there gets a number at the end of its name. Raises FarmError."""
    with writing(kept, "See `df`"):
        kept.parent.mkdir(parents=True, exist_ok=True)
        if kept.is_file() and kept.read_bytes() != edited:
            numbered = (kept.with_name(f"{kept.name}.{number}") for number in itertools.count(1))
            kept.rename(next(one for one in numbered if not one.exists()))
        replace_file(kept, edited, mode=0o600)
    return kept


def _save_modules(farm_toml: Path, known: Sequence[ClusterFiles]) -> list[Path]:
    """Save the modules' files that none of `known` has. Returns their folder, if there are any."""
    kept, edited = farm_toml.with_name(EDITED_MODULES), False
    with suppress(OSError, Refused):  # `put` also keeps the last versions of each module, however large.
        for path, file in modules_in(farm_toml.with_name(MODULES)):
            if all(one.modules.get(path) != file for one in known):
                _save(kept / path, file.data)
                edited = True
    return [kept] if edited else []


def saved_edit_advice(verb: str) -> str:
    """The next step for an edit that was put aside. Copying the whole file back could undo a colleague's change."""
    return (
        "That copy may lack later changes. Copy only the lines that you still want from it, and delete it. "
        f"Then check with `farmctl apply --dry-run`, and {verb} again"
    )


def edits_aside(farm_toml: Path) -> list[Path]:
    """The edits that farmd has put aside. An edit counts until somebody writes the file that has replaced it."""
    found = []
    for kept in map(farm_toml.with_name, (EDITED, EDITED_KEY, EDITED_MODULES)):
        with suppress(OSError):
            if kept.stat().st_mtime_ns == _replaced_ns(kept):
                found.append(kept)
    return found


def _mark(saved: Iterable[Path]) -> None:
    """For `edits_aside`: give each edit the time of what took its place. That outlasts a restart of farmd."""
    for kept in saved:
        with suppress(OSError):
            os.utime(kept, ns=(_replaced_ns(kept),) * 2)


def _replaced_ns(kept: Path) -> int:
    """When the file, or the folder of modules, in the place of the edit `kept` was last written. Raises OSError."""
    place = kept.with_suffix("")
    return max(one.stat().st_mtime_ns for one in (place, *place.glob("[!.]*/**/*")))


@contextmanager
def earlier_module(farm_toml: Path, name: str) -> Iterator[Path]:
    """A folder with the files that a module had before its last change. Raises NotFound, or Refused after an undo.

    The revisions decide, if they have the module. The versions on this disk include edits that nobody applied.
    """
    now = _of(dict(modules_in(farm_toml.with_name(MODULES), math.inf)), name)
    revisions = [one.revision for one in reversed(archive_of(farm_toml).all())]
    versions = [_of(one.files.modules, name) for one in revisions]
    if not any(versions):
        yield earlier(farm_toml, name)
        return
    if (back := next((index for index, one in enumerate(versions) if one and one != now), None)) is None:
        raise NO_EARLIER_MODULE.error(module=name)
    if back and (revisions[back - 1].is_undo or revisions[back].confirm_s):
        raise MODULE_CHANGE_UNDONE.error(module=name)
    with tempfile.TemporaryDirectory(prefix="farmctl-") as staging:
        write_modules(versions[back], Path(staging))
        yield Path(staging) / MODULES / name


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


def _of(modules: Mapping[str, StoredFile], name: str) -> dict[str, StoredFile]:
    return {path: file for path, file in modules.items() if path.split("/")[0] == name}


def _with_good_table(farm_toml: Path) -> str:
    """The text from which this server's `[node]` table is taken.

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
    """Return the farm.toml `own`, whose `[node]` has the name that this server's number has in `new`."""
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
    """`files` as this server would have them, in a folder that is gone afterwards. Errors name `farm_toml`."""
    folder = farm_toml.absolute().parent
    with (
        writing(folder, "See `df`"),
        tempfile.TemporaryDirectory(prefix=".new-", dir=folder) as name,
        named_as(folder, Path(name)),
    ):
        staging = Path(name)
        table = _following_rename(own or _with_good_table(farm_toml), files.farm_toml, farm_toml)
        (staging / farm_toml.name).write_text(with_own(files.farm_toml, table))
        write_modules(files.modules, staging)
        yield staging / farm_toml.name
