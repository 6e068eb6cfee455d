# SPDX-License-Identifier: Apache-2.0
"""Settings and commands' output hold markers. Nobody but an administrator gets one, and no text commands a terminal."""

from __future__ import annotations

import http.client
import io
import itertools
import json
import re
import socketserver
import ssl
import tarfile
import threading
import time
from base64 import b64decode
from contextlib import suppress
from urllib.parse import quote

import pytest

from farmd.base.errors import FarmError, TimedOut
from farmd.base.findings.catalogue.accounts import TOKEN_ONLY_DEPLOYS
from farmd.base.privacy import HIDDEN
from farmd.client import Client
from farmd.interfaces.console.pages import PAGES
from farmd.interfaces.console.visit import COOKIE
from farmd.lab import netns
from farmd.lab.plan import VIP
from tests.lab.reloads import file_of, rewrite
from tests.support.lab.inbox import Inbox
from tests.support.lab.sync import farmctl, home, must

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(900)]

NODES = ("node1", "node2")
PASSWORD = "a long enough password"
MARKER = re.compile(r"secret[_-]of[_-]\w+", re.IGNORECASE)
QUOTED = {"query", "check", "script", "start", "hook", "agent", "validate", "rejected", "printi", "printe"}
"""The markers that administrators get. They show that each command has run, and that its cause is not lost."""

FARM = """
[metrics]
listen = "0.0.0.0:4805"
[health]
[notify]
mail = ["ops@example.com"]
sender = "farm@example.com"
smtp = "{client}:2525"
webhooks = ["http://ops:SECRET_of_webhook_login@{client}:9/SECRET_of_webhook_path"]
[[shared]]
path = "site"
validate_command = 'A=SECRET_of_validate_line; echo SECRET_of_validate; test ! -e "$FARMD_PATH/bad"'
reload_command = "A=SECRET_of_reload_line; echo SECRET_of_reload; test ! -e $FARMD_PATH/unloadable"
"""
MODULES = {
    "shop": f"""
environment = {{ PASSWORD = "SECRET_of_environment" }}
[[vip]]
address = "{VIP}"
[[rule]]
port = 81
[[check]]
http = "http://probe:SECRET_of_login@{VIP}/?token=SECRET_of_query"
status = 418
action = "none"
[[check]]
command = "A=SECRET_of_check_line echo SECRET_of_check"
action = "none"
[[check]]
script = "look"
arguments = "SECRET_of_argument"
action = "none"
[[check]]
process = "absent"
arguments = "SECRET_of_pattern"
action = "none"
""",
    "broken": 'environment = { PASSWORD = "SECRET_of_start" }\n',
    "teller": "",
    "job": """
mode = "light"
[[hook]]
command = "A=SECRET_of_hook_line; echo SECRET_of_hook; false"
""",
    "agent": '[[ocf]]\nagent = "bin/own"\nparameters = { url = "SECRET_of_agent" }\n',
}
SCRIPTS = {
    "shop/bin/look": "echo SECRET_of_script; exit 1",
    "broken/bin/start_both": 'echo "$PASSWORD"; exit 1',
    "broken/bin/stop_both": "true",
    "teller/bin/start_both": '"$SAFE/safekit" printi SECRET_of_printi; "$SAFE/safekit" printe SECRET_of_printe; exit 1',
    "teller/bin/stop_both": "true",
    "agent/bin/own": """case $1 in
meta-data) echo '<resource-agent><parameters><parameter name="url"/></parameters></resource-agent>' ;;
start) echo "$OCF_RESKEY_url"; exit 1 ;;
monitor) exit 7 ;;
esac""",
}


