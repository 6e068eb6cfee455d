# SPDX-License-Identifier: Apache-2.0
"""The main path of an application: the Django guide's file and commands, a good release and a broken one.

`tests/servers/test_applications.py` has its whole life, on three servers with a mirrored database.
"""

import pytest

from farmd.lab.plan import SITE_NAME
from tests.support.apps.cluster import PACKAGES, application_cluster, wait_all_serve
from tests.support.reference_site import failed

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1200)]


def test_one_file_and_three_commands_run_django_with_https_and_releases_fail_no_request(
    make_servers, package, tmp_path
):
    lab = make_servers(2, clients=1, packages=PACKAGES)
    with application_cluster(lab, package, tmp_path, ("node1", "node2"), is_mirrored=False) as cluster:
        cluster.set_up_shop()
        cluster.wait_certificate(SITE_NAME)
        with cluster.crowd() as crowd:
            wait_all_serve(cluster, crowd, "v1")
            done = cluster.deploy("sed -i s/v1/v2/ shop/urls.py")
            assert done.returncode == 0, done.stderr
            done = cluster.deploy("sed -i s/v2/v3/ shop/urls.py; echo 'import forgotten_library' >>shop/wsgi.py")
            assert done.returncode == 1, done.stderr
            wait_all_serve(cluster, crowd, "v2")
            cluster.wait_worker_runs("v2")
        assert failed(crowd.all_views()) == []
        assert (cluster.repeated_jobs(), cluster.repeated_timers()) == ([], [])
