# SPDX-License-Identifier: Apache-2.0
"""What calls for a new drill, with the real `find` on a folder that stands for /etc."""

import subprocess
from types import SimpleNamespace
from unittest.mock import Mock

from farmd.daemon.modules.standby_readiness import drill_fingerprints


async def run_here(call):
    return 0, subprocess.check_output(call.argv, text=True)  # noqa: ASYNC221 - nothing else runs


async def test_a_change_in_a_path_of_another_module_calls_for_no_drill(tmp_path, monkeypatch):
    monkeypatch.setattr(drill_fingerprints, "run_outside", run_here)
    monkeypatch.setattr(drill_fingerprints, "_OF_THE_SERVER", (str(tmp_path),))
    (nginx := tmp_path / "nginx").mkdir()
    group = SimpleNamespace(command=lambda argv: argv, name="")
    stamps = drill_fingerprints.StampReader(Mock(scripts=tmp_path), group, [f"{nginx}/"])
    before = await stamps.of_standby([])

    (nginx / "note.conf").write_text("# A comment.\n")
    assert await stamps.of_standby([]) == before
    (tmp_path / "locale.gen").write_text("de_DE.UTF-8 UTF-8\n")
    assert await stamps.of_standby([]) != before
