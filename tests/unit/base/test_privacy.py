# SPDX-License-Identifier: Apache-2.0
"""A private part of a text stays hidden, whatever it holds and however the text is cut or wrapped."""

import textwrap

import pytest

from farmd.base.privacy import CLOSE, HIDDEN, OPEN, hide_private, private, with_private_query


@pytest.mark.parametrize("output", ["SECRET", f"{CLOSE} SECRET {OPEN}", "one\nSECRET", private("a") + "SECRET"])
def test_no_output_ends_its_own_marks(output):
    assert hide_private({"texts": [f"it says: {private(output)}."], "count": 1}) == {
        "texts": [f"it says: {HIDDEN}."],
        "count": 1,
    }


def test_a_part_stays_hidden_after_a_cut_at_either_end_and_in_wrapped_lines():
    text = f"it says: {private('Q QQ QQQ')}, and {private('QQ Q')} too"
    for at in range(1, len(text)):
        assert "Q" not in hide_private(text[:at]) + hide_private(text[at:]) + hide_private(textwrap.fill(text, at))


def test_a_cut_part_hides_no_later_line():
    assert hide_private(f"a: {OPEN}SECRET...\nb\nc: {private('SECRET')}") == f"a: {HIDDEN}\nb\nc: {HIDDEN}"


@pytest.mark.parametrize(
    ("url", "shown"),
    [("http://ops:SECRET@shop/a?SECRET", f"http://shop/a?{HIDDEN}"), ("shop:80/a@b", "shop:80/a@b")],
)
def test_a_url_keeps_its_host_and_path(url, shown):
    assert hide_private(with_private_query(url)) == shown
