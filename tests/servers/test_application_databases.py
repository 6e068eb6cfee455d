# SPDX-License-Identifier: Apache-2.0
"""Applications get their packages and databases on servers that have only farmd. The tests build on each other."""

import json

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.database import get_power, lose_power
from tests.servers.terminal import type_in
from tests.support.apps.ledger import AFTER_HOLD, Ledger, join, wait_healthy
from tests.support.servers.bare import bare_servers

pytestmark = [pytest.mark.lab, pytest.mark.long]

NODES = ("node1", "node2", "node3")
SHOP = """
[databases.postgresql]
extensions = ["pg_stat_statements"]
more = ["cache"]
[databases.redis]
"""
AS_POSTGRES = "cd /; runuser -u postgres -- "


def form_cluster(lab, package):
    install_on_all(lab, package)
    type_in(lab, "node1", f"farmctl init --vip {VIP}")
    join(lab, "node2")


@pytest.fixture(scope="module")
def lab(module_servers, package):
    form_cluster(lab := bare_servers(module_servers, len(NODES)), package)
    return lab


def refusal(ledger, command, node="node1"):
    done = ledger.run(f"farmctl --json {command}", node)
    assert done.returncode, done.stdout
    return json.loads(done.stderr.splitlines()[-1])["data"]["finding"]


def primary_of(lab, module):
    return next(node for node in NODES[:2] if lab.api(node).module(module).data["serving"])


def test_one_deployment_brings_packages_and_databases_after_consent(lab):
    shop = Ledger(lab, "shop")
    shop.write_file(SHOP)

    plan = json.loads(shop.must("farmctl --json deploy . --dry-run"))["data"]
    assert {"install", "add-mirror", "add-database"} <= {step["code"] for step in plan["steps"]}
    assert refusal(shop, "deploy .") == "consent-needed"
    assert shop.run("test -e /usr/sbin/haproxy").returncode == 1
    shop.must("farmctl deploy . --yes")

    assert shop.get("/write/1") == ""
    assert shop.numbers() == shop.numbers("/keys") == {1}
    assert shop.must("farmctl module secret shop").split() == ["SECRET_KEY"]
    assert shop.must("farmctl module shell shop --database cache -- -Atc 'SHOW server_encoding'") == "UTF8\n"
    assert shop.must("farmctl module shell shop --database redis -- SCARD entries", "node2") == "1\n"
    shop.must("farmctl deploy .")


def test_a_node_that_joins_installs_the_packages_and_reaches_the_databases(lab):
    shop = Ledger(lab, "shop")

    join(lab, "node3")

    Farm(lab).wait("node3 serves", lambda: lab.api("node3").module("shop").data["serving"], seconds=400)
    assert shop.must("farmctl module shell shop -- -Atc 'TABLE book_entry'", "node3") == "1\n"
    assert shop.run("systemctl is-active postgresql@15-main haproxy nginx redis-server", "node3").returncode
    wait_healthy(lab, NODES)


def test_neither_a_visitor_nor_another_application_reaches_the_data(lab):
    blog = Ledger(lab, "blog")
    blog.write_file('databases = ["postgresql", "redis"]')
    blog.must("farmctl deploy . --yes")

    assert blog.get("/write/7") == ""
    assert blog.numbers() == blog.numbers("/keys") == {7}
    for other in ("shop", "postgres"):
        assert "rejects" in blog.run(f"farmctl module run blog -- psql -d {other} -c ''").stderr
    assert "WRONGPASS" in blog.run("farmctl module shell blog --database redis -- -p 6380 KEYS '*'").stderr
    assert "NOPERM" in blog.must("farmctl module shell blog --database redis -- CONFIG SET dir /tmp")
    assert "denied" in blog.run("farmctl module shell blog -- -c 'CREATE ROLE x'").stderr
    for port in (5432, 6380):
        assert lab.exec("client1", ["timeout", "3", "bash", "-c", f": </dev/tcp/{VIP}/{port}"]).returncode
    password = blog.must("farmctl module run blog -- printenv PGPASSWORD").strip()
    seen = blog.must("journalctl; cat /var/log/postgresql/* /var/lib/farmd/operations/*; farmctl history; ps axww")
    assert password not in seen


def test_a_token_deploys_but_adds_no_package_and_no_database(lab):
    blog = Ledger(lab, "blog")
    token = blog.must("farmctl user token ci --app blog").partition("Bearer ")[2].split()[0].strip("'\"")
    address = lab.plan.host("node1").addresses[0].ip
    deploy = (
        f"FARMCTL_URL=https://{address}:4807 FARMCTL_CA_FILE=/etc/farmd/ca.pem FARMCTL_TOKEN={token} farmctl deploy ."
    )

    blog.write_file('databases = ["postgresql", "redis"]', ("python3-psycopg2", "less"))
    assert "administrator" in blog.run(deploy).stderr
    blog.write_file('[databases.postgresql]\nmore = ["cache"]')
    assert "administrator" in blog.run(deploy).stderr
    blog.write_file('databases = ["postgresql", "redis"]')
    blog.must(f"touch next; {deploy}")


def test_a_new_password_fails_no_request_and_ends_the_old_one(lab):
    shop = Ledger(lab, "shop")
    old = shop.must("farmctl module run shop -- printenv DATABASE_URL REDIS_URL").split()

    with shop.visitors() as writes:
        shop.must("farmctl module password shop")
        writes.wait_for_more()

    assert writes.failed == []
    assert "authentication failed" in shop.run(f"psql {old[0]} -c ''").stderr
    assert "WRONGPASS" in shop.run(f"redis-cli -u {old[1]} PING").stderr
    shop.must("farmctl module shell shop -- -c 'ALTER TABLE book_entry ADD note text'")