class Cluster:
    """Two nodes whose commands print markers, and a client that asks the first node."""

    def __init__(self, farm, mails):
        self.farm, self.mails = farm, mails
        self.sessions, self.outputs = {}, []

    def ask(self, role, path, method="GET", body=None, port=4807):
        """Return the text of the answer to a person with this role; None is a stranger."""
        plan = self.farm.lab.plan
        address = str(plan.host("node1").addresses[0].ip)
        headers = {"Content-Type": "application/json"}
        if path.endswith("/deployments"):  # Else the answer follows the deployment, and breaks off if that fails.
            headers["Accept"] = "application/json"
        if role:
            headers |= {"Authorization": f"Bearer {self.sessions[role]}", "Cookie": f"{COOKIE}={self.sessions[role]}"}
        line = http.client.HTTPConnection(address, port, timeout=120)
        if port == 4807:
            trust = ssl.create_default_context(cafile=file_of(self.farm, "node1", "ca.pem"))
            line = http.client.HTTPSConnection(address, port, timeout=120, context=trust)
        netns.in_namespace(plan.client_hosts[0].namespace, line.connect)
        try:
            line.request(method, path, None if method == "GET" else json.dumps(body or {}), headers)
            return line.getresponse().read().decode()
        finally:
            line.close()

    def data(self, role, path, method="GET", body=None):
        return json.loads(self.ask(role, path, method, body))["data"]

    def quoted_to_admin(self):
        paths = ("status", "events?limit=1000", "nodes/node2/events?limit=1000", f"sync/jobs/{self.sync_job}")
        texts = [self.ask("admin", f"/v1/{path}") for path in paths]
        return {marker.removeprefix("SECRET_of_") for marker in MARKER.findall("".join(texts))}

    def paths_for(self, pattern):
        """Return a route's or a page's path with each value of its parameters. One that is not listed gets `1`."""
        stories = [story["id"] for story in self.data("admin", "/v1/stories")["stories"]][:3]
        values = {
            "module": MODULES,
            "application": ["wiki"],
            "operation": ["secret", "patch", "restart", "deploy"],
            "deployment": ["latest"],
            "name": [*MODULES, "node1", *stories],
            "story": stories,
            "member": ["node2"],
            "node": ["node2"],
            "errand": ["checkup", "restart", "removal"],
            "path": ["status", "events?limit=1000", "modules/broken/output"],
            "verb": ["start"],
            "what": ["drain?nodes=node2", "restart?modules=broken"],
            "job": [self.sync_job],
        }
        choices = [values.get(name, ["1"]) for name in re.findall(r"{(\w+)}", pattern)]
        return [re.sub(r"{\w+}", "{}", pattern).format(*chosen) for chosen in itertools.product(*choices)]


@pytest.fixture(scope="module")
def cluster(module_farm):
    farm = module_farm(nodes=2, clients=1, console=True, timing="slow")
    client = farm.lab.plan.client_hosts[0]
    address = (str(client.addresses[0].ip), 2525)
    with netns.in_namespace(client.namespace, lambda: socketserver.ThreadingTCPServer(address, Inbox)) as server:
        server.mails = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cluster = Cluster(farm, server.mails)
        add_markers(cluster, FARM.format(client=address[0]))
        yield cluster
        server.shutdown()


def add_markers(cluster, tables):
    farm, folder = cluster.farm, home(cluster.farm, "node1")
    api = Client(farm.lab.api("node1").path, 120)
    for role in ("monitor", "control", "admin"):
        api._call("PUT", f"/v1/users/{role}", "User", {"role": role, "password": PASSWORD})
        cluster.sessions[role] = cluster.data(None, "/v1/sessions", "POST", {"name": role, "password": PASSWORD})[
            "session"
        ]
    files = {f"{name}/module.toml": text for name, text in MODULES.items()}
    files |= {name: f"#!/bin/sh\n{text}\n" for name, text in SCRIPTS.items()}
    for name, text in files.items():
        (folder / "modules" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "modules" / name).write_text(text)
        (folder / "modules" / name).chmod(0o700)
    (folder / "modules/job/module.toml").write_text('[[check]]\nhttp = "htp://ops:SECRET_of_rejected@shop"\n')
    with pytest.raises(FarmError, match="not a URL"):
        api.reload()
    (folder / "modules/job/module.toml").write_text(MODULES["job"])
    rewrite(farm, ["node1"], lambda text: text + tables)
    (folder / "site").mkdir()
    (folder / "site/page").touch()
    must(farm, "node1", "apply", "--yes")
    farm.wait("the path is published", lambda: not farmctl(farm, "node1", "sync").returncode, seconds=120)
    set_secrets(cluster)
    for name in ("unloadable", "bad"):
        (release := folder / f"release-{name}").mkdir()
        (release / name).touch()
        deployment = farmctl(farm, "node1", "deploy", str(release), "--to", str(folder / "site"), "--force")
        assert "SECRET_of_reload_line" in deployment.stderr or "SECRET_of_validate_line" in deployment.stderr
    (folder / "site/bad").touch()
    cluster.sync_job = api.begin_sync().data["job"]
    cluster.ask(None, "/v1/sessions", "POST", {"name": "SECRET_of_name", "password": "SECRET_of_password"})
    tonight = {"at": time.strftime("%H:%M", time.localtime(time.time() + 7200)), "change": "patch", "yes": True}
    planned = cluster.data("admin", "/v1/planned", "POST", tonight | {"order": {"command": "echo SECRET_of_planned"}})
    assert planned.get("accepted"), planned
    line = "A=SECRET_of_patch_line; echo SECRET_of_patch_output; test -e " + str(folder / "patched")
    patch = farmctl(farm, "node1", "patch", "--yes", "--within", "1s", "--", line)
    assert "SECRET_of_patch_output" in patch.stdout + patch.stderr, patch.stderr
    cluster.stopped_patch = cluster.ask("monitor", "/v1/status") + cluster.ask("monitor", "/")
    must(farm, "node1", "patch", "--abort", "--yes")
    cluster.ask("control", "/v1/checkup", "POST")
    cluster.ask("control", "/v1/restarts/broken", "POST", {"force": True})
    farm.wait("a mail has a hidden cause", lambda: any(HIDDEN in mail for mail in cluster.mails), seconds=180)
    with suppress(TimedOut):  # The first test names what is missing.
        farm.wait("all commands have run", lambda: cluster.quoted_to_admin() >= QUOTED, seconds=60)


