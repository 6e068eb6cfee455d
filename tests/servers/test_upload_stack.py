# SPDX-License-Identifier: Apache-2.0
"""A Compose file on all nodes, whose volume and folder hold uploads. In order."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers import stacks
from tests.servers.stacks import ctl, farmctl, page, sh
from tests.servers.uploading import NODES

pytestmark = pytest.mark.lab

FOLDER = "/srv/gallery"
ADD = f"module add compose {FOLDER} --vip {VIP} --yes"
FILES = {
    "compose.yaml": f"""\
services:
  web:
    build: .
    init: true
    ports: ["{stacks.PORT}:80"]
    volumes: ["media:/www/media", "./avatars:/www/avatars"]
volumes:
  media:
""",
    # As official images do, it gives the folders to its own user when it starts.
    "Dockerfile": """FROM base:1
COPY www /www
CMD ["sh", "-c", "chown -R 70:70 /www/media /www/avatars; exec httpd -f -u 70:70 -h /www"]
""",
    "www/index.html": "1\n",
    "www/media/logo": "logo\n",
    "www/cgi-bin/put": "#!/bin/sh\necho $QUERY_STRING >/www/$QUERY_STRING && printf '\\r\\nstored\\n'\n",
    "avatars/default": "default\n",
}


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = stacks.cluster(module_servers, package, "docker")
    stacks.write(lab, FILES, FOLDER)
    stacks.compose(lab, "node1", "up --detach --wait", FOLDER)
    Farm(lab).wait("the plain stack takes a file", lambda: put(lab, "node1", "media/early"))
    return lab


def put(lab, node, name):
    return page(lab, f"/cgi-bin/put?{name}", address=lab.plan.host(node).addresses[0].ip) == "stored\n"


def wait_everywhere(lab, *names):
    addresses = [lab.plan.host(node).addresses[0].ip for node in NODES]

    def are_everywhere():
        return all(page(lab, f"/{name}", address=address) for address in addresses for name in names)

    Farm(lab).wait(f"all nodes serve {names}", are_everywhere, seconds=90)


def test_a_volume_has_its_files_on_all_nodes(lab):
    status, text = farmctl(lab, "node1", f"{ADD} --uploads medai")
    assert (status != 0, "Name one of avatars and media" in text) == (True, True), text

    status, text = farmctl(lab, "node1", f"{ADD} --uploads media")
    assert (status != 0, "--uploads avatars" in text, "--uploads media" in text) == (True, True, False), text

    ctl(lab, "node1", f"{ADD} --uploads media --disposable ./avatars")
    stacks.healthy(lab)
    assert [put(lab, node, f"media/{node}") for node in NODES] == [True] * 3
    wait_everywhere(lab, "media/logo", "media/early", *(f"media/{node}" for node in NODES))
    assert sh(lab, "node2", "ps -o uid= -C syncthing").split() == ["70"]
    assert lab.server("node2").run(["runuser", "-u", "nobody", "ls", "/srv/farm-uploads/gallery/media"]).returncode


def test_a_folder_is_added_later_and_merged(lab):
    assert put(lab, "node3", "avatars/ann")
    edit = """sed -i 's/^uploads = .*/uploads = ["media", "avatars"]/' /etc/farmd/modules/gallery/module.toml"""
    sh(lab, "node1", f"{edit}; farmctl apply")
    Farm(lab).wait("it is told", lambda: "uploads-halted" in stacks.problems(lab, "node3"), seconds=60)
    ctl(lab, "node1", "module restart gallery --node all")
    wait_everywhere(lab, "avatars/ann", "avatars/default")
    stacks.healthy(lab)


def test_a_deployment_and_a_rollback_keep_the_uploads(lab):
    stacks.write(lab, {"www/index.html": "2\n"}, FOLDER)
    ctl(lab, "node1", f"deploy {FOLDER} --accept overwrite")
    assert put(lab, "node2", "media/late")
    ctl(lab, "node1", "rollback release gallery --yes")
    assert page(lab) == "1\n"
    wait_everywhere(lab, "media/late", "media/early", "avatars/ann")


def test_the_plain_compose_gets_the_uploads_back(lab):
    ctl(lab, "node1", "module remove gallery --yes")
    stacks.compose(lab, "node1", "up --detach --wait", FOLDER)
    address = lab.plan.host("node1").addresses[0].ip
    Farm(lab).wait("the plain stack serves", lambda: page(lab, "/media/late", address=address) == "media/late\n")
    assert page(lab, "/avatars/ann", address=address) == "avatars/ann\n"