def test_a_dump_of_another_server_is_imported_and_a_bad_one_changes_nothing(lab):
    shop, node = Ledger(lab, "shop"), primary_of(lab, "postgresql")
    copy = "createuser old; runuser -u postgres -- createdb -O old old; runuser -u postgres -- pg_dump -O shop |"
    load = "runuser -u postgres -- psql -v ON_ERROR_STOP=1 old -f - -c 'RESET ALL; TRUNCATE book_entry'"
    load += " -c 'INSERT INTO book_entry VALUES (41), (42); ALTER TABLE book_entry OWNER TO old'"
    shop.must(f"{AS_POSTGRES}{copy} {load}", node)
    shop.must(f"{AS_POSTGRES}pg_dump -Fc old >/opt/old.dump; {AS_POSTGRES}pg_dump -C old >/opt/old.sql", node)
    before = shop.numbers()

    for spoil in ("head -n -20 /opt/old.sql", "head -c 2000 /opt/old.dump", "sed s/^42/x/ /opt/old.sql", "true"):
        done = shop.run(f"{spoil} >/opt/bad; farmctl module import shop /opt/bad --yes", node)
        assert (done.returncode, "Nothing has changed" in done.stderr) == (1, True), done.stderr
    assert shop.numbers() == before
    shop.must("echo 'CREATE TABLE book_entry ()' >/opt/bad", node)
    with (patient := Ledger(lab, "shop", timeout_s=45)).visitors() as writes:
        assert refusal(shop, "module import shop /opt/bad --yes", node) == "migration-failed"
        writes.wait_for_more()
    assert (patient.statuses - {AFTER_HOLD}, shop.numbers()) == ({200}, before | set(writes.acknowledged))

    shop.must("farmctl module import shop /opt/old.dump --yes", node)
    assert shop.get("/write/43") == ""
    assert shop.numbers() == {41, 42, 43}
    shop.must("gzip /opt/old.sql; farmctl module import shop /opt/old.sql.gz --yes", node)
    assert shop.numbers() == {41, 42}
    assert Ledger(lab, "blog").numbers() == {7}


def test_a_database_of_the_administrator_is_used_only_if_the_file_adopts_it(lab):
    old = Ledger(lab, "old")
    old.write_file('databases = ["postgresql"]')
    assert refusal(old, "deploy . --yes") == "database-taken"

    old.write_file('[databases.postgresql]\nadopt = "old"')
    tables = "-c 'GRANT ALL ON ALL TABLES IN SCHEMA public TO old'"
    old.must(f"{AS_POSTGRES}psql old {tables}", primary_of(lab, "postgresql"))
    old.must("farmctl deploy . --yes")

    assert old.numbers() == {41, 42}
    old.must("farmctl module remove old --yes")


def test_removal_keeps_the_data_for_the_next_deployment(lab):
    blog = Ledger(lab, "blog")

    said = blog.must("farmctl module remove blog --yes")
    blog.must("farmctl deploy . --yes")

    assert "blog-redis" in said
    assert blog.numbers() == blog.numbers("/keys") == {7}
    blog.must("farmctl module remove blog --yes; farmctl module remove blog-redis --yes")


def test_mariadb_is_provided_takes_a_dump_and_changes_its_password(lab):
    wiki = Ledger(lab, "wiki")
    wiki.write_file('databases = ["mariadb"]', ("python3-mysqldb",))
    wiki.must("farmctl deploy . --yes")
    assert wiki.get("/write/5") == ""
    node = primary_of(lab, "mariadb")
    extras = "CREATE VIEW latest AS SELECT max(id) FROM book_entry; CREATE TABLE audit (id bigint);"
    extras += "CREATE TRIGGER audited AFTER INSERT ON book_entry FOR EACH ROW INSERT audit VALUES (NEW.id)"
    wiki.must(f"mariadb -e 'CREATE DATABASE old'; mariadb-dump wiki | mariadb old; mariadb old -e '{extras}'", node)
    wiki.must("mariadb-dump --databases old >/opt/wiki.sql; head -n -9 /opt/wiki.sql >/opt/bad", node)
    assert wiki.get("/write/6") == ""

    assert "cut off" in wiki.run("farmctl module import wiki /opt/bad --yes", node).stderr
    assert wiki.numbers() == {5, 6}
    wiki.must("farmctl module import wiki /opt/wiki.sql --yes", node)
    assert wiki.numbers() == {5}
    with wiki.visitors() as writes:
        wiki.must("farmctl module password wiki")
        writes.wait_for_more()

    assert writes.failed == []
    audit = wiki.must("farmctl module shell wiki -- -NBe 'SELECT count(*) FROM audit, latest'")
    assert int(audit) == len(writes.acknowledged)
    assert "denied" in wiki.run("farmctl module shell wiki -- -e 'SELECT * FROM old.book_entry'").stderr


def test_a_power_cut_of_each_node_loses_no_acknowledged_write(lab):
    shop = Ledger(lab, "shop")

    with shop.visitors() as writes:
        for node in NODES:
            wait_healthy(lab, NODES)
            lose_power(lab, node)
            writes.wait_for_more()
            get_power(lab, node)
        wait_healthy(lab, NODES)

    assert set(writes.acknowledged) <= shop.numbers() & shop.numbers("/keys")
    assert sh(lab, "node3", "farmctl module shell shop -- -Atc 'SELECT 1'") == "1\n"
