# SPDX-License-Identifier: Apache-2.0
"""Computes the cluster's files after a rollback, or after a module is added, changed or removed. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.changes import ONLY_KEYS_DIFFER, ONLY_MEMBERS_DIFFER
from farmd.base.findings.catalogue.spares import ONLY_STANDBY_DIFFERS
from farmd.config.farm.values import FarmConfig
from farmd.config.module.folder import check_name, without_replaced_rules
from farmd.config.module.moved_standby import with_present_nodes
from farmd.config.module.reader import plain_module
from farmd.control.joining import farm_text
from farmd.control.revisions.files import ClusterFiles, StoredFile, same_members

MODULE_TOML = "/module.toml"


def rolled_back_files(
    number: int, old: ClusterFiles, files: ClusterFiles, since: Iterable[ClusterFiles] = ()
) -> tuple[ClusterFiles, str]:
    """Return the files for a rollback to revision `number`, and the change in words.

    They are that revision's files `old`, with the nodes, standbys and keys of the present `files`. Raises Refused if
    only those differ.

    A rollback gives the same files as the timed undo (`undone_to`), but it neither adds nor removes a server.
    The later revisions `since` show whether a server was renamed, or was removed before a new server got its number.
    """
    restored = earlier = files.reverted_with_current_keys(old)
    stayed = [
        {member["name"] for member, _ in same_members(old.farm_toml, later.farm_toml)} for later in (*since, files)
    ]
    for name in farm_text.gone(old.farm_toml, files.farm_toml) - set.intersection(*stayed):
        restored = without_member(restored, name)
    restored = files.undone_to(restored)
    restored = replace(restored, farm_toml=farm_text.with_servers_of(restored.farm_toml, files.farm_toml))
    if restored == files and restored != earlier:
        raise ONLY_MEMBERS_DIFFER.error(number=number)
    if restored == files and restored != old:
        raise ONLY_KEYS_DIFFER.error(number=number)
    unchanged = ["the keys"] * (earlier != old) + ["the nodes and their addresses"] * (restored != earlier)
    if (with_standbys := _with_standbys_of(restored, files)) != restored:
        if with_standbys == files:
            raise ONLY_STANDBY_DIFFERS.error(number=number)
        restored = with_standbys
        unchanged.append("the standbys")
    return restored, f"back to revision {number}" + (f", except for {', '.join(unchanged)}" if unchanged else "")


def _with_standbys_of(old: ClusterFiles, present: ClusterFiles) -> ClusterFiles:
    """Return the files `old`, with each mirror on the nodes that it has in the `present` files."""
    modules = dict(old.modules)
    for path in old.modules.keys() & present.modules.keys():
        if path.endswith(MODULE_TOML) and path.count("/") == 1:
            text, in_force = (files.modules[path].data.decode(errors="surrogateescape") for files in (old, present))
            data = with_present_nodes(text, in_force).encode(errors="surrogateescape")
            modules[path] = replace(modules[path], data=data)
    return replace(old, modules=modules)


def with_module(
    files: ClusterFiles, config: FarmConfig, module: str, text: str | None, packed: Mapping[str, StoredFile] | None
) -> tuple[ClusterFiles, str]:
    """Return `files` with `module` added, changed or removed, and the change in words.

    The module gets the `packed` files, or `text` as its module.toml. With neither, it is removed, and so are the rules
    of farm.toml that it replaces in `config`, the present configuration.
    """
    check_name(module)
    others = {path: file for path, file in files.modules.items() if not path.startswith(f"{module}/")}
    if packed is not None:
        action = "changed" if len(others) < len(files.modules) else "added"
        return replace(files, modules={**others, **packed}), f"module {module} is {action}"
    if text is None:
        farm_toml = without_replaced_rules(files.farm_toml, config.modules, module)
        return replace(files, farm_toml=farm_toml, modules=others), f"module {module} is removed"
    path = f"{module}{MODULE_TOML}"
    action = "changed" if path in files.modules else "added"
    changed = {**files.modules, path: StoredFile(plain_module(text.encode()))}
    return replace(files, modules=changed), f"module {module} is {action}"


def with_module_tomls(files: ClusterFiles, config: FarmConfig, texts: Mapping[str, str]) -> tuple[ClusterFiles, str]:
    """Return `files` with the module.toml `texts`, by module, and the change in words. An empty text removes a module.

    `config` is the present configuration.
    """
    changes = []
    for module, text in texts.items():
        files, change = with_module(files, config, module, text or None, None)
        changes.append(change)
    return files, ", ".join(changes)


def without_member(files: ClusterFiles, name: str) -> ClusterFiles:
    """Return `files` without the node `name`, its vote and its weights. Raises NotFound if there is no such node."""
    modules = dict(files.modules)
    for path, file in files.modules.items():
        if path.endswith(MODULE_TOML) and path.count("/") == 1:
            with suppress(ConfigError):  # In a SafeKit package, a file of this name may hold anything.
                text = farm_text.without_weight(file.data.decode(errors="surrogateescape"), name, path)
                modules[path] = replace(file, data=text.encode(errors="surrogateescape"))
    return replace(files, farm_toml=farm_text.without_member(files.farm_toml, name), modules=modules)
