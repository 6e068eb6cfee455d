# SPDX-License-Identifier: Apache-2.0
"""One Compose file as two modules: its web containers on all nodes, and its database on a mirror. In order."""

import json

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from tests.servers import stacks
from tests.servers.bytecode import install
from tests.servers.database import NODES, get_power, lose_power, wait_state
from tests.servers.stacks import FILES, FOLDER, Shoppers, containers, ctl, farmctl, orders, page, sh
from tests.support.servers.cluster import wipe

pytestmark = pytest.mark.lab

ADD = f"module add compose {FOLDER} --vip {VIP} --yes"
WEB = ["farm-shop-web-web-1", "farm-shop-web-worker-1"]
BREAKS = {
    "ends": {"Dockerfile": FILES["Dockerfile"].replace('/www"]', '/nothing"]')},
    "unhealthy": {"Dockerfile": FILES["Dockerfile"].replace('/www"]', '/tmp"]')},
    "worker": {"compose.override.yaml": "services: {worker: {command: ['sh', '-c', 'exit 3']}}\n"},
}


@pytest.fixture(scope="module")
def lab(module_servers, package):
    return stacks.cluster(module_servers, package, "docker")


def pages(lab, path="/"):
    """Return what each node's own containers answer."""
    return [page(lab, path, address=f"10.77.0.1{number}") for number in (1, 2, 3)]


def web_images(lab):
    return {sh(lab, node, f"docker inspect --format '{{{{.Image}}}}' {WEB[0]}") for node in NODES}


def test_a_volume_on_all_nodes_is_refused_and_so_is_a_database_without_a_module(lab):
    status, text = farmctl(lab, "node1", ADD)
    assert (status != 0, "--disposable data" in text, containers(lab, "node1", "--all")) == (True, True, []), text

    status, text = farmctl(lab, "node1", f"{ADD} --service web")
    assert (status != 0, "web depends on db, which no module runs" in text) == (True, True), text


def test_the_web_containers_reach_the_database_by_name_and_no_client_does(lab):
    ctl(lab, "node1", f"{ADD} --service db --with node2")
    ctl(lab, "node1", f"{ADD} --service web --service worker")

    stacks.healthy(lab)
    assert [containers(lab, node) for node in NODES] == [[*WEB, "shop-database"], WEB, WEB]
    assert pages(lab, "/cgi-bin/order?1") == ["ordered\n"] * 3
    assert len(web_images(lab)) == 1
    ready = ["pg_isready", "--host", str(VIP), "--timeout", "3"]
    assert (lab.exec("client1", ready).returncode, lab.server("node3").run(ready).returncode) == (2, 0)


@pytest.mark.timeout(2400)
def test_ten_updates_of_which_some_are_broken_fail_no_request(lab):
    database = sh(lab, "node1", "docker inspect --format '{{.Id}}' shop-database")
    broken = {3: "ends", 6: "unhealthy", 8: "worker"}
    with Shoppers(lab, "/?{}") as visitors, Shoppers(lab, pause_s=0.3) as shoppers:
        for number in range(2, 12):
            stacks.write(lab, FILES | {"www/index.html": f"{number}\n", "compose.override.yaml": "services: {}\n"})
            stacks.write(lab, BREAKS.get(broken.get(number), {}))
            status, text = farmctl(lab, "node1", f"deploy {FOLDER}")
            assert (status != 0) == (number in broken), text
            assert pages(lab) == [f"{number - (number in broken)}\n"] * 3, text
    assert (visitors.failures, shoppers.failures) == ([], [])
    assert visitors.bodies.isdisjoint(f"{number}\n" for number in broken)
    assert sh(lab, "node1", "docker inspect --format '{{.Id}}' shop-database") == database
    kept = "docker images --quiet localhost/farm-shop-web"
    Farm(lab).wait("the broken images are pruned", lambda: len(sh(lab, "node3", kept).split()) == 1 + 8, seconds=60)


def test_a_rollback_brings_back_the_same_image_under_a_reused_tag(lab):
    before = web_images(lab)
    stacks.write(lab, {"www/index.html": "new\n", ".env": "GREETING=hello\n", "conf/motto": "buy less\n"})
    ctl(lab, "node1", f"deploy {FOLDER}")
    assert all(about.startswith("hello\nbuy less\n") for about in pages(lab, "/cgi-bin/about"))

    with Shoppers(lab, "/?{}") as visitors:
        ctl(lab, "node3", "rollback release shop-web --yes")

    assert (web_images(lab), pages(lab), visitors.failures) == (before, ["11\n"] * 3, [])
    assert all("buy more" in about for about in pages(lab, "/cgi-bin/about"))


def test_a_token_changes_images_and_nothing_else(lab):
    token = json.loads(sh(lab, "node1", "farmctl --json user token ci --app shop-web"))["data"]["token"]
    stacks.write(lab, {"token": token}, "/srv", "node3")
    remote = "--url 10.77.0.11:4807 --token-file /srv/token --ca-file /etc/farmd/ca.pem"
    sh(lab, "node1", "docker tag shop-web:latest shop-web:2")

    ctl(lab, "node3", f"deploy {remote} --to shop-web --image web=shop-web:2")

    assert pages(lab) == ["new\n"] * 3
    for image, module in (("web=postgres:latest", "shop-web"), ("db=postgres:latest", "shop-db")):
        status, text = farmctl(lab, "node3", f"deploy {remote} --to {module} --image {image}")
        assert (status != 0, "token" in text) == (True, True), text
    evil = {"farm-app.toml": 'name = "shop-web"\nhosts = ["a.example"]\n[web]\ncommand = "id"\n'} | FILES
    stacks.write(lab, evil, "/srv/evil", "node3")
    status, text = farmctl(lab, "node3", f"deploy {remote} /srv/evil")
    assert (status != 0, "only the images" in text) == (True, True), text


