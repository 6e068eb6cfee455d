# SPDX-License-Identifier: Apache-2.0
"""The farm.toml of a cluster's folder, and a node that follows its new name."""

import pytest

from farmd.base.findings.catalogue.cluster_folder import FOLDER_NAMES_STRANGER
from farmd.config.edit import Set, edit, values_of
from farmd.config.farm.keyring import KeyRing
from farmd.config.module.pair import standby_moves
from farmd.config.toml_text import read_text
from farmd.control.revisions import folder
from farmd.control.revisions.files import ClusterFiles, StoredFile
from farmd.control.revisions.portable import for_cluster, for_folder
from tests.raising import raises_kind

IN_FORCE = """\
# Ours.
[farm]
name = "web"
third_vote = "etcd://192.0.2.9:2379/farmd-0a0b0c0d"

[[member]]
name = "a"
number = 0
addresses = ["192.0.2.1"]
weight = 50

[[member]]
name = "b"
number = 1
addresses = ["192.0.2.2"]

[notify]
webhooks = ["https://chat.example.com/hooks/secret"]
"""


def test_the_folder_has_weights_but_no_addresses_and_no_secrets():
    assert values_of(for_folder(f'{IN_FORCE}[node]\nname = "a"\n')) == {
        "farm": {"name": "web"},
        "member": [{"name": "a", "weight": 50}],
        "notify": {},
    }


@pytest.mark.parametrize("saved", [str, lambda text: "\ufeff" + text.replace("\n", "\r\n")], ids=["plain", "Windows"])
def test_an_unchanged_folder_changes_nothing(saved, tmp_path):
    (file := tmp_path / "farm.toml").write_bytes(saved(for_folder(IN_FORCE)).encode())
    assert for_cluster(read_text(file), IN_FORCE) == IN_FORCE


@pytest.mark.parametrize("edited", [("Ours", "Mine"), ("50", "60"), ("[notify]", "[notify]\nwebhooks = []")])
def test_an_edit_counts_once(edited):
    text = for_folder(IN_FORCE).replace(*edited)
    after = for_cluster(text, IN_FORCE)
    assert (edited[1] in after, for_cluster(text, after)) == (True, after)


def test_a_cluster_keeps_its_own_but_not_a_weight_that_the_folder_lacks():
    expected = values_of(IN_FORCE.replace("weight = 50\n", ""))
    assert values_of(for_cluster('[farm]\nname = "web"\n', IN_FORCE)) == expected


def test_a_member_that_has_not_joined_is_refused():
    with raises_kind(FOLDER_NAMES_STRANGER):
        for_cluster('[farm]\nname = "web"\n[[member]]\nname = "c"\n', IN_FORCE)


def test_a_node_that_another_has_renamed_keeps_its_number_and_its_replica(tmp_path):
    def parsed(name):
        module = f'mode = "mirror"\nnodes = ["{name}", "b"]\ndirectories = ["/srv/db"]\nservices = ["db"]\n'
        text = edit(IN_FORCE, Set(("member", 0, "name"), name))
        keys = {"farm.key": KeyRing.new().render()}
        return folder.check(ClusterFiles(text, keys, {"db/module.toml": StoredFile(module.encode())}), file)

    (file := tmp_path / "farm.toml").write_text(f'{IN_FORCE}[node]\nname = "a"\nstate_dir = "{tmp_path}"\n')
    after = parsed("alpha")

    assert (after.me.name, after.me.id, standby_moves(parsed("a"), after)) == ("alpha", 0, {})
