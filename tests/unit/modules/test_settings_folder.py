# SPDX-License-Identifier: Apache-2.0
"""`module add` mirrors the settings that a service can rewrite, and names the others."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from farmd.host import settings_files
from farmd.modules import catalogue

ANY_SERVICE = next(entry for entry in catalogue.entries() if entry.name == "mirror")


@pytest.mark.root
@pytest.mark.parametrize(
    ("unit", "user", "is_mirrored", "is_named"),
    [
        ("shop-server", "daemon", True, True),
        ("shopd.service", "bin", False, True),
        ("shop", "", False, True),
        ("shop@a", "daemon", False, False),
        ("other", "daemon", False, False),
    ],
)
def test_only_a_folder_that_the_service_owns_is_mirrored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unit: str, user: str, is_mirrored: bool, is_named: bool
) -> None:
    monkeypatch.setattr(settings_files, "_ETC", tmp_path)
    (folder := tmp_path / "shop").mkdir()
    shutil.chown(folder, "daemon")
    notes: list[str] = []

    assert catalogue._settings_to_mirror(ANY_SERVICE, unit, user, ["/srv/shop"], notes) == [str(folder)] * is_mirrored
    assert len(notes) == is_named
    assert catalogue._settings_to_mirror(ANY_SERVICE, unit, user, [f"{folder}/main"], notes) == []
