# SPDX-License-Identifier: Apache-2.0
"""`init` and `module add` spread no database's port."""

import pytest

from farmd.base.findings.catalogue.databases import DATABASE_SPREAD
from farmd.config.farm import reader
from tests.raising import raises_kind
from tests.unit.interfaces.cli.first_commands import Commands


@pytest.mark.parametrize("port", ["5432", "3306/tcp", "6379-6380"])
def test_init_refuses_a_databases_port_before_it_writes_a_file(tmp_path, monkeypatch, port):
    with raises_kind(DATABASE_SPREAD):
        Commands(tmp_path, monkeypatch).init(ports=("80", port), yes=True)
    assert list(tmp_path.iterdir()) == []


def test_module_add_writes_declarations_also_into_a_module_that_exists(tmp_path, monkeypatch):
    commands = Commands(tmp_path, monkeypatch)
    commands.init(yes=True)
    commands.add(yes=True, disposable=["6379"])
    commands.add(yes=True, disposable=["6379"], replicated=["3306"])
    [module] = reader.load(tmp_path / "farm.toml").modules
    assert (module.disposable, module.replicated) == (("6379",), ("3306",))
