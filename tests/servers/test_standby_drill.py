# SPDX-License-Identifier: Apache-2.0
"""A standby tries its application by itself, and `status` says in the application's words what it lacks.

The tests share one cluster, and the last one cuts its primary's power.
"""

from functools import partial

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers import database
from tests.servers.database import PAIR, add_module, must, sql

pytestmark = pytest.mark.lab

CERTIFICATE = """\
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout /etc/ssl/private/db.key -out /etc/ssl/certs/db.pem
chgrp ssl-cert /etc/ssl/private/db.key; chmod 640 /etc/ssl/private/db.key
"""
INIT_SCRIPT = """\
#!/bin/sh
### BEGIN INIT INFO
# Provides: shop
# Required-Start: $network
# Default-Start: 2 3 4 5
### END INIT INFO
[ "$1" = start ] || exec start-stop-daemon --stop --oknodo --retry 5 --pidfile /run/shop.pid
. /srv/shop/start.conf
date >>/srv/shop/starts; date >>/var/cache/shop-starts
python3 -m http.server --directory /srv/shop 8080 &
echo $! >/run/shop.pid
"""


@pytest.fixture(scope="module")
def lab(module_servers):
    lab = database.cloned_farm(module_servers)
    database.add_database(lab)
    return lab


def sh(lab, node, script):
    return must(lab, node, "sh", "-ec", script)


def farmctl(lab, words):
    done = lab.server("node1").run(["farmctl", *words.split()])
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def wait_trial(lab, module, words):
    """Until the last trial, for which nobody has asked, has these words."""

    def is_said():
        return words in lab.api("node2").module(module).data["trial"]["text"]

    Farm(lab).wait(f"a trial says {words}", is_said, seconds=180)


def test_a_certificate_that_only_the_primary_has_is_an_error_until_the_standby_gets_one(lab):
    wait_trial(lab, "db", "tables: 1")
    assert "the standby of db last passed its drill" in farmctl(lab, "status")[1]

    sh(lab, "node1", CERTIFICATE)
    sql(lab, "ALTER SYSTEM SET ssl_cert_file = '/etc/ssl/certs/db.pem'")
    sql(lab, "ALTER SYSTEM SET ssl_key_file = '/etc/ssl/private/db.key'")

    wait_trial(lab, "db", "db.pem")
    status, said = farmctl(lab, "status --check")
    assert (status, "at-risk" in said, "could not load server certificate file" in said) == (3, True, True), said

    sh(lab, "node2", CERTIFICATE)
    wait_trial(lab, "db", "tables: 1")
    must(lab, "node1", "farmctl", "status", "--wait")


def test_a_drill_uses_every_database_and_a_failed_one_refuses_a_switchover(lab):
    library = "/usr/lib/postgresql/15/lib/hstore.so"
    sql(lab, 'CREATE DATABASE "my shop"')
    tables = "CREATE EXTENSION hstore; CREATE TABLE items AS SELECT generate_series(1, 1000); CHECKPOINT"
    must(lab, "node1", "runuser", "-u", "postgres", "--", "psql", "my shop", "-c", tables)
    sh(lab, "node2", f"mv {library} /var/tmp")

    for command in ("module drill db --standby", "switchover db"):
        status, said = farmctl(lab, command)
        assert (bool(status), "database my shop" in said, "hstore" in said) == (True, True, True), said

    sh(lab, "node2", f"mv /var/tmp/hstore.so {library}")
    assert "databases: 3, tables: 2, rows: 1000" in must(lab, "node1", "farmctl", "module", "drill", "db", "--standby")


def test_one_export_is_a_data_risk_that_stops_neither_a_drain_nor_a_switchover(lab):
    def is_reported(node):
        sql(lab, "COPY (SELECT 1) TO '/srv/export/t.csv' CSV; SELECT pg_sleep(0.5)")
        return any(one["code"] == "writes-not-mirrored" for one in lab.api(node).status().data["problems"])

    for node, command in (("node1", "drain node1 && farmctl undrain node1"), ("node2", "switchover db")):
        sh(lab, node, "install -d -o postgres /srv/export")
        Farm(lab).wait("the export is reported", partial(is_reported, node), seconds=120)
        sh(lab, node, f"farmctl status --wait; farmctl {command}")
        database.in_order(lab, database.other(node))


def test_an_init_script_is_tried_without_a_trace_and_without_a_false_alarm(lab):
    for node in PAIR:
        lab.server(node).path("/etc/init.d/shop").write_text(INIT_SCRIPT)
        sh(lab, node, "chmod +x /etc/init.d/shop; systemctl daemon-reload")
    needs_network = "curl -sSm 2 -o /dev/null http://10.77.0.13/ || exit 1"
    sh(lab, "node1", f"mkdir /srv/shop; echo '{needs_network}' >/srv/shop/start.conf; systemctl start shop")
    add_module(lab, "mirror", "shop", "--service shop --directory /srv/shop --port 8080")

    wait_trial(lab, "shop", "a drill has no network")
    assert "standby-not-tried" in must(lab, "node1", "farmctl", "status", "--wait")

    sh(lab, "node1", "echo 'cat /opt/licence || exit 0' >/srv/shop/start.conf")
    assert "/opt/licence: No such file" in farmctl(lab, "module drill shop --standby")[1]
    assert farmctl(lab, "status --check")[0] == 3

    sh(lab, "node2", "touch /opt/licence")
    wait_trial(lab, "shop", "and answered")
    assert not lab.server("node2").path("/var/cache/shop-starts").exists()
    must(lab, "node1", "farmctl", "mirror", "verify", "shop")


def test_a_failover_ends_a_drill_that_would_never_end(lab):
    def does_drill_hang():
        return lab.server("node2").run(["pgrep", "-fx", "sleep 4242"]).returncode == 0

    sh(lab, "node1", "echo '[ -e /run/farmd/checks.sock ] || sleep 4242' >/srv/shop/start.conf; sync /srv/shop/*")
    Farm(lab).wait("the drill hangs", does_drill_hang, seconds=120)

    database.lose_power(lab, "node1")

    ask = ["curl", "-fsm", "2", f"http://{VIP}:8080/starts"]
    Farm(lab).wait("the shop answers", lambda: lab.exec("client1", ask).returncode == 0, seconds=120)
    assert not does_drill_hang()
    Farm(lab).wait("the database answers", lambda: sql(lab, "SELECT 1") == "1\n", seconds=120)
    Farm(lab).wait("the clone is gone", lambda: "farmd-trial" not in sh(lab, "node2", "ls -A /srv"))
