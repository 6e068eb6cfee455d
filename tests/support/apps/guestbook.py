# SPDX-License-Identifier: Apache-2.0
"""A Django project whose releases change its schema, on PostgreSQL, MariaDB or SQLite."""

import json
import zlib

from tests.support.apps.ledger import DJANGO, Ledger

STORES = {
    "postgresql": ('databases = ["postgresql", "redis"]', "python3-psycopg2"),
    "mariadb": ('databases = ["mariadb"]', "python3-mysqldb"),
    "sqlite": ('data = "db.sqlite3"', "python3"),
}
_SETTINGS = """
import os, dj_database_url
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "guest", ["*"], "book.urls"
INSTALLED_APPS, DEFAULT_AUTO_FIELD = ["book"], "django.db.models.BigAutoField"
DATABASES = {"default": dj_database_url.config(default="sqlite:///db.sqlite3")}
if url := os.environ.get("REDIS_URL"):  # As NetBox, it cannot even migrate without its Redis.
    import redis
    redis.Redis.from_url(url).ping()
LOGGING = {"version": 1, "handlers": {"e": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["e"]}}
"""
_MODELS = """
from django.db import models
class Entry(models.Model):
    {column} = models.CharField(max_length=20)
"""
_URLS = """
from django.http import HttpResponse
from django.urls import path
from book.models import Entry

def write(request, number):
    Entry.objects.get_or_create(id=number, defaults={{"{column}": "hello"}})
    return HttpResponse()

urlpatterns = [
    path("", lambda request: HttpResponse("{column} {mark}" + "" * len(Entry.objects.all()[:1]))),
    path("write/<int:number>", write),
    path("rows", lambda request: HttpResponse(" ".join(str(entry.id) for entry in Entry.objects.all()))),
]
"""
_MIGRATION = """
from django.db import migrations, models
class Migration(migrations.Migration):
    dependencies, operations = {dependencies}, [migrations.{operation}]
"""
_FIRST = """CreateModel(
    "Entry", [("id", models.BigAutoField(primary_key=True)), ("c0", models.CharField(max_length=20))]
)"""
BROKEN = "import forgotten; "
"""Keeps the web process from starting, but not `migrate`."""


class Guestbook(Ledger):
    """The application `name` on one of `STORES`. Each release is the published one with some changes."""

    def __init__(self, lab, name, store):
        super().__init__(lab, name, timeout_s=45)
        self.store = store

    def write(self, *operations, renames=False, web="", keys="", mark=""):
        """Write a release. It has a migration for each of `operations`, and one more if it `renames` the column."""
        release = f"/srv/farm/{self.name}/release/operations.json"
        earlier = self.lab.server("node1").path(release)
        steps = [*(json.loads(earlier.read_text()) if earlier.exists() else [_FIRST]), *operations]
        number = sum(step.startswith("RenameField") for step in steps)
        if renames:
            steps.append(f'RenameField("entry", "c{number}", "c{(number := number + 1)}")')
        self.column = f"c{number}"
        databases, driver = STORES[self.store]
        files = {
            "operations.json": json.dumps(steps),
            "settings.py": _SETTINGS,
            "wsgi.py": f"{web}from django.core.wsgi import get_wsgi_application; application = get_wsgi_application()",
            "book/models.py": _MODELS.format(column=self.column),
            "book/urls.py": _URLS.format(column=self.column, mark=mark),
            "book/migrations/__init__.py": "",
            "farm-app.toml": f"""
name = "{self.name}"
hosts = ["{self.host}"]
https = false
packages = {[*DJANGO, driver]}
migrate = "python3 -m django migrate"
environment = {{ DJANGO_SETTINGS_MODULE = "settings" }}
web.command = "gunicorn --threads 4 --bind 0.0.0.0:$PORT wsgi"
{databases}
{keys}
""",
        }
        names = [f"m{i}_{zlib.crc32(operation.encode())}" for i, operation in enumerate(steps)]
        for i, operation in enumerate(steps):
            dependencies = [("book", names[i - 1])] if i else []
            files[f"book/migrations/{names[i]}.py"] = _MIGRATION.format(dependencies=dependencies, operation=operation)
        self.must("rm -rf ./*")
        for name, text in files.items():
            path = self.lab.server("node1").path(f"{self.folder}/{name}")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def deploy(self, *operations, **changes):
        """Write a release and deploy it. Return as `steps_of` does."""
        self.write(*operations, **changes)
        return self.steps_of("deploy . --yes")

    def steps_of(self, command):
        """Run a command of farmctl. Return the code of its error or None, and the last deployment's steps."""
        done = self.run(f"farmctl --json {command}")
        print(done.stderr, flush=True)
        steps = {step["step"]: step for step in self.lab.api("node1").operation("application").data["steps"]}
        return json.loads(done.stderr.splitlines()[-1])["data"]["finding"] if done.returncode else None, steps

    def served(self):
        """Return the column and the mark of the release that answers."""
        return (self.get("/") or "").split()

    def last_change(self):
        changes = json.loads(self.must("farmctl --json history"))["data"]["changes"]
        return [change for change in changes if change["kind"] == "release"][-1]
