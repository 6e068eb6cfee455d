# SPDX-License-Identifier: Apache-2.0
"""The last words of a program, as events show them."""

from __future__ import annotations

import pytest

from farmd.base.phrases import last_line


@pytest.mark.parametrize("log", [b"cut of\0\0\0no room\n", b"no room\n\0\0\0"])
def test_the_zeros_that_a_power_cut_leaves_in_a_log_are_not_shown(log: bytes) -> None:
    assert last_line(log) == "no room"
