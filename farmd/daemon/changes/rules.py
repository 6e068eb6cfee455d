# SPDX-License-Identifier: Apache-2.0
"""Refuses valid files because of the way in which a person applies them. `farmctl diff` still shows such a change."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import ConfigError, FarmError, NotFound
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.settings.fingerprint import needing_new_engine
from farmd.config.farm.values import FarmConfig
from farmd.config.module import store as modulestore
from farmd.config.module.folder import MODULES, without_replaced_rules
from farmd.config.module.pair import check_contents
from farmd.config.module.values import ModuleConfig
from farmd.config.toml_text import tables
from farmd.daemon.changes.coordinator import ConfigurationKeeper
from farmd.daemon.changes.files import parse_here
from farmd.daemon.runtime.routes import Body
from farmd.findings.catalogue.changes import (
    CHANGE_ENDS_MIRROR,
    EDIT_ENDS_MIRROR,
    EDIT_NOT_APPLIED,
    MEMBER_WAS_REMOVED,
    PORT_CHANGE_WAITS,
    PORT_UNTESTED,
    ROLLBACK_ENDS_MIRROR,
    ROLLBACK_REVIVES_MIRROR,
    UNDO_ENDS_MIRROR,
    UNDO_INVALID,
    UNDO_OF_NAMES,
)
from farmd.model.nodes import NodeId
from farmd.revisions.archive import RevisionArchive
from farmd.revisions.change_lock import has_majority
from farmd.revisions.files import AUTHORITY, ClusterFiles, shared
from farmd.revisions.folder import archive_of, edits_aside
from farmd.revisions.rekeying import former_members
from farmd.revisions.revision import Revision

_PORT_APART = "Change `port` with a `farmctl reload` or `farmctl apply` of its own: farmd then tests the port first"


def check_edit(order: Body, old: ClusterFiles, new: ClusterFiles, keeper: ConfigurationKeeper) -> None:
    """Refused if this `order` must not apply the files `new`, which a person has written."""
    if new == old and order.optional("farm_toml", str) is None and (aside := edits_aside(keeper.farm_toml)):
        raise EDIT_NOT_APPLIED.error(stem=aside[0].stem, aside=aside[0], verb="apply")
    if lost := _lost_mirrors(old, new, keeper.farm_toml):
        raise CHANGE_ENDS_MIRROR.error(module=lost[0].name)
    if (added := _names(new) - _names(old)) and not order.value("alone", bool, default=False):
        former = former_members((one.revision.files for one in keeper.archive.all()), old)
        if back := sorted(added.intersection(former)):
            raise MEMBER_WAS_REMOVED.error(names=back)
    if new.farm_toml != old.farm_toml:
        before, after = parse_here(old, keeper.farm_toml), parse_here(new, keeper.farm_toml)
        if needing_new_engine(before, after):
            _refuse_waiting_port(before)
            if not order.value("confirm_s", int, default=0):
                _refuse_new_port(before, after)


def check_reload(now: FarmConfig, accepted: FarmConfig, edited: FarmConfig, *, is_alone: bool) -> None:
    """Refused if a reload of `edited` would end a mirror, or give new engines an untested port.

    `now` is in force. `accepted` has passed its checks, and may still wait for a view.
    `is_alone`: this server hears nobody. It may have missed both changes, and must be able to follow the others.
    """
    for name in sorted((_mirrors(now) & _mirrors(accepted)) - _mirrors(edited)):
        if not _is_removed_by_reload(edited, name):
            raise CHANGE_ENDS_MIRROR.error(module=name)
    is_accepted = edited.port == accepted.port and not needing_new_engine(accepted, edited)
    if not (is_alone or is_accepted) and needing_new_engine(now, edited):
        _refuse_new_port(now, edited)


def check_start(archive: RevisionArchive, edited: FarmConfig, files: ClusterFiles | None) -> None:
    """Refused if a start with `files` would end or change a mirror that farmd last came up with, and no order has.

    `edited` is their parsed form.
    """
    used, newest, path = archive.used(), archive.newest(), edited.path
    if used is None or files is None or files.modules == used.modules:
        return
    try:
        before = parse_here(replace(used, farm_toml=shared(used.farm_toml)), path)
        applied = before if newest is None else parse_here(newest.revision.files, path)
    except FarmError:  # Another release wrote those files, or the disk could not take them back either.
        return
    was, ordered = ({module.name: module.pair for module in each.modules} for each in (before, applied))
    for module in edited.modules:
        if module.pair != ordered.get(module.name):  # Else revisions have removed the module, and added it again.
            check_contents(module.name, was.get(module.name), module.pair)
    # A revision that takes a mirror away puts its files aside.
    gone = (name for name in _mirrors(before) - _mirrors(edited) if ordered.get(name) or not is_put_aside(path, name))
    if lost := [name for name in gone if not _is_removed_by_reload(edited, name)]:
        raise EDIT_ENDS_MIRROR.error(path=path.with_name(MODULES), module=min(lost))


def applied_mirrors(farm_toml: Path) -> set[str]:
    """This server's mirror modules in the newest revision. Empty in a hand-made farm: a reload changes that one."""
    with suppress(FarmError):
        if (farm_toml.parent / AUTHORITY).exists() and (newest := archive_of(farm_toml).newest()):
            applied = parse_here(newest.revision.files, farm_toml)
            return {one.name for one in applied.modules if one.pair and applied.me.name in one.pair.nodes}
    return set()


