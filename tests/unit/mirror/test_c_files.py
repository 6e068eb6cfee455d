# SPDX-License-Identifier: Apache-2.0
"""The mirror's C: a file uses what lies below it, and nothing leads back up. So each can be read after those below."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

CEXT = Path(__file__).parents[3] / "cext"
_NO_CODE = re.compile(r'//.*|"(\\.|[^"\\\n])*"')
_FUNCTION = re.compile(r"^(static )?\w[\w \*]*?\b(\w+)\([^;{]*?\)\s*\n\{", re.MULTILINE)


def uses(folder: Path) -> dict[str, set[str]]:
    """For each file, the files whose functions it names."""
    texts = {path.name: _NO_CODE.sub("", path.read_text()) for path in folder.glob("*.c")}
    found = [(file, *each.groups()) for file, text in texts.items() for each in _FUNCTION.finditer(text)]
    public = {name: file for file, static, name in found if not static}
    own = {file: {name for of, _, name in found if of == file} for file in texts}
    words = {file: set(re.findall(r"\w+", text)) - own[file] for file, text in texts.items()}
    return {file: {public[word] for word in words[file] & public.keys()} for file in texts}


def circles(graph: dict[str, set[str]]) -> set[str]:
    """What is left when files that use nothing that is left are taken away, again and again."""
    left = dict(graph)
    while lowest := [file for file, below in left.items() if not below & left.keys()]:
        for file in lowest:
            del left[file]
    return set(left)


@pytest.mark.parametrize("folder", ["mirror", "checksum"])
def test_no_file_uses_one_that_uses_it(folder: str) -> None:
    graph = uses(CEXT / folder)
    assert sum(map(len, graph.values())) > 20, "nothing is found: the expressions do not fit the code"
    assert circles(graph) == set()


def test_a_circle_is_found(tmp_path: Path) -> None:
    (tmp_path / "top.c").write_text("int top(void)\n{\n\treturn left();\n}\n")
    (tmp_path / "left.c").write_text("int left(void)\n{\n\treturn right();\n}\n")
    (tmp_path / "right.c").write_text('int right(void)\n{\n\tputs("top"); // top\n\treturn 0;\n}\n')
    assert circles(uses(tmp_path)) == set()

    (tmp_path / "right.c").write_text(
        "static int step(int *of)\n{\n\treturn left() + *of;\n}\n\nint right(void)\n{\n}\n"
    )

    assert circles(uses(tmp_path)) == {"top.c", "left.c", "right.c"}


def test_no_wait_ends_by_the_wall_clock() -> None:
    """If it is set back, such a wait takes longer by as much. `cext/steady.h` has what to use instead."""
    texts = {path: path.read_text() for path in CEXT.rglob("*.[ch]")}
    assert [path.name for path, text in texts.items() if re.search(r"\bCLOCK_REALTIME\b", text)] == []


def test_no_file_unlocks_by_hand() -> None:
    """A new early return would leave the lock taken. `cext/scoped.h` has what to use instead."""
    texts = {path: path.read_text() for path in CEXT.rglob("*.[ch]")}
    assert [path.name for path, text in texts.items() if re.search(r"\bpthread_\w+_unlock\b", text)] == ["scoped.h"]
