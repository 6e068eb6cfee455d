# SPDX-License-Identifier: Apache-2.0
"""A project from `django-admin startproject` writes only where its data is safe, and one of release 7227c079 runs on.

The tests build on each other.
"""

import json

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.released import recordings
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

PACKAGES = ("haproxy", "syncthing", "gunicorn", "python3-django")
OLD_NODES, NODES = ("node1", "node2"), ("node1", "node2", "node3")
RELEASE = "/srv/farm/shop/release"
PROJECT = r"""
find /usr/lib/python3/dist-packages/django -xtype l -delete
mkdir /opt/{name}; cd /opt/{name}; django-admin startproject site_ .
cat >>site_/settings.py <<'END'
ALLOWED_HOSTS = ["*"]
STATIC_ROOT = BASE_DIR / "staticfiles"
END
cat >>site_/urls.py <<'END'
import os
from django.http import HttpResponse

def store(request):
    name = os.path.expanduser(request.GET["name"])
    os.makedirs(os.path.dirname(name), exist_ok=True)
    with open(name, "w") as file:
        file.write(request.GET["name"])
    return HttpResponse("stored")

urlpatterns += [path("store", store), path("up", lambda request: HttpResponse("up"))]
END
cat >farm-app.toml <<'END'
name = "{name}"
hosts = ["{name}.example.com"]
health = "/up"
prepare = "python3 manage.py collectstatic --noinput; mkdir -p made; date >made/at"
static = {{ "/static/" = "staticfiles", "/media/" = "media" }}
web.command = "gunicorn --bind 0.0.0.0:$PORT site_.wsgi"
END
"""
MIGRATE = """echo 'migrate = "python3 manage.py migrate"' >>farm-app.toml"""


class Cluster:
    def __init__(self, lab):
        self.lab, self.farm = lab, Farm(lab)

    def run(self, script, node="node1"):
        process = self.lab.server(node).run(["sh", "-c", f"exec 2>&1; {script}"], timeout=600)
        print(f"{node}$ {script}\n{process.stdout}", flush=True)
        return process

    def must(self, script, node="node1"):
        process = self.run(script, node)
        assert process.returncode == 0, process.stdout
        return process.stdout

    def join(self, node):
        invitation = json.loads(sh(self.lab, "node1", "farmctl --json invite"))["data"]
        self.must(f"farmctl join {invitation['address']} {invitation['token']}", node)

    def deploy(self, change="true", name="shop"):
        """Deploy a copy of the project with the script `change` applied, and return the process."""
        return self.run(f"rm -rf /opt/try; cp -a /opt/{name} /opt/try; cd /opt/try; {change}\nfarmctl --json deploy .")

    def get(self, node, page, port=20000):
        """Return the status and the text of a page of the shop, from the process on `node`."""
        url = f"http://{self.lab.plan.host(node).addresses[0].ip}:{port}{page}"
        text = self.lab.server(node).run(["curl", "-s", "-m", "20", "-w", "%{http_code}", url]).stdout
        return int(text[-3:]), text[:-3]

    def store(self, node, name):
        return self.get(node, f"/store?name={name}")[0]

    def problem(self, node, code):
        return next((problem for problem in self.farm.status(node)["problems"] if problem["code"] == code), None)

    def wait_problem(self, node, code):
        self.farm.wait(f"{node} has {code}", lambda: self.problem(node, code), seconds=120)
        return self.problem(node, code)["text"]

    def wait_up(self, *nodes):
        for node in nodes:
            self.farm.wait(f"{node} answers", lambda node=node: self.get(node, "/up")[0] == 200, seconds=180)

    def wait_healthy(self):
        for node in NODES:
            self.farm.wait(f"{node} is healthy", lambda node=node: self.farm.status(node)["healthy"], seconds=180)


def is_refused(process, code, *words):
    return bool(process.returncode) and all(word in process.stdout for word in (f'"{code}"', *words))


@pytest.fixture(scope="module")
def cluster(module_servers, package):
    """The shop of release 7227c079 has stored files on two nodes, before and after its last deployment."""
    lab = module_servers(len(NODES), packages=PACKAGES)
    install_on_all(lab, recordings.package("7227c079"), OLD_NODES)
    install_on_all(lab, package, ["node3"])
    for node in NODES:
        sh(lab, node, f"ip route replace default via {GATEWAY}; systemctl disable --now nginx")
        sh(lab, node, "find /usr/lib/python3/dist-packages/django -xtype l -delete")  # Debian only recommends jQuery.
    cluster = Cluster(lab)
    cluster.must(f"farmctl init --vip {VIP} --timing slow")
    cluster.join("node2")
    sh(lab, "node1", PROJECT.format(name="shop"))
    assert cluster.deploy().returncode == 0
    assert [cluster.store(node, f"media/{node}") for node in OLD_NODES] == [200, 200]
    assert cluster.deploy("touch second").returncode == 0
    assert cluster.store("node2", "~/notes/a") == 200
    lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())
    cluster.must("farmctl upgrade /var/tmp/new.deb")
    return cluster


