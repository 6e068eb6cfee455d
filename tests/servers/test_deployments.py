# SPDX-License-Identifier: Apache-2.0
"""Node.js, gunicorn and php-fpm are deployed and rolled back on the reference site, and no visitor notices.

The tests share one site. Each leaves it healthy.
"""

import itertools
import json
import re
import time
from contextlib import contextmanager
from functools import partial

import pytest

from farmd.lab import visits
from farmd.lab.plan import SITE_NAME, VIP
from farmd.lab.visits import RequestKind
from farmd.model.cluster.nodes import Power
from farmd.model.rolling import ROLL_LEASE_S
from tests.support.applications import (
    APPLICATIONS,
    MODULE_TOML,
    release_of,
    shoppers,
    site_with_applications,
    written_orders,
)
from tests.support.reference_site import failed
from tests.support.website import CODE, SITE_CERTIFICATE, release_files

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

NAMES = (f"r{number}" for number in itertools.count(2))
SAID = "/run/said"
LAST_TURN = "node 3 of 3"
OPERATIONS = "good rollback broken broken hung_up broken killed interrupted broken piped"
COMMANDS = """
[[release]]
path = "/var/www/node"
user = "www-data"
prepare_command = "grep -o 'r[0-9][0-9]*' server.js >orders/.prepared; echo prepared by $(whoami)"
migrate_command = "echo adding a column; test ! -e bad-migration; grep -o 'r[0-9][0-9]*' server.js >>/var/tmp/migrated"
timeout = "20s"
"""


@pytest.fixture(scope="module")
def shared_site():
    with site_with_applications() as site:
        yield site


@pytest.fixture
def site(shared_site):
    shared_site.wait_healthy()
    return shared_site


@contextmanager
def nobody_fails(site):
    """Over 100 requests a second on kept connections, beside WebSockets and event streams."""
    site.run_on_all("rm -f /var/www/*/orders/*")
    with site.crowd(visits.together(visits.ordinary(10), shoppers(80))) as crowd:
        crowd.next_views(200)
        began_s = time.monotonic()
        yield crowd
        rate = len(crowd.views(began_s)) / (time.monotonic() - began_s)
    views = crowd.all_views()
    print(f"{len(views)} requests, {rate:.0f} a second")
    assert failed(views) == []
    assert rate >= 100
    orders = written_orders(site)
    assert set(orders.values()) == {1}, "no POST is repeated"
    placed = [view for view in views if view.kind is RequestKind.FORM and view.text in APPLICATIONS]
    assert len(orders) == len(placed), "no written file is gone"


def served(site, application):
    """The release that each node serves."""
    ask = f"curl -fsSk -D- -o/dev/null --resolve {SITE_NAME}:443:{VIP} https://{SITE_NAME}/{application}"
    return {site.run(node, f"{ask} | sed -n 's/^farm-release: //Ip'").strip() for node in site.nodes}


def wait_until_back(site, application, releases):
    def are_back():
        return (
            not any(site.farm.status(node)["rolling"] for node in site.nodes) and served(site, application) == releases
        )

    site.farm.wait("all are back", are_back, seconds=180)


def version(site):
    """The version of the shared paths that `status` names, on all nodes."""
    (number,) = {site.farm.status(node)["sync"][0]["version"] for node in site.nodes}
    return number


def stage(site, application, **kind):
    """Put a new release on node1, and return its name and the command that deploys it."""
    name = next(NAMES)
    site.write("node1", {f"/srv/{name}/{path}": text for path, text in release_of(application, name, **kind).items()})
    return name, f"farmctl deploy /srv/{name} --to /var/www/{application} -m {name} --check-timeout 5"


def timed(site, command, node="node1"):
    began_s = time.monotonic()
    done = site.lab.server(node).run(["sh", "-c", command], timeout=400)
    print(f"$ {command}: {done.returncode} after {time.monotonic() - began_s:.1f} s\n{done.stderr}")
    return done


