# SPDX-License-Identifier: Apache-2.0
"""The repositories of the guide's two applications, as scripts that make them on a server."""

import json
import re

from farmd.lab.plan import SITE_NAME
from tests.servers.documents import recipe
from tests.servers.terminal import in_lab

GUIDE, APPLICATIONS = "start/django.md", "how-to/application.md"
WITH_UPLOADS = ', "/media/" = "media" }\nuploads = ["media"]'
SHOP, CHAT = "/opt/shop", "/opt/chat"
DOMAIN = SITE_NAME.removeprefix("www.")
IN_WHEEL = ("gunicorn", "python3-django", "python3-psycopg2", "python3-redis")
TIMER_S = 30
JOB_S = 4

_COMMIT = """
git init -q -b main; git config user.name Dev; git config user.email dev@example.com; git add .; git commit -qm first
"""
# The lab has no index of packages. So each new venv gets Debian's Django and gunicorn from a wheel that names them.
_WHEEL = rf"""
mkdir -p {SHOP} /tmp/wheel/debian-1.dist-info; cd /tmp/wheel
echo /usr/lib/python3/dist-packages >debian.pth
printf 'Metadata-Version: 2.1\nName: debian\nVersion: 1\n' >debian-1.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >debian-1.dist-info/WHEEL
printf '[console_scripts]\ngunicorn = gunicorn.app.wsgiapp:run\n' >debian-1.dist-info/entry_points.txt
touch debian-1.dist-info/RECORD; python3 -m zipfile -c {SHOP}/debian-1-py3-none-any.whl *
cd {SHOP}; printf -- '--no-index\n./debian-1-py3-none-any.whl\n' >requirements.txt
"""
# Debian 12's Django has no backend for Redis yet, and links to a jQuery that it only recommends.
_FOR_DEBIAN = """
CACHES["default"]["BACKEND"] = "django.core.cache.backends.dummy.DummyCache"
STATICFILES_FINDERS = ["django.contrib.staticfiles.finders.FileSystemFinder"]
STATICFILES_DIRS = [BASE_DIR / "orders/static"]
"""
_OWN_APP = 'INSTALLED_APPS.insert(0, "orders")\n'
_SETTINGS = f"""
import os
DEBUG = False
ALLOWED_HOSTS = ["{SITE_NAME}", "{DOMAIN}"]
STATIC_ROOT = BASE_DIR / "staticfiles"
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql", NAME="shop", USER="shop", CONN_MAX_AGE=60,
    HOST=os.environ["DATABASE_HOST"], PASSWORD=os.environ["DATABASE_PASSWORD"],
)
"""
_URLS = """
import os, socket
from django.http import HttpResponse
from django.views.decorators.csrf import csrf_exempt
from orders.models import Order

RELEASE = "v1"

@csrf_exempt
def page(request):
    if request.method == "POST":
        Order.objects.create()
    text = f"{os.environ.get('GREETING', 'hello')} {Order.objects.exists()}"
    return HttpResponse(text, headers={"Farm-Node": socket.gethostname(), "Farm-Release": RELEASE})

urlpatterns += [path(name, page) for name in ("up", "article", "order", "favicon.ico")]
"""
_WRITES = """
import redis
from django.conf import settings

keys = redis.Redis.from_url(settings.CACHES["default"]["LOCATION"], socket_timeout=5, health_check_interval=1)

def write(request, number):
    Order.objects.get_or_create(id=number)
    keys.sadd("orders", number)
    return HttpResponse()

def rows(request):
    numbers = keys.smembers("orders") if request.path == "/keys" else Order.objects.values_list("id", flat=True)
    return HttpResponse(" ".join(str(int(number)) for number in numbers))

urlpatterns += [path("write/<int:number>", write), path("rows", rows), path("keys", rows)]
"""
_MODELS = """
from django.db import models

class Order(models.Model):
    pass

class Job(models.Model):
    number = models.IntegerField()
    node = models.TextField()
    release = models.TextField()
    is_done = models.BooleanField(default=False)

class Cleanup(models.Model):
    at = models.DateTimeField(auto_now_add=True)
"""
# It takes no lock, so a second instance, or one that is killed in a job, leaves two rows with one number.
_WORKER = f"""
import signal, socket, time
from django.core.management.base import BaseCommand
from orders.models import Job
from shop.urls import RELEASE

class Command(BaseCommand):
    def handle(self, *args, **options):
        stops = []
        signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
        while not stops:
            number = Job.objects.filter(is_done=True).count()
            job = Job.objects.create(number=number, node=socket.gethostname(), release=RELEASE)
            time.sleep({JOB_S})
            job.is_done = True
            job.save()
            print("sent mail", number, flush=True)
"""
_TIMER = """
from django.contrib.sessions.management.commands import clearsessions
from orders.models import Cleanup

class Command(clearsessions.Command):
    def handle(self, **options):
        Cleanup.objects.create()
        super().handle(**options)
"""
_SERVER = """
const os = require("os");
require("http").createServer((request, response) => {
  response.setHeader("Farm-Node", os.hostname());
  response.end("chat " + Object.keys(process.env).filter((name) => name.startsWith("DATABASE")));
}).listen(process.env.PORT);
"""


