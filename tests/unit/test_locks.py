# SPDX-License-Identifier: Apache-2.0
"""Two servers that were installed on two days run the same code: the locks are whole, and pip is held to them."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
SHIPPED = PROJECT["project"]["dependencies"]
WANTED = {"requirements.lock": SHIPPED, "development.lock": [*SHIPPED, *PROJECT["dependency-groups"]["dev"]]}


def pins(lock: str) -> dict[str, tuple[str, str]]:
    """Version and hash by name. A line that lacks one of them fails the test."""
    found: dict[str, tuple[str, str]] = {}
    for line in (ROOT / "packaging" / lock).read_text().splitlines():
        if not line.startswith("#"):
            pin = re.fullmatch(r"([\w.-]+)==([\w.]+) --hash=sha256:([0-9a-f]{64})", line)
            assert pin, f"{lock}: {line}"
            found[canonicalize_name(pin[1])] = pin[2], pin[3]
    return found


@pytest.mark.parametrize("lock", WANTED)
def test_each_dependency_is_pinned_with_a_hash_at_a_version_that_pyproject_toml_allows(lock: str) -> None:
    pinned = pins(lock)
    for wanted in map(Requirement, WANTED[lock]):
        pin = pinned.get(canonicalize_name(wanted.name))
        assert pin, f"{wanted} is missing: run `make lock`"
        assert pin[0] in wanted.specifier, f"{wanted} is pinned at {pin[0]}: run `make lock`"


def test_the_tests_run_on_the_files_that_the_package_ships() -> None:
    assert pins("requirements.lock").items() - pins("development.lock").items() == set()


@pytest.mark.parametrize(
    ("script", "lock"), [("packaging/build", "requirements.lock"), (".ci/setup", "development.lock")]
)
def test_pip_checks_the_hashes(script: str, lock: str) -> None:
    assert re.search(rf"(?m)^[^#\n]* --require-hashes -r packaging/{lock}\b", (ROOT / script).read_text())
