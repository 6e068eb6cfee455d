# SPDX-License-Identifier: Apache-2.0
"""`--affinity` of `init` and `module add`, and the question at a terminal."""

import pytest

from farmd.base.findings.catalogue.usage import AFFINITY_NEEDS_FARM, AFFINITY_NEEDS_PORT, BAD_AFFINITY
from tests.raising import raises_kind
from tests.unit.interfaces.cli.first_commands import Commands

QUESTION = "keep sessions on its nodes?"


@pytest.fixture
def farmctl(tmp_path, monkeypatch):
    return Commands(tmp_path, monkeypatch)


@pytest.mark.parametrize(("typed", "affinity"), [("y\n", "client-ip"), ("\n", "client-ip"), ("n\n", "client-ip-port")])
@pytest.mark.parametrize("template", ["client-ip", "client-ip-port"])
def test_init_asks_and_the_module_takes_the_answer_over(farmctl, capsys, typed, affinity, template):
    assert farmctl.init(typed) == {affinity}
    assert farmctl.add("y\n", template) == {affinity}
    assert capsys.readouterr().err.count(QUESTION) == 1


def test_module_add_asks_if_init_has_not_and_only_the_first_time(farmctl, capsys):
    farmctl.init()

    assert farmctl.add("n\ny\n") == farmctl.add("y\n") == {"client-ip-port"}
    assert capsys.readouterr().err.count(QUESTION) == 1


@pytest.mark.parametrize("how", [{}, {"typed": "n\n", "yes": True}], ids=["script", "--yes"])
@pytest.mark.parametrize("template", ["client-ip", "client-ip-port"])
def test_a_script_is_not_asked_and_gets_the_defaults(farmctl, capsys, how, template):
    assert farmctl.init(**how) == {"client-ip"}
    assert farmctl.add(template=template, **how) == {template}
    assert QUESTION not in capsys.readouterr().err


def test_a_terminal_without_input_gets_the_default(farmctl):
    assert farmctl.init("") == {"client-ip"}


def test_the_ports_of_ftp_stay_together_without_a_question(farmctl):
    assert farmctl.init("n\n", ports=("21", "30000-30099")) == {"client-ip"}


def test_the_option_replaces_the_question_and_changes_a_module_both_ways(farmctl, capsys):
    assert farmctl.init("n\n", affinity="client-network") == farmctl.add("y\n") == {"client-network"}
    assert farmctl.add("y\n", affinity="client-ip-port") == {"client-ip-port"}
    assert farmctl.add(affinity="client-ip", yes=True) == {"client-ip"}
    assert QUESTION not in capsys.readouterr().err


def test_an_affinity_that_would_mean_nothing_is_refused(farmctl):
    with raises_kind(BAD_AFFINITY, text="'sticky'"):
        farmctl.init(affinity="sticky")
    with raises_kind(AFFINITY_NEEDS_PORT):
        farmctl.init(ports=(), affinity="client-ip")
    farmctl.init()
    with raises_kind(AFFINITY_NEEDS_FARM, module="nginx"):
        farmctl.add(mode="light", affinity="client-ip")
