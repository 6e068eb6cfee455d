# SPDX-License-Identifier: Apache-2.0
"""A Django site on three servers gets `uploads` as the guide says, after each node has stored some for itself."""

import pytest

from farmd.lab.plan import SITE_NAME, VIP
from tests.servers.applications import sh
from tests.servers.uploading import NODES, wait_equal
from tests.support.apps.cluster import PACKAGES, application_cluster
from tests.support.apps.projects import SHOP, WITH_UPLOADS
from tests.support.reference_site import failed

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

FOLDER = "/srv/farm/shop/uploads/media"
_VIEW = """
cat >>shop/settings.py <<'END'
MEDIA_ROOT = BASE_DIR / "media"
MEDIA_URL = "/media/"
END
cat >>shop/urls.py <<'END'
from django.core.files.storage import default_storage

@csrf_exempt
def upload(request):
    name = default_storage.save(f"pictures/{request.FILES['file'].name}", request.FILES["file"])
    return HttpResponse(default_storage.url(name))

urlpatterns.append(path("upload", upload))
END
"""


@pytest.fixture(scope="module")
def cluster(module_servers, package, tmp_path_factory):
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)
    with application_cluster(lab, package, tmp_path_factory.mktemp("authority"), NODES, is_mirrored=False) as cluster:
        cluster.set_up_shop()
        cluster.wait_certificate(SITE_NAME)
        cluster.wait_healthy()
        yield cluster


def upload_and_read(cluster, name, address):
    """Upload a file that holds its name from the client's `address`, and return what is read back at once."""
    curl = f"curl -sk --interface {address} --connect-to ::{VIP}: https://{SITE_NAME}"
    script = f"url=$(printf {name} | {curl}/upload -F 'file=@-;filename={name}'); {curl}$url"
    return cluster.lab.exec("client1", ["sh", "-c", script]).stdout


def read_on(cluster, node, name):
    """Return a file as the nginx of `node` serves it."""
    return sh(cluster.lab, node, f"curl -sf http://{cluster.lab.plan.host(node).addresses[0].ip}:20001/media/{name}")


def test_one_line_merges_what_the_nodes_have_and_fails_no_request(cluster):
    for node in NODES:
        store = f"mkdir -p media/pictures; echo {node} >media/pictures/{node}; echo same >media/pictures/same"
        sh(cluster.lab, node, f"cd /srv/farm/shop/release; runuser -u app-shop -- sh -c '{store}'")
    lines = 'static = { "/static/" = "staticfiles"' + WITH_UPLOADS.replace("\n", "\\n")
    with cluster.crowd() as crowd:
        done = cluster.deploy(
            f"{_VIEW}sed -i 's|^static = .*|{lines}|' farm-app.toml; mkdir media; echo mine >media/mine"
        )
        cluster.wait_healthy()
    assert done.returncode == 0, done.stderr
    assert failed(crowd.all_views()) == []

    assert wait_equal(cluster.lab, folder=FOLDER).keys() == {f"pictures/{name}" for name in (*NODES, "same")}
    assert [read_on(cluster, node, "pictures/node2") for node in NODES] == ["node2\n"] * 3
    sh(cluster.lab, "node1", done.stderr.rpartition("to all nodes: ")[2].splitlines()[0])
    cluster.farm.wait("the copy is everywhere", lambda: "mine" in wait_equal(cluster.lab, folder=FOLDER))
    assert sh(cluster.lab, "node1", f"stat -c %U {FOLDER}/mine") == "app-shop\n"


def test_the_uploader_reads_a_file_at_once_and_all_nodes_serve_it(cluster):
    cluster.wait_healthy()
    addresses = [address.ip for address in cluster.lab.plan.host("client1").addresses if address.version == 4]
    names = [f"{number}.txt" for number in range(len(addresses))]
    assert [upload_and_read(cluster, *pair) for pair in zip(names, addresses, strict=True)] == names
    wait_equal(cluster.lab, folder=FOLDER)
    for node in NODES:
        assert [read_on(cluster, node, f"pictures/{name}") for name in names] == names
    assert cluster.get(SITE_NAME, "/media/.stignore")[0] == 404


def test_a_rollback_to_before_the_uploads_and_a_broken_release_keep_them(cluster):
    before = wait_equal(cluster.lab, folder=FOLDER)
    sh(cluster.lab, "node2", "farmctl rollback release shop --yes")
    assert cluster.deploy("echo 'no syntax' >>shop/urls.py").returncode
    cluster.wait_healthy()
    assert wait_equal(cluster.lab, folder="/srv/farm/shop/release/media/") == before
    assert "sync-local-change" not in sh(cluster.lab, "node1", "farmctl status")


def test_removing_the_application_keeps_its_uploads_aside(cluster):
    sh(cluster.lab, "node1", f"cd {SHOP}; farmctl module remove shop --yes")
    gone = "! pgrep -x syncthing && ! id app-shop && test ! -e /srv/farm/shop"
    for node in NODES:
        cluster.farm.wait(
            "all has ended",
            lambda node=node: not cluster.lab.server(node).run(["sh", "-c", gone]).returncode,
            seconds=60,
        )
        assert sh(cluster.lab, node, "cat /srv/farm/.removed/shop-*/uploads/media/pictures/node3") == "node3\n"
