# SPDX-License-Identifier: Apache-2.0
"""Computes the cluster's files after a rollback, or after a module is added, changed or removed. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from farmd.base.errors import ConfigError
from farmd.config.farm.values import FarmConfig
from farmd.config.module.folder import check_name, without_replaced_rules
from farmd.config.module.reader import plain_module
from farmd.findings.catalogue.changes import ONLY_KEYS_DIFFER, ONLY_MEMBERS_DIFFER
from farmd.joining import farm_text
from farmd.revisions.files import ClusterFiles, StoredFile, same_members

MODULE_TOML = "/module.toml"


def back_to(
    number: int, old: ClusterFiles, files: ClusterFiles, since: Iterable[ClusterFiles] = ()
) -> tuple[ClusterFiles, str]:
    """The files `old` of revision `number`, with today's members and keys. Refused if only those differ.

    A rollback gives the same files as the timed undo (`undone_to`), but it neither adds nor removes a server.
    The later revisions `since` show whether a server was renamed, or was removed before a new server got its number.
    """
    back = earlier = files.with_those_of(old)
    stayed = [{was["name"] for was, _ in same_members(old.farm_toml, one.farm_toml)} for one in (*since, files)]
    for name in farm_text.gone(old.farm_toml, files.farm_toml) - set.intersection(*stayed):
        back = without_member(back, name)
    back = files.undone_to(back)
    back = replace(back, farm_toml=farm_text.with_servers_of(back.farm_toml, files.farm_toml))
    if back == files and back != earlier:
        raise ONLY_MEMBERS_DIFFER.error(number=number)
    if back == files and back != old:
        raise ONLY_KEYS_DIFFER.error(number=number)
    kept = ["the keys"] * (earlier != old) + ["the nodes and their addresses"] * (back != earlier)
    return back, f"back to revision {number}" + (f", except for {', '.join(kept)}" if kept else "")


def with_module(
    files: ClusterFiles, config: FarmConfig, module: str, text: str | None, packed: Mapping[str, StoredFile] | None
) -> tuple[ClusterFiles, str]:
    """`files` with the module's `packed` files, or with `text` as its module.toml. With neither, it is removed."""
    check_name(module)
    others = {path: file for path, file in files.modules.items() if not path.startswith(f"{module}/")}
    if packed is not None:
        what = "changed" if len(others) < len(files.modules) else "added"
        return replace(files, modules={**others, **packed}), f"module {module} is {what}"
    if text is None:
        farm_toml = without_replaced_rules(files.farm_toml, config.modules, module)
        return replace(files, farm_toml=farm_toml, modules=others), f"module {module} is removed"
    path = f"{module}{MODULE_TOML}"
    what = "changed" if path in files.modules else "added"
    changed = {**files.modules, path: StoredFile(plain_module(text.encode()))}
    return replace(files, modules=changed), f"module {module} is {what}"


def without_member(files: ClusterFiles, name: str) -> ClusterFiles:
    """`files` without the member `name`, its vote and its weights. NotFound without such a member."""
    modules = dict(files.modules)
    for path, file in files.modules.items():
        if path.endswith(MODULE_TOML) and path.count("/") == 1:
            with suppress(ConfigError):  # In a SafeKit package, a file of this name may hold anything.
                text = farm_text.without_weight(file.data.decode(errors="surrogateescape"), name, path)
                modules[path] = replace(file, data=text.encode(errors="surrogateescape"))
    return replace(files, farm_toml=farm_text.without_member(files.farm_toml, name), modules=modules)
