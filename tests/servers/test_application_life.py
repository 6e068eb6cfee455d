# SPDX-License-Identifier: Apache-2.0
"""Two tiny applications on two servers: what farmd makes and removes for them, and how it keeps them apart."""

import json

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.support.proxied_site import PACKAGES

pytestmark = pytest.mark.lab

NODES = ("node1", "node2")
SERVER = """\
import http.server, os, sys
import helpers.words
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        is_known = self.path in ("/", sys.argv[2]) and self.headers["Host"].endswith(".example.com")
        self.send_response(200 if is_known else 404)
        self.end_headers()
        self.wfile.write(f"{sys.argv[1]} {open('built/note').read()}".encode())
http.server.ThreadingHTTPServer(("0.0.0.0", int(os.environ["PORT"])), Page).serve_forever()
"""
APP_FILE = """\
name = "{name}"
hosts = ["{host}.example.com"]
health = "/{release}"
prepare = "mkdir -p built; printf %s $USER >built/note"
migrate = "echo migrating {release}"
{more}
[web]
command = "python3 server.py {release} /{release}"
"""
JOBS = """\
static = { "/static/" = "built" }
worker.one = { command = "sleep 1001" }
worker.all = { command = "sleep 1002", instances = "all" }
timer.tick = { command = "true", schedule = "daily" }
"""


class Cluster:
    def __init__(self, lab):
        self.lab, self.farm = lab, Farm(lab)

    def run(self, script, node="node1"):
        process = self.lab.server(node).run(["sh", "-c", f"exec 2>&1; {script}"], timeout=600)
        print(f"{node}$ {script}\n{process.stdout}")
        return process

    def must(self, script, node="node1"):
        process = self.run(script, node)
        assert process.returncode == 0, process.stdout
        return process.stdout

    def write(self, name, release, host="", more="", server=SERVER):
        folder = self.lab.server("node1").path(f"/var/tmp/{name}")
        (folder / "helpers").mkdir(parents=True, exist_ok=True)
        (folder / "helpers/words.py").write_text("")
        (folder / "server.py").write_text(server)
        (folder / "farm-app.toml").write_text(APP_FILE.format(name=name, host=host or name, release=release, more=more))

    def get(self, host, path="/"):
        curl = ["curl", "-skL", "-m", "20", "-w", " %{http_code}", "--connect-to", f"::{VIP}:"]
        return self.lab.exec("client1", [*curl, f"http://{host}.example.com{path}"]).stdout.strip()

    def count(self, command):
        return [int(self.run(f"pgrep -cfx '{command}'", node).stdout) for node in NODES]

    def traces(self, name):
        places = f"/srv/farm/{name} /run/systemd/system/farm-app-{name}@.service /etc/farmd/modules/{name}*"
        script = f"getent passwd app-{name}; getent group app-{name}; ls -d {places} 2>/dev/null"
        return "".join(self.run(script, node).stdout for node in NODES)

    def problems(self):
        return {problem["code"] for node in NODES for problem in self.farm.status(node)["problems"]}

    def wait_healthy(self):
        for node in NODES:
            self.farm.wait(f"{node} is healthy", lambda node=node: self.farm.status(node)["healthy"], seconds=180)


@pytest.fixture(scope="module")
def cluster(module_servers, package):
    lab = module_servers(2, clients=1, packages=PACKAGES)
    install_on_all(lab, package)
    for node in NODES:
        sh(lab, node, f"ip route replace default via {GATEWAY}; systemctl disable --now nginx")
    cluster = Cluster(lab)
    cluster.must(f"farmctl init --vip {VIP} --timing slow")
    invitation = json.loads(sh(lab, "node1", "farmctl --json invite"))["data"]
    cluster.must(f"farmctl join {invitation['address']} {invitation['token']}", "node2")
    return cluster


def test_a_broken_first_deployment_shows_its_last_words_and_leaves_nothing(cluster):
    cluster.write("shop", "v0", more=JOBS, server="raise SystemExit('no settings')")
    plan = cluster.must("farmctl deploy /var/tmp/shop --dry-run")
    assert "app-shop" in plan
    assert cluster.traces("shop") == ""

    failure = cluster.run("farmctl deploy /var/tmp/shop")

    assert failure.returncode
    assert "no settings" in failure.stdout
    cluster.farm.wait("nothing is left", lambda: not cluster.traces("shop"), seconds=60)
    assert "proxy" not in cluster.must("ls /etc/farmd/modules; ls /var/tmp/farmd-release-* || true").split()


