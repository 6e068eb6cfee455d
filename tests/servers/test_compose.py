# SPDX-License-Identifier: Apache-2.0
"""An unchanged Compose file on a mirror, with Docker. The tests share a cluster, in order."""

import itertools
import time

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers import stacks
from tests.servers.database import PAIR, get_power, lose_power, other, wait_state
from tests.servers.stacks import FILES, FOLDER, Shoppers, compose, containers, ctl, farmctl, orders, page, sh

pytestmark = pytest.mark.lab

ADD = f"module add compose {FOLDER} --vip {VIP} --with node2 --yes"
RUNNING = ["shop-database", "shop-web-1", "shop-worker-1"]
BACKUP = """[backup]
command = 'tar -cf /srv/backup.tar "$@"'
restore = 'tar -xf /srv/backup.tar'
"""


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = stacks.cluster(module_servers, package, "docker")
    compose(lab, "node1", "up --detach --wait")
    assert page(lab, "/cgi-bin/order?1", address="10.77.0.11") == "ordered\n"
    return lab


def primary(lab):
    return next(node for node in PAIR if lab.api(node).module("shop").data["state"] in ("PRIM", "ALONE"))


def wait_in_order(lab, node):
    wait_state(lab, node, "PRIM (Ready)", 240, "shop")
    wait_state(lab, other(node), "SECOND (Ready)", 240, "shop")


def image_ids(lab, node):
    return set(sh(lab, node, "docker images --quiet --no-trunc localhost/farm-shop").split())


def test_what_cannot_work_is_named_before_anything_changes(lab):
    unfit = "services: {web: {ports: ['10.77.0.11:81:80']}}\nvolumes: {data: {external: true, name: shop_data}}\n"
    stacks.write(lab, {"compose.override.yaml": unfit})
    compose(lab, "node1", "up --detach --wait")
    status, text = farmctl(lab, "node1", ADD)
    assert (status != 0, "volume data is external" in text, "at 10.77.0.11" in text) == (True, True, True), text

    stacks.write(lab, {"compose.override.yaml": "services: {web: {volumes: ['/opt/only-here:/x:ro']}}\n"})
    sh(lab, "node1", "mkdir /opt/only-here")
    compose(lab, "node1", "up --detach --wait")
    status, text = farmctl(lab, "node1", ADD)
    assert (status != 0, "node2: it lacks /opt/only-here" in text) == (True, True), text

    assert containers(lab, "node1") == RUNNING
    assert lab.api("node1").modules().data["modules"] == []


def test_a_stack_that_does_not_come_up_runs_again_as_before(lab):
    stacks.write(lab, {"compose.override.yaml": "services: {web: {command: ['false'], restart: 'no'}}\n"})
    compose(lab, "node1", "up --detach")
    status, text = farmctl(lab, "node1", ADD)
    sh(lab, "node1", f"rm {FOLDER}/compose.override.yaml")

    compose(lab, "node1", "up --detach --wait")
    assert (status != 0, "shop is removed again" in text, "the plain Compose runs" in text) == (True, True, True), text
    assert (orders(lab, address="10.77.0.11"), "on the way back" in text) == ({1}, False), text


def test_one_command_protects_it(lab):
    sh(lab, "node1", "docker tag base:1 postgres:latest")  # A later pull must not update the database.
    stacks.write(lab, {"backup.toml": BACKUP}, "/srv")

    text = ctl(lab, "node1", f"{ADD} --backup /srv/backup.toml")

    assert "the volume data" in text
    sh(lab, "node1", "docker tag $(docker inspect --format '{{.Image}}' shop-database) postgres:latest")
    wait_in_order(lab, "node1")
    ctl(lab, "node1", "recover --restored shop --yes")
    stacks.healthy(lab)
    assert orders(lab) == {1}
    greeting, motto, client = page(lab, "/cgi-bin/about").splitlines()
    assert (greeting, motto, "10.77.0." in client) == ("costs $5 \N{SHOPPING TROLLEY}", "buy more", True)
    assert (containers(lab, "node1", "--all"), containers(lab, "node2", "--all")) == (RUNNING, [])
    assert len(image_ids(lab, "node1")) == 3
    assert (image_ids(lab, "node2"), image_ids(lab, "node3")) == (image_ids(lab, "node1"), set())
    assert sh(lab, "node2", "cat /srv/farm-compose/shop/release/project/.env") == FILES[".env"]
    assert sh(lab, "node1", f"cat {FOLDER}/compose.yaml") == FILES["compose.yaml"]
    assert sh(lab, "node1", "cat /var/lib/docker/volumes/shop_data/_data/PG_VERSION")


