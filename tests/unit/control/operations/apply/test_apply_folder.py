# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply DIR` on real files, with the shipped readers and planner of proxies. Only farmd's API is made up."""

import os
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from farmd.base.errors import ConfigError, FarmError
from farmd.base.findings.catalogue import cluster_folder as refusals
from farmd.base.findings.catalogue.operations import MODULE_DID_NOT_START, PEER_MAY_BE_NEWER
from farmd.base.findings.catalogue.proxy import PROXY_PORT_TAKEN, PROXY_TARGET_INVALID, PROXY_TARGET_SILENT
from farmd.client import Answer
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.control.operations import follower
from farmd.control.operations.apply import apply_folder
from farmd.control.operations.apply.cluster_folder import InForce, export, stage_folder
from farmd.control.operations.apply.folder_review import FolderRequest
from farmd.control.operations.module_changes import module_change
from farmd.control.operations.progress import run
from farmd.control.revisions import folder as cluster_files
from farmd.control.revisions.files import ClusterFiles, difference
from farmd.model.module_options import ReadyOptions
from farmd.modules.proxy import plan as proxy_plan
from tests.raising import raises_kind
from tests.support.operations import conducted

SITE = 'services = ["nginx"]\n[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 80\n'
APP = 'services = ["app"]\n[[check]]\ntcp = "127.0.0.1:8000"\n'
SCRIPT = "#!/bin/sh\nexit 0\n"
BEHIND_PROXY = {"modules/app/module.toml": APP, "modules/proxy/template.toml": 'vip = "192.0.2.100"\nto = "app:8000"\n'}


def mirror(unit, port):
    pair = f'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/{unit}"]\nservices = ["{unit}"]\n'
    return f'{pair}[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = {port}\n'


def write(top, files):
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
        (top / name).chmod(0o755 if "/bin/" in name else 0o644)


def answer(**data):
    return Answer(data, "node1", "", (), {"data": data})


