# SPDX-License-Identifier: Apache-2.0
"""Nothing is called healthy while the standby lacks what the application writes or needs.

The tests are the steps of one story, in their order.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import in_namespace
from farmd.lab.plan import VIP
from tests.servers import database, nfs_handles
from tests.servers.conftest import MakeServers
from tests.servers.counting import asking
from tests.servers.database import add_module, must, sql
from tests.servers.redis_and_nfs import ASK_NFS, REDIS, add_nfs, open_redis, servers_with

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = servers_with(module_servers, package, "postgresql", "redis-server", "nfs-ganesha")
    database.protect(lab, package)
    open_redis(lab)
    add_module(lab, "mirror", "redis", "--service redis-server")
    add_nfs(lab)
    return lab


def wait_for(lab: Lab, code: str, meanwhile: Callable[[], object] = lambda: None) -> dict:
    found = []

    def is_found() -> bool:
        meanwhile()
        found.extend(one for one in lab.api("node1").status().data["problems"] if one["code"] == code)
        return bool(found)

    Farm(lab).wait(f"node1 reports {code}", is_found, seconds=120)
    return found[0]


def wait_healthy(lab: Lab) -> None:
    must(lab, "node1", "farmctl", "status", "--wait")


def assert_all_fail(lab: Lab, module: str, words: str, *more: str) -> None:
    """The commands run on the standby, which has to ask the primary."""
    for command in ("status --check", "doctor", f"module drill {module} --standby", *more):
        done = lab.server("node2").run(["farmctl", *command.split()])
        assert (command, bool(done.returncode), words in done.stdout + done.stderr) == (command, True, True), done


def redis(lab: Lab, command: str) -> str:
    return lab.exec("client1", f"{REDIS} {command}".split()).stdout.strip()


def test_what_a_child_writes_elsewhere_fails_the_check_until_it_is_declared_local(lab: Lab) -> None:
    wait_healthy(lab)
    must(lab, "node1", "install", "-d", "-o", "postgres", "/srv/export", "/srv/own")
    must(lab, "node1", "runuser", "-u", "postgres", "--", "sh", "-c", "date >/srv/own/not-the-service")
    export = "COPY (SELECT 1) TO PROGRAM 'cat >/srv/export/new && mv /srv/export/new /srv/export/done'"

    problem = wait_for(lab, "writes-not-mirrored", lambda: sql(lab, export))

    assert problem["values"]["options"] == "--add-directory /srv/export"
    assert "/srv/export" in must(lab, "node2", "farmctl", "status", "--wait")
    assert lab.server("node2").run(["farmctl", "status", "--check"]).returncode == 3
    for options in (["--yes"], ["--standby"]):
        drill = lab.server("node2").run(["farmctl", "module", "drill", "db", *options])
        assert (bool(drill.returncode), "/srv/export" in drill.stdout + drill.stderr) == (True, True), drill
    must(lab, "node1", "sed", "-i", '1i local = ["/srv/export"]', "/etc/farmd/modules/db/module.toml")
    must(lab, "node1", "farmctl", "apply")
    assert "/srv/export" not in must(lab, "node1", "farmctl", "status", "--wait")


def test_a_sandboxed_service_is_watched_too(lab: Lab) -> None:
    unit = "mkdir -p /etc/systemd/system/redis-server.service.d; install -d -o redis /srv/dumps; "
    unit += "printf '[Service]\\nReadWritePaths=/srv/dumps\\n' >/etc/systemd/system/redis-server.service.d/own.conf; "
    must(lab, "node1", "sh", "-ec", f"{unit} systemctl daemon-reload")
    # The unit's drop-in is a setting, and the standby lacks it.
    assert lab.server("node2").run(["farmctl", "module", "drill", "redis", "--standby"]).returncode
    assert_all_fail(lab, "redis", "own.conf")
    must(lab, "node2", "sh", "-ec", f"{unit} systemctl daemon-reload")
    must(lab, "node1", "sh", "-c", "echo 'enable-protected-configs yes' >>/etc/redis/redis.conf")
    must(lab, "node1", "farmctl", "module", "restart", "redis")
    Farm(lab).wait("Redis is back", lambda: redis(lab, "config set dir /srv/dumps") == "OK")

    problem = wait_for(lab, "writes-not-mirrored", lambda: redis(lab, "save"))

    assert problem["values"]["options"] == "--add-directory /srv/dumps"
    assert redis(lab, "config set dir /var/lib/redis") == "OK"
    must(lab, "node1", "sh", "-c", "rm /srv/dumps/*")
    must(lab, "node1", "farmctl", "module", "drill", "redis", "--standby")
    wait_healthy(lab)


def test_a_cluster_that_pg_upgradecluster_has_put_at_the_vip_is_an_error(lab: Lab) -> None:
    """Debian 12 has one major version. For a new name pg_upgradecluster takes the same steps."""
    must(lab, "node1", "pg_conftool", "15", "main", "set", "listen_addresses", "*")  # conf.d is not carried over.
    must(lab, "node1", "sh", "-ec", "farmctl --node node2 module stop db; farmctl module pause db")
    must(lab, "node1", "pg_upgradecluster", "-v", "15", "--rename", "new", "15", "main")
    must(lab, "node1", "sh", "-ec", "farmctl module resume db; farmctl --node node2 module start db")
    database.in_order(lab, "node1")
    assert sql(lab, "SHOW data_directory") == "/var/lib/postgresql/15/new\n"

    assert wait_for(lab, "foreign-listener")["values"]["program"] == "postgresql@15-new.service"

    assert_all_fail(lab, "db", "postgresql@15-new", "drain node1")


def test_redis_settings_and_nfs_files_and_handles_outlast_a_power_cut(lab: Lab, tmp_path: Path) -> None:
    for command in ("acl setuser shop on", "config rewrite"):
        assert redis(lab, command) == "OK"
    assert redis(lab, "mset " + " ".join(f"k{number} v" for number in range(200))) == "OK"
    client = lab.plan.host("client1").namespace

    with asking(lab, tmp_path, {"nfs": f"folder={tmp_path}; {ASK_NFS}"}) as (told,):
        handle = in_namespace(client, lambda: nfs_handles.handle_of(str(VIP), "/nfs/n-1"))
        problems = lab.api("node1").status().data["problems"]
        database.lose_power(lab, "node1")
        Farm(lab).wait("node2 has all keys", lambda: redis(lab, "dbsize") == "200", seconds=120)

    assert [one for one in problems if one.get("module") in ("redis", "nfs")] == []
    assert "shop" in redis(lab, "acl users")
    assert in_namespace(client, lambda: nfs_handles.read(str(VIP), handle)) == b"1\n"
    export = lab.server("node2").path("/srv/nfs")
    assert [n for _, n, _ in told.lines() if (export / f"n-{n}").read_text() != f"{n}\n"] == []
