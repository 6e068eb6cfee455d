# SPDX-License-Identifier: Apache-2.0
"""The guards of `POST /v1/configuration` on a real Redis, and the plans of the small changes. In order."""

import json

import pytest

from farmd.base.findings.catalogue.blocking import LIST_SHRINKS
from farmd.base.findings.catalogue.changes import CHANGE_ENDS_MIRROR
from farmd.base.findings.catalogue.consent import RISK_NOT_ACCEPTED
from farmd.base.findings.catalogue.databases import NOT_MADE_DURABLE
from farmd.base.findings.catalogue.operations import NODE_NOT_LOST, PEER_MAY_BE_NEWER
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.module_options import ReadyOptions
from tests.raising import raises_kind
from tests.servers.database import form_farm, lose_power, must, wait_state
from tests.servers.redis_and_nfs import REDIS, open_redis, servers_with

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = servers_with(module_servers, package, "postgresql", "mariadb", "redis-server")
    form_farm(lab, package)
    open_redis(lab)
    return lab


def sh(lab, script, node="node1"):
    return must(lab, node, "bash", "-ec", script).strip()


def api(lab, node="node1"):
    return lab.api(node).on(node, 90)


def redis_order(lab):
    text = api(lab).plan_module("redis", ReadyOptions(vip=str(VIP), other="node2")).data["text"]
    return {"module": "redis", "module_toml": text, "data_of": "redis", "data_on": "node1"}


def planned_steps(lab, command):
    plan = json.loads(sh(lab, f"{command} --dry-run --json"))["data"]
    return [step["code"] for step in plan.get("plan", plan)["steps"]]


def ping(lab):
    return lab.exec("client1", f"{REDIS} ping".split()).stdout.strip()


def test_the_small_changes_have_plans_that_change_nothing(lab):
    sh(lab, "mkdir /srv/site; echo 1 >/srv/site/page")
    tables = '[notify]\\nwebhooks = ["http://127.0.0.1:9/"]\\n[[shared]]\\npath = "/srv/site"\\n'
    sh(lab, f"printf '{tables}' >>/etc/farmd/farm.toml; farmctl apply; farmctl sync; echo 2 >/srv/site/page")
    api(lab).block([], file_entries=[f"8.8.8.{n}" for n in range(40)], name="feed")

    assert planned_steps(lab, "farmctl block 8.8.4.4 --for 1h") == ["block", "expire"]
    assert planned_steps(lab, "farmctl invite") == ["invite"]
    assert planned_steps(lab, "farmctl debug notify") == ["notify"]
    assert planned_steps(lab, "farmctl cluster certificate /etc/farmd/ca.pem /etc/farmd/ca.key") == ["certificate"]
    assert planned_steps(lab, "farmctl sync discard") == ["discard"]
    assert planned_steps(lab, "farmctl sync") == ["stage", "switch"]
    assert "page" in sh(lab, "farmctl sync --dry-run")
    with raises_kind(LIST_SHRINKS):
        api(lab).plan("block", networks=[], file_entries=["8.8.8.1"], name="feed")
    with raises_kind(NODE_NOT_LOST):
        api(lab).plan("invite", replaced="node2")

    assert "8.8.4.4" not in sh(lab, "farmctl block --list")
    assert (sh(lab, "cat /srv/site/page"), sh(lab, "cat /srv/site/page", "node2")) == ("2", "1")


def test_a_release_goes_back_only_with_consent(lab):
    sh(lab, "farmctl sync")

    assert lab.server("node1").run(["farmctl", "rollback", "release"]).returncode == 8
    assert "rolled-back" in sh(lab, "farmctl rollback release --dry-run")
    assert sh(lab, "cat /srv/site/page", "node2") == "2"
    sh(lab, "farmctl rollback release --yes")
    assert sh(lab, "cat /srv/site/page", "node2") == "1"


def test_a_redis_that_cannot_be_made_durable_is_refused_by_the_plan(lab):
    sh(lab, "redis-cli --no-auth-warning -a SECRET acl setuser default -config")
    order = redis_order(lab)

    with raises_kind(NOT_MADE_DURABLE):
        api(lab, "node3").change_configuration(**order)

    assert api(lab).modules().data["modules"] == []
    sh(lab, "systemctl restart redis-server")


def test_the_larger_data_of_the_standby_are_set_aside_only_with_the_code(lab):
    sh(lab, "head -c 100M /dev/urandom >/var/lib/redis/precious", "node2")
    order = redis_order(lab)

    with raises_kind(RISK_NOT_ACCEPTED):
        api(lab, "node3").change_configuration(**order, yes=True)
    api(lab, "node3").change_configuration(**order, accept="data-set-aside")

    wait_state(lab, "node2", "SECOND (Ready)", 240, "redis")
    Farm(lab).wait("Redis answers", lambda: ping(lab) == "PONG", seconds=60)


def test_a_dry_run_of_module_edit_leaves_the_files(lab):
    before = sh(lab, "cat /etc/farmd/modules/redis/module.toml")

    steps = planned_steps(lab, "VISUAL= EDITOR=\"sed -i '1i # edited'\" farmctl module edit redis")

    assert (steps, sh(lab, "cat /etc/farmd/modules/redis/module.toml")) == (["change-module"], before)


def test_no_revision_drops_a_database_that_runs_or_whose_newer_replica_is_away(lab):
    with raises_kind(CHANGE_ENDS_MIRROR):
        api(lab, "node3").change_configuration(module="redis", yes=True)
    assert ping(lab) == "PONG"

    sh(lab, "farmctl module stop redis", "node2")
    wait_state(lab, "node2", "STOP", 60, "redis")
    lose_power(lab, "node1")
    Farm(lab).wait("node2 misses its peer", lambda: not api(lab, "node2").mirror("redis").data["peer"]["connected"])

    for node in ("node2", "node3"):
        with raises_kind(PEER_MAY_BE_NEWER):
            api(lab, node).change_configuration(module="redis", yes=True)
