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
from farmd.config.edit import Remove, Rename, Set, edit, means, section_text, values_of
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

    def with_those_of(self, earlier: ClusterFiles) -> ClusterFiles:
        """The `earlier` files with the present keys, because a removed server knows the old keys."""
        return replace(earlier, keys=self.keys)

    def with_parts_of(self, earlier: ClusterFiles, parts: Collection[str]) -> ClusterFiles:
        """These files, with the `earlier` ones of `parts`. See `changed_parts`."""
        kept = {path: file for path, file in self.modules.items() if _part(path) not in parts}
        back = {path: file for path, file in earlier.modules.items() if _part(path) in parts}
        return replace(self, farm_toml=(earlier if FARM_TOML in parts else self).farm_toml, modules=kept | back)

    def undone_to(self, earlier: ClusterFiles) -> ClusterFiles:
        """As `with_those_of`, and members keep their present addresses and names.

        A person may have deleted the old addresses. A name is also in `[node]`, which no revision changes.
        """
        pairs = same_members(earlier.farm_toml, self.farm_toml)
        text, modules = _with_addresses(earlier.farm_toml, pairs), dict(earlier.modules)
        for old, new in ((was["name"], now["name"]) for was, now in pairs if was["name"] != now["name"]):
            text = _with_name(text, old, new)
            for path, file in modules.items():
                if path.partition("/")[2] == "module.toml":
                    modules[path] = replace(file, data=_with_name(file.data.decode("utf-8-sig"), old, new).encode())
        return replace(self.with_those_of(earlier), farm_toml=text, modules=modules)

    def encode(self) -> dict[str, Any]:
        """As plain JSON values, secrets included."""
        modules = {path: _encoded(file) for path, file in sorted(self.modules.items())}
        return {"farm_toml": self.farm_toml, "keys": dict(self.keys), "modules": modules}

    @classmethod
    def decode(cls, data: Mapping[str, Any]) -> ClusterFiles:
        """The inverse of `encode`. KeyError, TypeError or ValueError: bad data, or a path outside `modules/`."""
        modules = {_inside(path): _decoded(file) for path, file in data["modules"].items()}
        return cls(
            str(data["farm_toml"]), {name: str(data["keys"][name]) for name in KEYS if name in data["keys"]}, modules
        )


def shared(farm_toml: str) -> str:
    """`farm_toml` as all servers get it: with plain spellings, and without `[node]`, which is each server's own."""
    return plain_farm(_split(farm_toml)[0].rstrip() + "\n")


def with_own(farm_toml: str, here: str) -> str:
    """`farm_toml` with the `[node]` table of the text `here`."""
    own = _split(here)[1]
    return f"{shared(farm_toml)}\n{own}" if own else shared(farm_toml)


def _split(text: str) -> tuple[str, str]:
    """Return a farm.toml without its `[node]`, and that table. The text may have errors."""
    rest = _OWN_TABLE.sub("", f"{text}\n")
    own = "".join(found[0].rstrip() + "\n" for found in _OWN_TABLE.finditer(f"{text}\n"))
    try:
        values = values_of(text)
    except ConfigError:  # A server keeps its own table also when another line is wrong.
        return rest, own
    node = values.pop("node", {})
    if means(rest, values) or not isinstance(node, dict):
        return rest, own
    own = section_text(text, ("node",))
    if not means(own, {"node": node}):  # Dotted keys or an inline table cannot follow the other tables.
        own = edit("", *(Set(("node", key), value) for key, value in node.items()))
    return edit(text, Remove(("node",))), own


def same_members(older: str, newer: str) -> MemberPairs:
    """The servers that two farm.toml both have. A server is known by its name, else its number, else its addresses."""
    old, new = (list(tables(text).get("member", ())) for text in (older, newer))
    pairs: MemberPairs = []
    for key in ("name", "number", "addresses"):
        for was in list(old):
            if now := next((one for one in new if key in was and one.get(key) == was[key]), None):
                pairs.append((was, now))
                old.remove(was)
                new.remove(now)
    return pairs


def edited(old: ClusterFiles, new: ClusterFiles) -> list[str]:
    """The names of the files that have changed."""
    found = ["farm.toml"] if old.farm_toml != new.farm_toml else []
    found += [name for name in KEYS if old.keys.get(name) != new.keys.get(name)]
    return found + sorted({f"modules/{path}" for path, _ in old.modules.items() ^ new.modules.items()})


