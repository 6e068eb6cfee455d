# SPDX-License-Identifier: Apache-2.0
"""A project from `django-admin startproject` that keeps notes in its stock SQLite database, and its visitors."""

import itertools
import threading
import time
from contextlib import contextmanager

from farmd.lab.plan import VIP
from tests.servers.applications import sh
from tests.support.apps.new_django import DjangoCluster

PROJECT = "/opt/notes"
_PROJECT = r"""
mkdir /opt/notes; cd /opt/notes; django-admin startproject site_ .
cat >>site_/settings.py <<'END'
ALLOWED_HOSTS = ["*"]
STATIC_ROOT = BASE_DIR / "staticfiles"
MEDIA_ROOT = BASE_DIR / "media"
END
cat >>site_/urls.py <<'END'
import os, socket, sqlite3
from contextlib import closing
from django.conf import settings
from django.contrib.auth.models import Group
from django.http import HttpResponse

def like_rails():
    database = sqlite3.connect(settings.MEDIA_ROOT / "wal.sqlite3", isolation_level=None)
    database.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; CREATE TABLE IF NOT EXISTS note(name)")
    return database

wal = []

def write(request, name):
    wal[:] = wal or [like_rails()]  # It stays open: closing it would sync.
    Group.objects.create(name=name)
    wal[0].execute("INSERT INTO note VALUES (?)", [name])
    return HttpResponse("written")

def in_wal(request):
    with closing(like_rails()) as database:
        return HttpResponse(" ".join(name for name, in database.execute("SELECT name FROM note")))

urlpatterns += [
    path("write/<name>", write),
    path("notes", lambda request: HttpResponse(" ".join(Group.objects.values_list("name", flat=True)))),
    path("wal", in_wal),
    path("up", lambda request: HttpResponse(f"v1 {socket.gethostname()} {os.environ.get('GREETING', '')}".strip())),
]
END
cat >farm-app.toml <<'END'
name = "notes"
hosts = ["notes.example.com"]
data = "db.sqlite3"
uploads = ["media"]
health = "/up"
prepare = "python3 manage.py collectstatic --noinput"
migrate = "python3 manage.py migrate --noinput"
static = { "/static/" = "staticfiles", "/media/" = "media" }
web.command = "gunicorn --workers 2 --bind 0.0.0.0:$PORT site_.wsgi"
worker.beat.command = "while :; do hostname >media/worker; sleep 1; done"
timer.tick = { command = "hostname >media/timer", schedule = "*:*:0/10" }
END
python3 manage.py migrate -v0
python3 manage.py shell -c "from django.contrib.auth.models import Group; Group.objects.create(name='brought')"
"""


class NotesCluster(DjangoCluster):
    """Three nodes. The project is in `PROJECT` of node1."""

    def __init__(self, lab):
        super().__init__(lab)
        self.join("node3")
        sh(lab, "node1", _PROJECT)
        self.acknowledged = []
        self._numbers = itertools.count()

    def deploy(self, change="true"):
        return self.run(f"rm -rf /opt/try; cp -a {PROJECT} /opt/try; cd /opt/try; {change}\nfarmctl deploy . --yes")

    def page(self, path):
        """Return the text of a page as a visitor gets it; None if that fails."""
        curl = ["curl", "-sf", "-m", "10", "-H", "Host: notes.example.com", f"http://{VIP}{path}"]
        process = self.lab.exec("client1", curl)
        return None if process.returncode else process.stdout.strip()

    def wait_page(self, path, is_wanted=bool):
        texts = []
        self.farm.wait(path, lambda: texts.append(self.page(path)) or is_wanted(texts[-1] or ""), seconds=120)
        return texts[-1]

    def primary(self):
        return self.wait_page("/up").split()[1]

    def wait_writes(self, count=10):
        wanted = len(self.acknowledged) + count
        self.farm.wait("visitors write", lambda: len(self.acknowledged) >= wanted, seconds=120)

    def lost(self):
        """Return the acknowledged notes that one of the two databases lacks."""
        acknowledged = set(self.acknowledged)
        return acknowledged - set(self.wait_page("/notes").split()).intersection(self.wait_page("/wal").split())

    @contextmanager
    def writing(self):
        """Have visitors write during the block, and print their longest wait. None of their notes may be lost."""
        is_over, times_s = threading.Event(), []

        def write():
            while not is_over.wait(0.1):
                if self.page(f"/write/{(name := f'n{next(self._numbers)}')}") == "written":
                    self.acknowledged.append(name)
                    times_s.append(time.monotonic())

        visitors = [threading.Thread(target=write) for _ in range(2)]
        for visitor in visitors:
            visitor.start()
        try:
            self.wait_writes()
            yield
            self.wait_writes()
        finally:
            is_over.set()
            for visitor in visitors:
                visitor.join()
        gap_s = max(later - earlier for earlier, later in itertools.pairwise(times_s))
        print(f"{len(times_s)} notes were acknowledged, at most {gap_s:.1f} s apart", flush=True)
        assert self.lost() == set()
