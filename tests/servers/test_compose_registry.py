# SPDX-License-Identifier: Apache-2.0
"""A stack whose image is in a private registry. Docker has its older store on node1, and containerd's on the others.

The tests run in order.
"""

import json

import pytest

from farmd.lab.container_engines import SETUPS
from farmd.lab.plan import VIP
from tests.servers import stacks
from tests.servers.database import NODES, form_farm
from tests.servers.stacks import ctl, farmctl, page, sh

pytestmark = pytest.mark.lab

ADDRESSES = {node: f"10.77.0.1{node[-1]}" for node in NODES}
REGISTRY = f"{ADDRESSES['node1']}:5000"
IMAGE = f"{REGISTRY}/site"
FOLDER = "/srv/site"
FILES = {"compose.yaml": f"services:\n  web:\n    image: {IMAGE}:latest\n    init: true\n    ports: ['8080:80']\n"}
LOG_IN = f"echo secret | docker login --username ci --password-stdin {REGISTRY}"
_REGISTRY_FILES = {
    "config.yml": """\
version: 0.1
storage: {filesystem: {rootdirectory: /var/lib/docker-registry}}
http: {addr: ":5000"}
auth: {htpasswd: {realm: lab, path: /etc/docker/registry/users}}
""",
    "users": "ci:$2b$04$r5h1t.Xt02QSNUUu7Uj1vuyaCcdiS.axvdC0pFz/K7hGM/Fu8NdR2\n",
}
_BASE = """
mkdir -p /var/tmp/image/{bin,www}; cd /var/tmp/image
cp /usr/bin/busybox bin/; chroot . /bin/busybox --install -s /bin
tar -c . | docker import -c 'CMD ["/bin/httpd", "-f", "-h", "/www"]' - base:1
"""


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = module_servers(len(NODES), clients=1, packages=("docker-registry",), debian=(13,), containers="docker")
    settings = json.loads(SETUPS["docker"].files["etc/docker/daemon.json"]) | {"insecure-registries": [REGISTRY]}
    for node in NODES:
        store = {"features": {"containerd-snapshotter": node != "node1"}}
        stacks.write(lab, {"daemon.json": json.dumps(settings | store)}, "/etc/docker", node)
        stacks.write(lab, FILES, FOLDER, node)
        sh(lab, node, "systemctl disable --now nginx docker-registry; systemctl restart docker")
    stacks.write(lab, _REGISTRY_FILES, "/etc/docker/registry")
    sh(lab, "node1", f"systemctl start docker-registry; {_BASE}")
    form_farm(lab, package, has_vip=False)
    return lab


def publish(lab, version):
    """Push an image that serves its `version`, also as `latest`, as a CI does. Root's login and tags stay."""
    sh(
        lab,
        "node1",
        f"""export DOCKER_CONFIG=/var/tmp/ci; {LOG_IN}
        before=$(docker images --quiet {IMAGE}:latest)
        mkdir -p /var/tmp/page; cd /var/tmp/page; echo {version} >index.html
        printf 'FROM base:1\\nCOPY index.html /www/\\n' >Dockerfile
        docker build --tag {IMAGE}:{version} --tag {IMAGE}:latest .
        docker push {IMAGE}:{version}; docker push {IMAGE}:latest; docker rmi {IMAGE}:{version} {IMAGE}:latest
        [ -z "$before" ] || docker tag "$before" {IMAGE}:latest""",
    )


def pages(lab):
    return [page(lab, address=address) for address in ADDRESSES.values()]


def running(lab, field):
    """Return a `field` of each node's container."""
    return [sh(lab, node, f"docker inspect --format '{{{{.{field}}}}}' $(docker ps --quiet)") for node in NODES]


def by_token(node, image):
    """Return the words with which a CI has `node` deploy `image`."""
    remote = f"--url {ADDRESSES[node]}:4807 --token-file /srv/token --ca-file /etc/farmd/ca.pem"
    return f"--json deploy {remote} --to site --image web={image}"


def test_one_node_pulls_with_roots_login_and_the_others_need_none(lab):
    publish(lab, 1)
    add = f"--json module add compose {FOLDER} --vip {VIP} --yes"
    status, text = farmctl(lab, "node1", add)
    assert (status != 0, "stack-image-unavailable" in text) == (True, True), text

    sh(lab, "node1", LOG_IN)
    ctl(lab, "node1", add)

    stacks.healthy(lab)
    assert (page(lab), pages(lab)) == ("1\n", ["1\n"] * 3)
    older, containerds, _ = running(lab, "Image")
    assert older != containerds


def test_a_moved_latest_changes_nothing_also_where_the_image_has_another_id(lab):
    publish(lab, 2)
    before = running(lab, "Id")
    sh(lab, "node3", LOG_IN)

    for node in ("node1", "node3"):
        ctl(lab, node, f"deploy {FOLDER} --yes")

    assert (pages(lab), running(lab, "Id")) == (["1\n"] * 3, before)


def test_a_token_deploys_the_moved_latest_and_a_rollback_needs_no_registry(lab):
    token = json.loads(sh(lab, "node1", "farmctl --json user token ci --app site"))["data"]["token"]
    stacks.write(lab, {"token": token}, "/srv", "node2")

    ctl(lab, "node2", by_token("node1", f"{IMAGE}:latest"))
    assert pages(lab) == ["2\n"] * 3

    sh(lab, "node1", "systemctl stop docker-registry")
    status, text = farmctl(lab, "node2", by_token("node1", f"{IMAGE}:latest"))
    assert (status != 0, "stack-image-unavailable" in text) == (True, True), text
    ctl(lab, "node3", "rollback release site --yes")
    assert pages(lab) == ["1\n"] * 3
    sh(lab, "node1", "systemctl start docker-registry")


def test_an_image_that_containerds_store_has_pulled_reaches_all_nodes_and_is_the_same_there(lab):
    # node3 has the first layer from node1, uncompressed. So its pull skips that layer, which it then cannot export.
    publish(lab, 3)
    sh(lab, "node2", LOG_IN)

    ctl(lab, "node2", by_token("node3", f"{IMAGE}:3"))

    assert pages(lab) == ["3\n"] * 3
    before = running(lab, "Id")
    ctl(lab, "node2", by_token("node1", f"{IMAGE}:3"))
    assert running(lab, "Id") == before
    stacks.healthy(lab)


def test_a_build_in_containerds_store_reaches_the_older_store(lab):
    built = {"compose.yaml": FILES["compose.yaml"].replace(f"image: {IMAGE}:latest", "build: ."), "index.html": "own\n"}
    dockerfile = 'FROM scratch\nCOPY busybox /httpd\nCOPY index.html /www/\nCMD ["/httpd", "-f", "-h", "/www"]\n'
    stacks.write(lab, built | {"Dockerfile": dockerfile}, FOLDER, "node3")
    sh(lab, "node3", f"cp /usr/bin/busybox {FOLDER}")
    sh(lab, "node1", "systemctl stop docker-registry")

    ctl(lab, "node3", f"deploy {FOLDER} --yes")

    assert pages(lab) == ["own\n"] * 3
    stacks.healthy(lab)
