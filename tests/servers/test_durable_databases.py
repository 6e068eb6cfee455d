# SPDX-License-Identifier: Apache-2.0
"""Redis, PostgreSQL and MariaDB as Debian packages them: no commit is lost while farmd calls them healthy. In order."""

import re

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers.database import add_module, form_farm, get_power, lose_power, must, wait_state
from tests.servers.redis_and_nfs import REDIS, open_redis, servers_with

pytestmark = pytest.mark.lab

OLD_KEYS = 200_000
LOCAL_REDIS = "redis-cli --no-auth-warning -a SECRET"


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = servers_with(module_servers, package, "postgresql", "mariadb", "redis-server")
    assert refusal(lab, f"init --vip {VIP} --port 5432") == "database-spread"
    form_farm(lab, package)
    open_redis(lab)
    return lab


def sh(lab, script, node="node1"):
    return must(lab, node, "bash", "-ec", script).strip()


def refusal(lab, words, node="node1"):
    done = lab.server(node).run(["farmctl", "--json", *words.split()])
    assert done.returncode, done.stdout
    return re.findall(r'"finding": ?"([^"]+)"', done.stderr)[-1]


def redis(lab, command):
    return lab.exec("client1", f"{REDIS} {command}".split()).stdout.strip()


def risks(lab, node):
    """Return the settings by which each module would lose data, by module and code."""
    problems = lab.api(node).status().data["problems"]
    about_commits = [problem for problem in problems if problem["code"].startswith(("commit", "data-only"))]
    return {(problem["module"], problem["code"]): problem["values"].get("settings") for problem in about_commits}


def wait_for_risks(lab, node, wanted):
    Farm(lab).wait(f"{node} reports {wanted}", lambda: risks(lab, node) == wanted, seconds=150)


def test_no_database_is_spread_over_all_nodes(lab):
    assert refusal(lab, f"module add farm --service redis-server --vip {VIP} --yes") == "database-spread"
    assert lab.api("node1").modules().data["modules"] == []


def test_a_redis_that_farmd_cannot_make_durable_is_refused(lab):
    sh(lab, f"{LOCAL_REDIS} acl setuser default -config")
    assert refusal(lab, f"module add redis --vip {VIP} --with node2 --yes") == "not-made-durable"
    assert lab.api("node1").modules().data["modules"] == []
    sh(lab, "systemctl restart redis-server")


def test_redis_keeps_the_keys_that_were_only_in_its_memory_and_each_one_that_it_has_acknowledged(lab):
    # The delay makes the first append-only file take as long as that of a large database.
    sh(lab, f"{LOCAL_REDIS} config set save '' rdb-key-save-delay 20")
    sh(lab, f"""{LOCAL_REDIS} eval "for i = 1, {OLD_KEYS} do redis.call('set', 'old' .. i, i) end" 0""")

    add_module(lab, "redis", "redis", "")

    must(lab, "node1", "farmctl", "status", "--wait", "180")
    assert (redis(lab, "dbsize"), risks(lab, "node1")) == (str(OLD_KEYS), {})
    assert redis(lab, "-r 300 incr n").split()[-1] == "300"
    lose_power(lab, "node1")
    Farm(lab).wait("node2 answers", lambda: redis(lab, "ping") == "PONG", seconds=120)
    assert (redis(lab, "get n"), redis(lab, "dbsize")) == ("300", str(OLD_KEYS + 1))
    get_power(lab, "node1")
    wait_state(lab, "node1", "SECOND (Ready)", 240, "redis")


def test_only_a_redis_that_would_lose_its_keys_by_a_clean_stop_may_not_move(lab):
    assert redis(lab, "config set appendonly no") == "OK"
    assert refusal(lab, "switchover redis", "node2") == "data-only-in-memory"
    assert refusal(lab, "drain node2", "node2") == "drain-would-lose-data"

    assert redis(lab, "config set appendonly yes appendfsync everysec") == "OK"
    wait_for_risks(lab, "node2", {("redis", "commits-not-synced"): ["appendfsync everysec"]})
    assert lab.server("node3").run(["farmctl", "status", "--check"]).returncode
    assert redis(lab, "incr n") == "301"
    must(lab, "node2", "farmctl", "switchover", "redis")
    Farm(lab).wait("node1 has the key", lambda: redis(lab, "get n") == "301")


def test_postgresql_and_mariadb_are_at_risk_by_the_settings_that_lose_commits_with_their_ack(lab):
    psql = "runuser -u postgres -- psql -c"
    for setting in ("synchronous_commit", "fsync"):
        sh(lab, f"{psql} 'ALTER SYSTEM SET {setting} = off' -c 'SELECT pg_reload_conf()'")
    sh(lab, "printf '[mysqld]\\ninnodb_flush_log_at_trx_commit=2\\n' >/etc/mysql/conf.d/fast.cnf")
    sh(lab, "printf '[mysqld]\\ninnodb_flush_log_at_trx_commit=2\\n' >/etc/mysql/conf.d/fast.cnf", "node2")
    sh(lab, "systemctl restart mariadb")
    add_module(lab, "postgresql", "db", "")
    add_module(lab, "mariadb", "mariadb", "")
    wait_for_risks(lab, "node1", {("db", "commits-not-synced"): ["synchronous_commit = off"]})

    sh(lab, f"{psql} 'ALTER SYSTEM RESET synchronous_commit' -c 'SELECT pg_reload_conf()'")
    sh(lab, "mariadb -e 'SET GLOBAL innodb_flush_log_at_trx_commit = 0'")
    wait_for_risks(lab, "node1", {("mariadb", "commits-not-synced"): ["innodb_flush_log_at_trx_commit = 0"]})

    sh(lab, "sed -i '1i disposable = [3306]' /etc/farmd/modules/mariadb/module.toml")
    sh(lab, "sed -i '1i ack = \"barrier\"' /etc/farmd/modules/db/module.toml; farmctl apply")
    wait_for_risks(lab, "node1", {("db", "commits-not-synced"): ["fsync = off"]})