def disturbed(command, mishap, at):
    """A script that runs `mishap` once farmctl, whose id is `$!`, has said `at`."""
    said = f"timeout 200 sh -c \"until grep -q '{at}' {SAID}; do sleep 0.05; done\""
    ended = f"wait $!; status=$?; cat {SAID} >&2; exit $status"
    return f": >{SAID}; env --default-signal=INT {command} >{SAID} 2>&1 & {said}; {mishap}; {ended}"


@contextmanager
def module_with(site, edit):
    """The module, with its text edited until the block ends."""
    before = site.run("node1", f"cat {MODULE_TOML}")

    def apply(text):
        site.write("node1", {MODULE_TOML: text})
        site.run("node1", "farmctl apply")
        site.wait_healthy()

    apply(edit(before))
    try:
        yield
    finally:
        apply(before)


class Releases:
    """The operations on one application. It knows which release must be served after each."""

    def __init__(self, site, application):
        self.site = site
        self.application = application
        self.history = list(served(site, application))

    def good(self):
        name, deploy = stage(self.site, self.application)
        assert timed(self.site, deploy).returncode == 0
        self.history.append(name)

    def piped(self):
        name, _ = stage(self.site, self.application)
        deploy = f"cd /srv; tar c {name} | farmctl deploy - --to /var/www/{self.application} --owner www-data"
        assert timed(self.site, deploy).returncode == 0
        assert self.site.run("node3", f"find /var/www/{self.application} ! -user www-data") == ""
        unpacked = self.site.lab.server("node1").path("/var/tmp")
        self.site.farm.wait("the unpacked archive is gone", lambda: not any(unpacked.glob("farmd-release-*")))
        self.history.append(name)

    def broken(self):
        assert timed(self.site, stage(self.site, self.application, is_broken=True)[1]).returncode == 1

    def rollback(self):
        assert timed(self.site, "farmctl rollback release --yes", "node2").returncode == 0
        self.history.append(self.history[-2])

    def hung_up(self, signal="HUP", at=LAST_TURN):
        name, deploy = stage(self.site, self.application)
        assert timed(self.site, disturbed(deploy, f"kill -{signal} $!", at)).returncode > 128
        attached = timed(self.site, "farmctl deploy --attach")
        assert (attached.returncode, "is published" in attached.stdout) == (0, True)
        self.history.append(name)

    def killed(self):
        self.hung_up("KILL", "node 2 of 3")

    def interrupted(self):
        assert (
            timed(self.site, disturbed(stage(self.site, self.application)[1], "kill -INT $!", LAST_TURN)).returncode
            == 130
        )
        assert timed(self.site, "farmctl rollback release").returncode == 0, "it is undone already, so nothing changes"


@pytest.mark.parametrize("application", APPLICATIONS)
def test_ten_operations_fail_no_request_and_repeat_no_post(site, application):
    """There are four broken releases: one more than a module's `max_loop`."""
    releases = Releases(site, application)
    first_version = version(site)
    with nobody_fails(site) as crowd:
        for operation in OPERATIONS.split():
            getattr(releases, operation)()
            assert served(site, application) == {releases.history[-1]}, operation
            assert {view.release for view in crowd.next_views(100) if view.text == application} == {
                releases.history[-1]
            }
            assert version(site) == first_version + len(releases.history) - 1
    site.wait_healthy()


def test_chromium_and_its_streams_go_through_a_release_and_back(site):
    site.write("node1", {f"/srv/shop/{path}": text for path, text in release_files("v2").items()})
    with site.chromium() as tab:
        for command, release in (
            (f"farmctl deploy /srv/shop --to {CODE}", "v2"),
            ("farmctl rollback release --yes", "v1"),
        ):
            assert timed(site, command).returncode == 0
            ended_s = time.monotonic()
            site.farm.wait("it asks again", partial(tab.pages, ended_s))
            assert {view.release for view in tab.pages(ended_s)} == {release}
        assert failed(tab.pages()) == []
        streams = [view for view in tab.views() if view.kind in (RequestKind.EVENTS, RequestKind.WEBSOCKET)]
        assert failed(streams) == [], "no stream comes back to a node whose application is starting"
        assert {view.kind for view in streams[2:]} == {RequestKind.EVENTS, RequestKind.WEBSOCKET}


