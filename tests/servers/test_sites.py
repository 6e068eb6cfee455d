# SPDX-License-Identifier: Apache-2.0
"""farmd sees the reference site's errors in the site's own log, and says so when it sees none.

The tests build on each other.
"""

import json
import tomllib

import pytest

from farmd.base.findings.catalogue.access_logs import ACCESS_LOG_SILENT
from farmd.lab import visits
from farmd.lab.plan import SITE_NAME
from tests.support.reference_site import cloned_site
from tests.support.website import ADD_MODULE, CODE, SITE_LOG, UNIT, release_files

pytestmark = pytest.mark.lab

MODULE_TOML = "/etc/farmd/modules/nginx/module.toml"
NEW_LOG = "/var/log/nginx/new.log"
DEPLOY = f"farmctl deploy /srv/release --to {CODE} --canary 30 --canary-time 15 2>&1"
BLOG = "server { listen 80; server_name blog.test; root /srv/blog; }"


@pytest.fixture(scope="module")
def site():
    with cloned_site() as site:
        yield site


@pytest.fixture
def crowd(site):
    with site.crowd(visits.passers_by(12, [visits.page()], keep_s=0)) as crowd:
        yield crowd


def module(site):
    return tomllib.loads(site.run("node2", f"cat {MODULE_TOML}"))


def shown_errors(site):
    """The cell ERR of `farmctl status`; "" while there is no traffic."""
    rows = [line.split() for line in site.run("node1", "farmctl status || :").splitlines()]
    head = next(i for i, row in enumerate(rows) if row[:1] == ["SERVICE"])
    return rows[head + 1][-2] if "ERR" in rows[head] else ""


def warns_of_silence(site):
    return any(map(ACCESS_LOG_SILENT.matches, site.farm.status("node1")["problems"]))


def write_release(site, files):
    site.write("node1", {f"/srv/release/{path}": text for path, text in files.items()})


def test_module_add_finds_the_sites_log_and_checks_the_application_behind_the_redirect(site, crowd):
    added = module(site)

    assert added["access_log"][0] == SITE_LOG
    assert [(check["host"], check["http"][:5]) for check in added["check"] if "host" in check] == [(SITE_NAME, "https")]
    site.farm.wait("the errors are known", lambda: shown_errors(site) == "0%", seconds=60)


def test_the_affinity_of_a_module_that_serves_is_changed(site):
    site.run("node1", "farmctl module add nginx --affinity client-ip-port --yes")
    site.wait_healthy()

    assert {rule["affinity"] for rule in site.farm.status("node3")["rules"]} == {"client-ip-port"}


def test_after_the_log_has_moved_status_and_canary_say_that_they_see_no_statuses(site, crowd):
    site.run("node1", f"sed -i 's|{SITE_LOG}|{NEW_LOG}|' /etc/nginx/conf.d/shop.conf; farmctl sync")
    restart = f'/^path = "\\/var\\/www"/a reload_command = "systemctl try-restart {UNIT}"'
    site.run("node1", f"sed -i '{restart}' {MODULE_TOML}; farmctl apply")  # A new farmd has not seen the log grow.
    site.wait_healthy()

    site.farm.wait("status warns", lambda: warns_of_silence(site), seconds=90)
    assert shown_errors(site) == "-"
    assert not json.loads(site.run("node1", "farmctl --json top"))["data"]["services"][0]["traffic"]["has_statuses"]
    write_release(site, release_files("v2"))
    said = " ".join(site.run("node1", DEPLOY).split())
    assert "saw no HTTP statuses of nginx" in said
    assert "fared no worse" not in said


def test_adding_again_brings_the_new_log_and_a_new_sites_root(site, crowd):
    site.write("node1", {"/srv/blog/index.html": "blog\n", "/etc/nginx/conf.d/weblog.conf": BLOG})
    site.run("node1", f"farmctl sync; {ADD_MODULE} --yes")
    site.farm.wait("the root is published", lambda: "blog" in site.run("node1", "farmctl status --verbose"), seconds=60)
    site.run("node1", "farmctl sync")
    site.wait_healthy()

    assert NEW_LOG in module(site)["access_log"]
    assert site.run("node3", "cat /srv/blog/index.html") == "blog\n"
    site.farm.wait("the errors are known", lambda: shown_errors(site) == "0%", seconds=60)
    assert not warns_of_silence(site)


def test_a_canary_whose_pages_fail_under_https_is_undone(site, crowd):
    files = release_files("v3")
    files["app.py"] = files["app.py"].replace('BROKEN_PAGE = "/broken"', "BROKEN_PAGE = PAGE")
    write_release(site, files)

    said = " ".join(site.run("node1", f"{DEPLOY} || echo failed").split())

    assert "got errors" in said
    assert said.endswith("failed")
    assert site.run("node1", f"cat {CODE}/release") == "v2\n"
