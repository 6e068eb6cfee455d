# SPDX-License-Identifier: Apache-2.0
"""The farm.toml of a cluster's folder, which fits any servers and has no secret. Pure.

It lacks who the members are, the tiebreaker, which two clusters must not share, and webhooks, whose URLs are secrets.
A cluster keeps its own of these, unless the folder names them.
"""

from __future__ import annotations

from farmd.config.edit import Append, Remove, Set, TomlEdit, edit, values_of
from farmd.config.positions import Path
from farmd.findings.catalogue.cluster_folder import FOLDER_NAMES_STRANGER
from farmd.revisions.files import shared

_OWN_KEYS: tuple[Path, ...] = (("farm", "third_vote"), ("notify", "webhooks"))


def for_folder(farm_toml: str) -> str:
    """Return a cluster's farm.toml without what is its own. A `[[member]]` stays only for its `weight`."""
    text = shared(farm_toml)
    edits = [Remove(path) for path in _OWN_KEYS]
    for index, member in reversed(list(enumerate(values_of(text).get("member", ())))):
        if "weight" in member:
            edits += [Remove(("member", index, key)) for key in member if key not in ("name", "weight")]
        else:
            edits.append(Remove(("member", index)))
    return edit(text, *edits).rstrip() + "\n"


def for_cluster(text: str, in_force: str) -> str:
    """Return the folder's `text` with what the cluster has of its own. Raises FarmError.

    If that is the same as `in_force` but for the order of the members and empty lines, it returns `in_force`.
    """
    wanted, now = values_of(text), values_of(in_force)
    members = {member["name"]: member for member in now["member"]}
    edits: list[TomlEdit] = []
    for table, key in _OWN_KEYS:
        given = wanted.get(str(table), {})
        if key in now.get(str(table), {}) and isinstance(given, dict) and key not in given:
            edits.append(Set((table, key), now[str(table)][key]))
    named = wanted.get("member", [])
    if not isinstance(named, list) or not all(isinstance(member, dict) for member in named):
        return text  # The reader says what is wrong.
    for index, member in enumerate(named):
        if (own := members.pop(str(member.get("name")), None)) is None:
            raise FOLDER_NAMES_STRANGER.error(name=member.get("name", ""), names=[m["name"] for m in now["member"]])
        edits += [Set(("member", index, key), own[key]) for key in own if key != "weight" and key not in member]
    for own in members.values():
        edits.append(Append(("member",), {key: value for key, value in own.items() if key != "weight"}))
    merged = edit(text, *edits)
    return in_force if _essence(merged) == _essence(in_force) else merged


def _essence(farm_toml: str) -> tuple[object, ...]:
    values = values_of(shared(farm_toml))
    members = {member["name"]: member for member in values.pop("member")}
    return values, members, [line for line in for_folder(farm_toml).splitlines() if line.strip()]