class Farmd:
    """A cluster of two nodes that runs the module `site`. `log` has the modules of each revision, and each stop."""

    node = consenter = None

    def __init__(self, top):
        self.folder, self.farm_toml = top / "cluster", top / "etc/farm.toml"
        self.number, self.log, self.kept = 1, [], {"site": ["nginx"]}
        self.failing, self.waiting, self.unwell, self.replicas = set(), set(), set(), []
        members = [f'[[member]]\nname = "node{n + 1}"\nnumber = {n}\naddresses = ["192.0.2.{n + 1}"]\n' for n in (0, 1)]
        text = f'[farm]\nname = "web"\n{"".join(members)}[node]\nname = "node1"\nstate_dir = "{top}/state"\n'
        files = {"farm.toml": text, "farm.key": KeyRing.new().render(), "ca.pem": "", "modules/site/module.toml": SITE}
        write(top / "etc", files)
        self.folder.mkdir()

    def apply(self, files=None, **options):
        write(self.folder, files or {})
        operator = SimpleNamespace(offer_module_ports=lambda *_: None)
        steps = []
        request = FolderRequest(self, operator, self.folder, **options)
        run(request.run(self.farm_toml), steps.append)
        return steps

    def in_force(self):
        return InForce.read(self, self.farm_toml)

    def client(self, *_):
        return self

    on = patient = client

    def _wanted(self, farm_toml=None, modules=None, module_tomls=(), **_):
        old = cluster_files.read(reader.load(self.farm_toml))
        new = (
            old if modules is None else ClusterFiles.decode(old.encode() | {"farm_toml": farm_toml, "modules": modules})
        )
        kept = {path: file for path, file in new.modules.items() if path.partition("/")[0] not in module_tomls}
        return old, replace(new, modules=kept)

    def compare_configuration(self, ask_all=False, **wanted):
        old, new = self._wanted(**wanted)
        config = cluster_files.check(new, self.farm_toml)
        if ask_all and any(module.proxy for module in config.modules) and "site/module.toml" in old.modules:
            raise PROXY_PORT_TAKEN.error(module="proxy", program="nginx", port=80, me="node1")
        return answer(revision=self.number, files=[], difference=difference(old, new))

    def change_configuration(self, **wanted):
        changes = self.compare_configuration(ask_all=True, **wanted).data["difference"]
        cluster_files.put(self._wanted(**wanted)[1], self.farm_toml)
        self.number += 1
        self.log.append(" ".join(module.name for module in reader.load(self.farm_toml).modules))
        return answer(revision=self.number, difference=changes)

    def configuration(self):
        return answer(revision={"number": self.number, "confirm_s": 0}, is_in_force=True, modules={}, farm_toml="")

    def kept_services(self, units=()):
        names = [module.name for module in reader.load(self.farm_toml).modules]
        return answer(kept=self.kept, down=[], modules=names, farm_toml=str(self.farm_toml))

    def status(self):
        return answer(members=[{"name": "witness", "role": "witness", "voter": False, "state": "failed"}], rules=[])

    def modules(self):
        return answer(modules=[self.module(module.name).data for module in reader.load(self.farm_toml).modules])

    def module(self, name):
        mode = next(module.mode for module in reader.load(self.farm_toml).modules if module.name == name)
        state = "STOP" if name in self.failing or f"stop {name}" in self.log else "UP"
        trouble = "it has ended" if name in self.failing else ""
        well = {"readiness": "Ready", "waits_for": "", "checks": [], "services": [], "serving": True, "wanted": True}
        if name in self.waiting:
            well |= {"readiness": "NotReady", "serving": False, "waits_for": "its unit is missing"}
        if name in self.unwell:
            well |= {"readiness": "NotReady", "checks": [{"state": "down", "text": "port 8000 refuses connections"}]}
        return answer(name=name, mode=mode, state=state, trouble=trouble, **well)

    def mirrors(self):
        return answer(mirrors=self.replicas)

    def order_module(self, name, verb):
        self.log.append(f"{verb} {name}")

    def examine_mirror(self, *_):
        return answer(note="", loses="")

    def plan_module(self, template, wanted: ReadyOptions):
        if template != "proxy":
            return answer(text=mirror(wanted.service, wanted.ports[0]), notes=[])
        config, (application, _, port) = reader.load(self.farm_toml), wanted.to.partition(":")
        listens = port == "8000" and any(module.name == application for module in config.modules)
        return answer(**proxy_plan.plan(wanted, config, [application] * (listens or wanted.to_is_new)))


@pytest.fixture
def farmd(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "start", lambda cluster, kind, order: conducted(kind, order, cluster))
    (tmp_path / "state").mkdir()
    return Farmd(tmp_path)


def test_a_site_is_removed_only_when_its_successor_runs_and_stopped_for_the_proxy(farmd):
    farmd.apply(BEHIND_PROXY, prunes=True)

    assert farmd.log == ["app site", "stop site", "app", "app proxy"]


def test_many_modules_go_in_one_revision_after_a_plan_that_needs_consent(farmd):
    write(farmd.farm_toml.parent, {f"modules/{name}/module.toml": f'services = ["{name}"]\n' for name in "ab"})

    plan = farmd.apply({"modules/.keep": ""}, prunes=True, is_dry_run=True)[-1].answer["data"]["plan"]
    assert [(risk["code"], risk["needs"]) for risk in plan["risks"]] == [("module-removed", "yes")] * 3
    assert (farmd.log, list(farmd.farm_toml.parents[1].glob("state/apply/*"))) == ([], [])

    farmd.apply(prunes=True)
    assert farmd.log == ["stop a", "stop b", ""]


def test_a_typing_error_in_the_successor_changes_nothing(farmd):
    with raises_kind(PROXY_TARGET_INVALID):
        farmd.apply(
            BEHIND_PROXY | {"modules/proxy/template.toml": 'vip = "192.0.2.100"\nto = "app:80OO"\n'}, prunes=True
        )

    assert farmd.log == []


