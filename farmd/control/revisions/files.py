# SPDX-License-Identifier: Apache-2.0
"""What all servers of a cluster have alike: farm.toml but for `[node]`, the keys, and the modules' files. Pure."""

from __future__ import annotations

import base64
import difflib
import json
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath
from typing import Any

from farmd.base.errors import ConfigError
from farmd.base.places import AUTHORITY as AUTHORITY
from farmd.config.edit import Remove, Rename, Set, edit, parses_to, section_text, values_of
from farmd.config.farm.reader import plain_farm
from farmd.config.positions import EntryPart, Path
from farmd.config.store_url import CREDENTIALS
from farmd.config.toml_text import tables

# Each node computes the shared text and a timed undo by itself, and all releases must get the same digest. So these
# patterns fix the bytes, comments included. Their result counts only if it has the right values; else `edit` makes it.
_ADDRESSES = re.compile(r"""(addresses["']?\s*=\s*)(\[[^]]*\])""")
_OWN_TABLE = re.compile(r"(?ms)^[ \t]*\[[ \t]*node[ \t]*\][^\n]*\n.*?(?=^\s*\[|\Z)")

FARM_TOML, FARM_KEY, AUTHORITY_KEY = "farm.toml", "farm.key", "ca.key"
KEYS = (FARM_KEY, AUTHORITY, AUTHORITY_KEY, CREDENTIALS)

MemberPairs = list[tuple[Mapping[str, Any], Mapping[str, Any]]]
"""The older and the newer `[[member]]` table of each server."""


@dataclass(frozen=True, slots=True)
class StoredFile:
    """One file of a module."""

    data: bytes
    is_program: bool = False


@dataclass(frozen=True, slots=True)
class ClusterFiles:
    """The files of one revision. Shows no secret when printed."""

    farm_toml: str
    keys: Mapping[str, str] = field(repr=False)
    """By file, of `KEYS`: the cluster's key, and if there are any its authority and a store's credentials."""
    modules: Mapping[str, StoredFile] = field(default_factory=dict)
    """By path below `modules/`, such as `nginx/module.toml`."""

    def reverted_with_current_keys(self, earlier: ClusterFiles) -> ClusterFiles:
        """Return the `earlier` files with the present keys, because a removed node knows the old keys."""
        return replace(earlier, keys=self.keys)

    def with_parts_of(self, earlier: ClusterFiles, parts: Collection[str]) -> ClusterFiles:
        """Return these files with `parts` reverted to their `earlier` version. See `changed_parts`."""
        kept = {path: file for path, file in self.modules.items() if _module_part(path) not in parts}
        back = {path: file for path, file in earlier.modules.items() if _module_part(path) in parts}
        return replace(self, farm_toml=(earlier if FARM_TOML in parts else self).farm_toml, modules=kept | back)

    def undone_to(self, earlier: ClusterFiles) -> ClusterFiles:
        """Return the `earlier` files with the present keys, and the members' present addresses and names.

        A person may have deleted the old addresses. A name is also in `[node]`, which no revision changes.
        """
        pairs = same_members(earlier.farm_toml, self.farm_toml)
        text, modules = _with_addresses(earlier.farm_toml, pairs), dict(earlier.modules)
        for old, new in (
            (old_member["name"], new_member["name"])
            for old_member, new_member in pairs
            if old_member["name"] != new_member["name"]
        ):
            text = _with_name(text, old, new)
            for path, file in modules.items():
                if path.partition("/")[2] == "module.toml":
                    modules[path] = replace(file, data=_with_name(file.data.decode("utf-8-sig"), old, new).encode())
        return replace(self.reverted_with_current_keys(earlier), farm_toml=text, modules=modules)

    def encode(self) -> dict[str, Any]:
        """Return the files as plain JSON values, secrets included. The inverse of `decode`."""
        modules = {path: _encoded(file) for path, file in sorted(self.modules.items())}
        return {"farm_toml": self.farm_toml, "keys": dict(self.keys), "modules": modules}

    @classmethod
    def decode(cls, data: Mapping[str, Any]) -> ClusterFiles:
        """Build the files from the JSON values of `encode`.

        Raises KeyError, TypeError or ValueError for bad data, or for a path outside `modules/`.
        """
        modules = {_checked_module_path(path): _decoded(file) for path, file in data["modules"].items()}
        return cls(
            str(data["farm_toml"]), {name: str(data["keys"][name]) for name in KEYS if name in data["keys"]}, modules
        )


