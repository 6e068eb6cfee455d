# SPDX-License-Identifier: Apache-2.0
"""A template's `ack` and `[backup]`, from the files that people write to the module.toml."""

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.restoring import TEMPLATE_HAS_NO_DATA
from farmd.config.module.extend import with_data_settings
from farmd.config.module.reader import parse_module
from farmd.config.module.template import load_backup_file, load_template, written_backup
from farmd.config.module.values import BackupSettings
from tests.raising import raises_kind

PLANNED = 'mode = "mirror"\nnodes = ["a", "b"]\ndirectories = ["/srv/db"]\nservices = ["db"]\nack = "barrier"\n'
BACKUP = (
    "[backup]\nevery = '1h'\ncommand = '''\nset -u\nrestic backup \"$@\" # größer\n'''\nrestore = 'tar -xf \"$1\"'\n"
)
SETTINGS = BackupSettings('set -u\nrestic backup "$@" # größer\n', every_s=3600, restore='tar -xf "$1"')


def pair_of(text):
    return parse_module(text, Path("/etc/farmd/modules/db/module.toml")).pair


@pytest.mark.parametrize(
    ("encoding", "line_end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")], ids=["plain", "from Windows"]
)
def test_a_backup_file_becomes_the_modules_table(tmp_path, encoding, line_end):
    (file := tmp_path / "backup.toml").write_text(BACKUP, encoding=encoding, newline=line_end)
    assert pair_of(with_data_settings(PLANNED, "db", "", load_backup_file(file))).backup == SETTINGS


def test_a_template_replaces_the_table_and_a_second_run_changes_nothing(tmp_path):
    (file := tmp_path / "template.toml").write_text(f'vip = "192.0.2.100"\nack = "strict"\n{BACKUP}')
    settings = "db", load_template(file).ack, written_backup(file)

    text = with_data_settings(f'{PLANNED}[backup]\ncommand = "old"\nat = "05:00"\n', *settings)

    assert (pair_of(text).ack, pair_of(text).backup) == ("strict", SETTINGS)
    assert with_data_settings(text, *settings) == with_data_settings(text, "db", None, {}) == text


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("[backup]\ncommand = 'x'\nrestor = 'y'\n", ":3"),
        ("[backup]\ncommand = 'x'\nrestore_in = 'big'\n", ":3"),
        ("", ""),
    ],
)
def test_a_mistake_is_named_with_its_place(tmp_path, text, place):
    (file := tmp_path / "backup.toml").write_text(text)
    with pytest.raises(ConfigError) as refusal:
        load_backup_file(file)
    assert refusal.value.subject.startswith(f"{file}{place}")


def test_a_template_without_data_takes_neither():
    with raises_kind(TEMPLATE_HAS_NO_DATA, module="nginx", key="ack"):
        with_data_settings('services = ["nginx"]\n', "nginx", "strict", {})
