# SPDX-License-Identifier: Apache-2.0
"""A project from `django-admin startproject` with a page that stores any file, and the servers that run it."""

import json

from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from tests.servers.applications import sh

PACKAGES = ("haproxy", "syncthing", "gunicorn", "python3-django")
_PROJECT = r"""
mkdir /opt/shop; cd /opt/shop; django-admin startproject site_ .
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
name = "shop"
hosts = ["shop.example.com"]
health = "/up"
prepare = "python3 manage.py collectstatic --noinput; mkdir -p made; date >made/at"
static = { "/static/" = "staticfiles", "/media/" = "media" }
web.command = "gunicorn --bind 0.0.0.0:$PORT site_.wsgi"
END
"""


class DjangoCluster:
    def __init__(self, lab):
        """Make node1 and node2 of `lab`, which have farmd, a cluster. The project is in /opt/shop of node1."""
        self.lab, self.farm = lab, Farm(lab)
        self.nodes = [host.name for host in lab.plan.members]
        for node in self.nodes:
            sh(lab, node, f"ip route replace default via {GATEWAY}; systemctl disable --now nginx")
            sh(
                lab, node, "find /usr/lib/python3/dist-packages/django -xtype l -delete"
            )  # Debian only recommends jQuery.
        sh(lab, "node1", _PROJECT)
        self.must(f"farmctl init --vip {VIP} --timing slow")
        self.join("node2")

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

    def deploy(self, change="true"):
        """Deploy a copy of the project with the script `change` applied, and return the process."""
        return self.run(f"rm -rf /opt/try; cp -a /opt/shop /opt/try; cd /opt/try; {change}\nfarmctl deploy .")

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
        for node in self.nodes:
            self.farm.wait(f"{node} is healthy", lambda node=node: self.farm.status(node)["healthy"], seconds=180)


def is_refused(process, code, *words):
    return bool(process.returncode) and all(word in process.stdout for word in (code, *words))
