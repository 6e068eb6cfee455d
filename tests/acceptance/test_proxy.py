# SPDX-License-Identifier: Apache-2.0
"""The main path of HAProxy on every node: the guide's commands, a node that answers 500, and a deployment."""

import pytest

from farmd.lab import visits
from farmd.lab.pool import PoolFault
from farmd.lab.site import CODE, release_files
from tests.support.proxied_site import PACKAGES, put_proxy_before
from tests.support.reference_site import failed, site_servers

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1200)]


def test_behind_the_proxies_neither_a_deployment_nor_a_bad_node_fails_a_request():
    with site_servers(PACKAGES) as site:
        site.form()
        put_proxy_before(site)
        site.write("node1", {f"/srv/shop/{path}": text for path, text in release_files("v2").items()})
        with site.crowd(visits.browsers(20, [visits.page()], present=40, stay_s=30), timeout_s=60) as crowd:
            site.farm.wait("all serve", lambda: {view.node for view in crowd.views()} >= set(site.nodes), seconds=120)
            site.run("node1", f"farmctl deploy /srv/shop --to {CODE} --check-timeout 60")
            assert {view.release for view in crowd.next_views(40)} == {"v2"}
            with site.fault(PoolFault.ERRORS, "node2"):
                says = "nginx on node2 fails requests"
                status = ["farmctl", "status"]
                site.farm.wait("it is named", lambda: says in site.lab.server("node3").run(status).stdout, seconds=120)
                assert "node2" not in {view.node for view in crowd.next_views(40)}
        assert failed(crowd.all_views()) == []
