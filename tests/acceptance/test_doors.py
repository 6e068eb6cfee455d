# SPDX-License-Identifier: Apache-2.0
"""Walks the table of all changes through farmctl without a terminal, the API and the console, on whole servers.

Each door must give the same plan and the same refusal. Nothing is ever agreed to, so the cluster stays as it is.
"""

import re
from typing import NamedTuple

import pytest

from farmd.lab.plan import VIP
from farmd.model.changes import CHANGES, plan_path
from tests.acceptance.doors import ADMIN, Doors, Outcome
from tests.servers.conftest import newest_package
from tests.support.reference_site import cloned_site_with_database

pytestmark = [pytest.mark.lab, pytest.mark.timeout(900)]

PACKAGE = "/opt/given/farmd.deb"
FILES = {
    "/opt/given/release/index.html": "new\n",
    "/opt/given/shop/farm-app.toml": 'name = "shop"\nhosts = ["shop.example"]\n[web]\ncommand = "./serve $PORT"\n'
    '[timer.t]\ncommand = "true"\nschedule = "never"\n',
    "/opt/given/restic.env": "RESTIC_PASSWORD=secret\n",
    "/opt/given/cache/module.toml": 'services = ["cron"]\n',
}


class Case(NamedTuple):
    """One wish, as farmctl and as the other doors take it. `ends` is the code of its refusal, if it gets no plan."""

    change: str
    command: str
    order: dict | None = None
    ends: str = ""
    node: str = "node1"


