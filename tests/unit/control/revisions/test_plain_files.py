# SPDX-License-Identifier: Apache-2.0
"""Revisions carry files in the form that every release reads, and what was stored in that form is no edit."""

from dataclasses import replace

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.toml_text import tables
from farmd.control.revisions import folder
from farmd.control.revisions.files import FARM_KEY, ClusterFiles, StoredFile, shared, with_own
from tests.unit.config.samples import FARM, MODULE, SAVED, USERCONFIG

KEY = KeyRing.new().render()
SHARED = FARM.partition("\n[node]")[0]


def server(home, save, farm=FARM, module=MODULE):
    files = {
        "farm.toml": farm,
        "farm.key": KEY,
        "modules/a/module.toml": module,
        "modules/b/conf/userconfig.xml": USERCONFIG.replace("100.80", "100.81"),
    }
    for name, text in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_bytes(save(text))
    return folder.read(reader.load(home / "farm.toml"))


def test_other_servers_get_utf8_and_plain_spellings_and_so_does_this_one(tmp_path):
    clean = server(tmp_path / "clean", SAVED["utf-8"])
    farm, module = FARM.replace('"tcp"', '"TCP"'), MODULE.replace('"5s"', '"5 s"')
    files = server(tmp_path, SAVED["utf-16 big-endian"], farm, module)

    assert files == clean
    assert (files.farm_toml, files.keys[FARM_KEY]) == (SHARED, KEY)
    folder.put(files, tmp_path / "farm.toml")
    assert [(tmp_path / name).read_text() for name in ("farm.toml", "modules/a/module.toml")] == [FARM, MODULE]


@pytest.mark.parametrize("how", ["crlf", "utf-8 with a mark"])
def test_what_an_earlier_release_has_stored_is_read_unchanged(tmp_path, how):
    files = server(tmp_path, SAVED[how])

    assert files.modules["a/module.toml"].data == SAVED[how](MODULE)
    assert files.farm_toml == SAVED[how](SHARED.rstrip()).decode("utf-8-sig") + "\n"


def test_the_own_table_stays_here_however_it_is_indented():
    assert shared(FARM.replace("[node]", "  [ node ]")) == SHARED


def test_a_broken_module_blocks_only_a_change_of_itself(tmp_path):
    broken = server(tmp_path, SAVED["utf-8"], module=f'{MODULE}[[check]]\nscript = "gone"\n')
    other = replace(broken, modules={**broken.modules, "c/module.toml": StoredFile(b'services = ["c"]')})
    folder.review_changes(broken, other, tmp_path / "farm.toml")
    folder.review_changes(broken, replace(broken, modules={}), tmp_path / "farm.toml")

    with pytest.raises(ConfigError, match=f'^{tmp_path}/modules/a/module.toml:19:10: there is no file "gone"'):
        folder.review_changes(replace(broken, modules={}), broken, tmp_path / "farm.toml")


@pytest.mark.parametrize("own", ['["node"]\nname = "a"\n', 'node.name = "a"\n', 'node = { name = "a" }\n'])
def test_the_own_table_stays_here_however_it_is_spelt(own):
    here = f"{own}[farm]\n"
    assert shared(here) == shared(with_own("[farm]\n", here)) == "[farm]\n"
    assert tables(with_own("[farm]\n", here)) == tables(here)


def test_the_shared_text_has_the_bytes_that_earlier_releases_compute():
    assert shared("[farm]\r\n\r\n# above\r\n[node]\r\na = 1\r\n# below\r\n\r\n[web]\r\n") == (
        "[farm]\r\n\r\n# above\r\n\r\n[web]\n"
    )


def test_an_undo_has_the_bytes_that_earlier_releases_compute():
    old = "[[member]]\r\nname = 'a' # a\r\nnumber = 0\r\n#addresses = ['::1']\r\naddresses = [\r\n'::1']\n"
    now = ClusterFiles('[[member]]\nname = "b"\nnumber = 0\naddresses = ["::2"]\n', {})
    assert now.undone_to(ClusterFiles(old, {})).farm_toml == (
        """[[member]]\r\nname = 'b' # a\r\nnumber = 0\r\n#addresses = ["::2"]\r\naddresses = ["::2"]\n"""
    )


def test_an_undo_keeps_a_new_address_if_a_comment_has_a_bracket():
    old = ClusterFiles('[[member]]\nname = "a"\naddresses = [ # [rack 1]\n"::1"]\n', {})
    now = ClusterFiles('[[member]]\nname = "a"\naddresses = ["::2"]\n', {})
    assert now.undone_to(old) == now
