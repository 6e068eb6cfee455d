# SPDX-License-Identifier: Apache-2.0
"""`make test-changed` misses no change, and picks more where it does not know."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.long.changed import Picker, changed_paths, subject_of
from tests.long.subjects import SUBJECTS

ROOT = Path(__file__).parents[3]
MATRIX = """
import pytest
@pytest.mark.rotates(1)
@pytest.mark.parametrize("fault", "abc")
def test_matrix(fault): pass
"""


@pytest.fixture(scope="module")
def picker():
    return Picker(ROOT)


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def git(root, *words):
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *identity, *words], cwd=root, check=True, capture_output=True)


def commit(root, files):
    write(root, files)
    git(root, "add", "--all")
    git(root, "commit", "--message=Change")


def test_a_package_that_the_table_lacks_picks_all_tests_and_says_so(picker):
    pick = picker.pick("farmd/brand_new/core.py")

    assert pick.files == set(picker.files) > {"tests/lab/test_serving.py"}
    assert "does not know" in pick.why


def test_the_table_has_each_package_and_each_picks_a_test(picker):
    packages = [str(file.relative_to(ROOT)) for file in (ROOT / "farmd").rglob("__init__.py")]

    assert [path for path in packages if not picker.named_by(SUBJECTS.get(subject_of(path), ""))] == []


def test_the_table_names_nothing_that_is_gone(picker):
    assert [path for path in SUBJECTS if not (ROOT / path).exists()] == []
    assert [word for word in set(" ".join(SUBJECTS.values()).split()) if not picker.named_by(word)] == []


def test_a_package_picks_its_own_tests_and_those_that_no_package_names(tmp_path):
    picked = {"tests/lab/test_trace.py", "tests/unit/cluster/trace/test_any.py", "tests/lab/test_brand_new.py"}
    write(tmp_path, dict.fromkeys([*picked, "tests/lab/test_sync.py", "tests/unit/files/shared_paths/test_any.py"], ""))

    assert Picker(tmp_path).pick("farmd/cluster/trace/session.py").files == picked
    assert Picker(tmp_path).pick("CHANGELOG.md").files == set()


@pytest.mark.parametrize(
    ("changed", "picked"),
    [
        ("tests/lab/test_b.py", ["lab/test_b"]),
        ("tests/lab/test_a.py", ["lab/test_a", "servers/test_c"]),
        ("tests/support/deep.py", ["lab/test_a", "servers/test_c"]),
        ("tests/support/program.py", ["lab/test_b"]),
        ("tests/support/fixtures.py", ["servers/test_c"]),
        ("tests/lab/conftest.py", ["lab/test_a", "lab/test_b"]),
        ("tests/lab/data/page.html", ["lab/test_a", "lab/test_b"]),
        ("tests/lab/test_deleted.py", []),
    ],
)
def test_changed_test_code_picks_itself_and_its_users(tmp_path, changed, picked):
    files = {
        "tests/lab/test_a.py": "from tests.support import (\n    helper,\n)",
        "tests/lab/test_b.py": "COMMAND = ['-m', 'tests.support.program']",
        "tests/servers/test_c.py": "from tests.lab.test_a import NODES",
        "tests/servers/conftest.py": "from tests.support.fixtures import lab",
        "tests/support/helper.py": "import tests.support.deep",
    }
    write(tmp_path, files)

    assert Picker(tmp_path).pick(changed).files == {f"tests/{name}.py" for name in picked}


def test_commits_edits_moves_and_new_files_count_and_what_main_has_gained_does_not(tmp_path):
    git(tmp_path, "init", "--initial-branch=main")
    commit(tmp_path, {"edited": "1", "moved": "2", "same": "3"})
    git(tmp_path, "branch", "work")
    commit(tmp_path, {"theirs": ""})
    git(tmp_path, "switch", "work")
    commit(tmp_path, {"committed": ""})
    git(tmp_path, "mv", "moved", "there")
    write(tmp_path, {"edited": "4", "new file": ""})

    assert changed_paths(tmp_path, None)[1] == ["committed", "edited", "moved", "new file", "there"]
    assert changed_paths(tmp_path, "HEAD")[1] == ["edited", "moved", "new file", "there"]
    with pytest.raises(SystemExit, match="no common commit of HEAD and typo"):
        changed_paths(tmp_path, "typo")


def test_a_changed_file_runs_with_all_its_cases_and_one_that_a_package_picks_rotates(tmp_path):
    git(tmp_path, "init", "--initial-branch=main")
    settings = "[pytest]\naddopts = -p tests.conftest\nmarkers = rotates\n"
    tests = {f"tests/lab/test_{name}.py": MATRIX for name in ("trace", "sync", "bgp")}
    commit(tmp_path, {"pytest.ini": settings, **tests})
    write(tmp_path, {"farmd/cluster/trace/session.py": "", "tests/lab/test_sync.py": MATRIX + "\n"})
    command = [sys.executable, "-P", "-m", "tests.long", "--changed"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONSAFEPATH": "1"}

    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    assert (
        "farmd/cluster/trace/session.py\n  -> the tests of farmd/cluster/trace: 1 files\n     lab/test_trace.py\n"
        in done.stdout
    )
    assert done.stdout.endswith("4 passed, 0 failed\n"), done.stdout + done.stderr
