# SPDX-License-Identifier: Apache-2.0
"""A mirror's file: written and read back, and every error in it named by line and column."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.mirror_settings import DIRECTORIES_OVERLAP
from farmd.config.mirror.reader import ACKS, Directory, MirrorConfig, as_text, check, load, overlap_error, parse, save
from farmd.mirror.protocol.acks import AckMode
from tests.raising import assert_kind

GOOD = MirrorConfig(
    "db", "0" * 32, 1, (Directory("/srv/db", exclude=("*.tmp", "/a/b")),), "192.0.2.1:7800", "192.0.2.2:7800"
)


def test_what_is_written_is_read_back(tmp_path: Path) -> None:
    save(tmp_path / "db", check(GOOD))
    assert load(tmp_path / "db") == GOOD
    assert 'exclude = ["*.tmp", "/a/b"]' in (tmp_path / "db/mirror.toml").read_text().splitlines()


def test_what_is_left_out_has_the_defaults_of_the_settings() -> None:
    config = parse(_lines(), Path("mirror.toml"))
    assert config == MirrorConfig("db", "0" * 32, 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800")
    assert tuple(AckMode) == ACKS


def _lines(directories: list[dict[str, object]] | None = None, **changes: object) -> str:
    values = {"name": "db", "mirror": "0" * 32, "node": 1, "listen": "192.0.2.1:7800", "peer": "192.0.2.2:7800"}
    tables = [values | changes, *([{"path": "/srv/db"}] if directories is None else directories)]
    return "\n[[directory]]\n".join(
        "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items()) for table in tables
    )


def _where(text: str) -> list[tuple[int, int, str]]:
    with pytest.raises(ConfigError) as caught:
        parse(text, Path("mirror.toml"))
    return [(each.line, each.column, each.cause) for each in caught.value.problems]


@pytest.mark.parametrize(
    ("text", "at", "cause"),
    [
        (_lines(node=3), "node = 3", "1 and 2"),
        (_lines(ack="later"), 'ack = "later"', "strict, barrier"),
        (_lines(peer="nowhere"), 'peer = "nowhere"', "HOST:PORT"),
        (_lines(peer_timeout_s=0.5), "peer_timeout_s = 0.5", "0.6 s"),
        (_lines(node="one"), 'node = "one"', "whole number"),
        (_lines(node=True), "node = true", "whole number"),
        (_lines(colour=1), "colour", "unknown"),
        (_lines([{"path": "srv"}]), 'path = "srv"', "begin with /"),
        (_lines([{"path": "/a", "exclude": ["*.x", "a/../b"]}]), '"a/../b"', "'..'"),
        (_lines([{"path": "/a", "exclude": "x y"}]), 'exclude = "x y"', "not an array"),
        (_lines([{"path": "/a", "image_bytes": 5}]), "image_bytes = 5", "16 MiB"),
    ],
)
def test_an_error_is_named_by_its_line_and_column(text: str, at: str, cause: str) -> None:
    ((line, column, said),) = _where(text)
    offset = text.index(at) + (at.index("= ") + 2 if "= " in at else 0)
    assert cause in said
    assert (line, column) == (text.count("\n", 0, offset) + 1, offset - text.rfind("\n", 0, offset))


SEVERAL = replace(
    GOOD,
    directories=(Directory("/srv/db", "db", ("*.tmp", "/a")), Directory("/ssd/wal", "wal", ("x",), own_mount=True)),
)


def test_several_directories_are_written_and_read_back(tmp_path: Path) -> None:
    save(tmp_path / "db", check(SEVERAL))
    assert load(tmp_path / "db") == SEVERAL
    assert SEVERAL.exclude == ("//db/*.tmp", "//db//a", "//wal/x")
    assert SEVERAL.identity["exclude"] == ["db:*.tmp", "db:/a", "wal:x"]
    assert as_text(GOOD).count("name = ") == 1


def test_a_directory_is_called_by_the_last_part_of_its_path() -> None:
    config = parse(_lines([{"path": "/a/data"}, {"path": "/b/x", "name": "wal"}]), Path("mirror.toml"))
    assert [each.name for each in config.directories] == ["data", "wal"]


def test_nodes_are_alike_by_names_and_not_by_places_or_order() -> None:
    other = replace(SEVERAL, directories=tuple(replace(each, path=f"/n2{each.path}") for each in SEVERAL.directories))
    assert replace(other, directories=other.directories[::-1]).shape == SEVERAL.shape
    assert GOOD.shape == {"exclude": ["*.tmp", "/a/b"], "image": False}
    renamed = (replace(SEVERAL.directories[0], name="data"), SEVERAL.directories[1])
    assert replace(SEVERAL, directories=renamed).shape != SEVERAL.shape


def test_people_are_told_whole_paths_of_several_directories() -> None:
    assert SEVERAL.shown_path(b"wal/00/1") == b"/ssd/wal/00/1"
    assert SEVERAL.shown_path(b"db") == b"/srv/db"
    assert GOOD.shown_path(b"wal/00/1") == b"wal/00/1"


@pytest.mark.parametrize(
    ("directories", "at", "cause"),
    [
        ([{"path": "/a"}, {"path": "/a"}], 1, "is the same as /a"),
        ([{"path": "/a"}, {"path": "/b"}, {"path": "/a/b/c"}], 2, "is below /a"),
        ([{"path": "/a/b"}, {"path": "/a"}], 1, "holds /a/b"),
        ([{"path": "/a/data"}, {"path": "/b/data"}], 1, "/a/data has the name 'data' already"),
        ([{"path": "/a"}, {"path": "/b b"}], 1, "has letters, digits"),
        ([{"path": "/a"}, {"path": "/b", "image_bytes": 1 << 30}], 1, "only the first"),
        ([{"path": "/a"}, {"path": "b"}], 1, "begin with /"),
    ],
)
def test_directories_that_cannot_be_one_mirror(directories: list[dict[str, object]], at: int, cause: str) -> None:
    text = _lines(directories=directories)
    ((line, _, said),) = _where(text)
    assert cause in said
    starts = [number for number, each in enumerate(text.splitlines(), 1) if each.startswith("path")]
    assert starts[at] - 1 <= line <= starts[at] + 1


def test_a_mirror_has_a_directory_and_not_too_many() -> None:
    assert "[[directory]]" in _where(_lines([]))[0][2]
    assert "33 entries" in _where(_lines([{"path": f"/{number}"} for number in range(33)]))[0][2]


def test_a_directory_is_in_one_mirror_only(tmp_path: Path) -> None:
    save(tmp_path / "db", SEVERAL)
    assert overlap_error(SEVERAL, tmp_path) is None
    for path, how in (("/ssd/wal", "is the same as"), ("/srv/db/x", "is below"), ("/ssd", "holds")):
        refused = overlap_error(replace(GOOD, name="other", directories=(Directory(path),)), tmp_path)
        assert_kind(refused, DIRECTORIES_OVERLAP, how=how, other="db")
    assert overlap_error(replace(GOOD, name="other", directories=(Directory("/srv/db2"),)), tmp_path) is None


def test_all_errors_are_named_at_once_and_broken_toml_by_its_place() -> None:
    assert len(_where(_lines(node=3, ack="later", listen="x"))) == 3
    ((line, _, said),) = _where('name = "db"\nnode = \n')
    assert line == 2
    assert "TOML" in said
    assert "there is no name" in str(_where(""))
