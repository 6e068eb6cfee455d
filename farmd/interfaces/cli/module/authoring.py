# SPDX-License-Identifier: Apache-2.0
"""`farmctl module new|edit|convert|package`: writing a module."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.errors import ConfigError, writing
from farmd.base.findings.catalogue.revisions import MODULE_EDIT_OVERTAKEN
from farmd.base.findings.catalogue.tools import EDITOR_FAILED, EDITOR_MISSING
from farmd.base.findings.catalogue.usage import NO_MODULE_FOLDER
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.control.operations.module_changes.module_change import put_in_force, refuse_other_edits
from farmd.interfaces.cli.errors import print_error
from farmd.interfaces.cli.module.install import SetOption, SourceArgument, print_module_warning
from farmd.interfaces.cli.options import ConfigOption, ModuleArgument
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb

_EDITORS = ("sensible-editor", "nano", "vi")


@verb()
def new(session: Session, name: ModuleArgument) -> None:
    """Make a folder with a first module.toml. Fill it in, then run `farmctl module add` with it."""
    from farmd.base.files.user_tree import create_file, pinned_folder
    from farmd.config.module.folder import check_name
    from farmd.config.module.reader import MODULE_FILE
    from farmd.config.module.writer import FIRST

    check_name(name)
    path = Path(name) / MODULE_FILE
    with writing(path, "Choose another name, or run it in another folder"):
        with pinned_folder(path.parent, make=True) as folder:
            (folder / "bin").mkdir(exist_ok=True)
        create_file(path, FIRST.format(name=name).encode(), 0o666)
    session.emit(
        "ModuleFiles", {"path": str(path)}, f"{path} is written. Edit it, then run `farmctl module add {name}/`"
    )


@verb()
def edit(
    session: Session, module: ModuleArgument, settings: SetOption = None, config: ConfigOption = DEFAULT_CONFIG
) -> None:
    """Change a module in your editor.

    With --set, change a macro of a SafeKit package (.safe) instead. An edit with an error changes nothing. The
    previous version is kept: see `farmctl rollback`.
    """
    from farmd.config.module import store
    from farmd.config.module.reader import MODULE_FILE
    from farmd.config.module.review import review
    from farmd.config.module.source import copy_folder
    from farmd.config.safekit.package import USERCONFIG, is_package, load_package, parse_settings
    from farmd.config.text_file import decode_anyhow
    from farmd.control.operations.module_changes.add_plan import plan_staged

    folder = _installed_folder(config, module)
    refuse_other_edits(session, config, module)
    with tempfile.TemporaryDirectory(prefix="farmctl-") as temporary:
        draft = Path(temporary) / module
        copy_folder(folder, draft)
        original_files, macros = _read_files(draft), parse_settings(settings or [])
        if macros and is_package(folder):
            macros = load_package(folder).macros | macros
        while not macros:
            edited = draft / (USERCONFIG if is_package(folder) else MODULE_FILE)
            _open_editor(edited)
            try:
                with store.named_as(folder, draft), store.copied(draft, {}, lambda _: None, module) as staged:
                    review(staged, lambda _: None)
                break
            except ConfigError as error:
                print_error(error, decode_anyhow(edited.read_bytes()))
                typer.confirm("Edit it again?", default=True, abort=True, err=True)
        if not macros and _read_files(draft) == original_files:
            session.done("nothing has changed")
            return
        if _read_files(folder) != original_files:
            kept = shutil.move(draft, tempfile.mkdtemp(prefix="farmctl-edit-"))
            raise MODULE_EDIT_OVERTAKEN.error(module=module, kept=kept)
        if session.is_dry_run:
            with store.prepared(config, draft, macros, module, print_module_warning) as staged:
                session.agree(lambda: plan_staged(session, config, staged, replaces=False))
        with store.undone_if_refused(config, module):
            store.add(config, draft, macros, module, print_module_warning)
            session.follow(
                put_in_force(session, config, f"the change of module {module} is in force", module, is_edit=True)
            )


@verb()
def convert(session: Session, source: SourceArgument, settings: SetOption = None) -> None:
    """Print a package of SafeKit as a module.toml. It also names what a module.toml cannot do."""
    from farmd.config.module import store
    from farmd.config.module.folder import load_any
    from farmd.config.module.writer import lost_in_toml, render_module, with_macro_services
    from farmd.config.safekit.package import parse_settings

    with store.copied(source, parse_settings(settings or []), print_module_warning) as staged:
        module = load_any(staged)
    text, lost = render_module(with_macro_services(module)), list(lost_in_toml(module))
    session.emit("ModulePlan", {"text": text, "notes": lost}, text.rstrip())
    for remark in lost:
        print_note(printable(f"farmctl: {remark}"))


@verb()
def package(
    session: Session,
    module: ModuleArgument,
    output: Annotated[Path | None, typer.Option("--output", "-o", help="The file  [default: MODULE.safe]")] = None,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Write a module into one file, to add it elsewhere. Only you can read the file."""
    from farmd.config.module import store
    from farmd.config.safekit.package import pack

    path = output or Path(f"{module}{store.PACKAGE_SUFFIX}")
    with writing(path, "Remove it, or name another file with --output"):
        pack(_installed_folder(config, module), path)
    text = f"{path} is written. On another node: farmctl module add {path.name}"
    session.emit("ModuleFiles", {"path": str(path)}, text)


def _installed_folder(config: Path, module: str) -> Path:
    """Return the folder of the installed `module`, beside the farm.toml `config`. Raise FarmError if it is missing."""
    from farmd.config.module.folder import MODULES, name_problem

    folder = config.absolute().parent / MODULES / module
    if name_problem(module) or not folder.is_dir():
        raise NO_MODULE_FOLDER.error(module=module, folder=folder.parent)
    return folder


def _open_editor(path: Path) -> None:
    """Open `path` in the user's editor, and wait for it to exit. Raise FarmError if there is none, or it fails."""
    command = os.environ.get("VISUAL") or os.environ.get("EDITOR") or next(filter(shutil.which, _EDITORS), "")
    if not command:
        raise EDITOR_MISSING.error()
    status = subprocess.run([*shlex.split(command), str(path)], check=False).returncode
    if status:
        raise EDITOR_FAILED.error(program=command, status=status)


def _read_files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
