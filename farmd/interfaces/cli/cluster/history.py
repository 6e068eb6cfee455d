# SPDX-License-Identifier: Apache-2.0
"""`farmctl history` and `rollback`: one list of settings, modules and releases, and one way back."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated, Any

import typer

from farmd.base.errors import FarmError, NotFound
from farmd.base.findings.catalogue import revisions as revision_findings
from farmd.base.findings.catalogue.applications import APPLICATION_ROLLS_BACK_ALONE, NO_APPLICATION_RELEASE
from farmd.base.phrases import listed
from farmd.base.terminal import printable
from farmd.client import Answer
from farmd.config import stacks
from farmd.control.operations import change
from farmd.control.revisions.history import (
    ChangeEntry,
    HistoryKind,
    entries_of,
    last_change,
    parts_of,
    undone_with,
    version_before,
)
from farmd.interfaces.cli import sync
from farmd.interfaces.cli.cluster.configuration import AloneOption
from farmd.interfaces.cli.output import local_clock, print_note, table, warn
from farmd.interfaces.cli.session import Session, verb, with_json_data
from farmd.model.sync import SyncHistory
from farmd.modules.apps import layout

_NAME = re.compile(r"(?:config|release)(?:-[0-9]{1,9})?|[0-9]{1,9}")
_HEAD = ("CHANGE", "AT", "BY", "WHAT")


@verb(any_node=True)
def history(
    session: Session,
    name: Annotated[str | None, typer.Argument(metavar="[CHANGE]", help="Show this one, such as config-7")] = None,
) -> None:
    """Show who changed settings, modules and releases, when and what. The newest change is last."""
    _refuse_bad_name(name)
    if name is not None and (number := name.removeprefix(f"{HistoryKind.CONFIG}-")).isdecimal():
        answer = session.client().revision(int(number))
        session.print_answer(answer, answer.data["difference"] or f"revision {number} changed no file")
        return
    answer, entries = _fetch_history(session, needs_releases=False)
    if name is not None:
        entries = [_find_change(entries, name)]
    changes = [{"name": entry.name, **asdict(entry)} for entry in entries]
    answer = with_json_data(answer, changes=changes)
    session.print_answer(answer, _history_table(entries) if entries else "nobody has applied a change yet")


@verb(any_node=True)
def rollback(
    session: Session,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[CHANGE]",
            help="A name that `farmctl history` shows, such as release-5 or config-7; `release` or `config` for the "
            "last one of its kind",
        ),
    ] = None,
    application: Annotated[
        str | None, typer.Argument(metavar="[APPLICATION]", help="With `release`: the last one of this application")
    ] = None,
    alone: AloneOption = False,
    message: sync.NoteOption = "",
    accept: sync.LossOption = None,
) -> None:
    """Undo a release, or a change of settings or modules.

    Later changes of the same shared path, module or farm.toml are undone with it. It shows all that, and asks. A script
    needs --yes. A release goes back node by node, with checks; an application's takes its farm-app.toml along.
    Keys, nodes and their addresses stay as they are. So do migrations, except those of an application that needed a
    maintenance: then its data go back too, and it needs --accept writes-dropped. See `farmctl help migrations`.

    Without CHANGE, at a terminal, it offers the last change of any kind. In a script that means `config`, so say
    `farmctl rollback release` there. A plain number takes the whole configuration back TO that revision.

    To take a module of mode mirror away, use `farmctl module remove`. To bring it back, use `farmctl module add`.
    """
    _refuse_bad_name(name)
    if application is not None and name != HistoryKind.RELEASE:
        cause = "it can follow only the word `release`"
        raise APPLICATION_ROLLS_BACK_ALONE.error(option="APPLICATION", cause=cause, application=printable(application))
    at_terminal = sys.stdin.isatty() and not session.json
    is_whole_config = name is None or name == HistoryKind.CONFIG or name.isdecimal()
    entries: list[ChangeEntry] = []
    if is_whole_config:
        with suppress(FarmError):  # A rollback is needed most when other things fail.
            entries = _fetch_history(session, needs_releases=False)[1]
    else:
        entries = _fetch_history(session, needs_releases=str(name).startswith(HistoryKind.RELEASE))[1]
    if application is not None:
        own = [(str(folder(application)),) for folder in (layout.folder, stacks.release_folder)]
        entries = [entry for entry in entries if entry.parts in own]
        if not entries:
            raise NO_APPLICATION_RELEASE.error(application=printable(application))
    last = last_change(entries)
    if last is not None and last.kind is HistoryKind.RELEASE:
        if name is None and at_terminal:
            name = HistoryKind.RELEASE
        elif is_whole_config and not last.is_rejected and version_before(entries, last):
            only = "but this command takes back only the configuration"
            print_note(
                f"farmctl: warning: the last change is {last.name}, {only}. `farmctl rollback {last.name}` undoes it"
            )
    if name is not None and name.startswith(HistoryKind.RELEASE):
        _undo_release(session, entries, name, message, accept or ())
    elif name is not None and not is_whole_config:
        _undo_config(session, entries, _find_change(entries, name), alone=alone)
    else:
        target = int(name) if name and name.isdecimal() else change.before_last_change(session)
        _show_undone([entry for entry in entries if entry.kind is HistoryKind.CONFIG and entry.number > target])
        session.follow(change.apply(session, revision=target, alone=alone))


def _undo_release(
    session: Session, entries: Sequence[ChangeEntry], name: str, message: str, accept: Sequence[str]
) -> None:
    """Roll the shared paths of the release `name` back to the version before it, node by node.

    `entries` is the history of changes, `message` the rollback's note in it, and `accept` the losses that the user
    accepts. Changes nothing if farmd has undone that release already. Raises FarmError if
    the release is unknown, is itself an undo, or has no version before it.
    """
    release = _find_change(entries, name)
    if release.is_rejected:  # `farmctl deploy || farmctl rollback release` must not undo the good release before it.
        print_note(_history_table([release]))
        earlier = version_before(entries, release)
        further = f". To undo the one before it, run `farmctl rollback {earlier.name}`" if earlier else ""
        session.done(f"farmd has undone this release already, so nothing is changed{further}")
        return
    _refuse_undo_of_undo(release)
    if (goal := version_before(entries, release)) is None:
        raise revision_findings.NOTHING_BEFORE_RELEASE.error(name=release.name)
    undone = undone_with(entries, release)
    paths = list(release.parts or ())
    _show_undone(undone)
    is_application = any(map(layout.application_at, paths))  # Its plan says what becomes of the data.
    if not is_application and (migrated := [entry.name for entry in undone if entry.has_migration]):
        warn([f"a rollback does not undo the migration of {listed(migrated)}: the old code meets the new database"])
    sync.roll_back_release(session, goal.number, paths, message, accept)


def _undo_config(session: Session, entries: Sequence[ChangeEntry], first: ChangeEntry, *, alone: bool) -> None:
    """Undo the configuration change `first`, with the later changes of the same parts in the history `entries`.

    `alone` goes on even if most nodes cannot be reached. Raises FarmError if `first` was
    never confirmed, is itself an undo, or changed nothing.
    """
    if first.is_rejected:
        raise revision_findings.LAST_CHANGE_UNDONE.error(cause=f"nobody confirmed {first.name}")
    _refuse_undo_of_undo(first)
    if first.parts == ():
        raise revision_findings.NOTHING_TO_UNDO.error(name=first.name)
    undone = undone_with(entries, first)
    later = [entry for entry in entries[entries.index(first) :] if entry.kind is HistoryKind.CONFIG]
    restriction: dict[str, Any] = {} if parts_of(undone) == parts_of(later) else {"only": parts_of(undone)}
    _show_undone(undone)
    session.follow(change.apply(session, revision=first.number - 1, alone=alone, **restriction))


def _refuse_undo_of_undo(entry: ChangeEntry) -> None:
    """Raise FarmError if `entry` is itself an undo, since undoing it would bring a rejected change back."""
    if entry.is_undo:
        raise revision_findings.UNDO_BRINGS_REJECTED_BACK.error(name=entry.name)


def _refuse_bad_name(name: str | None) -> None:
    """Raise FarmError if `name` is given and is not like `config-7`, `release-5`, `config`, `release` or `7`."""
    if name is not None and not _NAME.fullmatch(name):
        raise revision_findings.BAD_CHANGE_NAME.error(name=printable(name))


def _fetch_history(session: Session, *, needs_releases: bool) -> tuple[Answer[dict[str, Any]], list[ChangeEntry]]:
    """Fetch farmd's list of revisions, and return it with the merged history of configuration and releases.

    If the releases cannot be read, raise FarmError if `needs_releases` is set, and otherwise warn.
    """
    client = session.client()
    answer = client.revisions()
    published, certbot_paths = SyncHistory(versions=[]), []
    try:
        if paths := client.sync().data["paths"]:
            certbot_paths = [path["path"] for path in paths if path["is_certbots"]]
            published = client.sync_history().data
    except NotFound:
        pass  # This farmd has no shared paths.
    except FarmError as error:
        if needs_releases:
            raise
        warn([f"releases are left out: {error.cause}"])
    return answer, entries_of(answer.data["revisions"], published, certbot_paths)


def _find_change(entries: Sequence[ChangeEntry], name: str) -> ChangeEntry:
    """Return the change called `name`, or the last of its kind for `config` or `release`. Raise FarmError if none."""
    if name in tuple(HistoryKind):
        entry = last_change(entries, HistoryKind(name))
    else:  # Both sides of a partition can make the same number, and the later one counts.
        entry = next((entry for entry in reversed(entries) if entry.name == name), None)
    if entry is None:
        raise revision_findings.NO_SUCH_CHANGE.error(name=name)
    return entry


def _show_undone(entries: Sequence[ChangeEntry]) -> None:
    if entries:
        print_note(f"This undoes:\n{_history_table(entries)}")


def _history_table(entries: Sequence[ChangeEntry]) -> str:
    """Format `entries` as a table with each change's name, time, author and description."""
    rows = []
    for entry in entries:
        marks = ["(rejected)"] * entry.is_rejected + ["(migration)"] * entry.has_migration
        description = " ".join(marks + printable(entry.what).split())
        rows.append((entry.name, local_clock(entry.at, "%Y-%m-%d %H:%M:%S"), printable(entry.by), description))
    return table(_HEAD, rows)