def test_the_nodes_go_back_in_turn_when_the_operation_is_killed(site):
    before = served(site, "node")
    with nobody_fails(site):
        kill = "systemctl kill --signal=KILL farm-operation"
        assert timed(site, disturbed(stage(site, "node")[1], kill, LAST_TURN)).returncode == 1
        assert "has ended without a result" in " ".join(site.run("node1", f"cat {SAID}").split())
        wait_until_back(site, "node", before)


def test_no_client_gets_a_release_whose_operation_dies_during_a_long_migration(site):
    command = f"echo began; sleep {ROLL_LEASE_S + 10}"
    migration = f'[[release]]\npath = "/var/www/php"\nuser = "www-data"\nmigrate_command = "{command}"\n'
    before = served(site, "php")
    with module_with(site, lambda text: f"{text}\n{migration}"), nobody_fails(site) as crowd:
        kill = "systemctl kill --signal=KILL farm-operation"
        assert timed(site, disturbed(stage(site, "php")[1], kill, "began")).returncode == 1
        wait_until_back(site, "php", before)
    assert {view.release for view in crowd.all_views() if view.text == "php"} == before


def test_a_wrong_key_of_the_web_server_reaches_one_node_without_clients(site):
    """As Apache does, this nginx ends if its reload finds a key that it cannot use. No validation shows that."""
    reload = 'reload_command = "/usr/lib/farmd/reload-nginx nginx'
    ends = f"; if grep -q wrong {SITE_CERTIFICATE}; then systemctl kill --signal=KILL nginx; fi"
    with module_with(site, lambda text: text.replace(reload, reload + ends)), nobody_fails(site):
        done = timed(site, f"echo wrong >>{SITE_CERTIFICATE}; farmctl --json sync /etc/nginx")
        assert json.loads(done.stderr.splitlines()[-1])["data"]["finding"] == "sync-undone"
        assert "node1: has switched" not in done.stderr
        assert "wrong" not in site.run("node1", f"cat {SITE_CERTIFICATE}"), "the next reload there would load it"
        assert site.run("node1", "tail -qn1 /var/lib/farmd/sync/kept/*-nginx/shop.pem") == "wrong\n"


@pytest.fixture
def commands(site):
    with module_with(site, lambda text: text + COMMANDS):
        yield
    site.run_on_all("rm /var/www/node/orders/.prepared")


def test_a_migration_runs_once_and_its_failure_stops_the_deployment(site, commands):
    def on_all(file):
        return [name for node in site.nodes for name in site.run(node, f"cat {file} 2>/dev/null || :").split()]

    (before,) = served(site, "node")
    name, deploy = stage(site, "node")
    said = timed(site, deploy).stderr
    assert (said.count("  adding a column"), said.count("  prepared by www-data")) == (1, 3)
    assert (on_all("/var/tmp/migrated"), on_all("/var/www/node/orders/.prepared")) == ([name], [name] * 3)

    bad, deploy = stage(site, "node")
    refused = timed(site, f"touch /srv/{bad}/bad-migration; {deploy}")
    assert (refused.returncode, "has switched" in refused.stderr, served(site, "node")) == (1, False, {name})
    assert on_all("/var/www/node/orders/.prepared") == [name] * 3
    assert "migrate_command" in site.lab.api("node3").sync_history().data["rejected"][0]["cause"]

    # The last release is the rejected one, so the command only names the one before it.
    (earlier,) = re.findall(r"rollback (release-\d+)", timed(site, "farmctl rollback release --yes").stdout)
    assert "does not undo" in timed(site, f"farmctl rollback {earlier} --yes").stderr
    assert (on_all("/var/tmp/migrated"), served(site, "node")) == ([name], {before})


