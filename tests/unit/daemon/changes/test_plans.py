# SPDX-License-Identifier: Apache-2.0
"""The plan of `POST /v1/configuration`, and its guards. Revisions are real; what nodes say of their data is given."""

import asyncio
import base64
import json
import shutil
from types import SimpleNamespace

import pytest

from farmd.base.errors import FarmError, PeerError
from farmd.base.findings.catalogue.changes import CHANGE_ENDS_MIRROR
from farmd.base.findings.catalogue.consent import CONSENT_NEEDED, PLAN_STALE, RISK_NOT_ACCEPTED
from farmd.base.findings.catalogue.databases import NOT_MADE_DURABLE
from farmd.base.findings.catalogue.footprint import CONTAINER_DATA_OUTSIDE, CONTAINER_RESTARTS_ITSELF
from farmd.base.findings.catalogue.operations import PEER_MAY_BE_NEWER
from farmd.base.findings.catalogue.revisions import CHANGE_UNDER_WAY
from farmd.client import Client
from farmd.config.module import store
from farmd.control.operations import change
from farmd.daemon.changes.routes import ConfigurationRoutes
from farmd.model.envelope import OPERATION_VARIABLE
from tests.raising import raises_kind
from tests.support.daemon.coordinator import Cluster
from tests.support.daemon.in_process import InProcessApi

JOBS = 'mode = "light"\nservices = ["jobs"]\n'
DB = 'mode = "mirror"\nnodes = ["node0", "node1"]\ndirectories = ["/srv/db"]\nservices = ["db"]\n'
DB += '[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 5432\n'
NEW_DB = {"module": "db", "module_toml": DB, "data_of": "db", "data_on": "node0"}


class Farm(InProcessApi):
    """Three nodes; revision 1 has added the module `jobs`."""

    def __init__(self, folder, monkeypatch, capsys):
        self.cluster, self.home, self.client = Cluster(folder), folder / "node0", Client()
        self.answers = {("node0", "/v1/mirror-plan"): {"note": "node1 has nothing", "loses": ""}}
        self.asked = []
        keeper = self.cluster.keepers["node0"]
        config = keeper.read_from_disk()[0]
        asyncio.run(self.cluster.catch_up())
        routes = ConfigurationRoutes(keeper, config, is_in_force=True, call=self._call).routes
        super().__init__(folder, monkeypatch, capsys, lambda: routes)
        for name in ("wait_in_force", "wait_for_voters"):
            monkeypatch.setattr(change, name, lambda *_: iter(()))
        self.client.change_configuration(module="jobs", module_toml=JOBS)

    async def _call(self, node, _method, path, _body=None, **_):
        self.asked.append(path)
        answer = self.answers.get((node, path.partition("?")[0]), PeerError(node, "it is away", "Wait"))
        if isinstance(answer, FarmError):
            raise answer
        return SimpleNamespace(data=answer)

    @property
    def revision(self):
        return self.cluster.keepers["node2"].newest().number

    def has_replica(self, node, state, role, *, is_connected):
        self.answers[node, "/v1/modules/db"] = {"state": state}
        self.answers[node, "/v1/mirrors/db"] = {"generation": "3", "role": role, "peer": {"connected": is_connected}}

    def risks(self, **order):
        return {risk["code"]: risk["needs"] for risk in self.client.plan("configure", **order).data["risks"]}

    def refuses(self, kind, **order):
        before = self.revision
        with raises_kind(kind):
            self.client.change_configuration(**order)
        assert self.revision == before


@pytest.fixture
def farm(tmp_path, monkeypatch, capsys):
    return Farm(tmp_path, monkeypatch, capsys)


def test_a_plain_apply_needs_no_consent_and_its_dry_run_shows_the_plan_of_the_api(farm):
    (farm.home / "modules/jobs/module.toml").write_text(f"# edited\n{JOBS}")

    code, printed, _ = farm.farmctl("apply --dry-run --json")
    data = json.loads(printed)["data"]

    assert (code, farm.revision, data["plan"]) == (0, 1, farm.client.plan("configure").data)
    assert "+# edited" in data["difference"]
    assert [step["code"] for step in data["plan"]["steps"]] == ["change-module"]
    assert "+# edited" in farm.farmctl("apply --dry-run")[1]
    assert (farm.farmctl("apply")[0], farm.revision, farm.asked) == (0, 2, [])
    assert farm.farmctl("apply --dry-run")[:2] == (0, "nothing would change\n")


