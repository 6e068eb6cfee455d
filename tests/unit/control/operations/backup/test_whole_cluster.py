# SPDX-License-Identifier: Apache-2.0
"""A cluster's settings go into a real repository, and come out for other servers. The nodes' answers are made up."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from farmd.base.findings.catalogue import cluster_backups as findings
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.module.cluster_backup import MODULE_TEXT, SECRETS_OWNER
from farmd.control.access import application_secrets
from farmd.control.operations.apply.cluster_folder import InForce, stage_folder
from farmd.control.operations.backup import contents, setup
from farmd.control.operations.backup.repository import CLUSTER_ID, LOCATION, PASSWORD, SETTINGS, Repository, tag
from farmd.control.operations.progress import run
from farmd.control.operations.restore import cluster as restoring
from farmd.control.revisions import folder as cluster_files
from tests.raising import raises_kind

MODULES = {
    "backup": MODULE_TEXT,
    "db": 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\nuser_ids = { db = [101, 102] }\n',
    "pages": 'services = ["nginx"]\npackages = ["nginx"]\n[[shared]]\npath = "/srv/pages"\n',
}
WEBHOOK = "https://chat.example/hook"


def cluster_in(top, name, network, *, nodes=(1, 2), modules=(), more=""):
    members = (f'[[member]]\nname = "node{n}"\nnumber = {n}\naddresses = ["{network}.{n}"]\n' for n in nodes)
    (top / "state").mkdir(parents=True)
    text = f'[farm]\nname = "{name}"\n{more}{"".join(members)}[node]\nname = "node1"\nstate_dir = "state"\n'
    (top / "farm.toml").write_text(text)
    (top / "farm.key").write_text(KeyRing.new().render())
    for module in modules:
        (top / "modules" / module).mkdir(parents=True)
        (top / "modules" / module / "module.toml").write_text(MODULES[module])
    return reader.load(top / "farm.toml")


def answering(result):
    """Return a stand-in for steps of an operation."""

    def steps(*_, **__):
        yield from ()
        return result

    return steps


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    """Has a backup of the old cluster, but not that cluster's ID among its variables."""
    top = tmp_path_factory.mktemp("old")
    config = cluster_in(top, "old", "192.0.2", modules=MODULES, more=f'[notify]\nwebhooks = ["{WEBHOOK}"]\n')
    secrets = application_secrets.changed_entries({}, "shop", {"KEY": "of the shop"}, 1)
    secrets |= application_secrets.changed_entries({}, SECRETS_OWNER, {PASSWORD: "secret"}, 1)
    (config.state_dir / "secrets.json").write_text(application_secrets.render(secrets))
    variables = {LOCATION: str(top / "repository"), PASSWORD: "secret"}
    own = Repository({**variables, CLUSTER_ID: "old"})
    own.create()
    own.save_text("db", "rows", "all", [tag("user", "db")])
    cluster = MagicMock()
    cluster.on().client().status().data = {"sync": [{"paths": [{"directory": "/srv/pages", "state": "current"}]}]}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(contents, "run_backup_task", answering({"snapshot": "0badc0de", "source": "/srv/pages"}))
        run(contents.save_contents(cluster, config, own))
    return Repository(variables)


@pytest.fixture
def nodes(monkeypatch, tmp_path):
    """The new servers. They note the folder that is applied, and each set of restic's variables."""
    nodes = MagicMock(variables=[], added={})
    nodes.on.side_effect = lambda node: nodes.node2 if node == "node2" else nodes
    nodes.patient.return_value = nodes
    for node, number in ((nodes, 901), (nodes.node2, 902)):
        node.client().owner_ids().data = {"users": {"db": number}, "groups": {}}

    def apply(request, farm_toml):
        config = reader.load(farm_toml)
        (staging := tmp_path / "staging").mkdir()
        now = InForce(1, config, cluster_files.read(config))
        staged = stage_folder(request.folder, now, staging, MagicMock(), prunes=False)
        nodes.applied = SimpleNamespace(config=staged.config, saved=request.saved)
        yield from ()

    def add(_, texts):
        nodes.added |= texts
        yield from ()

    for name in ("install_packages", "require_access", "wait_for_all_nodes", "admit_applications"):
        monkeypatch.setattr(restoring, name, answering(None))
    monkeypatch.setattr(restoring, "lacking_packages", lambda _, names: {"node2": names})
    monkeypatch.setattr(restoring, "living_node_names", lambda _: ["node1"])
    monkeypatch.setattr(restoring, "store_variables", lambda _, variables: nodes.variables.append(variables))
    monkeypatch.setattr(restoring, "change_modules", add)
    monkeypatch.setattr(restoring.FolderRequest, "run", apply)
    return nodes


