# SPDX-License-Identifier: Apache-2.0
"""A hard link whose path is too long for the engine is named, and the run goes on."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from farmd.base.errors import FarmError
from farmd.files.copying.checksum import DifferenceKind, Options, PassMode
from tests.checksum.rig import run
from tests.support.checksum.long_paths import (
    DEEPEST,
    link_in_the_deepest_directory,
)

pytestmark = pytest.mark.root


@pytest.mark.parametrize("mode", [PassMode.COPY, PassMode.VERIFY])
@pytest.mark.parametrize("first", ["near", "../outside"], ids=["a further name", "the first name"])
def test_a_hard_link_with_too_long_a_path_is_named(pair: tuple[Path, Path], first: str, mode: PassMode) -> None:
    (pair[0].parent / "outside").touch()
    for root in pair:
        (root / first).write_text("x")
        os.utime(root / first, ns=(0, 0))
        link_in_the_deepest_directory(root, root / first)
    outcome = run(*pair, Options(pair[1], mode=mode))
    unreadable = [(one.path, one.error) for one in outcome.findings if one.kind is DifferenceKind.UNREADABLE]
    assert unreadable == [("/".join([*DEEPEST, "far"]).encode(), errno.ENAMETOOLONG)]


def test_a_run_that_fails_at_too_long_a_path_names_its_beginning_and_the_way_out(pair: tuple[Path, Path]) -> None:
    (pair[0].parent / "outside").write_text("x")
    link_in_the_deepest_directory(pair[0], pair[0].parent / "outside")
    (pair[0].parent / "outside").unlink()
    with pytest.raises(FarmError, match=r" d{100}\.\.\./far failed: File name too long\. On the primary, shorten"):
        run(*pair)