@pytest.mark.parametrize("order", [{"module": "jobs"}, {"module_tomls": {"jobs": ""}}, {"revision": 0}, {}])
def test_a_module_is_dropped_only_with_consent_however_that_is_asked_for(farm, order):
    if not order:
        shutil.rmtree(farm.home / "modules/jobs")

    assert farm.risks(**order)["module-removed"] == "yes"
    farm.refuses(CONSENT_NEEDED, **order)
    farm.client.change_configuration(**order, yes=True)

    assert not farm.cluster.files("node2").modules


@pytest.mark.parametrize("order", [{"module": "db"}, {"module_tomls": {"db": ""}}])
def test_a_mirror_is_not_dropped_while_it_runs_or_its_newer_replica_may_be_away(farm, order):
    farm.client.change_configuration(**NEW_DB)

    farm.has_replica("node0", "STOP", "secondary", is_connected=False)
    farm.refuses(PEER_MAY_BE_NEWER, **order, yes=True)
    farm.has_replica("node0", "STOP", "secondary", is_connected=True)
    farm.has_replica("node1", "ALONE", "primary", is_connected=True)
    farm.refuses(CHANGE_ENDS_MIRROR, **order, yes=True)
    farm.has_replica("node1", "STOP", "secondary", is_connected=True)
    farm.refuses(CHANGE_ENDS_MIRROR, **order, yes=True, confirm_s=60)
    farm.refuses(CONSENT_NEEDED, **order)

    assert farm.client.change_configuration(**order, yes=True).data["revision"] == 3


def test_neither_a_rollback_nor_another_mode_nor_a_deleted_folder_ends_a_mirror(farm):
    farm.client.change_configuration(**NEW_DB)

    farm.refuses(CHANGE_ENDS_MIRROR, revision=1, yes=True)
    farm.refuses(CHANGE_ENDS_MIRROR, module="db", module_toml=JOBS.replace("jobs", "db"), yes=True)
    shutil.rmtree(farm.home / "modules/db")
    farm.refuses(CHANGE_ENDS_MIRROR, yes=True)


def test_the_commit_of_planned_work_passes_only_while_that_work_runs(farm, monkeypatch):
    farm.client.change_configuration(**NEW_DB)
    monkeypatch.setenv(OPERATION_VARIABLE, "7")
    farm.refuses(CHANGE_ENDS_MIRROR, module_tomls={"db": "", "jobs": ""}, yes=True)

    farm.cluster.keepers["node0"].running_operations = lambda: ["7"]
    farm.client.change_configuration(module_tomls={"db": "", "jobs": ""})

    assert not farm.cluster.files("node2").modules


def test_a_module_under_the_name_of_another_needs_consent_and_an_edit_does_not(farm, tmp_path):
    text = f"# another\n{JOBS}"
    (tmp_path / "other").mkdir()
    (tmp_path / "other/module.toml").write_text(text)
    archive = shutil.make_archive(str(tmp_path / f"jobs{store.PACKAGE_SUFFIX}"), "zip", tmp_path / "other")
    package = base64.b64encode((tmp_path / archive).read_bytes()).decode()

    assert farm.risks(module="jobs", package=package, based_on=1) == {"module-replaced": "yes"}
    farm.refuses(CONSENT_NEEDED, module="jobs", module_toml=text)

    assert farm.client.change_configuration(module="jobs", module_toml=text, based_on=1).data["revision"] == 2


def test_the_better_data_of_a_standby_are_set_aside_only_with_the_code(farm):
    farm.answers["node0", "/v1/mirror-plan"] = {"note": "node1 sets aside 9 GB", "loses": "node1 has more data"}

    farm.refuses(RISK_NOT_ACCEPTED, **NEW_DB, yes=True)

    assert farm.client.change_configuration(**NEW_DB, accept="data-set-aside").data["revision"] == 2


def test_a_database_that_cannot_be_made_durable_gets_no_mirror(farm):
    farm.answers["node0", "/v1/mirror-plan"] = NOT_MADE_DURABLE.error(unit="db", cause="CONFIG is renamed")

    farm.refuses(NOT_MADE_DURABLE, **NEW_DB)

    assert farm.asked[-1] == "/v1/mirror-plan?service=db"


