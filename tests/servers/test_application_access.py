# SPDX-License-Identifier: Apache-2.0
"""Secrets and CI tokens on whole servers: what reaches the processes, and what an application's token cannot do."""

import json
import sys
import tarfile
import threading
from contextlib import contextmanager

import pytest

from farmd.config.env_file import render_for_systemd
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.terminal import type_in
from tests.support.apps.archives import tar_entry, write_archive
from tests.support.apps.secret_values import AWKWARD
from tests.support.servers.cluster import wipe

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

NODES = ("node1", "node2", "node3")
APP = """name = "{name}"
hosts = ["{name}.example.com"]
static = {{ "/static/" = "public" }}
[web]
command = "python3 web.py"
"""
WORKER = '[worker.mail]\ncommand = "python3 worker.py"\ninstances = "one"\n'
FILES = {
    "public/style.css": "body {}",
    "web.py": """import http.server, json, os, socket
assert os.environ.get("GREETING") != "breaks the web"
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.dumps({**os.environ, "node": socket.gethostname(), "release": "v1"}).encode()
        self.send_response(200); self.send_header("Content-Length", len(body)); self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Page).serve_forever()
""",
    "worker.py": """import os, signal, time
assert os.environ["GREETING"] != "breaks the worker"
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("job begins", flush=True)
signal.sigwait([signal.SIGTERM]); time.sleep(3)
print("job ends", flush=True)
""",
}


class Cluster:
    """Three servers. `shop` has a worker, and `chat` is its neighbour. The client is the CI's machine."""

    def __init__(self, lab, folder):
        self.lab, self.farm, self.folder = lab, Farm(lab), folder
        self.url = f"https://{lab.plan.host('node2').addresses[0].ip}:4807"

    def secret(self, words, text="", node="node1"):
        return self.lab.server(node).run(["farmctl", "module", "secret", *words.split()], text=text, timeout=600)

    def copy_authority(self):
        (self.folder / "ca.pem").write_text(sh(self.lab, "node1", "cat /etc/farmd/ca.pem"))

    def get(self, name="shop", path="/"):
        curl = ["curl", "-sf", "-m", "20", "--connect-to", f"::{VIP}:", f"http://{name}.example.com{path}"]
        done = self.lab.exec("client1", curl)
        return done.stdout if done.returncode == 0 else None

    def environments(self, process="web"):
        """Return the environment of shop's `process`, by the nodes on which it runs."""
        found = {}
        for node in NODES:
            pid = sh(self.lab, node, f"systemctl show -P MainPID farm-app-shop@{process}").strip()
            if pid != "0":
                data = bytes.fromhex(sh(self.lab, node, f"od -An -v -tx1 /proc/{pid}/environ || true")).decode()
                found[node] = dict(line.split("=", 1) for line in data.split("\0") if line)
        return found

    def greetings(self):
        """Return each process's greeting; None for one that is just starting or ending."""
        processes = [env for process in ("web", "worker-mail") for env in self.environments(process).values()]
        return [env.get("GREETING") for env in processes]

    def wait_healthy(self):
        for node in NODES:
            self.farm.wait(f"{node} is healthy", lambda node=node: self.farm.status(node)["healthy"], seconds=240)

    @contextmanager
    def visitors(self):
        """Yield the set of the greetings that visitors get. No request may fail."""
        greetings, is_over = set(), threading.Event()

        def visit():
            while not is_over.wait(0.05):
                greetings.add(json.loads(page)["GREETING"] if (page := self.get()) else None)

        thread = threading.Thread(target=visit)
        thread.start()
        try:
            yield greetings
            self.wait_healthy()
        finally:
            is_over.set()
            thread.join()
        assert greetings
        assert None not in greetings

    def upload(self, changed=None, entries=()):
        """Send shop's files with those `changed`, and with more tar `entries`, by curl. Return its code and output."""
        write_archive(self.folder / "release.tar.gz", release_of("shop") | (changed or {}), entries)
        curl = f"cd {self.folder}; curl -sS --fail-with-body --cacert ca.pem -H @token --data-binary @release.tar.gz"
        done = self.lab.exec("client1", ["sh", "-c", f"{curl} {self.url}/v1/applications/shop/deployments"])
        return done.returncode, done.stdout


def release_of(name):
    return FILES | {"farm-app.toml": APP.format(name=name) + (WORKER if name == "shop" else "")}


