# SPDX-License-Identifier: Apache-2.0
"""Places in a TOML text, however its author writes tables."""

from __future__ import annotations

from pathlib import Path as FilePath

import pytest

from farmd.config.positions import EntryPart, Path, Place, ValidationError
from farmd.config.toml_text import config_error

TEXT = """\
# a comment with [[rule]] in it
title = "wéb"
[farm]
  name = "a"
"key file" = 3
[[rule]]
port = 1
[[ "rule" ]]
[[rule]] # third
weights = { node1 = 50 }

limits.high = 9
"""


def find(text, path, part):
    (problem,) = config_error([ValidationError(path, "", "", part)], text, FilePath("farm.toml")).problems
    return Place(problem.line, problem.column)


@pytest.mark.parametrize(
    ("path", "part", "place"),
    [
        (("title",), EntryPart.KEY, Place(2, 1)),
        (("title",), EntryPart.VALUE, Place(2, 9)),
        (("farm",), EntryPart.KEY, Place(3, 2)),
        (("farm", "name"), EntryPart.KEY, Place(4, 3)),
        (("farm", "name"), EntryPart.VALUE, Place(4, 10)),
        (("farm", "key file"), EntryPart.KEY, Place(5, 1)),
        (("farm", "missing"), EntryPart.KEY, Place(3, 2)),
        (("rule", 0, "port"), EntryPart.VALUE, Place(7, 8)),
        (("rule", 0, "missing"), EntryPart.KEY, Place(6, 3)),
        (("rule", 1), EntryPart.VALUE, Place(8, 4)),
        (("rule", 2, "weights", "node1"), EntryPart.KEY, Place(10, 13)),
        (("rule", 2, "weights", "node1"), EntryPart.VALUE, Place(10, 21)),
        (("rule", 2, "limits", "high"), EntryPart.VALUE, Place(12, 15)),
        (("rule", 7, "port"), EntryPart.VALUE, Place(6, 3)),
        (("nothing",), EntryPart.KEY, Place(1, 1)),
        ((), EntryPart.KEY, Place(1, 1)),
    ],
)
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_places(path: Path, part: EntryPart, place: Place, line_end: str) -> None:
    assert find(TEXT.replace("\n", line_end), path, part) == place


def test_an_array_of_inline_tables_needs_no_headers() -> None:
    text = 'rule = [\n  { name = "a" },\n  { nmae = "b" },\n]\n'

    assert find(text, ("rule", 1), EntryPart.VALUE) == Place(3, 3)
    assert find(text, ("rule", 1, "nmae"), EntryPart.KEY) == Place(3, 5)
    assert find(text, ("rule", 1, "name"), EntryPart.KEY) == Place(3, 3)


def test_a_text_that_is_not_toml_has_no_places() -> None:
    assert find("[farm\n", ("farm",), EntryPart.KEY) == Place(0, 0)
