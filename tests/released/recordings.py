# SPDX-License-Identifier: Apache-2.0
"""What real servers of a release have answered and stored: `recorded/COMMIT.tar.xz`, made by `record`.

    answers/farm.json        by node and path: the API's answers of a cluster that has only a rule
    answers/database.json    the same after PostgreSQL has become the module `db`, and has moved there and back
    backup.json              `farmctl cluster backup`
    token                    of the account `probe`
    NODE/etc, NODE/var       the server's files
    NODE/srv/site            since format 3: a shared path, published twice

The keys in it are those of a lab that is gone.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

FOLDER = Path(__file__).with_name("recorded")
FORMAT_2 = "80bd2e1d"
FORMAT_3 = "f4aa1ade"
FORMAT_4 = "8c51dd8b"
FORMAT_5 = "43bfc5d9"
FORMAT_6 = "7227c079"
RECORDED = (FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5, FORMAT_6)
"""What these have stored opens for ever. Format 1 has other files: see `test_first_release`."""
PYTHON = "/usr/bin/python3"
"""What the packages of releases run on. They need not know the Python of the tests."""
UPGRADABLE = RECORDED[-1:]
"""The releases whose clusters are upgraded while they serve."""
PREVIOUS = RECORDED[-1]
_NAMED_BY_USERS = {"pairs", "resources", "settings", "datagrams_dropped", "mounted", "copies", "here"}
"""Objects whose keys are data."""
_DELETED = {"uptodate", "engine_pid", "settings"}
"""Keys of the last release's answers that the changelog withdraws."""


def package(commit: str = PREVIOUS) -> Path:
    """Return the .deb of a release, built from its commit if it is not there."""
    return Path(subprocess.check_output([FOLDER.parents[2] / "packaging/previous", commit], text=True).splitlines()[-1])


def unpack(name: str, folder: Path, *options: str) -> Path:
    subprocess.run(["tar", "-xJf", FOLDER / f"{name}.tar.xz", "--no-same-owner", "-C", folder, *options], check=True)
    return folder


def answers(folder: Path, stage: str) -> dict[str, dict[str, dict]]:
    return json.loads((folder / "answers" / f"{stage}.json").read_text())


def ask(client, path: str) -> dict:
    """The whole answer to a GET, whatever its kind."""
    return client._call("GET", path, None).raw


def lost_in_answers(recorded: dict[str, dict], client) -> list[str]:
    """Ask `client` for the paths of one node's `recorded` answers, and name what it no longer says."""
    lost = set()
    for path, old in recorded.items():
        asked = path
        if path.startswith("/v1/stories/"):  # Each cluster has its own.
            asked = f"/v1/stories/{client.stories().data['stories'][-1]['id']}"
        elif path.startswith("/v1/configuration/revisions/"):
            asked = f"/v1/configuration/revisions/{client.revisions().data['revisions'][-1]['number']}"
        new = ask(client, asked)
        lost |= set(lost_keys(old, new, f"{path}: ")) | ({f"{path}: kind"} if new["kind"] != old["kind"] else set())
    return sorted(lost)


def lost_keys(old, new, place: str = "") -> Iterator[str]:
    """Where the JSON `new` lacks a key of `old`, or has a value of another type.

    The items of a list may differ: a key counts as lost if all old items have it, and a new item does not.
    """
    if old is None or new is None or place.rpartition(".")[2] in _NAMED_BY_USERS:
        return
    if _type(old) is not _type(new):
        yield f"{place} has another type"
    elif isinstance(old, dict):
        yield from (f"{place}.{key}" for key in old.keys() - new.keys() - _DELETED)
        for key in old.keys() & new.keys():
            yield from lost_keys(old[key], new[key], f"{place}.{key}")
    elif isinstance(old, list) and old:
        for item in new:
            if alike := [one for one in old if _event_type(one) == _event_type(item)]:
                yield from set.intersection(*(set(lost_keys(one, item, f"{place}[]")) for one in alike))


def _event_type(item) -> str | None:
    """An event is compared only with those of its type."""
    return item.get("type") if isinstance(item, dict) else None


def _type(value) -> type:
    return float if type(value) is int else type(value)
