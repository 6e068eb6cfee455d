# SPDX-License-Identifier: Apache-2.0
"""A cluster of the previous release with an application, its uploads, and a stack with a database is upgraded."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.released import recordings
from tests.servers import stacks, uploading
from tests.servers.database import NODES, SERVES, other, wait_state
from tests.servers.stacks import Shoppers, ctl, sh

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1500)]

SITE = {"port": 80, "host": "notes.test"}
UPLOADS = "/srv/farm/notes/uploads/media"
NOTES = {
    "index.html": "1\n",
    "farm-app.toml": """
name = "notes"
hosts = ["notes.test"]
health = "/"
uploads = ["media"]
web.command = "busybox httpd -f -p $PORT"
worker.idle.command = "sleep infinity"
""",
}


def upload(lab, node, name):
    sh(lab, node, f"runuser -u app-notes -- sh -c 'echo {name} >{UPLOADS}/{name}'")
    Farm(lab).wait(f"all have {name}", lambda: name in uploading.wait_equal(lab, folder=UPLOADS), seconds=90)


def test_all_serve_during_the_upgrade_and_the_new_version_runs_them(make_servers, package):
    lab = stacks.cluster(make_servers, recordings.package(), "docker")
    stacks.compose(lab, "node1", "up --detach --wait")
    ctl(lab, "node1", f"module add compose {stacks.FOLDER} --vip {VIP} --with node2 --yes")
    stacks.write(lab, NOTES, "/srv/notes")
    ctl(lab, "node1", f"deploy /srv/notes --vip {VIP} --yes")
    stacks.healthy(lab)
    upload(lab, "node2", "before")
    lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())

    with Shoppers(lab) as shoppers, Shoppers(lab, "/media/before", **SITE) as readers:
        ctl(lab, "node1", "upgrade /var/tmp/new.deb")
        stacks.healthy(lab)
        shoppers.wait_served()  # The stack has moved once, for its mirror.
        assert readers.failures == []
        for node in NODES:
            assert sh(lab, node, "dpkg-query --show -f '${Version}' farmd") == package.name.split("_")[1]

        upload(lab, "node3", "after")
        stacks.write(lab, {"index.html": "2\n"}, "/srv/notes")
        ctl(lab, "node1", "deploy /srv/notes --yes")
        assert stacks.page(lab, **SITE) == "2\n"
        (primary,) = (node for node in NODES if stacks.containers(lab, node))
        ctl(lab, primary, "switchover shop --yes")
        wait_state(lab, other(primary), SERVES, 120, "shop")
        shoppers.wait_served()
        assert stacks.containers(lab, primary) == []
        stacks.healthy(lab)
    assert readers.failures == []
    assert stacks.orders(lab) >= shoppers.acknowledged.keys()