NGINX, DB, MIRROR = {"module": "nginx"}, {"module": "db"}, {"name": "db"}
CASES = [
    Case("drain", "drain node2", {"member": "node2"}),
    Case("drain", "drain node9", {"member": "node9"}, "no-such-node"),
    Case("undrain", "undrain node2", {"member": "node2"}),
    Case("undrain", "undrain node1 --alone", {"member": "node1", "alone": True}, "quorum-is-there"),
    Case("weight", "node weight node3 50", {"member": "node3", "weight": 50}),
    Case("leave", "node leave", {}, node="node3"),
    Case("reload", "node reload", {}),
    Case("invite", "invite", {}),
    Case("block", "block 203.0.113.7", {"networks": ["203.0.113.7"]}),
    Case("start", "module start nginx", NGINX),
    Case("start", "module start nothing", {"module": "nothing"}, "no-such-module"),
    Case("stop", "module stop nginx", NGINX),
    Case("stop-force", "module stop nginx --force", NGINX),
    Case("restart", "module restart nginx", NGINX),
    Case("restart-full", "module restart nginx --full", NGINX),
    Case("pause", "module pause nginx", NGINX),
    Case("resume", "module resume nginx", NGINX),
    Case("boot-auto", "module boot nginx auto", NGINX),
    Case("boot-on", "module boot nginx on", NGINX),
    Case("boot-off", "module boot nginx off", NGINX),
    Case("switchover", "switchover db", DB),
    Case("promote", "node promote db", DB, "peer-is-primary", "node2"),
    Case("drill", "module drill db", DB),
    Case("backup", "module backup db", DB, "no-backup-command", "node2"),
    Case("confirm-deletion", "", {"path": "/srv/none", "files": 1}, "no-such-upload-folder"),
    Case("confirm-deletion", "module confirm nginx", None, "no-such-upload-folder"),
    Case("undelete", "", {"places": {"/srv/none": ""}, "within_s": 7200}, "no-such-upload-folder"),
    Case("undelete", "module undelete nginx --since 2h", None, "no-such-upload-folder"),
    Case("recover", "recover"),
    Case("new-standby", "", DB | {"node": "node3", "standby": "node2"}, "new-standby-not-due"),
    Case("start-all", "module start db --node all", DB),
    Case("stop-all", "module stop db --node all", DB),
    Case("maintenance", "module maintenance db on", DB | {"on": True}, "not-a-site"),
    Case("mirror-start", "mirror start db", MIRROR),
    Case("mirror-stop", "mirror stop db", MIRROR, node="node2"),
    Case("mirror-remove", "mirror remove db", MIRROR, "mirror-still-runs"),
    Case("mirror-demote", "mirror demote db --force", MIRROR | {"force": True}),
    Case("mirror-resync", "mirror resync db", MIRROR),
    Case("mirror-verify", "mirror verify db --repair", MIRROR | {"repair": True}),
    Case("mirror-switchover", "switchover lone", {"name": "lone"}, "process-not-running", "node3"),
    Case("mirror-promote", "node promote lone", {"name": "lone"}, "process-not-running", "node3"),
    Case("mirror-create", "", {"mirror": "name = 1"}, "config"),
    Case(
        "mirror-create",
        "mirror create x --directory /srv/x --number 1 --listen 10.77.0.11:7900 --peer 10.77.0.12:7900 --no-tls",
    ),
    Case("mirror-cover", "mirror cover"),
    Case("configure", "apply", {}),
    Case("configure", "rollback config-4", {"revision": 3}, "change-ends-mirror"),
    Case("configure", "", DB, "change-ends-mirror"),
    Case("configure", "cluster confirm", {"confirm": True}),
    Case("configure", "cluster tiebreaker none", {"third_vote": ""}),
    Case("configure", "cluster metrics on"),
    Case("notify-test", "debug notify", {}, "notify-not-configured"),
    Case(
        "certificate",
        "cluster certificate release/index.html release/index.html",
        {"chain": "new\n", "key": "new\n"},
        "certificate-invalid",
    ),
    Case(
        "host-certificate",
        "cluster certificate --remove --host shop.example.com",
        {"hosts": ["shop.example.com"], "remove": True},
        "no-own-certificate",
    ),
    Case("set-user", "user role robot control", {"user": "robot", "role": "control"}),
    Case("set-user", "user add new"),
    Case("set-user", f"user password {ADMIN}"),
    Case("set-user", "user token new"),
    Case("remove-user", "user remove robot", {"user": "robot"}),
    Case("remove-user", "user remove nobody", {"user": "nobody"}, "no-such-user"),
    Case("sync", "sync", {"action": "publish", "prefers_turns": True}),
    Case("sync", "sync discard", {"action": "discard"}),
    Case("schedule", "", {"at": "02:00", "change": "remove-module", "order": NGINX}),
    Case("unschedule", "", {"command": "0"}, "not-planned"),
    Case("deploy", "deploy release --to /var/www/shop", {"paths": ["/var/www/shop"], "source": "/opt/given/release"}),
    Case("deploy-application", "deploy shop --owner root", ends="application-option-unfit"),
    Case("deploy-application", "", {"name": "shop", "release": {"source": "/opt/given/shop"}}),
    Case(
        "deploy-stack",
        "deploy --to wiki --image web=wiki:2",
        {"name": "wiki", "release": {}, "images": {"web": "wiki:2"}},
        "no-such-stack",
    ),
    Case("apply-folder", "apply cluster --prune"),
    Case("patch", "patch -- true", {"command": "true"}),
    Case("upgrade", f"upgrade {PACKAGE}", {"files": [PACKAGE]}),
    Case("upgrade-uploaded", "", {"sha256": "0" * 64, "everywhere": True}, "not-a-package"),
    Case("remove-node", "node remove node3", {"node": "node3"}),
    Case("remove-node", "node remove node2", {"node": "node2"}, "node-has-replica"),
    Case("remove-module", "module remove nginx", NGINX),
    Case("remove-module", "module remove db", DB),
    Case("remove-module", "module remove nothing", {"module": "nothing"}, "no-such-module"),
    Case("replace-node", "node replace node3", {"node": "node3"}, "node-not-lost"),
    Case("rekey", "cluster rekey", {}),
    Case("restart-all", "module restart nginx --node all", NGINX),
    Case("roll", "module roll nginx update", NGINX | {"script": "update"}, "no-such-script"),
    Case("restore", "module restore db", DB, "no-backup-command"),
    Case("restore-database", "", {"application": "db"}, "no-such-database"),
    Case("restore-database", "module restore db --database cache", None, "no-such-database"),
    Case("import", "module import db release/index.html", {"application": "db", "dump": "/x"}, "no-such-database"),
    Case("password", "module password db", {"application": "db"}, "no-such-database"),
    Case("secret", "module secret shop KEY --unset", {"application": "shop", "proposal": ""}),
    Case("add-module", "module add ./cache"),
    Case("add-module", f"module add haproxy --vip {VIP + 2}", ends="unit-not-installed"),
    Case("change-module", "module change db --exclude '*.tmp'"),
    Case("init", f"init --vip {VIP + 1}", ends="has-a-cluster"),
    Case("join", "join 10.77.0.99 nonsense", ends="token-invalid"),
    Case("back-up-cluster", "cluster backup", ends="no-repository"),
    Case("back-up-cluster", "cluster backup --to /srv/restic", ends="backup-usage"),
    Case("back-up-cluster", "cluster backup --to /srv/restic --env-file restic.env"),
    Case("restore-cluster", "cluster restore release/index.html", ends="has-a-cluster"),
    Case("restore-cluster", "cluster restore --from /srv/restic --env-file restic.env", ends="cluster-not-new"),
    Case("install", "node install", ends="installed-from-package"),
    Case("uninstall", "node uninstall", ends="installed-from-package"),
    Case("open-firewall", "node firewall --open"),
    Case("certbot", "cluster certbot -d www.example.com"),
    Case("take-over", "import take-over nothing", ends="import-missing"),
    Case("rehearse", "import rehearse nothing", ends="import-missing"),
]

