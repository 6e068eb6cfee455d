# SPDX-License-Identifier: Apache-2.0
"""Two servers that were installed on two days run the same code: the locks are whole, and pip is held to them."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from farmd.control.install import layout

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
SHIPPED = PROJECT["project"]["dependencies"]
WANTED = {"requirements.lock": SHIPPED, "development.lock": [*SHIPPED, *PROJECT["dependency-groups"]["dev"]]}


def test_each_lock_is_audited_at_night_and_a_policy_says_where_to_report():
    audit = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())["jobs"]["audit"]

    assert {f"{name}.lock" for name in audit["strategy"]["matrix"]["lock"]} == WANTED.keys()
    assert re.search(r"pip-audit.* -r packaging/\$\{\{ matrix.lock }}.lock", audit["steps"][-1]["run"])
    assert "Report a vulnerability" in (ROOT / "SECURITY.md").read_text()


def pins(lock: str) -> dict[str, tuple[str, str]]:
    """Version and hashes by name. A line that lacks one of them fails the test."""
    found: dict[str, tuple[str, str]] = {}
    for line in (ROOT / "packaging" / lock).read_text().splitlines():
        if not line.startswith("#"):
            pin = re.fullmatch(
                r'([\w.-]+)==([\w.]+)(?: ; python_version < "[\d.]+")?((?: --hash=sha256:\w{64})+)', line
            )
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


@pytest.mark.parametrize("lock", ["requirements.lock", "building.lock"])
def test_the_tests_run_on_the_files_of_the_package_and_the_demo(lock: str) -> None:
    assert pins(lock).items() - pins("development.lock").items() == set()


@pytest.mark.parametrize("name", ["cffi", "pydantic-core", "markupsafe"])
def test_a_wheel_that_is_bound_to_one_python_is_locked_for_each_python_and_architecture(name: str) -> None:
    assert pins("requirements.lock")[name][1].count("--hash") == len(layout.PYTHONS) * len(layout.ARCHITECTURES)


@pytest.mark.parametrize("script", ["packaging/libraries.py", "packaging/packages.py", ".ci/setup"])
def test_pip_checks_the_hashes(script: str) -> None:
    assert re.search(r"(?m)^[^#\n]*pip.*--require-hashes", (ROOT / script).read_text())


@pytest.mark.parametrize("has_lock", [True, False], ids=["the index has all", "the index lacks a version"])
def test_setup_keeps_to_the_lock_or_warns_at_each_run(tmp_path: Path, has_lock: bool) -> None:
    pip = f'echo "$*" >>calls; case "$*" in *.lock) exit {int(not has_lock)};; esac'
    files = {
        ".ci/setup": (ROOT / ".ci/setup").read_text().replace("\ninstall_packages\n", "\n"),  # Not apt.
        ".venv/bin/python": f"#!/bin/sh\n{pip}\n",
        ".python-version": (ROOT / ".python-version").read_text(),
        "packaging/development.lock": "",
        **dict.fromkeys(("pyproject.toml", "cext", "ebpf", "farmd/cluster/filter/farm.bpf.o"), ""),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def set_up(target: str = "test") -> list[str]:
        """What pip was told to install."""
        (tmp_path / "calls").write_text("")
        said = subprocess.run([tmp_path / ".ci/setup", target], capture_output=True, text=True, check=True).stderr
        assert ("WARNING" in said) is not has_lock
        return re.findall(r"pip install -q (.*)", (tmp_path / "calls").read_text())

    for_demo = set_up("demo")
    assert for_demo[0] == "--require-hashes -r packaging/requirements.lock -r packaging/building.lock"
    assert "--group" not in for_demo[-1]
    assert set_up("demo") == []
    first = set_up()
    unlocked = ["pip>=25.1", "--group dev -e ."]
    assert first[1:] == (["--no-build-isolation --group dev -e ."] if has_lock else unlocked)
    assert set_up() == set_up("demo") == []
    (tmp_path / "packaging/development.lock").write_text("# Another one.")
    assert set_up() == first