def test_the_old_release_writes_on_after_the_upgrade_a_power_cut_and_a_join(cluster):
    assert cluster.wait_problem("node1", "application-files-on-one-node").endswith(": media")
    assert cluster.wait_problem("node2", "application-files-on-one-node").endswith(": media and ~/notes")
    assert not cluster.farm.status("node1")["healthy"]

    cluster.join("node3")
    cluster.must("sync", "node2")
    cluster.lab.power("node2", Power.CUT)
    cluster.lab.power("node2", Power.ON)
    cluster.wait_up(*NODES)

    assert [cluster.store(node, f"media/later/{node}") for node in NODES] == [200] * 3
    cluster.farm.wait_serving(NODES, seconds=120)


def test_its_next_deployment_names_the_files_of_each_node(cluster):
    assert is_refused(cluster.deploy(), "application-folder-undeclared", "media", "~/notes", "uploads")


def test_a_deployment_that_declares_them_and_fails_leaves_them_served(cluster):
    sh(
        cluster.lab,
        "node1",
        """cd /opt/shop; printf 'uploads = ["media"]\\ndisposable = ["~/notes"]\\n' >>farm-app.toml""",
    )

    failure = cluster.deploy("""echo 'open("counter.txt", "w")' >>site_/wsgi.py""")

    assert is_refused(failure, "application-folder-undeclared", "counter.txt", "disposable")
    cluster.wait_up(*NODES)
    for node in NODES:
        assert cluster.store(node, f"media/failed/{node}") == 200
        page = f"/media/later/{node}"
        cluster.farm.wait("nginx serves it", lambda node=node, page=page: cluster.get(node, page, 20001)[0] == 200)


def test_declaring_the_folder_as_uploads_takes_every_nodes_files_to_all(cluster):
    assert cluster.deploy().returncode == 0
    cluster.wait_healthy()

    names = [*OLD_NODES, *(f"{folder}/{node}" for folder in ("later", "failed") for node in NODES)]
    for node in NODES:
        cluster.farm.wait(
            f"{node} serves all files",
            lambda node=node: all(
                cluster.get(node, f"/media/{name}", 20001) == (200, f"media/{name}") for name in names
            ),
            seconds=90,
        )
    assert cluster.must("cat /srv/farm/shop/home/notes/a", "node2") == "~/notes/a"


def test_the_new_release_writes_only_where_it_may_and_status_names_the_rest(cluster):
    allowed = ("media/new/a", "~/notes/b", "~/.cache/a/b", "logs/a", "/tmp/a/b")
    refused = ("exports/a", "site_/a.py", "made/a.txt", "~/data/a")
    assert [cluster.store("node2", name) for name in (*allowed, *refused)] == [200] * 5 + [500] * 4
    assert cluster.run("farmctl module run shop -- touch a").returncode
    cluster.must("farmctl module run shop -- touch media/a")

    cluster.wait_problem("node2", "application-write-refused")
    cluster.farm.wait(
        "all are named", lambda: "~/data" in cluster.problem("node2", "application-write-refused")["text"]
    )
    assert cluster.problem("node2", "application-write-refused")["text"].endswith("exports, made, site_ and ~/data")


def test_a_rollback_lets_the_old_release_write_again_and_keeps_the_uploads(cluster):
    cluster.must("farmctl rollback release shop", "node2")

    assert [cluster.store("node3", name) for name in ("exports/a", "media/back")] == [200, 200]
    assert cluster.get("node3", "/media/node1", 20001) == (200, "media/node1")
    assert is_refused(cluster.deploy(), "application-folder-undeclared", "exports")
    cluster.must(f"rm -r {RELEASE}/exports", "node3")


def test_a_new_django_project_is_refused_its_sqlite_and_its_undeclared_media(cluster):
    sh(cluster.lab, "node1", PROJECT.format(name="blog"))
    media = """echo 'MEDIA_ROOT = BASE_DIR / "media"' >>site_/settings.py"""

    assert is_refused(cluster.deploy(media, "blog"), "application-folder-undeclared", "media", "uploads")
    assert is_refused(
        cluster.deploy("python3 manage.py migrate -v0", "blog"), "application-database-file", "db.sqlite3"
    )
    assert is_refused(cluster.deploy(MIGRATE, "blog"), "application-database-file", "postgresql")
    in_logs = f"""{MIGRATE}; sed -i "s|'db.sqlite3'|'logs/db.sqlite3'|" site_/settings.py"""
    assert is_refused(cluster.deploy(in_logs, "blog"), "application-database-file", "logs/db.sqlite3")
