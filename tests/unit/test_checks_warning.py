# SPDX-License-Identifier: Apache-2.0
"""A mistake in a new check would restart a healthy application on all servers, so `diff` warns."""

from __future__ import annotations

from pathlib import Path

from farmd.config.module import ModuleConfig
from farmd.config.modulefolder import load_any
from farmd.daemon.misfits import checks_warning

CHECK = '[[check]]\nname = "page"\nhttp = "http://192.0.2.100:8080/"\n'


def test_only_a_check_that_was_never_tried_and_can_end_the_application_is_named(tmp_path: Path) -> None:
    def modules(checks: str) -> list[ModuleConfig]:
        (tmp_path / "web").mkdir(exist_ok=True)
        (tmp_path / "web/module.toml").write_text(f'mode = "farm"\nservices = ["nginx"]\n{checks}')
        return [load_any(tmp_path / "web")]

    bare, tried, acting = modules(""), modules(f'{CHECK}action = "none"\n'), modules(CHECK)

    assert "on all servers: page of web\n" in checks_warning(bare, acting)
    assert [checks_warning(bare, tried), checks_warning(tried, acting), checks_warning([], acting)] == ["", "", ""]
