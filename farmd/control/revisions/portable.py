# SPDX-License-Identifier: Apache-2.0
"""The farm.toml of a cluster's folder, which fits any servers and has no secret. Pure.

It lacks who the members are, the tiebreaker, which two clusters must not share, and webhooks, whose URLs are secrets.
A cluster keeps its own of these, unless the folder names them.
"""

from __future__ import annotations

from farmd.base.findings.catalogue.cluster_folder import FOLDER_NAMES_STRANGER
from farmd.config.edit import Append, Remove, Set, TomlEdit, edit, values_of
from farmd.config.positions import Path
from farmd.control.revisions.files import shared

_OWN_KEYS: tuple[Path, ...] = (("farm", "third_vote"), ("notify", "webhooks"))


def for_folder(farm_toml: str) -> str:
    """Return a cluster's `farm_toml` without its members, tiebreaker and webhooks, for an exported folder.

    A `[[member]]` stays only for its `weight`.
    """
    text = shared(farm_toml)
    edits = [Remove(path) for path in _OWN_KEYS]
    for index, member in reversed(list(enumerate(values_of(text).get("member", ())))):
        if "weight" in member:
            edits += [Remove(("member", index, key)) for key in member if key not in ("name", "weight")]
        else:
            edits.append(Remove(("member", index)))
    return edit(text, *edits).rstrip() + "\n"


def for_cluster(text: str, in_force: str) -> str:
    """Return a folder's farm.toml `text` with the members, tiebreaker and webhooks of `in_force`. Raises FarmError.

    If that is the same as `in_force` but for the order of the members and empty lines, it returns `in_force`.
    """
    wanted, current = values_of(text), values_of(in_force)
    members = {member["name"]: member for member in current["member"]}
    edits: list[TomlEdit] = []
    for table, key in _OWN_KEYS:
        folder_table = wanted.get(str(table), {})
        if key in current.get(str(table), {}) and isinstance(folder_table, dict) and key not in folder_table:
            edits.append(Set((table, key), current[str(table)][key]))
    named = wanted.get("member", [])
    if not isinstance(named, list) or not all(isinstance(member, dict) for member in named):
        return text  # The reader says what is wrong.
    for index, member in enumerate(named):
        if (cluster_member := members.pop(str(member.get("name")), None)) is None:
            raise FOLDER_NAMES_STRANGER.error(
                name=member.get("name", ""), names=[cluster_member["name"] for cluster_member in current["member"]]
            )
        edits += [
            Set(("member", index, key), cluster_member[key])
            for key in cluster_member
            if key != "weight" and key not in member
        ]
    for cluster_member in members.values():
        edits.append(Append(("member",), {key: value for key, value in cluster_member.items() if key != "weight"}))
    merged = edit(text, *edits)
    return in_force if _comparable(merged) == _comparable(in_force) else merged


def _comparable(farm_toml: str) -> tuple[object, ...]:
    """Return a comparable form of `farm_toml` that ignores the order of members and empty lines."""
    values = values_of(shared(farm_toml))
    members = {member["name"]: member for member in values.pop("member")}
    return values, members, [line for line in for_folder(farm_toml).splitlines() if line.strip()]