def test_a_proxy_before_a_port_that_stays_closed_does_not_replace_the_site(farmd, monkeypatch):
    monkeypatch.setattr(apply_folder, "ANSWER_S", 0)

    with raises_kind(PROXY_TARGET_SILENT):
        farmd.apply(BEHIND_PROXY | {"modules/proxy/template.toml": 'vip = "192.0.2.100"\nto = "app:1"\n'}, prunes=True)

    assert farmd.log == ["app site"]


def test_an_application_that_does_not_start_does_not_replace_the_site(farmd):
    farmd.failing.add("app")

    with raises_kind(MODULE_DID_NOT_START):
        farmd.apply(BEHIND_PROXY, prunes=True)

    assert farmd.log == ["app site"]


def test_an_application_that_still_waits_does_not_replace_the_site(farmd, monkeypatch):
    monkeypatch.setattr(apply_folder, "_READY_S", 0)
    farmd.waiting.add("app")

    with raises_kind(MODULE_DID_NOT_START):
        farmd.apply(BEHIND_PROXY, prunes=True)

    assert farmd.log == ["app site"]


def test_a_removal_that_would_be_refused_comes_before_no_other_change(farmd):
    write(farmd.farm_toml.parent, {"modules/db/module.toml": mirror("db", 5432)})
    farmd.replicas = [{"name": "db", "generation": "3", "role": "secondary", "peer": {"connected": False}}]

    with raises_kind(PEER_MAY_BE_NEWER):
        farmd.apply({"modules/app/module.toml": APP}, prunes=True)

    assert farmd.log == []


@pytest.mark.parametrize("kept", ["shop", "shop-jobs"])
def test_half_an_application_is_not_pruned(farmd, kept):
    mark = '[application]\nname = "shop"\n'
    site = '[site]\nhosts = ["shop.example"]\nport = 20000\n[[shared]]\npath = "/srv/farm/shop/release"\n'
    files = {
        "modules/shop/module.toml": f'services = ["web"]\n{mark}{site}',
        "modules/shop-jobs/module.toml": f'mode = "light"\nservices = ["worker"]\n{mark}',
    }
    write(farmd.farm_toml.parent, files)

    with raises_kind(refusals.FOLDER_SPLITS_APPLICATION):
        farmd.apply({path: text for path, text in files.items() if f"/{kept}/" in path}, prunes=True)

    assert farmd.log == []


def test_a_proxy_before_itself_ends_with_an_error(farmd):
    with pytest.raises(ConfigError, match="no such application"):
        farmd.apply({"modules/shop/template.toml": 'template = "proxy"\nvip = "192.0.2.101"\nto = "shop:8000"\n'})

    assert farmd.log == []


def test_two_new_mirrors_get_two_ports_in_one_revision(farmd):
    template = 'template = "mirror"\nvip = "192.0.2.100"\nnodes = ["node1", "node2"]\nservice = "{}"\nports = [{}]\n'

    farmd.apply({f"modules/{name}/template.toml": template.format(name, port) for name, port in (("a", 1), ("b", 2))})

    assert farmd.log == ["a b site"]
    assert len({module.pair.port for module in farmd.in_force().config.modules if module.pair}) == 2


@pytest.mark.parametrize("entry", ["modules/site", "modules/site.safe", "modules", "farm.toml"])
def test_a_link_to_what_is_not_checked_out_is_refused(farmd, entry):
    (farmd.folder / entry).parent.mkdir(exist_ok=True)
    (farmd.folder / entry).symlink_to("../../common/site")

    with pytest.raises(FarmError) as refusal:
        farmd.apply(prunes=True)

    assert (entry in str(refusal.value), farmd.log) == (True, [])