def test_a_folder_and_an_archive_become_two_applications(cluster):
    cluster.write("shop", "v1")
    cluster.write("blog", "b1", more=JOBS.replace("100", "200"))
    cluster.must("cd /var/tmp/shop; echo A=b >.env; farmctl deploy .")
    watch = "while kill -0 $! 2>/dev/null; do farmctl status; sleep 2; done; wait $!"
    statuses = cluster.must(f"tar c -C /var/tmp blog | farmctl deploy - & {watch}")

    assert "deployment of blog" in statuses
    assert "blog is down" not in statuses
    assert (cluster.get("shop"), cluster.get("blog")) == ("v1 app-shop 200", "b1 app-blog 200")
    assert (sum(cluster.count("sleep 2001")), cluster.count("sleep 2002")) == (1, [1, 1])
    assert cluster.must("ls -A /srv/farm/shop/release", "node2").split() == [
        *(".farm-build", ".farm-confined", "built", "farm-app.toml", "helpers", "server.py")
    ]
    cluster.wait_healthy()
    assert not {code for code in cluster.problems() if code.startswith("sync-")}


def test_an_application_has_neither_the_files_nor_the_port_of_another(cluster):
    bind = "python3 -c 'import socket; socket.create_server((\"\", {}))'"
    prepare = f"{bind.format(20998)} || echo no port; {bind.format(8765)}; ls /srv/farm/blog || echo no files; exit 3"
    cluster.write("shop", "v2")
    path = cluster.lab.server("node1").path("/var/tmp/shop/farm-app.toml")
    path.write_text(path.read_text().replace('"mkdir -p built; printf %s $USER >built/note"', json.dumps(prepare)))

    failure = cluster.run("farmctl deploy /var/tmp/shop").stdout

    assert all(words in failure for words in ("no port", "no files", "exit status 3"))
    assert cluster.get("shop") == "v1 app-shop 200"


def test_a_rollback_brings_back_the_commands_hosts_and_workers(cluster):
    cluster.write("shop", "v2", host="store", more=JOBS, server=SERVER.replace("import helpers.words", ""))
    output = cluster.must("cd /var/tmp/shop; rm -r helpers; farmctl deploy .")
    assert output.count("migrating v2") == 1
    assert "unpublished" not in output
    assert (cluster.get("store"), cluster.get("shop")[-3:]) == ("v2 app-shop 200", "404")
    assert cluster.get("store", "/static/note") == "app-shop 200"
    assert (sum(cluster.count("sleep 1001")), cluster.count("sleep 1002")) == (1, [1, 1])

    assert "migrating" not in cluster.must("farmctl rollback release shop --yes", "node2")

    assert (cluster.get("shop"), cluster.get("store")[-3:]) == ("v1 app-shop 200", "404")
    assert cluster.count("sleep (100.|infinity)") == [0, 0]
    assert "shop-jobs" not in cluster.must("ls /etc/farmd/modules")
    cluster.wait_healthy()


def test_a_release_with_a_broken_worker_is_undone(cluster):
    cluster.write("shop", "v3", more='worker.mail = { command = "echo no broker; exit 1" }')

    failure = cluster.run("farmctl deploy /var/tmp/shop")

    assert failure.returncode
    assert "no broker" in failure.stdout
    assert cluster.get("shop") == "v1 app-shop 200"
    assert "shop-jobs" not in cluster.must("ls /etc/farmd/modules")
    cluster.wait_healthy()


def test_a_node_that_returns_from_a_power_cut_prepares_the_new_release_and_keeps_its_data(cluster):
    cluster.must("echo data >/srv/farm/blog/release/built/data; sync", "node2")
    cluster.lab.power("node2", Power.CUT)
    cluster.farm.wait(
        "node1 has the single worker", lambda: not cluster.run("pgrep -fx 'sleep 2001'").returncode, seconds=90
    )
    cluster.write("blog", "b2", more='disposable = ["built"]\n' + JOBS.replace("100", "300"))
    cluster.must("farmctl deploy /var/tmp/blog --force")
    cluster.lab.power("node2", Power.ON)

    cluster.farm.wait("the new workers run", lambda: cluster.count("sleep 3002") == [1, 1], seconds=180)
    cluster.wait_healthy()
    assert cluster.must("cat /srv/farm/blog/release/built/data", "node2") == "data\n"


def test_a_removed_application_leaves_only_its_files_and_can_come_again(cluster):
    assert "application blog" in cluster.run("farmctl module remove blog-jobs").stdout
    cluster.must("farmctl module remove blog --yes")

    cluster.farm.wait("nothing is left", lambda: not cluster.traces("blog"), seconds=60)
    assert cluster.must("cat /srv/farm/.removed/blog-*/release/built/data", "node2") == "data\n"
    assert (cluster.get("shop"), cluster.count("sleep [23]00.")) == ("v1 app-shop 200", [0, 0])

    cluster.write("blog", "b3")
    cluster.must("farmctl deploy /var/tmp/blog")
    assert cluster.get("blog") == "b3 app-blog 200"
    assert "no release to go back to" in cluster.run("farmctl rollback release blog").stdout
    cluster.wait_healthy()


def test_the_proxy_outlives_the_last_application(cluster):
    cluster.must("farmctl module remove blog --yes; farmctl module remove shop --yes")

    cluster.wait_healthy()
    assert cluster.get("shop").endswith("404")