OTHER_ROUTES = {
    "only ask": """
        POST catalogue/{module}, POST checks, POST checkup, POST configuration/difference, POST container-data,
        POST container-needs, POST directories, POST directory-parents, POST guest-needs, POST join/members,
        POST join/reach, POST kept-services, POST mirror-plan, POST modules/{module}/change-plan, POST owner-ids,
        POST lacking-packages, POST new-standbys, POST spares/{module},
        POST packages, POST rolls/{roll}/check-script, POST upload-folders/kept, POST vip-survey""",
    "sign in and out": "POST sessions, DELETE session, POST openid, POST openid/session",
    "pass a request on": "POST nodes/{node}/{path}, PUT nodes/{node}/{path}, DELETE nodes/{node}/{path}",
    "begin a change of the table, with its plan and its check of consent": """
        POST members/{member}/ready, POST plans/members/{member}/ready, POST restarts/{module},
        POST plans/restarts/{module}, POST applications/{application}/deployments""",
    "are steps of a change that has its consent": """
        PUT applications/{application}/secrets, DELETE applications/{application}/secrets,
        PUT applications/{application}/secrets/proposal, POST applications/{application}/secrets/proposal,
        PUT applications/{application}/secrets/trial, PUT awaited-paths, POST drills/{module}/swap, POST firewall,
        POST join, POST modules/{module}/allow-backups, POST modules/{module}/before-update,
        POST modules/{module}/change, POST operations/{operation}/save, POST operations/{operation}/{verb},
        PUT patch/jobs/{job}, DELETE patch/jobs/{job}, PUT restores/{restore}/{task}, PUT rolls/{roll},
        POST rolls/{roll}/end, POST rolls/{roll}/measure, POST rolls/{roll}/renew, POST rolls/{roll}/script,
        POST rolls/{roll}/stage, POST sync/jobs/{job}, POST units/{unit}/restart, POST upgrade/package,
        PUT tasks/{task}, DELETE tasks/{task}, POST upload-folders/refill, POST upload-folders/undelete,
        PUT applications/{application}/suspension, PUT modules/{module}/rehearsal, POST move-holds""",
    "bring news from a node or a script": """
        POST accounts, POST blocks/news, POST configuration/lock, POST configuration/newest,
        POST configuration/take, PUT drain-owners/{member}, POST modules/{module}/backup-record,
        POST modules/{module}/resources, POST modules/{module}/say, POST openid/owners, PUT operations/{operation},
        POST maintenance, POST removals, POST secrets, POST sign-outs, POST timer-runs, POST verdict/report,
        POST verdict/wake""",
}
"""The routes besides GET that are no row of the table, by what they do. A route for people's orders needs a row."""