@pytest.mark.parametrize("entry", ["modules/site", "modules/site.tar.gz", "modules"])
def test_a_file_in_the_place_of_a_module_is_not_taken_for_its_absence(farmd, entry):
    with raises_kind(refusals.FOLDER_ENTRY_UNREAD):
        farmd.apply({entry: "../../common/site"}, prunes=True)

    assert farmd.log == []


def test_a_folder_and_a_package_of_one_name_are_refused(farmd):
    with raises_kind(refusals.FOLDER_NAME_TWICE):
        farmd.apply({"modules/site/module.toml": SITE, "modules/site.safe": ""})


@pytest.mark.parametrize("name", ["modules/site/dump.sql", "modules/old.safe", "farm.toml"])
def test_a_file_of_3_gb_is_refused_before_it_is_copied(farmd, tmp_path, name):
    write(farmd.folder, {"modules/site/module.toml": SITE, name: ""})
    os.truncate(farmd.folder / name, 3 << 30)
    (staging := tmp_path / "staging").mkdir()

    with pytest.raises(ConfigError, match=f"{name}.*more than"):
        stage_folder(farmd.folder, farmd.in_force(), staging, None, prunes=False)

    assert sum(path.stat().st_size for path in staging.rglob("*") if path.is_file()) < 10_000


def test_a_script_for_module_roll_gets_no_warning(farmd):
    steps = farmd.apply({"modules/site/module.toml": SITE, "modules/site/bin/update": SCRIPT})

    assert (farmd.log, [step.text for step in steps if step.kind == "warning"]) == (["site"], [])


def test_a_changed_module_whose_check_fails_gets_a_warning_and_an_untouched_one_does_not(farmd, monkeypatch):
    monkeypatch.setattr(module_change, "_RETURN_S", 0)
    farmd.unwell |= {"app", "site"}

    steps = farmd.apply({"modules/app/module.toml": APP})

    warnings = [(step.values["module"], step.text) for step in steps if step.kind == "warning"]
    assert warnings == [("app", "app is UP (NotReady): port 8000 refuses connections")]
    assert (farmd.log, steps[-1].outcome) == (["app site"], "done")


@pytest.mark.root
def test_an_unchanged_export_changes_nothing_where_tmp_is_mounted_noexec(farmd, tmp_path):
    write(farmd.farm_toml.parent, {"modules/site/bin/start_both": SCRIPT})
    export(farmd.in_force(), farmd.folder, replaces=True)
    (staging := tmp_path / "staging").mkdir()
    program = """
import sys
from pathlib import Path
from farmd.control.operations.apply.cluster_folder import InForce, cluster_files, reader, stage_folder
farm_toml, folder, staging = map(Path, sys.argv[1:])
now = InForce(1, config := reader.load(farm_toml), cluster_files.read(config))
files = stage_folder(folder, now, staging, None, prunes=False).files
print(files == now.files, files.modules["site/bin/start_both"].is_program)
"""
    mount = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o noexec none "$0" && exec "$@"', staging]

    done = subprocess.run(
        [*mount, sys.executable, "-c", program, farmd.farm_toml, farmd.folder, staging], capture_output=True, text=True
    )

    assert done.stdout == "True True\n", done.stderr


def test_a_template_changes_the_clients_of_an_existing_database_only_if_it_names_some(farmd):
    write(farmd.farm_toml.parent, {"modules/db/module.toml": "allow_from = []\n" + mirror("db", 5432)})
    template = 'template = "mirror"\nvip = "192.0.2.100"\nnodes = ["node1", "node2"]\n'
    for key, allowed in (("", ()), ('["192.0.2.7"]', ("192.0.2.7",)), ('["everybody"]', None)):
        text = template + (key and f"allow_from = {key}\n")
        farmd.apply({"modules/site/module.toml": SITE, "modules/db/template.toml": text})
        assert [module.allow_from for module in reader.load(farmd.farm_toml).modules if module.pair] == [allowed]
