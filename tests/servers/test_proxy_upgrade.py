# SPDX-License-Identifier: Apache-2.0
"""A cluster of the previous release that has a proxy is upgraded under clients, and its nginx still sees them."""

import pytest

from farmd.lab import visits
from farmd.lab.plan import CROWD_ADDRESSES
from tests.released import recordings
from tests.support.proxied_site import PACKAGES, put_proxy_before, wait_proxied
from tests.support.reference_site import failed, site_servers
from tests.support.website import SITE_LOG

pytestmark = pytest.mark.lab


def logs_only_clients(site, crowd):
    """Return whether the next 100 page views leave the visitors' addresses in the logs, and no node's."""
    site.run_on_all(f": >{SITE_LOG}")
    crowd.next_views(100)
    logged = [site.run(node, f"awk '!/\"farmd\"/ {{ print $1 }}' {SITE_LOG}") for node in site.nodes]
    clients = set("".join(logged).split())
    return bool(clients) and clients <= set(map(str, CROWD_ADDRESSES))


def test_the_upgrade_fails_no_request_and_leaves_the_clients_addresses_in_the_log(package):
    with site_servers(PACKAGES, package=recordings.package(recordings.PREVIOUS)) as site:
        site.form()
        put_proxy_before(site)
        site.lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())
        with site.crowd(visits.browsers(10, [visits.page()], present=20, stay_s=10), timeout_s=60) as crowd:
            crowd.next_views(50)
            site.run("node1", "farmctl upgrade /var/tmp/new.deb")
            wait_proxied(site)
            site.farm.wait("no finding is left", lambda: not any(map(site.farm.problems, site.nodes)), seconds=120)
            site.farm.wait("only clients are logged", lambda: logs_only_clients(site, crowd), seconds=60)
        assert failed(crowd.all_views()) == []
