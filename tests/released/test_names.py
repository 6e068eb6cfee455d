# SPDX-License-Identifier: Apache-2.0
"""No name of a release goes away. A better name is added, and the old one stays as an alias."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from farmd import client
from farmd.base import errors
from farmd.model import errors as first_errors
from tests.released import surface

RELEASES = sorted(Path(__file__).with_name("names").glob("*.txt"))


@pytest.fixture(scope="module")
def offered():
    return surface.names(with_imported=True)


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_every_released_name_is_still_offered(release, offered):
    released = set(release.read_text().splitlines())

    assert {name.split()[0] for name in released} - {"finding"} == {
        "command",
        "flag",
        "route",
        "metric",
        "event",
        "setting",
        "python",
        "key",
    }
    assert sorted(released - offered) == []


def test_every_code_of_a_finding_in_release_8c51dd8b_is_still_offered(offered):
    """The lists of later releases have their codes."""
    released = Path(__file__).with_name("findings-8c51dd8b.txt").read_text().split()

    assert [code for code in released if f"finding {code}" not in offered] == []


@pytest.mark.parametrize(("code", "kind"), [("refused", first_errors.Refused), ("config", client.RemoteError)])
def test_a_program_of_the_first_release_catches_the_errors_of_the_client(code, kind):
    data = {"code": code, "subject": "node2", "cause": "no", "next_step": "Wait"}
    answer = json.dumps({"apiVersion": "farm/v1", "kind": "Error", "data": data}).encode()

    with pytest.raises(kind) as raised:
        client.read_answer(409, answer, "farmd")

    assert isinstance(raised.value, errors.FarmError)
    assert (raised.value.code, raised.value.subject) == (code, "node2")


def test_a_client_without_arguments_has_the_default_socket():
    assert client.Client().path == Path("/run/farmd/api.sock")
