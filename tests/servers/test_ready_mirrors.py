# SPDX-License-Identifier: Apache-2.0
"""Ready modules of mode `mirror` beside PostgreSQL, as `farmctl module add` makes them, harmed under load."""

from __future__ import annotations

import json
import socket
import sys
import time
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import in_namespace
from farmd.lab.plan import VIP
from tests.servers.conftest import MakeServers
from tests.servers.counting import Told, asking, go_on
from tests.servers.database import NODES, PAIR, add_module, form_farm, lose_power, must, other
from tests.servers.documents import recipe
from tests.servers.harms import HARMS, MOVES, Victims
from tests.support.servers.ready_mirrors import (
    ASKS,
    FIREBIRD,
    GUEST_PORT,
    LINES,
    PACKAGES,
    PAGE_PORT,
    STORE_PORT,
    asks_for_a_black_out,
    boot_sector,
)

pytestmark = pytest.mark.lab

SHARE = "[share]\npath = /srv/share\nguest ok = yes\nread only = no\nforce user = root\n"
SHARE += "[flushed]\ncopy = share\nsync always = yes\n"
GUEST = "-accel tcg -m 16 -nic none -drive file=disk,format=raw,cache=writethrough\n"
GUEST += f"-serial tcp::{GUEST_PORT},server=on,wait=off\n"
# crun wants more than a lab's server may, and its control groups have no limits for processes.
CONTAINERS = '[containers]\nkeyring = false\npids_limit = 0\n[engine]\nruntime = "runc"\n'
COUNTING = "trap exit TERM; read found old < /data/n; n=$found; "
COUNTING += "while :; do n=$((n+1)); echo $n $found > /data/m; sync /data/m; mv /data/m /data/n; sleep .1; done"
MARIADB = "CREATE DATABASE d; CREATE TABLE d.t (n INT PRIMARY KEY); INSERT INTO d.t VALUES (0);"
MARIADB += "CREATE USER lab IDENTIFIED BY 'lab'; GRANT ALL ON d.* TO lab"
UNITS = {
    "mariadb": "mariadb",
    "samba": "smbd",
    "firebird": "firebird3.0",
    "vm": "farm-vm@guest",
    "counter": "counter",
    "store": "store",
}
"""By module."""
STORE_UNIT = """\
[Service]
WorkingDirectory=/srv/store
ExecStart=podman-compose --podman-run-args="--replace --cgroups=split" up --abort-on-container-exit
ExecStop=podman-compose stop
ExecStopPost=podman rm --force --filter label=io.podman.compose.project=store
"""
STORE_FILE = """\
services:
  web:
    image: WEB_IMAGE
    ports: ["8080:8080"]
    volumes: ["./data:/data"]
  worker:
    image: WORKER_IMAGE
    volumes: ["./data:/data"]
"""


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Lab:
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)
    form_farm(lab, package)
    for node in PAIR:
        set_up(lab, node)
    first_data(lab, tmp_path_factory.mktemp("guest"))
    add_module(lab, "mariadb", "mariadb", "")
    add_module(lab, "samba", "samba", "--directory /srv/share")
    add_module(lab, "firebird", "firebird", "--directory /var/lib/firebird/3.0")
    add_module(lab, "vm", "vm", "")
    add_module(lab, "mirror", "counter", "--service counter")
    add_module(lab, "mirror", "store", f"--service store --port {STORE_PORT}/tcp")
    table = "CREATE TABLE t (n INT); COMMIT; INSERT INTO t VALUES (0);"
    firebird(
        lab, "node1", f"CREATE DATABASE '{FIREBIRD}'; {table} CREATE USER lab PASSWORD 'lab'; GRANT ALL ON t TO lab;"
    )
    return lab


def set_up(lab: Lab, node: str) -> None:
    """What both servers need: settings, units and the containers' image."""
    server = lab.server(node)
    server.run(["sh", "-c", "mkdir -p /srv/share; cat >> /etc/samba/smb.conf; systemctl restart smbd"], text=SHARE)
    server.path("/etc/mysql/mariadb.conf.d/99-lab.cnf").write_text("[mysqld]\nbind-address = *\nskip-name-resolve\n")
    must(lab, node, "sed", "-i", "s/^RemoteBindAddress.*/RemoteBindAddress =/", "/etc/firebird/3.0/firebird.conf")
    server.path("/etc/systemd/system/counter.service").write_text(container_unit())
    server.path("/etc/systemd/system/store.service").write_text(STORE_UNIT)
    server.path("/etc/containers/containers.conf").write_text(CONTAINERS)
    must(lab, node, "sh", "-c", "tar -c -C / bin/busybox | podman import - counter && systemctl daemon-reload")


