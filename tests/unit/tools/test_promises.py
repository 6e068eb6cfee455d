# SPDX-License-Identifier: Apache-2.0
"""What `make` runs again, and what it does not."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.promises import EXIT_BROKEN_PROMISE

ROOT = Path(__file__).parents[3]
FAILS_ONCE = """\
from pathlib import Path
from tests.promises import never

def test_it():
    mark = Path(__file__).with_suffix(".ran")
    is_first = not mark.exists()
    mark.touch()
    {check}
"""


@pytest.mark.parametrize(
    ("check", "error"),
    [("assert not is_first", None), ("never(is_first, 'a commit is lost')", f"Error {EXIT_BROKEN_PROMISE}")],
)
def test_a_second_run_excuses_a_late_answer_but_no_broken_promise(
    tmp_path: Path, check: str, error: str | None
) -> None:
    (tmp_path / "test_once.py").write_text(FAILS_ONCE.format(check=check))
    (tmp_path / "conftest.py").write_text("from tests.conftest import *")
    rule = f"try: ; @$(call pytest,-n 1,--rootdir={tmp_path} -c /dev/null {tmp_path})"
    words = ["make", "--eval", rule, "try", f"BIN={Path(sys.executable).parent}"]
    done = subprocess.run(["env", f"PYTHONPATH={ROOT}", *words], cwd=ROOT, capture_output=True, text=True, check=False)
    assert "1 failed" in done.stdout, done.stdout + done.stderr
    assert (done.returncode == 0) == (error is None)
    assert (error or "") in done.stderr