def test_logs_top_and_the_drills(lab):
    Farm(lab).wait("the log has the worker", lambda: "orders: 1" in ctl(lab, "node2", "logs shop"), seconds=60)
    assert "shop" in ctl(lab, "node3", "top --once")
    ctl(lab, "node1", "module drill shop --standby --yes")
    ctl(lab, "node1", "module drill shop --yes")


def test_a_container_restarts_alone_and_all_do_after_their_engine(lab):
    def started(name):
        return sh(lab, node, f"docker inspect --format '{{{{.State.StartedAt}}}} {{{{.State.Running}}}}' {name}")

    node = primary(lab)
    database, worker = started("shop-database"), started("shop-worker-1")
    sh(lab, node, "docker kill shop-worker-1")
    Farm(lab).wait("the worker runs again", lambda: (now := started("shop-worker-1")) != worker and "true" in now)
    assert started("shop-database") == database

    with Shoppers(lab) as shoppers:
        for member in PAIR:
            sh(lab, member, "systemctl restart docker")
        shoppers.wait_served()
    stacks.healthy(lab)
    assert containers(lab, other(primary(lab)), "--all") == []


def test_a_missing_image_is_a_finding_refuses_a_switchover_and_comes_back(lab):
    node = primary(lab)
    sh(lab, other(node), "systemctl kill --signal=STOP farm-sync; docker system prune --all --force")
    try:
        status, text = farmctl(lab, node, "switchover shop")
    finally:
        sh(lab, other(node), "systemctl kill --signal=CONT farm-sync || true")
    assert (status != 0, "lacks the image" in text, "postgres:latest" in text) == (True, True, True), text
    assert "image-missing" in stacks.problems(lab, node)

    stacks.healthy(lab)
    assert image_ids(lab, other(node)) == image_ids(lab, node)


def test_compose_up_by_hand_on_the_standby_is_reported_and_harms_no_data(lab):
    if primary(lab) == "node1":
        ctl(lab, "node1", "switchover shop")
    wait_in_order(lab, "node2")
    assert page(lab, "/cgi-bin/order?2") == "ordered\n"
    before = orders(lab)

    compose(lab, "node1", "up --detach --wait")

    Farm(lab).wait("it is reported", lambda: "stray-containers" in stacks.problems(lab, "node1"), seconds=60)
    assert orders(lab) == before
    lose_power(lab, "node2")
    wait_state(lab, "node1", "ALONE (Ready)", 240, "shop")
    get_power(lab, "node2")
    wait_in_order(lab, "node1")
    assert (orders(lab), containers(lab, "node1", "--all")) == (before, RUNNING)


def test_a_cut_off_primary_lets_none_of_its_containers_out(lab):
    """Its daemons hang, so only its kernel can fence it. The gateway's ping stands for a mail that a worker sends."""
    node = primary(lab)
    ping = ["docker", "exec", "shop-worker-1", "ping", "-c1", "-W2", "10.77.0.13"]
    assert lab.server(node).run(ping).returncode == 0
    units = "farmd farm-engine farm-mirror@shop"

    sh(lab, node, f"systemctl kill --signal=STOP {units}")
    time.sleep(2)
    answer = lab.server(node).run(ping).stdout
    wait_state(lab, other(node), "ALONE (Ready)", 240, "shop")
    sh(lab, node, f"systemctl kill --signal=CONT {units} || true")

    assert "100% packet loss" in answer
    wait_in_order(lab, other(node))
    Farm(lab).wait("its containers are gone", lambda: containers(lab, node, "--all") == [])


@pytest.mark.timeout(2400)
def test_twenty_failures_lose_no_order_and_leave_no_container_on_the_standby(lab):
    with Shoppers(lab) as shoppers:
        for harm in itertools.islice(itertools.cycle(("power", "cable", "switchover")), 20):
            node = primary(lab)
            if harm == "switchover":
                ctl(lab, node, "switchover shop")
            else:
                lose_power(lab, node) if harm == "power" else lab.link_down(node)
                wait_state(lab, other(node), "ALONE (Ready)", 240, "shop")
                shoppers.wait_served()
                get_power(lab, node)
            wait_in_order(lab, other(node))
            assert containers(lab, node) == [], harm
            shoppers.wait_served()
    assert set(shoppers.acknowledged) <= orders(lab)
    stacks.healthy(lab)


