# SPDX-License-Identifier: Apache-2.0
"""A cluster on which the guide's commands are typed, and the visitors of its applications."""

import re
import shlex
from collections import defaultdict
from contextlib import contextmanager

from farmd.lab import visits
from farmd.lab.crowd import PlannedCrowd, add_addresses
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, SITE_NAME, VIP
from tests.servers import database
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.documents import recipe
from tests.servers.terminal import type_in
from tests.support.apps.projects import CHAT, DOMAIN, GUIDE, SHOP, TIMER_S, make_chat, make_shop
from tests.support.authority import authority

PACKAGES = (
    *("certbot", "git", "haproxy", "postgresql", "nodejs", "npm", "syncthing"),
    *("gunicorn", "python3-django", "python3-psycopg2", "python3-venv"),
)
PASSWORD = "p4ss 'w0rd' $HOME #x"
CHAT_NAME = f"chat.{DOMAIN}"
AS_INSTALLED = f"""
ip route replace default via {GATEWAY}
update-ca-certificates
rm /etc/nginx/conf.d/farm.conf /var/www/stream.txt
ln -s ../sites-available/default /etc/nginx/sites-enabled/
systemctl restart nginx
find /usr/lib/python3/dist-packages/django -xtype l -delete  # Links to jQuery, which Debian only recommends.
"""
_DATABASE = f"""
echo "listen_addresses = '*'" >/etc/postgresql/15/main/conf.d/lab.conf
echo "host shop shop 10.77.0.0/24 scram-sha-256" >>/etc/postgresql/15/main/pg_hba.conf
echo "host all postgres 10.77.0.0/24 trust" >>/etc/postgresql/15/main/pg_hba.conf
systemctl restart postgresql@15-main
cd /; su postgres -c psql <<'END'
CREATE USER shop PASSWORD $q${PASSWORD}$q$;
CREATE DATABASE shop OWNER shop;
END
"""