def test_no_release_brings_data_to_each_node_unless_they_are_disposable(lab):
    token = json.loads(sh(lab, "node1", "farmctl --json user token builder --app shop-web"))["data"]["token"]
    stacks.write(lab, {"builder": token}, "/srv", "node3")
    remote = "--url 10.77.0.11:4807 --token-file /srv/builder --ca-file /etc/farmd/ca.pem"
    sh(lab, "node1", "printf 'FROM shop-web:latest\\nVOLUME /cache\\n' | docker build --tag shop-web:3 -")
    by_token = f"deploy {remote} --to shop-web --image web=shop-web:3"
    before = web_images(lab)
    stacks.write(lab, {"compose.override.yaml": "services: {web: {volumes: ['./spool:/spool']}}\n"})
    for node, command, name in (("node3", by_token, "web:/cache"), ("node1", f"deploy {FOLDER} --yes", "spool")):
        status, text = farmctl(lab, node, command)
        assert (status != 0, f"--disposable {name}" in text, web_images(lab)) == (True, True, before), text
    stacks.write(lab, {"compose.override.yaml": "services: {}\n"})

    module_toml = "/etc/farmd/modules/shop-web/module.toml"
    sh(lab, "node1", f"""sed -i '1i disposable = ["web:/cache"]' {module_toml}; farmctl apply""")
    stacks.healthy(lab)
    ctl(lab, "node3", by_token)
    assert (web_images(lab) != before, "stack-data-on-each-node" in ctl(lab, "node1", "--json status")) == (True, False)

    # As a stack from an earlier release of farmd.
    sh(lab, "node1", f"sed -i 1d {module_toml}; farmctl apply")
    Farm(lab).wait(
        "a warning", lambda: "stack-data-on-each-node" in farmctl(lab, "node1", "--json status")[1], seconds=60
    )
    stacks.healthy(lab)
    ctl(lab, "node3", "rollback release shop-web --yes")
    assert web_images(lab) == before


def test_the_site_survives_the_databases_node_which_then_catches_up(lab):
    with Shoppers(lab) as shoppers:
        lose_power(lab, "node1")
        wait_state(lab, "node2", "ALONE (Ready)", 240, "shop-db")
        shoppers.wait_served()
        sh(lab, "node2", f"cp -a /srv/farm-compose/shop-web/release/project {FOLDER}")
        sh(lab, "node2", "docker tag $(docker inspect --format '{{.Image}}' farm-shop-web-worker-1) base:1")
        stacks.write(lab, {"www/index.html": "alone\n"}, node="node2")
        ctl(lab, "node2", f"deploy {FOLDER}")
        get_power(lab, "node1")
        stacks.healthy(lab, "node2")
    assert set(shoppers.acknowledged) <= orders(lab)
    assert (pages(lab), len(web_images(lab))) == (["alone\n"] * 3, 1)
    assert lab.exec("client1", ["pg_isready", "--host", str(VIP), "--timeout", "3"]).returncode == 2


def test_a_stack_on_port_80_stands_behind_the_proxy_by_host_name(lab):
    blog = "services:\n  blog:\n    image: shop-web\n    init: true\n    ports: ['80:80']\n"
    stacks.write(lab, {"docker-compose.yml": blog}, "/srv/blog")

    ctl(lab, "node1", f"module add compose /srv/blog --vip {VIP} --host blog.example.com --yes")

    where = {"port": 80, "host": "blog.example.com"}
    Farm(lab).wait("the proxy serves it", lambda: page(lab, **where) == "new\n", seconds=60)
    stacks.write(lab, {"docker-compose.yml": blog + "    environment: [GREETING=blog]\n"}, "/srv/blog")
    with Shoppers(lab, "/?{}", **where) as visitors:
        ctl(lab, "node1", "deploy /srv/blog")
    assert (visitors.failures, page(lab, "/cgi-bin/about", **where)[:5]) == ([], "blog\n")

    ctl(lab, "node1", "module remove blog --yes")
    assert containers(lab, "node3", "--all") == WEB


def test_a_new_node_gets_folder_and_images(lab, package):
    before = pages(lab)
    ctl(lab, "node1", "node remove node3 --yes")
    wipe(lab, "node3")
    sh(lab, "node3", "systemctl stop farm-compose@shop-web; docker system prune -af; rm -rf /srv/farm-compose")
    install(lab, "node3", package)
    lab.server("node3").run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    invitation = json.loads(sh(lab, "node1", "farmctl --json invite"))["data"]

    ctl(lab, "node3", f"join {invitation['address']} {invitation['token']}")

    stacks.healthy(lab)
    assert (pages(lab), pages(lab, "/cgi-bin/order?2")) == (before, ["ordered\n"] * 3)