def write_release(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture(scope="module")
def cluster(module_servers, package, tmp_path_factory):
    lab = module_servers(len(NODES), clients=1, packages=("haproxy",))
    cluster = Cluster(lab, tmp_path_factory.mktemp("ci"))
    install_on_all(lab, package)
    for node in NODES:
        sh(lab, node, "systemctl disable --now nginx")
    type_in(lab, "node1", f"farmctl init --vip {VIP} --timing slow")
    for node in NODES[1:]:
        type_in(lab, node, f"farmctl join {lab.plan.host('node1').addresses[0].ip} TOKEN")
    env_file = render_for_systemd(AWKWARD).replace("\r", "\\r") + "export GREETING=hello\r\n"
    for done in (cluster.secret("shop --env-file -", env_file), cluster.secret("chat KEY", "chat's own\n", "node3")):
        assert done.returncode == 0, done.stderr
    for name in ("shop", "chat"):
        write_release(lab.server("node1").path(f"/opt/{name}"), release_of(name))
        type_in(lab, "node1", f"farmctl deploy /opt/{name}")
    (cluster.folder / "token").write_text(sh(lab, "node1", "farmctl user token ci --app shop"))
    cluster.copy_authority()
    cluster.wait_healthy()
    return cluster


def test_secrets_from_before_the_first_deployment_reach_each_process_byte_for_byte(cluster):
    environments = [*cluster.environments().values(), *cluster.environments("worker-mail").values()]

    assert [{name: env.get(name) for name in AWKWARD} for env in environments] == [AWKWARD] * 4
    assert (json.loads(cluster.get("chat"))["KEY"], "KEY" in environments[0]) == ("chat's own", False)


def test_a_changed_secret_fails_no_request_and_lets_the_worker_finish(cluster):
    [worker_node] = cluster.environments("worker-mail")
    with cluster.visitors():
        done = cluster.secret("shop GREETING", "welcome\n", "node2")

    assert (done.returncode, cluster.greetings()) == (0, ["welcome"] * 4), done.stderr
    log = sh(cluster.lab, worker_node, "journalctl -o cat -t farm-app-shop@worker-mail")
    assert log.splitlines()[-3:] == ["job begins", "job ends", "job begins"]
    assert "already" in cluster.secret("shop GREETING", "welcome").stdout


@pytest.mark.parametrize("value", ["breaks the web", "breaks the worker"])
def test_a_secret_that_breaks_a_process_is_taken_back(cluster, value):
    with cluster.visitors() as greetings:
        done = cluster.secret("shop GREETING", value)

    assert (done.returncode != 0, "old secrets are back" in " ".join(done.stderr.split())) == (True, True), done.stderr
    assert cluster.greetings() == ["welcome"] * 4
    assert "breaks the web" not in greetings


def test_a_change_whose_process_is_killed_is_taken_back(cluster):
    def is_tried():
        return "cut off" in cluster.greetings()

    with cluster.visitors():
        changing = threading.Thread(target=cluster.secret, args=("shop GREETING", "cut off"))
        changing.start()
        cluster.farm.wait("a node tries the value", is_tried, seconds=120)
        sh(cluster.lab, "node1", "systemctl kill -s KILL farm-operation")
        changing.join()
        cluster.farm.wait("all have the old one", lambda: cluster.greetings() == ["welcome"] * 4, seconds=180)


def test_a_node_that_was_off_serves_nobody_with_the_old_secret_and_new_keys_change_nothing(cluster):
    cluster.lab.power("node3", Power.OFF)
    done = cluster.secret("shop GREETING", "good day")
    assert done.returncode == 0, done.stderr
    with cluster.visitors() as greetings:
        cluster.lab.power("node3", Power.ON)
        cluster.farm.wait("node3 serves", lambda: json.loads(cluster.get())["node"] == "node3", seconds=240)
        cluster.wait_healthy()
        type_in(cluster.lab, "node2", "farmctl cluster rekey --yes")
        cluster.copy_authority()

    assert (greetings, cluster.greetings()) == ({"good day"}, ["good day"] * 4)
    texts = "journalctl; cat /var/lib/farmd/operations/* /var/lib/farmd/revisions/*; systemctl show 'farm-*'"
    for node in NODES:
        assert "good day" not in sh(cluster.lab, node, texts)


def test_farmctl_deploys_from_a_machine_that_is_no_node_and_exits_as_the_deployment_ends(cluster):
    def deploy(web):
        write_release(cluster.folder / "shop", release_of("shop") | {"web.py": web, ".env": "A=1"})
        variables = f'FARMCTL_URL={cluster.url} FARMCTL_CA_FILE=ca.pem FARMCTL_TOKEN="$(cat token)"'
        script = f"cd {cluster.folder}; {variables} {sys.executable} -m farmd.interfaces.cli deploy shop"
        return cluster.lab.exec("client1", ["sh", "-c", script], timeout=600)

    with cluster.visitors():
        good, broken = deploy(FILES["web.py"].replace("v1", "v2")), deploy("import forgotten_library")

    assert (good.returncode, json.loads(cluster.get())["release"]) == (0, "v2"), good.stderr
    assert (broken.returncode != 0, "forgotten_library" in broken.stderr) == (True, True), broken.stderr
    assert not cluster.lab.server("node1").path("/srv/farm/shop/release/.env").exists()


SHOP = release_of("shop")["farm-app.toml"]
REFUSED = {
    "names chat": {"farm-app.toml": APP.format(name="chat")},
    "bank.example.com": {"farm-app.toml": SHOP.replace("shop.example", "bank.example")},
    "outside of its folder": {"/opt/escaped": "x"},
}
"""By a part of the refusal. tests/unit/control/operations/deploying/test_uploaded_release.py has more."""


def test_a_release_that_reaches_beyond_its_application_is_refused_and_changes_nothing(cluster):
    before = sh(cluster.lab, "node2", "farmctl history")

    for cause, changed in REFUSED.items():
        code, output = cluster.upload(changed)
        assert (code, cause in " ".join(output.split())) == (18, True), output

    assert sh(cluster.lab, "node2", "farmctl history") == before
    assert sh(cluster.lab, "node2", "find /opt /var/tmp -name escaped -o -name 'farmd-release-*'") == ""
    cluster.farm.wait(
        "no archive is left", lambda: not sh(cluster.lab, "node2", "ls /var/lib/farmd/uploads"), seconds=90
    )


def test_a_releases_code_and_links_get_nothing_of_root_or_of_a_neighbour(cluster):
    forbidden = ["/srv/farm/chat/release/web.py", "/var/lib/farmd/secrets/chat.env", "/etc/farmd/farm.key"]
    script = f"""echo "user $(id -un), $(grep CapEff /proc/self/status)"
for file in {" ".join(forbidden)} /var/lib/farmd/secrets.json; do head -c1 $file >/dev/null && echo REACHED $file; done
cat /proc/[0-9]*/environ | grep -aq "chat's own" && echo REACHED the environment
test -n "$(journalctl -q -n1 -t farm-app-chat@web -t systemd)" && echo REACHED the journal
for folder in /srv/farm /srv/farm/shop /run/systemd/system /etc; do test -w $folder && echo REACHED $folder; done
for socket in /run/farmd/api.sock /run/farmd/sync.sock $(find /run/farm* -type s ! -name web.sock); do
    test -w $socket && echo REACHED $socket
done
echo looked"""
    links = [tar_entry(f"public/{n}", type=tarfile.SYMTYPE, linkname=path) for n, path in enumerate(forbidden)]
    changed = {"look.sh": script, "farm-app.toml": f'prepare = "sh look.sh 2>/dev/null"\n{SHOP}'}

    code, output = cluster.upload(changed, [*links, tar_entry("setuid", mode=0o6755, size=1)])

    assert (code, output.count("looked"), "REACHED" in output) == (0, 3, False), output
    assert "user app-shop, CapEff: 0000000000000000" in " ".join(output.split())
    assert cluster.get(path="/static/style.css") == "body {}"
    for number in range(len(forbidden)):
        page = cluster.get(path=f"/static/{number}")
        assert page is None or "release" in json.loads(page)
    for node in NODES:
        assert sh(cluster.lab, node, "stat -c '%U %a' /srv/farm/shop/release/setuid") == "app-shop 755\n"
        assert sh(cluster.lab, node, "stat -c %U /etc/farmd/farm.key /var/lib/farmd/secrets/chat.env") == "root\n" * 2


def test_a_removed_application_takes_its_secrets_and_tokens_along_and_a_backup_brings_the_others_back(cluster):
    lab = cluster.lab
    type_in(lab, "node1", "farmctl module remove shop")

    assert (cluster.upload()[0], "ci" in sh(lab, "node3", "farmctl user list").split()) == (22, False)
    for node in NODES:
        assert sh(lab, node, "grep -rls 'good day' /var/lib/farmd /run/farmd || true") == ""

    sh(lab, "node1", "farmctl cluster backup /opt/saved; sync")
    for node in NODES:
        lab.power(node, Power.CUT)
    lab.power("node1", Power.ON)
    wipe(lab, "node1")
    sh(lab, "node1", "farmctl cluster restore /opt/saved")

    chat_file = lab.server("node1").path("/var/lib/farmd/secrets/chat.env")
    cluster.farm.wait("chat has its secrets", chat_file.exists, seconds=120)
    assert chat_file.read_text() == 'KEY="chat\'s own"\n'