class ApplicationCluster:
    """Servers with the guide's packages and PostgreSQL. The repositories lie on node1."""

    def __init__(self, lab, nodes, acme_url, database_host):
        self.lab, self.farm, self.nodes = lab, Farm(lab), list(nodes)
        self.acme_url, self._database_host = acme_url, database_host

    def type_in(self, commands, node="node1"):
        return type_in(self.lab, node, commands)

    def set_up_shop(self):
        """Type the guide's commands, and return their output."""
        password = PASSWORD.replace("$", "\\$")
        lines = [f"DATABASE_HOST={self._database_host}", f'DATABASE_PASSWORD="{password}"', "GREETING=hello"]
        self.lab.server("node1").path("/opt/shop.env").write_text("\n".join(lines) + "\n")
        sh(self.lab, "node1", make_shop())
        commands = recipe(GUIDE, "--agree-tos").replace("--agree-tos", f"--agree-tos --server {self.acme_url}")
        return self.type_in(
            f"export HOME=/opt; cd {SHOP}\nfarmctl module secret shop --env-file ~/shop.env\n{commands}"
        )

    def set_up_chat(self):
        sh(self.lab, "node1", f"export HOME=/root\n{make_chat()}")
        return self.type_in(f"cd {CHAT}; farmctl deploy .")

    def deploy(self, change, folder=SHOP):
        """Commit what the script `change` does, and return the deployment's process."""
        sh(self.lab, "node1", f"cd {folder}; {change}; git add .; git commit -qm next")
        return self.lab.server("node1").run(["sh", "-c", f"cd {folder}; farmctl deploy ."], timeout=600)

    def get(self, host, path="/", scheme="https"):
        """Return the status and the text of a page."""
        curl = ["curl", "-sk", "-m", "20", "-w", "\n%{http_code}", "--connect-to", f"::{VIP}:"]
        text, _, status = self.lab.exec("client1", [*curl, f"{scheme}://{host}{path}"]).stdout.rpartition("\n")
        return int(status), text

    def wait_certificate(self, host):
        """Wait until every node shows the authority's certificate for `host`, and redirects that name to HTTPS."""
        connect = f"openssl s_client -connect {VIP}:443 -servername {host} </dev/null 2>/dev/null"
        show = f"{connect} | openssl x509 -noout -issuer -checkhost {shlex.quote(host)}"
        show += f"; curl -sI -m 5 --connect-to ::{VIP}: http://{host}/"

        def is_served():
            texts = [self.lab.server(node).run(["sh", "-c", show]).stdout for node in self.nodes]
            return all("Pebble" in text and "does match" in text and " 301 " in text for text in texts)

        self.farm.wait(f"{host} has a certificate", is_served, seconds=240)

    def wait_healthy(self):
        for node in self.nodes:
            self.farm.wait(f"{node} is healthy", lambda node=node: self.farm.status(node)["healthy"], seconds=240)

    def crowd(self):
        """Return the reference site's visitors, without the tabs whose streams gunicorn would not hold."""
        plan = (visit for visit in visits.ordinary(rate=4) if not visit.requests[0].hold_s)
        return PlannedCrowd(self.lab.plan.client_hosts[0].namespace, plan, port=443, is_tls=True, timeout_s=30)

    def rows(self, query):
        psql = ["psql", "-h", self._database_host, "-U", "postgres", "-Atc", query, "shop"]
        done = self.lab.exec("client1", psql)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    def wait_worker_runs(self, release):
        """Wait until the worker finishes one more job, with the code of `release`."""
        query = f"SELECT count(*) FROM orders_job WHERE is_done AND release = '{release}'"
        before = self.rows(query)
        self.farm.wait(f"the worker of {release} finishes a job", lambda: self.rows(query) != before, seconds=120)

    def wait_timer_runs(self):
        query = "SELECT count(*) FROM orders_cleanup"
        before = self.rows(query)
        self.farm.wait("the timer runs", lambda: self.rows(query) != before, seconds=4 * TIMER_S)

    def repeated_jobs(self):
        return self.rows("SELECT number, array_agg(node) FROM orders_job GROUP BY 1 HAVING count(*) > 1")

    def repeated_timers(self):
        """Return the timer's runs, for each scheduled time that has had several."""
        runs_by_slot = defaultdict(list)
        for at_s in map(float, self.rows("SELECT extract(epoch FROM at) FROM orders_cleanup ORDER BY at")):
            runs_by_slot[at_s // TIMER_S].append(at_s)
        repeated, taken = [], set(runs_by_slot)
        for slot, runs in runs_by_slot.items():
            # A run that was held up writes its row after the next time, and can hold up the next run as much.
            free_slots = [earlier for earlier in (slot - 2, slot - 1) if earlier not in taken]
            if len(runs) > 1 + bool(free_slots):
                repeated.append(runs)
            elif len(runs) > 1:
                taken.add(free_slots[0])
        return repeated

    def join(self, node):
        invitation = sh(self.lab, "node1", "farmctl invite")
        output = self.type_in(re.findall(r"farmctl join [\w.:-]+ [\w.:=+/-]+", invitation)[-1], node)
        self.nodes.append(node)
        return output


@contextmanager
def application_cluster(lab, package, folder, nodes, *, is_mirrored):
    """Make `nodes` a cluster, with PostgreSQL on a mirror or only on node1. Further servers stay outside."""
    servers = [host.name for host in lab.plan.members]
    with authority(lab, folder, servers) as acme_url:
        install_on_all(lab, package)
        add_addresses(lab.plan)
        for node in servers:
            sh(lab, node, AS_INSTALLED)
        for node in servers[2 if is_mirrored else 1 :]:
            sh(lab, node, "systemctl disable --now postgresql")
        sh(lab, "node1", _DATABASE)
        database_host = str(VIP if is_mirrored else lab.plan.host("node1").addresses[0].ip)
        cluster = ApplicationCluster(lab, nodes[:1], acme_url, database_host)
        cluster.type_in(f"farmctl init --vip {VIP}")
        for node in nodes[1:]:
            cluster.join(node)
        if is_mirrored:
            database.add_module(lab, "postgresql", "db", "")
        yield cluster


def wait_all_serve(cluster, crowd, release, text="hello"):
    """Wait until each node has served the shop's `release`, and no visitor gets another."""

    def is_everywhere():
        pages = [view for view in crowd.next_views(60) if view.release]
        answers = {(view.node, view.release, view.text.split()[0]) for view in pages}
        return answers == {(node, release, text) for node in cluster.nodes}

    cluster.farm.wait(f"{cluster.nodes} serve {release} of {SITE_NAME}", is_everywhere, seconds=180)