def first_data(lab: Lab, folder: Path) -> None:
    """The applications run on node 1, as they do before anybody thinks of farmd."""
    server = lab.server("node1")
    must(lab, "node1", "systemctl", "restart", "mariadb", "firebird3.0")
    must(lab, "node1", "mariadb", "-e", MARIADB)
    must(lab, "node1", "mkdir", "-p", "/srv/vm/guest", "/srv/counter/data", "/srv/store/data")
    server.path("/srv/vm/guest/disk").write_bytes(boot_sector(folder))
    server.path("/srv/vm/guest/options").write_text(GUEST)
    server.path("/srv/store/compose.yaml").write_text(compose_file())
    for name in ("counter/data/n", "store/data/n", "share/n-0"):
        server.path(f"/srv/{name}").write_text("0\n")
    must(lab, "node1", "systemctl", "start", "farm-vm@guest", "counter", "store")


def container_unit() -> str:
    """The unit that the manual recommends, for a container that counts in its volume."""
    unit = recipe("reference/stacks.md", "system/shop.service").replace("shop", "counter")
    script = f"httpd -p {PAGE_PORT} -h /data; {COUNTING}".replace("$", "$$")
    return unit.replace("IMAGE", f"counter /bin/busybox sh -c '{script}'")


def compose_file() -> str:
    """One container counts in the volume, and the other one tells of it."""
    text = STORE_FILE
    web = f"trap exit TERM; httpd -f -p {STORE_PORT} -h /data & wait"
    for image, script in (("WEB_IMAGE", web), ("WORKER_IMAGE", COUNTING)):
        command = json.dumps(["/bin/busybox", "sh", "-c", script.replace("$", "$$")])
        text = text.replace(image, f"counter\n    command: {command}")
    return text


@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.rotates(1)
def test_all_of_them_go_on_and_lose_nothing(lab: Lab, tmp_path: Path, harm: str) -> None:
    # farmd sees that an application hangs only if it has a question for it.
    victims = Victims(lab, {"mariadb": UNITS["mariadb"]} if harm == "hung" else UNITS)
    node = primaries(lab)["mariadb"]
    gather(lab, node)
    with asking(lab, tmp_path, asks_for_a_black_out() if harm in ("both", "all") else ASKS) as told:
        began = time.time()
        HARMS[harm](victims, node)
        if harm in MOVES:
            victims.wait_in_order(other(node))
        go_on(lab, told)
        now = primaries(lab)
    report(told, began)
    assert damaged_files(lab, now["samba"], told) == []


def test_a_compose_file_starts_again_when_one_of_its_containers_ends(lab: Lab, tmp_path: Path) -> None:
    node = primaries(lab)["store"]
    with asking(lab, tmp_path, {"store": ASKS["store"]}) as (told,):
        must(lab, node, "podman", "kill", "store_worker_1")
        _, _, found = told.lines()[0]
        Farm(lab).wait("the worker counts again", lambda: told.lines()[-1][2] != found, seconds=180)


def test_podman_is_asked_for_the_mounts_of_a_units_containers(lab: Lab) -> None:
    for node in PAIR:
        assert [one for one in lab.api(node).status().data["problems"] if one["code"].startswith("container")] == []
    unit = recipe("reference/stacks.md", "system/shop.service").replace("/srv/shop/data:", "orders:")
    server = lab.server("node1")
    server.path("/etc/systemd/system/shop.service").write_text(
        unit.replace("IMAGE", "counter /bin/busybox httpd -fp 8083")
    )
    must(lab, "node1", "sh", "-ec", "mkdir /srv/shop; systemctl daemon-reload; systemctl start shop")
    Farm(lab).wait("the container listens", lambda: ":8083 " in must(lab, "node1", "ss", "-ltn"), seconds=120)

    done = server.run(f"farmctl module add mirror --name shop --service shop --vip {VIP} --with node2 --yes".split())

    must(lab, "node1", "podman", "kill", "shop")
    assert "the volume orders (/data in shop)" in " ".join(done.stderr.split())