def test_a_deployment_says_that_it_restarts_and_a_broken_one_is_undone(lab):
    before = orders(lab)
    stacks.write(lab, {"www/index.html": "2\n"})
    text = ctl(lab, "node1", f"deploy {FOLDER} --yes")
    assert ("it is down while it restarts" in text, "data are not rolled back" in text) == (True, True), text
    assert page(lab) == "2\n"

    stacks.write(lab, {".env": "GREETING=hello\n", "conf/motto": "buy less\n"})
    plan = ctl(lab, "node1", f"deploy {FOLDER} --dry-run")
    stacks.write(lab, {name: FILES[name] for name in (".env", "conf/motto")})
    assert "web: other settings mounted files have changed" in plan

    stacks.write(lab, {"Dockerfile": FILES["Dockerfile"].replace('/www"]', '/nothing"]')})
    status, text = farmctl(lab, "node1", f"deploy {FOLDER} --yes")
    stacks.write(lab, {"Dockerfile": FILES["Dockerfile"]})

    assert (status != 0, "/nothing" in text) == (True, True), text
    stacks.healthy(lab)
    assert (page(lab), orders(lab)) == ("2\n", before)
    assert "nothing was changed" in ctl(lab, "node1", f"deploy {FOLDER} --yes")


def test_new_volumes_and_bind_mounts_go_into_the_mirror(lab):
    mounts = "['./uploads:/uploads', './limit:/limit', '/www', 'cache:/etc/cache']"
    override = f"services: {{web: {{volumes: {mounts}, ports: ['8081:80']}}}}\nvolumes: {{cache: {{}}}}\n"
    stacks.write(lab, {"compose.override.yaml": override, "uploads/logo": "logo\n", "limit": "1\n"})
    ctl(lab, "node1", f"deploy {FOLDER} --yes")
    sh(
        lab,
        primary(lab),
        "docker exec shop-web-1 sh -c 'for d in uploads www etc/cache; do echo $d >/$d/new; done'",
    )
    stacks.write(lab, {"limit": "2\n"})
    ctl(lab, "node1", f"deploy {FOLDER} --yes")

    stacks.healthy(lab)
    ctl(lab, "node1", "switchover shop")

    files = "/uploads/logo /uploads/new /www/new /etc/cache/new /limit"
    found = sh(lab, primary(lab), f"docker exec shop-web-1 cat {files}").split()
    assert (found, page(lab, port=8081)) == (["logo", "uploads", "www", "etc/cache", "2"], "2\n")


def test_a_backup_is_restored(lab):
    stacks.healthy(lab)
    node = primary(lab)
    before = orders(lab)
    ctl(lab, node, "module backup shop")
    assert page(lab, "/cgi-bin/order?3") == "ordered\n"
    lab.server(node).path("/srv/backup.tar").write_bytes(lab.server(other(node)).path("/srv/backup.tar").read_bytes())

    ctl(lab, node, "module restore shop --yes")

    stacks.healthy(lab)
    assert orders(lab) == before


def test_patch_day_restarts_each_engine(lab):
    with Shoppers(lab) as shoppers:
        ctl(lab, "node3", "patch -- systemctl restart docker")
        shoppers.wait_served()
    stacks.healthy(lab)
    assert set(shoppers.acknowledged) <= orders(lab)
    assert containers(lab, other(primary(lab)), "--all") == []


def test_the_removal_gives_the_data_back_to_a_plain_compose(lab):
    if primary(lab) == "node1":
        ctl(lab, "node1", "switchover shop")
    wait_in_order(lab, "node2")
    before = orders(lab)
    status, text = farmctl(lab, "node1", "module remove shop --yes")
    assert (status != 0, "Run the command on node2" in text) == (True, True), text

    sh(lab, "node2", f"cp -a /srv/farm-compose/shop/release/project {FOLDER}")
    stacks.write(lab, {"conf/motto": "stale\n"}, node="node2")
    sh(lab, "node2", "tar -cT /dev/null | docker import - postgres:latest")

    text = ctl(lab, "node2", "module remove shop --yes")

    assert f"{FOLDER} differs from the release" in text
    assert sh(lab, "node2", "cat /srv/farm-compose/shop/set-aside-*/conf/motto") == "buy more\n"
    assert f"cd {FOLDER} && docker compose up -d" in text
    compose(lab, "node2", "up --detach --wait")
    assert orders(lab, address="10.77.0.12") == before
    assert sh(lab, "node2", f"cat {FOLDER}/uploads/new; docker exec shop-web-1 cat /www/new").split() == [
        "uploads",
        "www",
    ]
    Farm(lab).wait("the pinned images are gone", lambda: image_ids(lab, "node1") == set(), seconds=60)
