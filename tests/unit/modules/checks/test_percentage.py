# SPDX-License-Identifier: Apache-2.0
"""What a check's percentage means."""

from pathlib import Path

import pytest

from farmd.base.errors import FarmError
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.modules.checks.percentage import SteadyPercentage, percentage_in

FILE = Path("/nonexistent/shop/module.toml")
RULE = '[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 80\n'
CHECK = '[[check]]\ncommand = "capacity"\nsets_weight = true\n'


@pytest.mark.parametrize(
    ("line", "percent"),
    [("up,40%\tready", 40), ("0%", 0), ("0.2%", 1), ("9" * 400 + "%", 100), ("-5%", 100), ("cpu=5%", 100), ("", 100)],
)
def test_a_percentage_is_a_word_of_its_own(line, percent):
    assert percentage_in(line) == percent


@pytest.mark.parametrize("printed", [(40, 43, 37, 45, 41, 38), (20, 80), (0, 3)])
def test_jitter_changes_the_weight_once(printed):
    assert set(map(SteadyPercentage().add, printed * 10)) == {printed[0]}


def test_a_small_change_counts_when_it_lasts():
    assert list(map(SteadyPercentage().add, [95] * 5 + [100] * 5)) == [100] * 4 + [95] * 5 + [100]


def test_the_setting_is_written_back():
    assert parse_module(render_module(parse_module(RULE + CHECK, FILE)), FILE).checks[0].sets_weight


@pytest.mark.parametrize("text", [CHECK, 'mode = "light"\n' + RULE + CHECK, RULE + CHECK.replace("command", "process")])
def test_the_setting_is_refused_where_it_would_do_nothing(text):
    with pytest.raises(FarmError, match="sets_weight"):
        parse_module(text, FILE)
