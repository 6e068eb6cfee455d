# SPDX-License-Identifier: Apache-2.0
"""The editor changes what it is asked to, however the file is written."""

import json
import re
from functools import reduce
from operator import getitem

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from farmd.base.findings.catalogue.mirror_changes import KEY_NOT_REWRITTEN
from farmd.config.edit import Append, Remove, Rename, Set, edit, values_of
from farmd.config.positions import EntryPart
from tests.raising import raises_kind

SAVED = {
    "clean": lambda text: text,
    "crlf": lambda text: text.replace("\n", "\r\n"),
    "with a mark": lambda text: f"\ufeff{text}",
    "no last newline": lambda text: text.rstrip("\n"),
}


@pytest.mark.parametrize("how", SAVED)
@pytest.mark.parametrize(
    ("before", "change", "after"),
    [
        ("a = [\n  1,\n]  # why\n", Set(("a",), ("ä",)), 'a = ["ä"]  # why\n'),
        ("a = 'x'\n", Set(("a",), "x"), "a = 'x'\n"),
        ("a = 1 # a\n\n# t\n[t]\nb = 1\n", Set(("b",), 2), "a = 1 # a\nb = 2\n\n# t\n[t]\nb = 1\n"),
        ("[t]\n  a = nan\n", Set(("t", "b.c"), 2), '[t]\n  a = nan\n  "b.c" = 2\n'),
        ("[t]\na = 1 # a\nb = 2\n", Set(("t",), {"a": 3}), "[t]\na = 3 # a\n"),
        ("t = { a = 07:32:00 }\n", Set(("t", "b"), 2), "t = { a = 07:32:00, b = 2 }\n"),
        ("a = '''\n[t]\n'''\n", Set(("t", "b"), 2), "a = '''\n[t]\n'''\n\n[t]\nb = 2\n"),
        ("a = [\n  1 # one\n]\n", Append(("a",), 2), "a = [\n  1, # one\n  2\n]\n"),
        ("a = [\n  1, # one\n  2, # two\n]\n", Remove(("a", 0)), "a = [\n  2, # two\n]\n"),
        ("t = { a = 1, b.x = 2, b.y = 3 }\n", Remove(("t", "b")), "t = { a = 1 }\n"),
        ("[[t]]\n\na = 1\n[t.u]\nb = 1\n\n# next\n[[t]]\n", Remove(("t", 0)), "# next\n[[t]]\n"),
        ("a = 1\nb = 2\n", Remove(("a",), as_comment=True), "#a = 1\nb = 2\n"),
        ("a = ['x']\n", Rename(("a", 0), "y", EntryPart.VALUE), "a = ['y']\n"),
        ("t.a = 1\n", Rename(("t", "a"), "a.b", EntryPart.KEY), 't."a.b" = 1\n'),
    ],
)
def test_comments_layout_and_line_ends_stay(before, change, after, how):
    assert edit(SAVED[how](before), change) == SAVED[how](after)


@pytest.mark.parametrize("written", ["[[t]]\na = true\n", "a = 1\n", "[[t]\n"])
def test_a_result_with_other_values_is_refused(written):
    with raises_kind(KEY_NOT_REWRITTEN, file="module.toml", key="t"):
        edit("[[t]]\n", Append(("t",), {"a": 1}, written), file="module.toml")


KEYS = st.sampled_from(["a", "b", "1", "c.d", "# ]"])
SINGLE = st.sampled_from([0, -1.5, True, "", "\n[a]\nb = 1", "\"#,]}'", "ä\x7f\\"])
VALUES = st.recursive(SINGLE, lambda one: st.lists(one, max_size=3) | st.dictionaries(KEYS, one), max_leaves=6)
TABLES = st.dictionaries(KEYS, VALUES, max_size=3)
FILES = st.dictionaries(KEYS, VALUES | TABLES | st.lists(TABLES, max_size=3), min_size=1)


def spelt_key(keys, pick):
    return pick([".", " . "]).join(pick([f'"{key}"', f"'{key}'", *[key] * key.isalnum()]) for key in keys)


def spelt_pairs(table, pick, above=()):
    for key, value in table.items():
        if value and isinstance(value, dict) and pick([True, False]):
            yield from spelt_pairs(value, pick, (*above, key))
        else:
            yield spelt_key((*above, key), pick) + pick(["=", " = "]) + spelt_value(value, pick)


def spelt_value(value, pick):
    if isinstance(value, dict):
        return f"{{ {', '.join(spelt_pairs(value, pick))} }}"
    if not isinstance(value, list):
        return json.dumps(value)
    gaps = ["", " ", "\n  ", ' # ], "\n']
    items = ",".join(pick(gaps) + spelt_value(one, pick) + pick(gaps) for one in value)
    return "[" + items + (pick(["", ","]) if value else "") + pick(gaps) + "]"


def spelt_table(table, pick, above=()):
    sections = ""
    rest = {}
    for key, value in table.items():
        path = (*above, key)
        if isinstance(value, dict) and pick([True, False]):
            sections += f" [ {spelt_key(path, pick)} ] # [b]\n{spelt_table(value, pick, path)}"
        elif is_array_of_tables(value) and pick([True, False]):
            sections += "".join(f"[[{spelt_key(path, pick)}]]\n{spelt_table(one, pick, path)}" for one in value)
        else:
            rest[key] = value
    return "".join(pair + pick(["\n", "\n\n", " # a = 1\n"]) for pair in spelt_pairs(rest, pick)) + sections


def is_array_of_tables(value):
    return isinstance(value, list) and value and all(isinstance(one, dict) for one in value)


def leaves(value, path=()):
    """Yield each path, with its value if that is a single one."""
    if isinstance(value, dict | list):
        yield path, None
        for step, one in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(one, (*path, step))
    else:
        yield path, value


def singles(value):
    return {path: one for path, one in leaves(value) if one is not None}


@settings(max_examples=200, deadline=None, print_blob=True)
@given(FILES, st.randoms(use_true_random=True), VALUES, TABLES, st.sampled_from(list(SAVED)))
def test_any_spelling_of_a_file_is_edited_like_its_values(file, random, value, table, how):
    text = SAVED[how](f"# first\n{spelt_table(file, random.choice)}# last\n")
    assert values_of(text) == file
    meant = values_of(text)
    path = random.choice([path for path, _ in leaves(meant) if path])
    parent = reduce(getitem, path[:-1], meant)
    old = parent[path[-1]]
    verb = random.choice(["remove", "add", "set"])
    if verb == "remove":
        change = Remove(path)
        del parent[path[-1]]
    elif verb == "add" and isinstance(old, dict):
        change = Set((*path, "new"), value)
        old["new"] = value
    elif verb == "add" and isinstance(old, list) and (len(path) == 1 or not is_array_of_tables(old)):
        change = Append(path, table if is_array_of_tables(old) else value)
        old.append(change.value)
    else:
        change = Set(path, table if is_array_of_tables(parent) else value)
        parent[path[-1]] = change.value

    result = edit(text, change)

    assert singles(values_of(result)) == singles(meant)
    assert re.findall("# (first|last)", result) == ["first", "last"]
    assert set(re.findall(r"\r?\n", result)) == {"\r\n" if how == "crlf" else "\n"}
