# SPDX-License-Identifier: Apache-2.0
"""A Django project that takes its databases from the usual variables, and visitors who write to it."""

import contextlib
import http.client
import itertools
import re
import threading
import time
from functools import partial

from farmd.base.net import tls
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.maintenance import HOLD_S
from tests.servers.applications import sh
from tests.servers.terminal import type_in

AFTER_HOLD = "the maintenance page, after a whole hold"
"""A busy machine may need that long for a maintenance."""
DJANGO = ("gunicorn", "python3-django", "python3-dj-database-url", "python3-redis")
_FILES = {
    "settings.py": """
import os, dj_database_url
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = os.environ["SECRET_KEY"], ["*"], "book.urls"
INSTALLED_APPS, DEFAULT_AUTO_FIELD = ["book"], "django.db.models.BigAutoField"
DATABASES = {"default": dj_database_url.config()}
LOGGING = {"version": 1, "handlers": {"e": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["e"]}}
""",
    "book/models.py": """
from django.db import models
class Entry(models.Model):
    pass
""",
    "book/migrations/__init__.py": "",
    "book/migrations/0001_initial.py": """
from django.db import migrations, models
class Migration(migrations.Migration):
    operations = [migrations.CreateModel("Entry", [("id", models.BigAutoField(primary_key=True))])]
""",
    "book/urls.py": """
import os, redis
from django.http import HttpResponse
from django.urls import path
from book.models import Entry

def keys():
    return redis.Redis.from_url(os.environ["REDIS_URL"], socket_timeout=5)

def write(request, number):
    Entry.objects.get_or_create(id=number)
    if "REDIS_URL" in os.environ:
        keys().sadd("entries", number)
    return HttpResponse()

urlpatterns = [
    path("", lambda request: HttpResponse("ok")),
    path("write/<int:number>", write),
    path("rows", lambda request: HttpResponse(" ".join(str(entry.id) for entry in Entry.objects.order_by("id")))),
    path("keys", lambda request: HttpResponse(b" ".join(keys().smembers("entries")))),
]
""",
}


class Ledger:
    """The project as the application `name`, in a folder of node1."""

    def __init__(self, lab, name, host="", timeout_s=10):
        """With a `host`, it is another project with the same pages, in HTTPS."""
        self.lab, self.name, self.folder, self.host = lab, name, f"/opt/{name}", host or f"{name}.example"
        self._timeout_s = timeout_s
        self.statuses = set()
        """Those of its answers. 0 stands for none."""
        self._connect = (
            partial(http.client.HTTPSConnection, context=tls.unchecked()) if host else http.client.HTTPConnection
        )

    def write_file(self, databases, packages=("python3-psycopg2",)):
        """Write the project. `databases` is the TOML for them."""
        app_file = f"""
name = "{self.name}"
hosts = ["{self.host}"]
https = false
packages = {[*DJANGO, *packages]}
random_secrets = ["SECRET_KEY"]
migrate = "python3 -m django migrate"
environment = {{ DJANGO_SETTINGS_MODULE = "settings" }}
{databases}
[web]
command = "gunicorn --threads 4 --bind 0.0.0.0:$PORT 'django.core.wsgi:get_wsgi_application()'"
"""
        for name, text in {**_FILES, "farm-app.toml": app_file}.items():
            path = self.lab.server("node1").path(f"{self.folder}/{name}")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def run(self, command, node="node1"):
        """Run a shell command without a terminal, and return its process."""
        return self.lab.server(node).run(
            ["bash", "-ec", f"mkdir -p {self.folder}; cd {self.folder}; {command}"], timeout=600
        )

    def must(self, command, node="node1"):
        done = self.run(command, node)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def get(self, path):
        """Return the text of a page, or None unless it comes with status 200."""
        return netns.in_namespace(self.lab.plan.host("client1").namespace, lambda: self._get(path))

    def _get(self, path):
        with contextlib.closing(self._connect(str(VIP), timeout=self._timeout_s)) as connection:
            try:
                began_s = time.monotonic()
                connection.request("GET", path, headers={"Host": self.host})
                answer = connection.getresponse()
                was_held = answer.getheader("Retry-After") and time.monotonic() - began_s > HOLD_S - 1
                self.statuses.add(AFTER_HOLD if was_held else answer.status)
                return answer.read().decode() if answer.status == 200 else None
            except (OSError, http.client.HTTPException):
                self.statuses.add(0)
                return None

    def numbers(self, page="/rows"):
        Farm(self.lab).wait(f"{self.name} serves {page}", lambda: self.get(page) is not None, seconds=120)
        return set(map(int, self.get(page).split()))

    @contextlib.contextmanager
    def visitors(self):
        """Yield `Writes` that go on during the block."""
        writes = Writes(self)
        threads = [threading.Thread(target=writes.repeat, daemon=True) for _ in range(2)]
        for thread in threads:
            thread.start()
        try:
            writes.wait_for_more()
            yield writes
        finally:
            writes.is_over.set()
            for thread in threads:
                thread.join()


class Writes:
    def __init__(self, ledger):
        self._ledger, self._numbers = ledger, itertools.count(time.time_ns() // 1000)
        self.acknowledged, self.failed, self.is_over = [], [], threading.Event()

    def repeat(self):
        while not self.is_over.wait(0.1):
            number = next(self._numbers)
            (self.failed if self._ledger.get(f"/write/{number}") is None else self.acknowledged).append(number)

    def wait_for_more(self):
        enough = len(self.acknowledged) + 20
        Farm(self._ledger.lab).wait("writes are acknowledged", lambda: len(self.acknowledged) > enough, seconds=180)


def join(lab, node):
    invitation = sh(lab, "node1", "farmctl invite")
    type_in(lab, node, re.findall(r"farmctl join [\w.:-]+ [\w.:=+/-]+", invitation)[-1])


def wait_healthy(lab, nodes):
    farm = Farm(lab)
    for node in nodes:
        farm.wait(f"{node} is healthy", lambda node=node: farm.status(node)["healthy"], seconds=300)