def restore(nodes, config, repository, *, resumes_backups=True):
    run(restoring.restore_cluster(nodes, MagicMock(), config.path, repository, resumes_backups=resumes_backups))


def test_the_settings_fit_servers_with_other_addresses_and_ids_and_the_backups_resume_last(nodes, repository, tmp_path):
    restore(nodes, cluster_in(tmp_path / "new", "new", "198.51.100"), repository)

    config, saved = nodes.applied.config, nodes.applied.saved
    assert (config.farm, str(config.me.addresses[0]), config.notify.webhooks) == ("new", "198.51.100.1", (WEBHOOK,))
    assert [module.name for module in config.modules] == ["db", "pages"]
    assert config.modules[0].pair.user_ids == {"db": (901, 902)}
    assert (saved.mirrors, [folder.subject for folder in saved.folders]) == (("db",), ["/srv/pages"])
    route, text = nodes.client().merge_list.call_args.args
    assert (route, list(application_secrets.parse(text))) == ("secrets", ["shop/KEY"])
    assert [variables.get(CLUSTER_ID) for variables in nodes.variables] == [None, "old", "old"]
    assert nodes.added == {"backup": MODULE_TEXT}
    assert "node2 installs restic and nginx" in [step.text for step in nodes.agree.call_args.args[0]().steps]


def test_a_copy_for_testing_keeps_no_way_to_the_repository(nodes, repository, tmp_path):
    restore(nodes, cluster_in(tmp_path / "new", "new", "198.51.100"), repository, resumes_backups=False)

    assert (nodes.variables[-1], nodes.added) == ({}, {})


@pytest.mark.parametrize(
    ("shape", "password", "kind"),
    [
        ({}, "wrong", findings.WRONG_REPOSITORY_PASSWORD),
        ({"modules": ["db"]}, "secret", findings.CLUSTER_NOT_NEW),
        ({"nodes": (1, 3)}, "secret", findings.RESTORE_LACKS_NODES),
    ],
)
def test_a_restore_is_refused_before_its_plan(nodes, repository, tmp_path, shape, password, kind):
    config = cluster_in(tmp_path / "new", "new", "198.51.100", **shape)
    with raises_kind(kind):
        restore(nodes, config, replace(repository, variables={**repository.variables, PASSWORD: password}))
    assert (nodes.agree.called, nodes.variables) == (False, [])


def test_an_empty_cluster_cannot_back_up_to_the_repository_of_the_lost_one(repository, tmp_path):
    config = cluster_in(tmp_path, "old", "192.0.2")
    with raises_kind(findings.REPOSITORY_OF_OTHER_CLUSTER):
        run(setup.set_up_backup(MagicMock(), config.path, repository))


def test_a_folder_that_fails_keeps_its_last_snapshot_and_the_settings_are_saved(repository, tmp_path, monkeypatch):
    config = cluster_in(tmp_path, "old", "192.0.2", modules=MODULES)
    own = Repository({**repository.variables, CLUSTER_ID: "old"})
    before = own.snapshots(SETTINGS)
    cluster = MagicMock()
    cluster.on().client().status().data = {"sync": [{"paths": [{"directory": "/srv/pages", "state": "empty"}]}]}
    monkeypatch.setattr(contents, "_HOLDER_S", 0)

    with raises_kind(findings.FOLDER_NOT_BACKED_UP):
        run(contents.save_contents(cluster, config, own))

    (newest,) = own.snapshots(SETTINGS)[len(before) :]
    assert [folder.snapshot for folder in contents.SavedCluster.read(own, newest).folders] == ["0badc0de"]