@pytest.mark.parametrize(("node", "wanted"), [("node0", NEW_DB), ("node1", {"module": "db", "module_toml": DB})])
def test_a_mirror_whose_container_keeps_data_outside_it_is_refused(farm, node, wanted):
    outside = CONTAINER_DATA_OUTSIDE.error(unit="db", places=["the volume data"], directory="/srv/db", options="")
    farm.answers[node, "/v1/container-data"] = outside

    farm.refuses(CONTAINER_DATA_OUTSIDE, **wanted, yes=True)


def test_a_mirror_whose_container_has_a_restart_policy_is_refused(farm):
    farm.answers["node0", "/v1/container-data"] = CONTAINER_RESTARTS_ITSELF.error(unit="db", containers=["db"])

    farm.refuses(CONTAINER_RESTARTS_ITSELF, **NEW_DB, yes=True)


def test_alone_has_its_risks(farm):
    farm.cluster.away = {"node1", "node2"}

    assert farm.risks(module="more", module_toml=JOBS.replace("jobs", "more"), alone=True) == {
        "later-change-wins": "nothing"
    }
    farm.refuses(RISK_NOT_ACCEPTED, **NEW_DB, alone=True, yes=True)
    farm.refuses(CONSENT_NEEDED, remove="node2", alone=True)


def test_a_plan_is_stale_after_another_revision(farm):
    seen = farm.client.plan("configure", module="jobs").data["ident"]
    farm.client.change_configuration(module="more", module_toml=JOBS.replace("jobs", "more"))

    farm.refuses(PLAN_STALE, module="jobs", yes=True, plan=seen)


def test_a_plan_is_refused_by_another_node_as_its_run_would_be(farm, monkeypatch):
    async def refuse(*_, ends, **__):
        if not ends:
            raise CHANGE_UNDER_WAY.error()

    monkeypatch.setattr(farm.cluster.keepers["node1"], "lock", refuse)

    with raises_kind(CHANGE_UNDER_WAY):
        farm.client.plan("configure", module="jobs")
    farm.refuses(CHANGE_UNDER_WAY, module="jobs")
    farm.refuses(CHANGE_UNDER_WAY, module="jobs", yes=True)


def test_the_plan_of_a_tiebreaker_is_the_same_each_time_and_makes_no_folder(tmp_path, monkeypatch, capsys):
    cluster = Cluster(tmp_path, 2)
    keeper, place = cluster.keepers["node0"], tmp_path / "store"
    place.mkdir()
    routes = ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=True).routes
    api = InProcessApi(tmp_path, monkeypatch, capsys, lambda: routes)

    code, printed, _ = api.farmctl(f"cluster tiebreaker file:{place} --dry-run --json")
    ident = json.loads(printed)["data"]["ident"]

    assert (code, list(place.iterdir())) == (0, [])
    Client().change_configuration(third_vote=f"file:{place}", plan=ident)
    assert cluster.keepers["node1"].newest_config().tiebreaker.startswith(f"file:{place}/farmd-")


def test_a_rollback_needs_yes_and_a_dry_run_changes_nothing(farm):
    code, _, errors = farm.farmctl("rollback 0")

    assert (code, "--yes" in errors) == (8, True)
    assert "rolled-back" in farm.farmctl("rollback 0 --dry-run")[1]
    assert farm.farmctl("rollback 0", typed="n\n")[0] != 0
    assert farm.revision == 1
    assert (farm.farmctl("rollback 0", typed="y\n")[0], farm.revision) == (0, 2)


def test_a_rollback_whose_answer_is_lost_is_made_once(farm):
    losses = [True]
    farm.loses_answer = lambda method, _, status: (method, status) == ("POST", 200) and losses and losses.pop()

    code, _, errors = farm.farmctl("rollback 0 --yes")

    assert (code, farm.revision, losses) == (0, 2, []), errors


def test_a_dry_run_shows_an_edit_that_must_wait_for_a_confirmation_and_is_refused(farm):
    farm.client.change_configuration(module="more", module_toml=JOBS.replace("jobs", "more"), confirm_s=60)
    assert farm.farmctl("apply --dry-run")[0] == 0
    (farm.home / "modules/jobs/module.toml").write_text(f"# edited\n{JOBS}")

    code, _, errors = farm.farmctl("apply --dry-run")

    assert (code, "+# edited" in errors) == (farm.farmctl("apply")[0], True)
    assert code != 0
    assert [step["code"] for step in farm.client.plan("configure", confirm=True).data["steps"]] == ["confirm"]