def test_a_client_that_misses_the_end_of_a_container_is_woken(lab: Lab) -> None:
    node, client = primaries(lab)["store"], lab.plan.host("client1").namespace
    with in_namespace(client, lambda: socket.create_connection((str(VIP), STORE_PORT), 90)) as quiet:
        lab.link_down("client1")
        try:
            must(lab, node, "farmctl", "module", "restart", "store")
        finally:
            lab.link_up("client1")
        with pytest.raises(ConnectionResetError):
            quiet.recv(1)


def test_a_standby_of_mariadb_answers(lab: Lab) -> None:
    assert "databases" in must(lab, primaries(lab)["mariadb"], "farmctl", "module", "drill", "mariadb", "--standby")


def test_only_the_database_that_syncs_its_commits_has_barrier(lab: Lab) -> None:
    assert [name for name in UNITS if lab.api("node1").mirror(name).data["ack"] == "barrier"] == ["mariadb"]


def test_the_second_server_goes_on_when_the_first_stays_off(lab: Lab, tmp_path: Path) -> None:
    gather(lab, "node1")
    must(lab, "node1", "sh", "-c", "echo kept > /srv/share/file; sync /srv/share/file")
    with asking(lab, tmp_path, ASKS) as told:
        began = time.time()
        lose_power(lab, "node1")
        Victims(lab, UNITS).wait("node2", "ALONE (Ready)")
    report(told, began)
    assert damaged_files(lab, "node2", told) == []


def test_a_removed_module_leaves_an_ordinary_directory(lab: Lab) -> None:
    before = must(lab, "node2", "ls", "/srv/share")
    must(lab, "node2", "farmctl", "module", "remove", "samba", "--yes")
    assert "samba" not in [mirror["name"] for mirror in lab.api("node2").mirrors().data["mirrors"]]
    assert must(lab, "node2", "ls", "/srv/share") == before
    assert must(lab, "node2", "cat", "/srv/share/file") == "kept\n"
    assert must(lab, "node2", "findmnt", "--noheadings", "--output", "FSTYPE", "--target", "/srv/share") == "ext4\n"


def test_a_purged_farmd_leaves_the_files_of_its_mirrors(lab: Lab) -> None:
    must(lab, "node2", "apt-get", "-qy", "purge", "farmd")
    assert must(lab, "node2", "find", "/var/lib/mysql", "-name", "t.ibd") == "/var/lib/mysql/d/t.ibd\n"
    assert lab.server("node2").run(["test", "-e", "/var/lib/farmd"]).returncode == 1


def firebird(lab: Lab, node: str, text: str) -> str:
    """What Firebird's shell says on a server, as its administrator."""
    command = ". /etc/firebird/3.0/SYSDBA.password; isql-fb -q -bail -user $ISC_USER -password $ISC_PASSWORD"
    done = lab.server(node).run(["sh", "-c", command], text=text)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    return done.stdout


def primaries(lab: Lab) -> dict[str, str]:
    """The node that has each module, when all of them have a secondary that is ready."""
    found: dict[str, str] = {}

    def is_in_order() -> bool:
        # One request to each node: six applications and their clients leave farmd little of two processors.
        modules = [(node, one) for node in PAIR for one in lab.api(node).modules().data["modules"]]
        ready = {(one["name"], one["state"]): node for node, one in modules if one["readiness"] == "Ready"}
        found.update({name: ready.get((name, "PRIM"), "") for name in UNITS})
        return all((name, role) in ready for name in UNITS for role in ("PRIM", "SECOND"))

    Farm(lab).wait("each has a primary and a secondary", is_in_order, seconds=300)
    return found


def gather(lab: Lab, node: str) -> None:
    """Hand over to this node what the other one has."""
    for name, primary in primaries(lab).items():
        if primary != node:
            must(lab, primary, "farmctl", "switchover", name)
    assert primaries(lab) == dict.fromkeys(UNITS, node)


def damaged_files(lab: Lab, node: str, told: list[Told]) -> list[str]:
    """Files that Samba has acknowledged, and that do not have what its client wrote."""
    (samba,) = (one for one in told if one.name == "samba")
    numbers = [int(line.split()[1]) for line in samba.ledger.read_text().splitlines()]
    written = {f"n-{number}": "".join(f"{number + line}\n" for line in range(LINES)) for number in numbers}
    share = lab.server(node).path("/srv/share")
    return [name for name, text in written.items() if (share / name).read_text() != text]


def report(told: list[Told], began: float) -> None:
    """Print how much each application has told, and its longest silence since then."""
    for one in told:
        sys.stdout.write(f"\n{one.name}: {len(one.lines())} answers, {one.pause_s(began):.1f} s without one")