def _is_removed_by_reload(edited: FarmConfig, name: str) -> bool:
    """In a farm that was set up by hand, `farmctl module remove` puts the module's files aside, and reloads."""
    if (edited.path.parent / AUTHORITY).exists() or any(module.name == name for module in edited.modules):
        return False
    return is_put_aside(edited.path, name)


def is_put_aside(farm_toml: Path, name: str) -> bool:
    """Whether an earlier version of the module is kept."""
    try:
        modulestore.earlier(farm_toml, name)
    except NotFound:
        return False
    return True


def _mirrors(config: FarmConfig) -> set[str]:
    return {module.name for module in config.modules if module.pair}


def _refuse_new_port(
    used: FarmConfig, after: FarmConfig, subject: str = "the new heartbeat port", step: str = _PORT_APART
) -> None:
    """Refused if `after`, which needs new engines, has another port than `used`. They cannot try that port first."""
    if after.port != used.port and len(after.members) > 1:
        raise PORT_UNTESTED.error(subject=subject, port=after.port, remedy=step)


def _in_force(applied: FarmConfig) -> FarmConfig:
    """The configuration that was in force last on this server; `applied` if that is unknown."""
    store = ConfigStore(applied.state_dir)
    used = store.find(store.in_force(), applied)
    return applied if used is None else used.config


def _refuse_waiting_port(applied: FarmConfig) -> None:
    """Refused if the port of `applied` is not in force. New engines would use it untested, also after a timed undo."""
    used = _in_force(applied)
    if used.port != applied.port and not needing_new_engine(used, applied):
        raise PORT_CHANGE_WAITS.error(port=applied.port, old_port=used.port)


def check_rollback(old: Revision, new: ClusterFiles, keeper: ConfigurationKeeper, heard: Collection[NodeId]) -> None:
    """Refused if going back to `new` brings a mirror module back, or takes one away that the timed undo would keep.

    Also refused if it gives new engines an untested port. `heard` are the members whose heartbeats come.
    """
    if back := _lost_mirrors(new, old.files, keeper.farm_toml):
        raise ROLLBACK_REVIVES_MIRROR.error(module=back[0].name)
    last = keeper.archive.before(keeper.newest()) if old.confirm_s else None
    undone = old.files if last is None else old.files.undone_to(last.files)
    if lost := [module.name for module in _lost_mirrors(old.files, new, keeper.farm_toml)]:
        anyway = {module.name for module in _lost_mirrors(old.files, undone, keeper.farm_toml)}
        lost = [name for name in lost if name not in anyway]
    if lost:
        raise ROLLBACK_ENDS_MIRROR.error(module=lost[0])
    before, after = (parse_here(files, keeper.farm_toml) for files in (old.files, new))
    if not (needing_new_engine(before, after) and has_majority(before.voters, heard)):
        return  # Without a majority the farm may be dark already, and this rollback may be the way out.
    timed = parse_here(undone, keeper.farm_toml)
    if timed.port != after.port or not needing_new_engine(before, timed):  # Otherwise the undo takes the same risk.
        step = (
            f"This revision needs new engines, which cannot test the port. First write `port = {after.port}` into "
            "farm.toml, and run `farmctl apply`. When that is in force, run `farmctl rollback REVISION`"
        )
        _refuse_new_port(_in_force(before), after, "rollback", step)


def check_undo(applied: ClusterFiles, new: ClusterFiles, farm_toml: Path) -> None:
    """Refused if the timed undo from `new` to `applied` could miss a new name, or would be invalid or unsafe."""
    undone = new.undone_to(applied)
    old, now = _names(undone), _names(new)
    if old - now and now - old:
        raise UNDO_OF_NAMES.error(new=min(now - old), old=min(old - now))
    if undone.farm_toml != applied.farm_toml:
        try:
            parse_here(undone, farm_toml)
        except ConfigError as error:
            raise UNDO_INVALID.error(cause=error.cause) from error
    if name := _module_leaving_rule(new, undone, farm_toml):
        raise UNDO_ENDS_MIRROR.error(module=name)


def _lost_mirrors(old: ClusterFiles, new: ClusterFiles, farm_toml: Path) -> list[ModuleConfig]:
    """The modules that have mode `mirror` in `old`, and are gone or have another mode in `new`."""
    if old.modules == new.modules:
        return []
    kept = _mirrors(parse_here(new, farm_toml))
    return [module for module in parse_here(old, farm_toml).modules if module.pair and module.name not in kept]


def _module_leaving_rule(old: ClusterFiles, new: ClusterFiles, farm_toml: Path) -> str:
    """The name of a mirror module that `new` removes while farm.toml keeps a [[rule]] for its port; or ""."""
    lost, text = _lost_mirrors(old, new, farm_toml), new.farm_toml
    return next((one.name for one in lost if without_replaced_rules(text, lost, one.name) != text), "")


def _names(files: ClusterFiles) -> set[str]:
    return {one["name"] for one in tables(files.farm_toml)["member"]}
