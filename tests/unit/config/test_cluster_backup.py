# SPDX-License-Identifier: Apache-2.0
"""The backups that the module `backup` implies for the others."""

from pathlib import Path

import pytest

from farmd.config.farm import reader
from farmd.config.module.cluster_backup import MODULE_TEXT, has_built_in_backup
from farmd.config.module.reader import parse_module
from farmd.daemon.reports.notes import backup_notes

MEMBERS = "".join(f'[[member]]\nname = "node{n}"\nnumber = {n}\naddresses = ["192.0.2.{n}"]\n' for n in (1, 2))


def mirror(name, port, more=""):
    text = f'mode = "mirror"\ndirectories = ["/srv/{name}"]\nmirror_port = {port}\n{more}'
    return parse_module(text, Path(name, "module.toml"))


@pytest.mark.parametrize("is_on", [True, False])
def test_each_mirror_without_a_backup_of_its_own_gets_one_while_the_module_exists(is_on):
    modules = [mirror("db", 7800), mirror("own", 7810, "[backup]\ncommand = 'borg'"), mirror("huge", 7820)]
    modules += [parse_module(MODULE_TEXT, Path("nightly/module.toml"))] * is_on
    text = f'[farm]\nname = "web"\nbacked_up_elsewhere = ["huge"]\n{MEMBERS}'

    config = reader.parse(text, Path("/etc/farmd/farm.toml"), host_name="node1", modules=modules)

    assert [module.name for module in config.modules if has_built_in_backup(module)] == ["db"] * is_on
    assert config.modules[1].pair.backup.command == "borg"
    assert bool(backup_notes(config)) != is_on