def begin_in_background(site, command, until):
    """Give `command` on node1, and return when it has said `until`."""
    site.run("node1", f": >{SAID}; {command} >{SAID} 2>&1 &")
    said = site.lab.server("node1").path(SAID)
    site.farm.wait(f"it says {until}", lambda: until in said.read_text(), seconds=200)


def test_another_node_names_follows_and_aborts_a_deployment(site):
    before = served(site, "node")
    with nobody_fails(site):
        begin_in_background(site, f"{stage(site, 'node')[1]} --canary 20 --canary-time 500", "% of the clients")
        for node in site.nodes:
            assert [(entry["kind"], entry["leader"]) for entry in site.farm.status(node)["operations"]] == [
                ("deploy", "node1")
            ]
        assert re.search(r"farmctl deploy \S+ --attach", " ".join(site.run("node2", "farmctl status").split()))
        aborted = timed(site, "farmctl deploy --abort", "node3")
        assert (aborted.returncode, "is aborted" in aborted.stdout) == (0, True)
        followed = timed(site, "farmctl deploy --attach", "node2")
        assert (followed.returncode, "has its old files again" in followed.stderr) == (130, True)
        wait_until_back(site, "node", before)
    assert [site.farm.status(node)["operations"] for node in site.nodes] == [[], [], []]


def test_a_module_edit_is_refused_during_a_deployment_and_works_after_it(site):
    edit = "EDITOR='sed -i $a#edited' farmctl --json module edit nginx"
    before = site.run("node2", f"cat {MODULE_TOML}")
    name, deploy = stage(site, "node")
    begin_in_background(site, deploy, "node 1 of 3")
    refused = timed(site, edit, "node2")
    assert json.loads(refused.stderr.splitlines()[-1])["data"]["finding"] == "roll-busy"
    assert site.run("node2", f"cat {MODULE_TOML}") == before
    assert timed(site, "farmctl deploy --attach", "node3").returncode == 0
    assert served(site, "node") == {name}
    assert timed(site, edit, "node2").returncode == 0
    assert site.run("node3", f"cat {MODULE_TOML}").endswith("#edited\n")


def test_a_rolling_restart_goes_on_after_its_leaders_reboot(site):
    begin_in_background(site, "farmctl module restart nginx --node all", "node 2 of 3")
    site.run("node1", "systemctl kill --signal=STOP farm-operation")  # Else it would end before the shutdown.
    site.lab.server("node1").reboot()
    site.farm.wait(
        "it goes on", lambda: site.lab.api("node3").operation("restart").data["record"]["run"] > 1, seconds=120
    )
    followed = timed(site, "farmctl module restart nginx --attach", "node3")
    assert (followed.returncode, "was restarted on node2, node3 and node1" in followed.stderr) == (0, True)
    assert "node2: lets its requests end" not in followed.stderr, "it was done before the reboot"


def test_a_power_cut_of_the_deploying_node_fails_only_its_own_requests(site):
    before = served(site, "node")
    site.run("node1", f": >{SAID}; {stage(site, 'node')[1]} >{SAID} 2>&1 &")
    with site.crowd(visits.together(visits.ordinary(10), shoppers(80))) as crowd:
        said = site.lab.server("node1").path(SAID)
        site.farm.wait("the last node has its turn", lambda: "node1: restarts" in said.read_text(), seconds=200)
        site.lab.power("node1", Power.CUT)

        def are_back():
            views = [view for view in crowd.next_views(100) if view.text == "node"]
            return {(view.node, view.release) for view in views} == {(node, *before) for node in ("node2", "node3")}

        site.farm.wait("the others have gone back", are_back, seconds=180)
    assert failed(crowd.all_views()) == [], "it had no clients"

    name = next(NAMES)
    site.write("node2", {f"/srv/{name}/{path}": text for path, text in release_of("node", name).items()})
    assert timed(site, f"farmctl deploy /srv/{name} --to /var/www/node", "node2").returncode == 0
    site.lab.power("node1", Power.ON)
    site.wait_healthy()
    assert served(site, "node") == {name}, "a node that catches up restarts what has the old code"
