# SPDX-License-Identifier: Apache-2.0
"""A shop as a Compose file, on three servers with Docker or Podman. Only node1 has its folder and its images.

A lab reaches no registry, so the images are made of the server's own busybox and PostgreSQL.
"""

import contextlib
import http.client
import itertools
import threading
import time
from collections.abc import Callable
from pathlib import Path

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.database import NODES, form_farm

PACKAGES = ("postgresql", "haproxy", "restic", "syncthing")
FOLDER = "/srv/shop"
PORT = 8080
_ENTRYPOINT = """#!/bin/sh -e
if [ "$(id -u)" = 0 ]; then
    chown postgres "$PGDATA"; chmod 700 "$PGDATA"
    exec start-stop-daemon --start --chuid postgres --exec /entrypoint
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --no-locale --auth=trust >/dev/null
    echo "host all all all trust" >>"$PGDATA/pg_hba.conf"
    echo "create table orders (n bigint)" | postgres --single postgres >/dev/null
fi
exec postgres -c listen_addresses=* -c unix_socket_directories=/tmp
"""
_IMAGES = r"""
systemctl disable --now postgresql
bin=$(echo /usr/lib/postgresql/*/bin); lib=${bin%/bin}/lib
add() { cp -L --parents "$@" $(ldd "$@" | grep -o '/[^ ]* (' | tr -d ' (' | sort -u) /var/tmp/image; }
mkdir -p /var/tmp/image/{bin,etc,tmp}; cd /var/tmp/image; chmod 1777 tmp
cp /usr/bin/busybox bin/; chroot . /bin/busybox --install -s /bin
printf 'root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n' >etc/passwd
printf 'root:x:0:\npostgres:x:70:\n' >etc/group
add $bin/psql
tar -c . | ENGINE import -c "ENV PATH=/bin:$bin" - base:1
add $bin/{postgres,initdb,pg_isready} $lib/{plpgsql,dict_snowball}.so
cp -a --parents /usr/share/postgresql .; mkdir -p usr/share/zoneinfo; cp -L /usr/share/zoneinfo/UTC usr/share/zoneinfo/
mkdir -p var/lib/postgresql/data; install /var/tmp/entrypoint .
tar -c . | ENGINE import -c "ENV PATH=/bin:$bin" -c "ENV PGDATA=/var/lib/postgresql/data" -c "EXPOSE 5432" \
    -c "VOLUME /var/lib/postgresql/data" -c 'CMD ["/entrypoint"]' -c "STOPSIGNAL SIGINT" - postgres:latest
"""
FILES = {
    "compose.yaml": f"""\
services:
  web:
    build: .
    init: true
    restart: unless-stopped
    ports: ["{PORT}:80"]
    environment:
      PGHOST: db
      PGUSER: postgres
      GREETING: ${{GREETING}}
    volumes:
      - ./conf:/conf:ro
    healthcheck:
      test: ["CMD", "wget", "-qO-", "http://127.0.0.1/"]
      interval: 2s
      retries: 2
    depends_on:
      db:
        condition: service_healthy
  worker:
    image: base:1
    init: true
    restart: unless-stopped
    environment: [PGHOST=db, PGUSER=postgres]
    command: ["sh", "-c", "while sleep 5; do echo \\"orders: $$(psql -Atc 'select count(*) from orders')\\"; done"]
    depends_on: [db]
  db:
    image: postgres:latest
    container_name: shop-database
    restart: unless-stopped
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "postgres"]
      interval: 1s
      retries: 60
volumes:
  data:
""",
    ".env": "GREETING='costs $5 \N{SHOPPING TROLLEY}'\n",
    "conf/motto": "buy more\n",
    "Dockerfile": 'FROM base:1\nCOPY www /www\nCMD ["httpd", "-f", "-h", "/www"]\n',
    "www/index.html": "1\n",
    "www/cgi-bin/order": """#!/bin/sh
psql -qc "insert into orders values ($QUERY_STRING)" 2>&1 >/dev/null && printf '\\r\\nordered\\n'
""",
    "www/cgi-bin/orders": "#!/bin/sh\nprintf '\\r\\n'; psql -Atc 'select n from orders order by n'\n",
    "www/cgi-bin/about": '#!/bin/sh\nprintf \'\\r\\n\'; echo "$GREETING"; cat /conf/motto; echo "$REMOTE_ADDR"\n',
}