def shared(farm_toml: str) -> str:
    """Return the text `farm_toml` as all nodes get it: with plain spellings, and without the node's own `[node]`."""
    return plain_farm(_split_node_table(farm_toml)[0].rstrip() + "\n")


def with_own(farm_toml: str, here: str) -> str:
    """Return the text `farm_toml` with its `[node]` table replaced by that of the farm.toml text `here`."""
    node_table = _split_node_table(here)[1]
    return f"{shared(farm_toml)}\n{node_table}" if node_table else shared(farm_toml)


def _split_node_table(text: str) -> tuple[str, str]:
    """Return a farm.toml without its `[node]`, and that table. The text may have errors."""
    rest = _OWN_TABLE.sub("", f"{text}\n")
    node_table = "".join(match[0].rstrip() + "\n" for match in _OWN_TABLE.finditer(f"{text}\n"))
    try:
        values = values_of(text)
    except ConfigError:  # A server keeps its own table also when another line is wrong.
        return rest, node_table
    node = values.pop("node", {})
    if parses_to(rest, values) or not isinstance(node, dict):
        return rest, node_table
    node_table = section_text(text, ("node",))
    if not parses_to(node_table, {"node": node}):  # Dotted keys or an inline table cannot follow the other tables.
        node_table = edit("", *(Set(("node", key), value) for key, value in node.items()))
    return edit(text, Remove(("node",))), node_table


def same_members(older: str, newer: str) -> MemberPairs:
    """Return the `[[member]]` tables of each node that is in both farm.toml texts, as pairs of old and new.

    A node is recognized by its name, else its number, else its addresses.
    """
    old, new = (list(tables(text).get("member", ())) for text in (older, newer))
    pairs: MemberPairs = []
    for key in ("name", "number", "addresses"):
        for old_member in list(old):
            if new_member := next(
                (member for member in new if key in old_member and member.get(key) == old_member[key]), None
            ):
                pairs.append((old_member, new_member))
                old.remove(old_member)
                new.remove(new_member)
    return pairs


def edited(old: ClusterFiles, new: ClusterFiles) -> list[str]:
    """Return the names of the cluster's files that differ between `old` and `new`."""
    names = ["farm.toml"] if old.farm_toml != new.farm_toml else []
    names += [name for name in KEYS if old.keys.get(name) != new.keys.get(name)]
    return names + sorted({f"modules/{path}" for path, _ in old.modules.items() ^ new.modules.items()})


def changed_parts(old: ClusterFiles, new: ClusterFiles) -> list[str]:
    """Return the changed parts that can be undone separately: `farm.toml`, and `modules/NAME` for each module."""
    modules = {_module_part(path) for path, _ in old.modules.items() ^ new.modules.items()}
    return [FARM_TOML] * (old.farm_toml != new.farm_toml) + sorted(modules)


def _module_part(path: str) -> str:
    return f"modules/{path.partition('/')[0]}"


def difference(old: ClusterFiles, new: ClusterFiles) -> str:
    """Return the unified diff from the `old` to the `new` files; "" if they are equal. Keys are named, not shown."""
    return "\n".join(_diff_lines(old, new))


def summary(old: ClusterFiles, new: ClusterFiles) -> str:
    """Return a short phrase on which files and modules differ between `old` and `new`; "" if none does."""
    changed = {path.split("/")[0] for path, _ in old.modules.items() ^ new.modules.items()}
    before, after = ({path.split("/")[0] for path in files.modules} for files in (old, new))
    phrases = ["farm.toml is changed"] if old.farm_toml != new.farm_toml else []
    phrases += [f"{name} is changed" for name in KEYS if old.keys.get(name) != new.keys.get(name)]
    for name in sorted(changed):
        done = "changed" if name in before & after else "added" if name in after else "removed"
        phrases.append(f"module {name} is {done}")
    return ", ".join(phrases)


