# SPDX-License-Identifier: Apache-2.0
"""A fake farmd, and farmctl in the test's own process."""

import pytest

from farmd.interfaces.cli.main import run
from tests.unit.fake_farmd import serving


@pytest.fixture
def farm(tmp_path, monkeypatch):
    """A fake farmd on its socket. A farmctl in this process finds it without `--socket`."""
    with serving(tmp_path) as served:
        monkeypatch.setenv("FARMCTL_SOCKET", str(served.path))
        yield served


@pytest.fixture
def ctl(capsys):
    """Runs `farmctl WORDS`, which must end with `code`. Returns what it printed, as `out` and `err`."""

    def ctl(*words, code=0):
        __tracebackhide__ = True
        ended = run(list(words))
        said = capsys.readouterr()
        assert ended == code, said.err
        return said

    return ctl