def set_secrets(cluster):
    """Give an application that is not deployed two secrets, of which one had another value before."""
    env_file = home(cluster.farm, "node1") / "wiki.env"
    for text in ("KEY=SECRET_of_app_before", "KEY=SECRET_of_app_now\nOTHER=SECRET_of_app_other"):
        env_file.write_text(text)
        cluster.outputs.append(farmctl(cluster.farm, "node1", "module", "secret", "wiki", "--env-file", str(env_file)))
        assert cluster.outputs[-1].returncode == 0, cluster.outputs[-1].stderr
    env_file.write_text("KEY='SECRET_of_app_unclosed")
    cluster.outputs.append(farmctl(cluster.farm, "node1", "module", "secret", "wiki", "--env-file", str(env_file)))
    cluster.outputs.append(farmctl(cluster.farm, "node1", "module", "secret", "wiki", "KEY=SECRET_of_app_argument"))
    env_file.unlink()


def test_an_applications_secrets_are_in_two_private_files_and_in_nothing_that_an_administrator_is_shown(cluster):
    farm = cluster.farm
    assert must(farm, "node2", "module", "secret", "wiki").split() == ["KEY", "OTHER"]
    assert [done.returncode != 0 for done in cluster.outputs] == [False, False, True, True]
    texts = [done.stdout + done.stderr for done in cluster.outputs]
    texts += [must(farm, "node1", *words.split()) for words in ("history", "events", "--json events")]
    texts += [cluster.ask("admin", f"/v1/{path}") for path in ("status", "operations/secret", "configuration")]
    must(
        farm,
        "node1",
        "cluster",
        "export",
        f"{home(farm, 'node1')}/exported",
        f"--config={file_of(farm, 'node1', 'farm.toml')}",
    )

    assert "SECRET_of_app" not in "".join(texts)
    for node in NODES:
        files = [file for file in home(farm, node).rglob("*") if file.is_file()]
        holders = {file: file.stat().st_mode & 0o777 for file in files if b"SECRET_of_app" in file.read_bytes()}
        assert {file.name: mode for file, mode in holders.items()} == {"secrets.json": 0o600, "wiki.env": 0o600}
        assert not any("SECRET_of_app_before" in file.read_text() for file in holders)


def test_an_applications_token_is_refused_on_every_route_but_its_own_uploads(cluster):
    printed = must(cluster.farm, "node2", "user", "token", "ci", "--app", "wiki", "--expires", "1h")
    cluster.sessions["ci"] = printed.split()[-1]
    routes = json.loads(cluster.ask(None, "/v1/openapi"))["paths"]
    admitted = set()
    for pattern, methods in routes.items():
        for method, application in itertools.product(methods, ("wiki", "shop")):
            path = cluster.paths_for(pattern.replace("{application}", application))[0]
            if cluster.data("ci", quote(path, safe="/?="), method.upper()).get("finding") != TOKEN_ONLY_DEPLOYS.code:
                admitted.add(f"{method} {path}")

    assert len(routes) > 100
    wiki = "/v1/applications/wiki"
    assert admitted == {f"get {wiki}/upload", f"post {wiki}/deployments", f"get {wiki}/deployments/latest"}
    assert TOKEN_ONLY_DEPLOYS.code in cluster.ask("ci", f"/v1/nodes/node2{wiki.removeprefix('/v1')}/upload?bytes=1")
    for pattern, _, _ in PAGES:
        path = cluster.paths_for(pattern)[0]
        assert "node2" not in cluster.ask("ci", path).replace(path, "") or "node2" in cluster.ask(None, path), path


