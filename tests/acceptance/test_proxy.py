# SPDX-License-Identifier: Apache-2.0
"""The main path of HAProxy on every node: the guide's commands, a restricted location, deployments, and a bad node."""

import pytest

from farmd.lab import visits
from farmd.lab.plan import CRAWLER_ADDRESS, CROWD_ADDRESSES, SITE_NAME, VIP
from farmd.lab.pool import PoolFault
from tests.support.proxied_site import PACKAGES, put_proxy_before
from tests.support.reference_site import failed, site_servers
from tests.support.website import CODE, SITE_CONFIG, SITE_LOG, release_files

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1200)]

LAN = "10.77.0.0/25"
"""It has the nodes and `INSIDER`."""
INSIDER = CROWD_ADDRESSES[0]
OUTSIDER = CRAWLER_ADDRESS
RESTRICTED = f"location /intern/ {{ allow {LAN}; deny all; alias {CODE}/public/static/; }}"
FOLDER = f"location /docs {{ alias {CODE}/public/static; }}"
GOOD_PAGE = "        return HTTPStatus.OK\n\n    async def _hold_websocket"
BROKEN_PAGE = GOOD_PAGE.replace(".OK", '(500 if asked.headers.get("x-forwarded-proto") == "https" else 301)')
"""As an application that insists on HTTPS, whose pages fail for each visitor."""


@pytest.fixture(scope="module")
def site():
    with site_servers(PACKAGES) as site:
        site.run_on_all(f"sed -i '/location .static/a {RESTRICTED} {FOLDER}' {SITE_CONFIG}; systemctl reload nginx")
        site.form()
        put_proxy_before(site)
        yield site


def ask(site, client, path, *options):
    """Return the status, and a redirect's URL."""
    curl = ["curl", "-sk", "-m", "30", "-o", "/dev/null", "-w", "%{http_code} %{redirect_url}", *options]
    curl += ["--interface", str(client), "--resolve", f"{SITE_NAME}:443:{VIP}", f"https://{SITE_NAME}{path}"]
    return site.lab.exec("client1", curl).stdout.strip()


def deploy(site, name, files, check_timeout_s):
    site.write("node1", {f"/srv/{name}/{path}": text for path, text in files.items()})
    command = f"farmctl deploy /srv/{name} --to {CODE} --check-timeout {check_timeout_s}"
    return site.lab.server("node1").run(command.split(), timeout=400)


def test_nginx_sees_who_asks_and_redirects_to_the_public_url(site):
    claims = ["-H", f"X-Forwarded-For: {INSIDER}", "-H", f"X-Real-IP: {INSIDER}"]
    assert ask(site, INSIDER, "/intern/logo.svg") == "200"
    assert {ask(site, OUTSIDER, "/intern/logo.svg", *claims) for _ in range(12)} == {"403"}
    refused = [site.run(node, f"awk '$9 == 403 {{ print $1 }}' {SITE_LOG}") for node in site.nodes]
    assert set("".join(refused).split()) == {str(OUTSIDER)}
    assert ask(site, OUTSIDER, "/docs") == f"301 https://{SITE_NAME}/docs/"
    assert [site.farm.problems(node) for node in site.nodes] == [{}] * len(site.nodes)


def test_behind_the_proxies_neither_a_deployment_nor_a_bad_node_fails_a_request(site):
    broken = release_files("v3")
    assert GOOD_PAGE in broken["app.py"]
    broken["app.py"] = broken["app.py"].replace(GOOD_PAGE, BROKEN_PAGE)
    with site.crowd(visits.browsers(20, [visits.page()], present=40, stay_s=30), timeout_s=60) as crowd:
        site.farm.wait("all serve", lambda: {view.node for view in crowd.views()} >= set(site.nodes), seconds=120)
        done = deploy(site, "v2", release_files("v2"), 60)
        assert done.returncode == 0, done.stderr
        done = deploy(site, "v3", broken, 15)
        assert (done.returncode, "answered 500" in " ".join(done.stderr.split())) == (1, True), done.stderr
        assert {view.release for view in crowd.next_views(40)} == {"v2"}
        site.wait_healthy()
        with site.fault(PoolFault.ERRORS, "node2"):
            says = "nginx on node2 fails requests"
            status = ["farmctl", "status"]
            site.farm.wait("it is named", lambda: says in site.lab.server("node3").run(status).stdout, seconds=120)
            assert "node2" not in {view.node for view in crowd.next_views(40)}
    assert failed(crowd.all_views()) == []
