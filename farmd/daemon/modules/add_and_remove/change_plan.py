# SPDX-License-Identifier: Apache-2.0
"""Plans `farmctl module change`: the new module.toml, and what an administrator should know beforehand."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from farmd.base.findings.catalogue.mirror_changes import BAD_MIRROR_CHANGE, CHANGE_ON_STANDBY
from farmd.base.findings.catalogue.module_commands import IMAGE_TOO_LARGE
from farmd.base.phrases import in_bytes, listed
from farmd.config.edit import Set, edit
from farmd.config.farm.values import FarmConfig
from farmd.config.mirror.reader import parse_size
from farmd.config.module.pair import check_directories, refuse_fixed_changes
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.values import ModuleConfig, PairConfig
from farmd.config.toml_text import read_text
from farmd.daemon.modules.add_and_remove.plan import (
    examine_other,
    no_failover_warning,
    refuse_closed_ports,
    refuse_unfit_standby,
)
from farmd.daemon.modules.on_mirrors.owners import owner_ids
from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby
from farmd.daemon.modules.standby_readiness.file_users import refuse_unequal_users
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import datafolders
from farmd.model.mirror_change import MirrorChangePlan
from farmd.model.module_options import MirrorOptions


async def plan_change(
    module: ModuleConfig, here: PrimaryStandby, wanted: MirrorOptions, config: FarmConfig, nodes: ClusterNodes
) -> MirrorChangePlan:
    """Plan the change `wanted` of the mirror module `module`, without making it. Raises FarmError if it is refused.

    `here` is the module's placement on this node, which must be the primary. The plan has the new module.toml as `text`
    ("" if it stays as it is), `notes` for the user, whether the application `restarts`, and what the standby `loses`.
    """
    old, me = module.pair, config.me.name
    assert old is not None
    if not here.is_primary:
        raise CHANGE_ON_STANDBY.error(module=module.name, me=me)
    if module.source != MODULE_FILE and wanted != MirrorOptions():
        remedy = f"Change the package with `farmctl module edit {module.name}`, then run this command without options"
        raise BAD_MIRROR_CHANGE.error(option=f"module {module.name}", cause="it is a SafeKit package", remedy=remedy)
    standby = wanted.other or here.peer
    new = apply_mirror_options(old, wanted, here.peer)
    refuse_fixed_changes(module.name, old, new)
    check_directories(replace(module, pair=new))
    data = MirrorChangePlan(text="", notes=[], restarts=False, loses="")
    if new.image_bytes > old.image_bytes:
        # The image hides its own disk at the directory's path.
        if why := await datafolders.ask("holds", await here.backing_directory(), str(new.image_bytes)):
            raise IMAGE_TOO_LARGE.error(image=wanted.image, directory=old.directories[0], cause=why)
        data["notes"].append(f"the image grows to {in_bytes(new.image_bytes)}. {standby} needs that much room, too")
    lacking = [
        directory
        for directory in new.directories
        if directory not in old.directories or directory in here.change.not_yet_mirrored
    ]
    if standby != here.peer:
        refuse_unfit_standby(config, standby)
        await refuse_closed_ports(config, standby, new.port)
        await refuse_unequal_users(nodes, standby, module.name, module.services)
        lacking = list(new.directories)
        data["notes"].append(f"{here.peer} stops being the standby, and keeps its files as they are then")
        data["notes"] += [str(warning)] if (warning := no_failover_warning(config, module.name, new.nodes)) else []
    if lacking:
        standby_data = await examine_other(nodes, standby, lacking, config.path, is_new=False)
        data["notes"].append(standby_data.note)
        data["loses"] = standby_data.loses
    if module.source == MODULE_FILE:
        if here.is_serving:  # Only then do the files surely have this server's numbers.
            ids = await owner_ids(nodes, standby, new.directories, module.services)
            new = replace(new, user_ids=ids.users, group_ids=ids.groups) if ids.is_known else new
            data["notes"] += ids.notes if (new.user_ids, new.group_ids) != (old.user_ids, old.group_ids) else []
        data["text"] = await asyncio.to_thread(_edited_module_toml, module.file, old, new, wanted.image)
    has_layout = ({*new.directories}, new.exclude) == ({*old.directories}, old.exclude)
    data["restarts"] = not has_layout or here.change.data()["is_due"]
    if data["restarts"]:
        data["notes"].append(f"{listed(module.services) or 'the application'} restarts once, so clients must reconnect")
    if data["restarts"] or standby != here.peer:
        data["notes"].append(f"there is no failover until all files are compared, and {standby} is in sync")
    return data


def apply_mirror_options(old: PairConfig, wanted: MirrorOptions, standby: str) -> PairConfig:
    """Return the mirror settings `old` with the options `wanted` applied. Raises BadRequest.

    `standby` is the present standby. Asking for what is so already is no error, because a command may be repeated.
    """
    add, drop = _absolute_paths("--add-directory", wanted.add), _absolute_paths("--drop-directory", wanted.drop)
    remaining = [directory for directory in old.directories if posixpath.normpath(directory) not in drop]
    present = set(map(posixpath.normpath, old.directories))
    for option, given, existing in (
        ("--drop-directory", drop, present),
        ("--drop-exclude", wanted.include, old.exclude),
    ):
        if unknown := [entry for entry in given if entry not in existing]:
            cause, has = f"the module does not have {listed(unknown)}", listed(sorted(existing)) or "none"
            raise BAD_MIRROR_CHANGE.error(option=option, cause=cause, remedy=f"It has {has}")
    other = wanted.other or standby
    return replace(
        old,
        directories=(*remaining, *(directory for directory in add if directory not in present)),
        exclude=tuple(
            dict.fromkeys(pattern for pattern in (*old.exclude, *wanted.exclude) if pattern not in wanted.include)
        ),
        image_bytes=parse_size(wanted.image) if wanted.image else old.image_bytes,
        nodes=tuple(other if node == standby else node for node in old.nodes),
        default_primary=other if old.default_primary == standby else old.default_primary,
    )


def _absolute_paths(option: str, given: Sequence[str]) -> list[str]:
    """Return the paths `given` to `option`, normalized and without duplicates. Raises BadRequest for a relative one."""
    for path in (candidate for candidate in given if not candidate.startswith("/")):
        raise BAD_MIRROR_CHANGE.error(option=option, cause=f"{path} is not a full path", remedy="Begin it with /")
    return list(dict.fromkeys(map(posixpath.normpath, given)))


def _edited_module_toml(file: Path, old: PairConfig, new: PairConfig, image: str) -> str:
    """Return the text of the module.toml `file` with the mirror settings `old` changed to `new`; "" if none differ.

    Comments are kept. `image` is the new image size as the user typed it.
    """
    keys = ("nodes", "directories", "exclude", "default_primary", "user_ids", "group_ids")
    values = {key: getattr(new, key) for key in keys if getattr(new, key) != getattr(old, key)}
    values |= {"image": image} if new.image_bytes != old.image_bytes else {}
    edits = [Set((key,), value) for key, value in values.items()]
    return edit(read_text(file), *edits, file=str(file)) if edits else ""