def test_an_administrator_gets_each_cause(cluster):
    assert QUOTED - cluster.quoted_to_admin() == set()


def test_the_role_monitor_reads_no_command_and_no_output_on_any_route_or_page(cluster):
    routes = json.loads(cluster.ask(None, "/v1/openapi"))["paths"]
    paths = [path for pattern, methods in routes.items() if "get" in methods for path in cluster.paths_for(pattern)]
    paths += ["/v1/events?limit=1000", "/v1/testimony?since=0", "/v1/stories?here=1"]
    paths += [f"/v1/nodes/node2{path.removeprefix('/v1')}" for path in paths]
    paths += [path for pattern, _, _ in PAGES for path in cluster.paths_for(pattern)]
    paths += ["/events?find=SECRET_of", "/events?only=failures"]
    texts = {"while a patch had stopped": cluster.stopped_patch}
    for path in paths:
        if not path.startswith("/v1/"):
            cluster.ask("admin", path)  # The console keeps what it has polled for one visitor.
        texts[path] = cluster.ask("monitor", quote(path, safe="/?="))

    assert {place: set(MARKER.findall(text)) for place, text in texts.items() if MARKER.search(text)} == {}
    quoting = ("/v1/status", "/v1/sync/history", "/v1/testimony?since=0", "/v1/nodes/node2/modules/teller")
    quoting += ("/modules/broken", "/events?only=failures")
    assert [place for place in quoting if HIDDEN not in texts[place]] == []
    assert "No events match" in texts["/events?find=SECRET_of"]
    assert json.loads(texts["/v1/status"])["data"]["planned"]
    assert json.loads(texts["/v1/errands/checkup"])["data"]["text"]


def test_text_from_the_role_control_stays_one_line_of_text(cluster):
    text = "x\x1b]0;TITLE\x07\x1b[2Jy\nFORGED line"
    farm = cluster.farm
    assert cluster.data("control", "/v1/modules/shop/restart", "POST", {"cause": text})["accepted"]
    assert cluster.data("control", "/v1/members/node1/drain", "POST", {"force": True, "reason": text + "\ud800"})
    farm.wait("both are logged", lambda: must(farm, "node1", "events").count("xy FORGED") >= 2, seconds=60)

    for words in ("status", "status --verbose", "status shop", "events", "why", "why last", "why shop"):
        done = farmctl(farm, "node1", *words.split())
        assert not re.search(r"(?m)\x1b|^FORGED", done.stdout + done.stderr), words
    cluster.ask("control", "/v1/members/node1/undrain", "POST")


def test_nobody_but_an_administrator_gets_a_marker(cluster):
    cluster.farm.wait("the metrics name a check", lambda: '"command.echo"' in cluster.ask(None, "/metrics", port=4805))
    texts = {"mails": "\n".join(cluster.mails), "metrics": cluster.ask(None, "/metrics", port=4805)}
    for node in NODES:
        texts[f"log of {node}"] = file_of(cluster.farm, node, "farmd.log").read_text()
    for module in MODULES:
        texts[f"health of {module}"] = cluster.ask(None, f"/health/module/{module}", port=4806)
    with tarfile.open(fileobj=io.BytesIO(b64decode(cluster.data("admin", "/v1/support")["file"]))) as support:
        for member in filter(tarfile.TarInfo.isfile, support):
            texts[member.name.partition("/")[2]] = support.extractfile(member).read().decode()
    for pattern, _, _ in PAGES:
        for path in cluster.paths_for(pattern):
            cluster.ask("admin", path)  # The console keeps what it has polled for one visitor.
            texts[f"page {path}"] = cluster.ask("monitor", path) + cluster.ask("control", path)
    routes = json.loads(cluster.ask(None, "/v1/openapi"))["paths"]
    calls = [(method.upper(), pattern) for pattern, methods in routes.items() for method in methods]
    for method, pattern in sorted(calls, key=lambda call: call[0] != "GET"):  # Commands change what there is to see.
        for path in cluster.paths_for(pattern) if "{" in pattern else [pattern]:
            # The role control gets all that monitor gets.
            texts[f"{method} {path}"] = cluster.ask("control", quote(path, safe="/?="), method)

    assert {place: set(MARKER.findall(text)) for place, text in texts.items() if MARKER.search(text)} == {}
    searched = ("mails", "log of node1", "node2/status.json", "page /modules/shop", "GET /v1/nodes/node2/status")
    assert [place for place in searched if HIDDEN not in texts[place]] == []
    assert json.loads(texts["node1/status.json"])
    assert "a wrong password for an unknown name" in texts["GET /v1/events"] + texts["node1/events.txt"]