def _append(path, text):
    return f"mkdir -p $(dirname {path}); cat >>{path} <<'END'\n{text}\nEND\n"


def _guides_file(words, guide=GUIDE):
    return in_lab(recipe(guide, words).replace("example.com", DOMAIN))


def make_shop(*, is_as_on_page=False):
    """Return the script that makes the Django project. Its timer runs every `TIMER_S`.

    Unless it `is_as_on_page`, it has no uploads, and gets nothing provided: its secrets name a database of the test's.
    """
    app_file = _guides_file("[timer.cleanup]").replace('"daily"', f'"*:*:0/{TIMER_S}"')
    if is_as_on_page:
        app_file = app_file.replace('["python3-venv"]', json.dumps(["python3-venv", *IN_WHEEL]))
    else:
        app_file = re.sub(r"(?m)^(packages|databases|random_secrets) = .*\n", "", app_file).replace(WITH_UPLOADS, " }")
    files = {
        "shop/settings.py": (_guides_file("DATABASES") + _FOR_DEBIAN if is_as_on_page else _SETTINGS) + _OWN_APP,
        "shop/urls.py": _guides_file("urlpatterns") + _URLS + _WRITES if is_as_on_page else _URLS,
        "orders/models.py": _MODELS,
        "orders/management/commands/send_mail.py": _WORKER,
        "orders/management/commands/clearsessions.py": _TIMER,
        "orders/static/style.css": "body {}",
        "orders/static/tab.js": "// tab",
        "orders/static/logo.svg": "<svg/>",
        ".gitignore": "__pycache__",
        "farm-app.toml": app_file,
    }
    script = f"{_WHEEL}\ndjango-admin startproject shop .; python3 manage.py startapp orders\n"
    script += "".join(_append(path, text) for path, text in files.items())
    no_database = "SECRET_KEY=x DATABASE_HOST=/none DATABASE_PASSWORD= PGHOST=/none PGDATABASE=x REDIS_URL=redis://x"
    return f"{script}\n{no_database} python3 manage.py makemigrations orders{_COMMIT}"


def make_chat():
    """Return the script that makes the Node.js project."""
    files = {
        "server.js": _SERVER,
        "package.json": '{"name": "chat", "version": "1.0.0"}',
        "farm-app.toml": _guides_file("node server.js", APPLICATIONS),
    }
    script = f"mkdir -p {CHAT}; cd {CHAT}\n" + "".join(_append(path, text) for path, text in files.items())
    return f"{script}\nnpm install --offline --package-lock-only --no-audit{_COMMIT}"