@pytest.fixture(scope="module")
def site():
    with cloned_site_with_database() as site:
        site.run_on_all("mkdir /opt/given")
        site.write("node1", FILES)
        site.lab.server("node1").path(PACKAGE).write_bytes(newest_package().read_bytes())
        site.run(
            "node1", "farmctl cluster export /opt/given/cluster; rm -r /opt/given/cluster/modules/nginx; mkdir /srv/x"
        )
        lone = "--number 1 --listen 10.77.0.13:7900 --peer 10.77.0.12:7900 --no-tls"
        site.run("node3", f"mkdir /srv/lone; farmctl mirror create lone --directory /srv/lone {lone}")
        yield site


@pytest.fixture(scope="module")
def doors(site, tmp_path_factory):
    return Doors(site, tmp_path_factory.mktemp("doors"))


def state_of(site, doors):
    """What a change would leave behind: files, orders in the events, operations, and the states of modules."""
    state = {}
    for node in site.nodes:
        status = doors.call("GET", f"/v1/nodes/{node}/status")["data"]
        events = doors.call("GET", f"/v1/nodes/{node}/events?after=-200&limit=200")["data"]["events"]
        state[node] = (
            site.run(node, "find /etc/farmd /var/lib/farmd/accounts.json /srv -type f -printf '%p %T@\\n' | sort"),
            [event["id"] for event in events if re.search("order|requested|configuration", event["type"])][-1:],
            [(module["name"], module["state"]) for module in status["modules"]],
            [status.get(part) for part in ("operations", "planned", "blocks")],
        )
    return state


@pytest.fixture(scope="module")
def state(site, doors):
    return state_of(site, doors)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.command or case.change)
def test_each_door_has_the_same_plan_and_the_same_refusal(case, doors, state):
    asked = (case.node, case.change, case.order)
    plans = {"farmctl": doors.farmctl(case.node, case.command, "--dry-run")} if case.command else {}
    if case.order is not None:
        plans |= {"api": doors.api(*asked), "console": doors.console(*asked)}
    (plan, *others) = plans.values()
    assert others == [plan] * len(others), plans
    assert plan.refusal == case.ends

    needs = {need for _, need in plan.risks}
    refusal = plan.refusal or ("risk-not-accepted" if "code" in needs else "consent-needed" if "yes" in needs else "")
    if refusal and case.command:
        assert doors.farmctl(case.node, case.command) == Outcome(refusal=refusal)
    if refusal and case.order is not None:
        assert doors.api(*asked, consent={}) == Outcome(refusal=refusal)
    if case.order is not None:
        stale = Outcome(refusal=plan.refusal or "plan-stale")
        assert doors.api(*asked, consent={"yes": True, "plan": "0"}) == stale
        assert doors.console(*asked, agreed_to="0") == stale


def test_nothing_has_changed(site, doors, state):
    assert state_of(site, doors) == state
    site.wait_healthy()


def test_a_release_is_refused_by_the_first_step_as_by_the_dry_run(site, doors, state):
    """farmd may not read the caller's folder, so the plan of an application has the review as its first step."""
    for options in (["--dry-run"], ["--yes"]):
        assert doors.farmctl("node1", f"deploy shop --vip {VIP + 1}", *options).refusal == "config"
    assert state_of(site, doors)["node1"][0] == state["node1"][0]


def test_every_change_is_walked_at_every_door_that_it_has():
    assert {case.change for case in CASES} == CHANGES.keys()
    routed = {name for name, row in CHANGES.items() if row.path} - {"apply-folder"}  # Its order names a spooled file.
    assert {case.change for case in CASES if case.order is not None} == routed
    assert {case.change for case in CASES if case.command} == {name for name, row in CHANGES.items() if row.commands}


def test_no_route_changes_anything_outside_the_table(doors):
    paths = doors.call("GET", "/v1/openapi")["paths"]
    routes = {f"{method.upper()} {path}" for path in paths for method in paths[path] if method != "get"}
    in_table = {
        f"{row.method} {path}" for row in CHANGES.values() if row.path for path in (row.path, plan_path(row.path))
    }
    others = {route.strip().replace(" ", " /v1/") for text in OTHER_ROUTES.values() for route in text.split(",")}
    assert routes == in_table | others
