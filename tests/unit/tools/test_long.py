# SPDX-License-Identifier: Apache-2.0
"""What runs `make test-long` hides no failure, and its rotation leaves no case out for good."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.long import durations
from tests.long.running import SILENCE_LIMIT_S, Job, Outcome, Running, next_job

ROOT = Path(__file__).parents[3]
MATRIX = """
import pytest
@pytest.mark.rotates(2)
@pytest.mark.parametrize("fault", "abc")
def test_matrix(fault):
    with open("ran", "a") as file:
        file.write(fault)
"""


def run(folder, seed, *options, **files):
    (folder / "pytest.ini").write_text("[pytest]\naddopts = -p tests.conftest\nmarkers = rotates\n")
    for name, text in files.items():
        (folder / f"test_{name}.py").write_text(text)
    command = [sys.executable, "-m", "tests.long", *([f"--seed={seed}"] if seed is not None else []), *options, "."]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_a_failure_and_a_crash_are_both_reported_and_stop_no_other_file(tmp_path):
    done = run(tmp_path, 1, crash="import os\ndef test_it(): os._exit(9)", fail="def test_it(): assert 0", good=MATRIX)

    assert done.returncode == 1
    assert "pytest ended with status 9" in done.stdout
    assert "test_it: assert 0" in done.stdout
    assert done.stdout.endswith("SEED=1\n2 passed, 2 failed\n")


def commit_all(folder):
    (folder / ".gitignore").write_text("*\n!test_*.py\n")
    subprocess.run("git init -q; git add -A; git -c user.name=a -c user.email=a@b commit -qm a", shell=True, cwd=folder)


def test_a_resumed_run_repeats_only_what_has_not_passed_on_this_commit_with_this_seed(tmp_path):
    waits = "import os\ndef test_it(): assert os.path.exists('mended')"
    (tmp_path / "test_good.py").write_text(MATRIX)
    (tmp_path / "test_waits.py").write_text(waits)
    commit_all(tmp_path)
    assert run(tmp_path, 3).returncode == 1
    (tmp_path / "mended").touch()

    resumed = run(tmp_path, None, "--resume")

    assert resumed.stdout.endswith("SEED=3\n3 passed, 0 failed\n")
    assert (tmp_path / "ran").read_text() == "ab"
    assert "0 of 2 files have passed" in run(tmp_path, 4, "--resume", "--list").stdout
    assert "1 of 2 files have passed" in run(tmp_path, 3, "--resume", "--list", "--whole").stdout
    assert "0 of 2 files have passed" in run(tmp_path, 3, "--resume", "--list", waits=waits + " ").stdout


def test_a_file_that_cannot_be_collected_fails_the_run_and_is_named(tmp_path):
    done = run(tmp_path, 1, broken="import nothing_like_this", good=MATRIX)

    assert (done.returncode, "nothing_like_this" in done.stdout) == (2, True)


def test_the_projects_own_tests_are_planned_under_its_own_settings():
    command = [sys.executable, "-m", "tests.long", "--whole", "--list", "tests/mirror/test_acks.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert done.stdout.endswith(" tests  tests/mirror/test_acks.py\n")


def test_successive_seeds_go_through_a_matrix(tmp_path):
    assert [run(tmp_path, seed, good=MATRIX).returncode for seed in (3, 4)] == [0, 0]
    assert (tmp_path / "ran").read_text() == "ab" + "ac"


def test_files_that_need_over_an_hour_take_turns_and_their_own_matrices_miss_no_case(tmp_path):
    (tmp_path / "conftest.py").write_text("from tests.long import durations\ndurations.OTHER_TEST_S = 5000")
    text = """
import pytest
@pytest.mark.rotates(1)
@pytest.mark.parametrize("fault", [1, 2])
def test_matrix(fault): print(__name__, fault, file=open("ran", "a"))
"""
    for seed in range(4):
        run(tmp_path, seed, a=text, b=text)

    assert (tmp_path / "ran").read_text().splitlines() == ["test_a 1", "test_b 1", "test_a 2", "test_b 2"]
    assert run(tmp_path, 0, "--list", "test_a.py", "test_b.py").stdout.count(" tests  test_") == 2


def test_two_labs_run_at_most_and_nothing_beside_a_real_time_test():
    lab = Job("lab", builds_lab=True)
    plain = Job("plain")
    alone = Job("alone", is_alone=True)

    assert next_job([alone, lab, plain], [lab, lab]) is plain
    assert next_job([alone, lab], [lab, lab]) is None
    assert next_job([alone], [plain]) is None
    assert next_job([alone], []) is alone
    assert next_job([plain], [alone]) is None


def test_the_shards_of_a_run_have_each_test_once_and_leave_their_durations(tmp_path):
    text = "def test_it(): print(__name__, file=open('ran', 'a'))"
    timed = set()
    for shard in ("1/2", "2/2"):
        assert run(tmp_path, 1, f"--shard={shard}", a=text, b=text, c=text).returncode == 0
        timed.add(tuple(json.loads((tmp_path / ".build/long/durations.json").read_text())))

    assert sorted((tmp_path / "ran").read_text().split()) == ["test_a", "test_b", "test_c"]
    assert timed == {("test_a.py", "test_c.py"), ("test_b.py",)}


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--whole --shard=0/2", "is no shard"),
        ("--whole --shard=3/2", "is no shard"),
        ("--shard=1/2", "the same --seed"),
        ("--whole --shard=1/2 --record", "would change the split"),
        ("--changed tests/lab", "picks the files itself"),
    ],
)
def test_options_that_would_miss_tests_are_refused(options, said):
    command = [sys.executable, "-m", "tests.long", "--list", *options.split()]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert (done.returncode, said in done.stderr) == (2, True), done.stderr


def test_shards_are_split_by_duration_and_a_file_without_a_record_gets_a_default():
    jobs = [Job(name, builds_lab=True, tests=["test"]) for name in ("short", "new", "middle", "long")]
    known = {
        "short": {"seconds": 40, "tests": 4},
        "middle": {"seconds": 60, "tests": 1},
        "long": {"seconds": 100, "tests": 1},
    }

    shards = durations.split(jobs, 2, known)

    assert [[job.name for job in shard] for shard in shards] == [["long"], ["middle", "new", "short"]]
    assert durations.split(jobs[::-1], 2, known) == shards


def test_a_run_rewrites_only_the_records_of_files_that_have_passed(tmp_path):
    file = tmp_path / "durations.json"
    before = {name: {"seconds": 50, "tests": 1} for name in ("passed", "failed", "rested")}
    durations.write(file, before)
    passed = Outcome(Job("passed", tests=["first", "second"]), 7.2, 2, [], tmp_path)
    failed = Outcome(Job("failed", tests=["first"]), 300.0, 0, ["first: timeout"], tmp_path)

    durations.record(durations.measured([passed, failed]), file)

    assert durations.read(file) == before | {"passed": {"seconds": 7, "tests": 2}}


def test_a_pytest_is_ended_for_its_silence_and_not_for_its_age(tmp_path):
    (file := tmp_path / "test_hangs.py").write_text("import time\ndef test_it(): time.sleep(120)")
    running = Running(Job("hangs", tests=[str(file)]), tmp_path)
    try:
        running._began_s -= 2 * SILENCE_LIMIT_S
        assert not running.is_due()
        while "test_it" not in (log := tmp_path / "hangs.log").read_text():
            time.sleep(0.05)
        os.utime(log, (time.time() - 2 * SILENCE_LIMIT_S,) * 2)
        assert running.is_due()
    finally:
        running._process.kill()
        running.finish()
