# SPDX-License-Identifier: Apache-2.0
"""`--affinity` of `init` and `module add`, and the question at a terminal."""

import io
import os
import sys
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from farmd.cli.cluster import init
from farmd.cli.module import install
from farmd.config.farm import reader
from farmd.findings.catalogue.usage import AFFINITY_NEEDS_FARM, AFFINITY_NEEDS_PORT, BAD_AFFINITY
from farmd.install import wheel
from farmd.joining import founding, frames, network
from farmd.operations import module_add
from tests.raising import raises_kind

VIP = "192.0.2.100"
QUESTION = "keep sessions on its nodes?"


class Terminal(io.StringIO):
    def isatty(self):
        return True


class Commands:
    """Runs the commands up to the files that they write, and returns the affinities in those."""

    def __init__(self, folder, monkeypatch):
        self._config = folder / "farm.toml"
        self._monkeypatch = monkeypatch
        self._session = MagicMock(json=False, follow=list)
        monkeypatch.setattr(founding, "FOLDER", folder)
        monkeypatch.setattr(founding, "write", lambda _, files, *__: self._write(files))
        monkeypatch.setattr(founding, "gateway", lambda: None)
        monkeypatch.setattr(network, "of_first", lambda *_: network.FirstNetwork(ip_address("192.0.2.11"), None))
        for owner, names in (
            (founding, ["check_new", "check_free"]),
            (frames, ["floods"]),
            (wheel, ["ensure"]),
            (init, ["_examine", "_offer_ports", "_start"]),
            (install, ["offer_for_module"]),
            (module_add, ["put_in_force"]),
        ):
            for name in names:
                monkeypatch.setattr(owner, name, MagicMock())

    def _write(self, files):
        self._config.write_text(f'{files.farm_toml}\n[node]\nname = "{os.uname().nodename}"\n')
        self._config.with_name("farm.key").write_text("00" * 32)

    def init(self, typed=None, ports=("80",), **options):
        self._type(typed)
        init.init(self._session, VIP, list(ports), **options)
        return self._affinities()

    def add(self, typed=None, template="client-ip", mode="farm", **options):
        self._type(typed)
        rules = "".join(f'[[rule]]\nport = {port}\naffinity = "{template}"\n' for port in (80, 443))
        plan = f'mode = "{mode}"\nservices = ["nginx"]\n[[vip]]\naddress = "{VIP}"\n{rules}'
        client = self._session.patient().client()
        client.modules().data = {"modules": []}
        client.plan_module().data = {"text": plan, "notes": []}
        install.add(self._session, Path("nginx"), vip=VIP, config=self._config, **options)
        return self._affinities()

    def _type(self, typed):
        self._monkeypatch.setattr(sys, "stdin", io.StringIO("y\n") if typed is None else Terminal(typed))

    def _affinities(self):
        return {rule.affinity for rule in reader.load(self._config).rules}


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