def _diff_lines(old: ClusterFiles, new: ClusterFiles) -> Iterator[str]:
    """Yield the lines of the diff between two sets of cluster files. Keys and binary files are only named."""
    yield from _unified_diff("farm.toml", old.farm_toml, new.farm_toml)
    yield from (f"{name}: changed" for name in KEYS if old.keys.get(name) != new.keys.get(name))
    for path in sorted(old.modules.keys() | new.modules.keys()):
        before, after = old.modules.get(path), new.modules.get(path)
        if before == after:
            continue
        texts = [_text(file) for file in (before, after)]
        if None in texts or texts[0] == texts[1]:
            yield f"modules/{path}: changed"
        else:
            yield from _unified_diff(f"modules/{path}", texts[0] or "", texts[1] or "")


def _unified_diff(name: str, old: str, new: str) -> Iterator[str]:
    return difflib.unified_diff(old.splitlines(), new.splitlines(), f"{name} (old)", f"{name} (new)", "", "", 2, "")


def _text(file: StoredFile | None) -> str | None:
    """Return the content of `file` as text: "" for a missing file, and None if it is not UTF-8."""
    try:
        return "" if file is None else file.data.decode()
    except UnicodeDecodeError:
        return None


def _encoded(file: StoredFile) -> dict[str, Any]:
    return {"data": base64.b64encode(file.data).decode(), "is_program": file.is_program}


def _decoded(data: Mapping[str, Any]) -> StoredFile:
    return StoredFile(base64.b64decode(data["data"], validate=True), bool(data["is_program"]))


def _checked_module_path(path: str) -> str:
    """Return `path` if it names a file inside a module's folder; otherwise raise ValueError."""
    parts = PurePosixPath(path).parts
    if len(parts) < 2 or path.startswith(("/", ".")) or ".." in parts or "\0" in path:
        raise ValueError(f"{path!r} is not a path of a module's file")
    return path


def _with_addresses(text: str, pairs: MemberPairs) -> str:
    """Return the older farm.toml `text` with the addresses that its members have now."""
    moved = {old["addresses"][0]: new["addresses"] for old, new in pairs if old["addresses"] != new["addresses"]}

    def move(match: re.Match[str]) -> str:
        """Return the matched `addresses` setting with the member's new addresses, or unchanged if it has not moved."""
        new = next((moved[word] for word in re.split("[\"']", match[2]) if word in moved), None)
        return match[0] if new is None else match[1] + json.dumps(new)

    members = enumerate(member["addresses"][0] for member in values_of(text).get("member", ()))
    meant = edit(text, *(Set(("member", i, "addresses"), moved[first]) for i, first in members if first in moved))
    released = _ADDRESSES.sub(move, text)
    return released if parses_to(released, values_of(meant)) else meant


def _with_name(text: str, old: str, new: str) -> str:
    """Return a farm.toml or module.toml that calls the member `old` by the name `new`."""
    return edit(text, *(Rename(path, new, part) for name, path, part in _mentions(values_of(text)) if name == old))


def _mentions(file: Mapping[str, Any]) -> Iterator[tuple[str, Path, EntryPart]]:
    """Yield each name of a member in the parsed farm.toml or module.toml `file`.

    Each item is the name, its path in the file, and whether it stands there as a key or as a value.
    """
    for i, member in enumerate(file.get("member", ())):
        yield member.get("name"), ("member", i, "name"), EntryPart.VALUE
    for i, name in enumerate(file.get("farm", {}).get("voters", ())):
        yield name, ("farm", "voters", i), EntryPart.VALUE
    for i, name in enumerate(file.get("nodes", ())):
        yield name, ("nodes", i), EntryPart.VALUE
    for name in file.get("weights", ()):
        yield name, ("weights", name), EntryPart.KEY
    for i, group in enumerate(file.get("group", ())):
        for name in group.get("weights", ()):
            yield name, ("group", i, "weights", name), EntryPart.KEY
