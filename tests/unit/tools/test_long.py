# SPDX-License-Identifier: Apache-2.0
"""What runs `make test-long` hides no failure, and its rotation leaves no case out for good."""

import os
import subprocess
import sys
from pathlib import Path

from tests.long import Job, next_job

ROOT = Path(__file__).parents[3]
MATRIX = """
import pytest
@pytest.mark.rotates(2)
@pytest.mark.parametrize("fault", "abc")
def test_matrix(fault):
    with open("ran", "a") as file:
        file.write(fault)
"""


def run(folder, seed, **files):
    (folder / "pytest.ini").write_text("[pytest]\naddopts = -p tests.conftest\nmarkers = rotates\n")
    for name, text in files.items():
        (folder / f"test_{name}.py").write_text(text)
    command = [sys.executable, "-m", "tests.long", f"--seed={seed}", "."]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_a_failure_and_a_crash_are_both_reported_and_stop_no_other_file(tmp_path):
    done = run(tmp_path, 1, crash="import os\ndef test_it(): os._exit(9)", fail="def test_it(): assert 0", good=MATRIX)

    assert done.returncode == 1
    assert "pytest ended with status 9" in done.stdout
    assert "test_it: assert 0" in done.stdout
    assert done.stdout.endswith("SEED=1\n2 passed, 2 failed\n")


def test_successive_seeds_go_through_a_matrix(tmp_path):
    assert [run(tmp_path, seed, good=MATRIX).returncode for seed in (3, 4)] == [0, 0]
    assert (tmp_path / "ran").read_text() == "ab" + "ac"


def test_files_take_turns_and_their_own_matrices_miss_no_case(tmp_path):
    text = """
import pytest
pytestmark = pytest.mark.rotates(1, group="all", by="file")
@pytest.mark.rotates(1, group="own")
def test_first(): print(__name__, 1, file=open("ran", "a"))
@pytest.mark.rotates(1, group="own")
def test_second(): print(__name__, 2, file=open("ran", "a"))
"""
    for seed in range(4):
        run(tmp_path, seed, a=text, b=text)

    assert (tmp_path / "ran").read_text().splitlines() == ["test_a 1", "test_b 1", "test_a 2", "test_b 2"]


def test_two_labs_run_at_most_and_nothing_beside_a_real_time_test():
    lab = Job("lab", builds_lab=True)
    plain = Job("plain")
    alone = Job("alone", is_alone=True)

    assert next_job([alone, lab, plain], [lab, lab]) is plain
    assert next_job([alone, lab], [lab, lab]) is None
    assert next_job([alone], [plain]) is None
    assert next_job([alone], []) is alone
    assert next_job([plain], [alone]) is None