def changed_parts(old: ClusterFiles, new: ClusterFiles) -> list[str]:
    """What has changed and can be undone by itself: `farm.toml`, and `modules/NAME` for each module."""
    modules = {_part(path) for path, _ in old.modules.items() ^ new.modules.items()}
    return [FARM_TOML] * (old.farm_toml != new.farm_toml) + sorted(modules)


def _part(path: str) -> str:
    return f"modules/{path.partition('/')[0]}"


def difference(old: ClusterFiles, new: ClusterFiles) -> str:
    """What has changed, as people read it (`diff -u`); "" if nothing has. Keys are named, not shown."""
    return "\n".join(_difference(old, new))


def summary(old: ClusterFiles, new: ClusterFiles) -> str:
    """The same in a few words, for a list; "" if nothing has changed."""
    changed = {path.split("/")[0] for path, _ in old.modules.items() ^ new.modules.items()}
    before, after = ({path.split("/")[0] for path in files.modules} for files in (old, new))
    what = ["farm.toml is changed"] if old.farm_toml != new.farm_toml else []
    what += [f"{name} is changed" for name in KEYS if old.keys.get(name) != new.keys.get(name)]
    for name in sorted(changed):
        done = "changed" if name in before & after else "added" if name in after else "removed"
        what.append(f"module {name} is {done}")
    return ", ".join(what)


def _difference(old: ClusterFiles, new: ClusterFiles) -> Iterator[str]:
    yield from _lines("farm.toml", old.farm_toml, new.farm_toml)
    yield from (f"{name}: changed" for name in KEYS if old.keys.get(name) != new.keys.get(name))
    for path in sorted(old.modules.keys() | new.modules.keys()):
        before, after = old.modules.get(path), new.modules.get(path)
        if before == after:
            continue
        texts = [_text(file) for file in (before, after)]
        if None in texts or texts[0] == texts[1]:
            yield f"modules/{path}: changed"
        else:
            yield from _lines(f"modules/{path}", texts[0] or "", texts[1] or "")


def _lines(name: str, old: str, new: str) -> Iterator[str]:
    return difflib.unified_diff(old.splitlines(), new.splitlines(), f"{name} (old)", f"{name} (new)", "", "", 2, "")


def _text(file: StoredFile | None) -> str | None:
    """None if it is not text."""
    try:
        return "" if file is None else file.data.decode()
    except UnicodeDecodeError:
        return None


def _encoded(file: StoredFile) -> dict[str, Any]:
    return {"data": base64.b64encode(file.data).decode(), "is_program": file.is_program}


def _decoded(data: Mapping[str, Any]) -> StoredFile:
    return StoredFile(base64.b64decode(data["data"], validate=True), bool(data["is_program"]))


def _inside(path: str) -> str:
    parts = PurePosixPath(path).parts
    if len(parts) < 2 or path.startswith(("/", ".")) or ".." in parts or "\0" in path:
        raise ValueError(f"{path!r} is not a path of a module's file")
    return path


def _with_addresses(text: str, pairs: MemberPairs) -> str:
    """Return the older farm.toml `text` with the addresses that its members have now."""
    moved = {old["addresses"][0]: new["addresses"] for old, new in pairs if old["addresses"] != new["addresses"]}

    def move(found: re.Match[str]) -> str:
        new = next((moved[word] for word in re.split("[\"']", found[2]) if word in moved), None)
        return found[0] if new is None else found[1] + json.dumps(new)

    members = enumerate(one["addresses"][0] for one in values_of(text).get("member", ()))
    meant = edit(text, *(Set(("member", i, "addresses"), moved[first]) for i, first in members if first in moved))
    released = _ADDRESSES.sub(move, text)
    return released if means(released, values_of(meant)) else meant


def _with_name(text: str, old: str, new: str) -> str:
    """Return a farm.toml or module.toml that calls the member `old` by the name `new`."""
    return edit(text, *(Rename(path, new, part) for name, path, part in _mentions(values_of(text)) if name == old))


def _mentions(file: Mapping[str, Any]) -> Iterator[tuple[str, Path, EntryPart]]:
    """Yield each name of a member in a farm.toml or module.toml, with its place."""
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
