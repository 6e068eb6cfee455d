# SPDX-License-Identifier: Apache-2.0
"""The package's refusal to replace a release that is too old, with stand-ins for Python and systemd."""

import subprocess

import pytest

from farmd.control.install import layout


def refusal(python, *, runs):
    steps = f"installed() {{ {python}; }}; python=installed; systemctl() {{ {str(runs).lower()}; }}; refuse_old_release"
    done = subprocess.run(["sh", "-c", layout.scriptlet(layout.Kind.DEB, steps)], capture_output=True, text=True)
    assert bool(done.returncode) == bool(done.stderr)
    return done.stderr


@pytest.mark.parametrize(("version", "way"), [("0.6.0", "to 0.7.0, then to 0.9.0"), ("0.8.0", "nodes to 0.9.0")])
def test_an_old_release_that_runs_is_told_the_way(version, way):
    assert way in refusal(f"echo {version}", runs=True)


@pytest.mark.parametrize(
    ("python", "runs"), [("echo 0.6.0", False), ("echo 0.9.0", True), ("echo 0.10.0", True), ("false", False)]
)
def test_the_last_release_one_that_is_stopped_and_none_are_replaced(python, runs):
    assert refusal(python, runs=runs) == ""