def sh(lab, node, script):
    done = lab.server(node).run(["bash", "-ec", script])
    assert done.returncode == 0, f"{script}: {done.stdout}{done.stderr}"
    return done.stdout


def farmctl(lab, node, words):
    """Return the exit status of a command, and all that it has printed, on one line."""
    done = lab.server(node).run(["bash", "-c", f"farmctl {words}"])
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def ctl(lab: Lab, node: str, words: str) -> str:
    status, text = farmctl(lab, node, words)
    assert status == 0, text
    return text


def write(lab, files, folder=FOLDER, node="node1"):
    for name, text in files.items():
        path = lab.server(node).path(f"{folder}/{name}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)


def make_images(lab):
    lab.server("node1").path("/var/tmp/entrypoint").write_text(_ENTRYPOINT)
    sh(lab, "node1", _IMAGES.replace("ENGINE", lab.plan.containers))


def cluster(make_servers: Callable[..., Lab], package: Path, engine: str) -> Lab:
    """Return three servers with `engine` as a cluster without modules."""
    lab = make_servers(len(NODES), clients=1, packages=PACKAGES, debian=(13,), containers=engine)
    for node in NODES:
        sh(lab, node, "systemctl disable --now postgresql nginx haproxy; systemctl start podman.socket || true")
    make_images(lab)
    form_farm(lab, package, has_vip=False)
    write(lab, FILES)
    return lab


def compose(lab: Lab, node: str, words: str, folder: str = FOLDER) -> str:
    return sh(lab, node, f"cd {folder}; {lab.plan.containers} compose {words}")


def containers(lab, node, options=""):
    """Return the names of the running containers; with `--all`, of all. A standby's drill comes and goes."""
    names = sh(lab, node, f"{lab.plan.containers} ps {options} --format '{{{{.Names}}}}'").split()
    return sorted(name for name in names if not name.startswith("farm_drill_"))


def request(path, address=VIP, port=PORT, host="", source=None, timeout_s=3.0):
    """Return the status and the body of a page. The thread must be in a client's network. Raises OSError."""
    connection = http.client.HTTPConnection(str(address), port, timeout_s, (str(source), 0) if source else None)
    with contextlib.closing(connection):
        try:
            connection.request("GET", path, headers={"Host": host} if host else {})
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        except http.client.HTTPException as error:
            raise OSError(repr(error)) from error


def page(lab: Lab, path: str = "/", **where: object) -> str | None:
    """Return the body of a page as a client gets it, or None."""
    with contextlib.suppress(OSError):
        status, body = netns.in_namespace(lab.plan.host("client1").namespace, lambda: request(path, **where))
        return body if status == 200 else None
    return None


def orders(lab, **where):
    return set(map(int, page(lab, "/cgi-bin/orders", timeout_s=30, **where).split()))


def healthy(lab: Lab, node: str = "node1") -> None:
    ctl(lab, node, "status --wait 240")


def problems(lab, node):
    return Farm(lab).problems(node)


class Shoppers:
    """Clients from many addresses who order without a pause, or who only fetch `path`."""

    _numbers = itertools.count(1000)

    def __init__(self, lab, path="/cgi-bin/order?{}", pause_s=0.1, **where):
        self.acknowledged = {}
        """By the number of a request, when its good answer came."""
        self.failures = []
        self.bodies = set()
        self._lab, self._path, self._pause_s, self._where = lab, path, pause_s, where
        self._is_over = threading.Event()

    def __enter__(self):
        host = self._lab.plan.host("client1")
        sources = [address.ip for address in host.addresses if address.version == 4]
        self._thread = threading.Thread(target=netns.in_namespace, args=(host.namespace, lambda: self._shop(sources)))
        self._thread.start()
        self.wait_served()
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._thread.join()

    def wait_served(self):
        count = len(self.acknowledged)
        Farm(self._lab).wait("clients are served", lambda: len(self.acknowledged) > count + 3, seconds=240)

    def _shop(self, sources):
        for source in itertools.cycle(sources):
            number = next(self._numbers)
            try:
                status, body = request(self._path.format(number), source=source, timeout_s=20, **self._where)
                if status != 200 or ("order?" in self._path and body != "ordered\n"):
                    raise OSError(f"{status}: {body[:100]}")
                self.acknowledged[number] = time.monotonic()
                self.bodies.add(body)
            except OSError as error:
                self.failures.append(f"{time.strftime('%X')} {source}: {error}")
            if self._is_over.wait(self._pause_s):
                return
