# SPDX-License-Identifier: Apache-2.0
"""A stack that runs otherwise than its folder says, with Docker. The tests share a cluster, in order."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers import stacks
from tests.servers.database import get_power, lose_power, wait_state
from tests.servers.stacks import FOLDER, Shoppers, compose, containers, ctl, farmctl, orders, page, sh

pytestmark = pytest.mark.lab

ADD = f"module add compose {FOLDER} --vip {VIP} --with node2 --yes"
LIVE = "-p live -f compose.yaml -f live.yaml --profile full"
FILES = {
    ".gitignore": ".env\nconf/motto\n",
    "compose.override.yaml": "services: {debugger: {image: 'base:1', command: [sleep, 1d]}}\n",
    "live.yaml": """\
services:
  web:
    ports: ["20000-20009:20000-20009/udp"]
  db:
    # A file in the mirror makes its next start as slow as a long recovery.
    entrypoint: [sh, -c, "test ! -e /state/slow || sleep 40; rm -f /state/slow; exec /entrypoint"]
    healthcheck: {retries: 10}
    volumes: ["./state/db:/state"]
  archive:
    image: base:1
    profiles: [full]
    init: true
    command: [sleep, 1d]
    restart: always
    volumes: ["letters:/letters", "/usr/local/parcels:/parcels", "./state:/seen:ro"]
  once:
    image: base:1
    command: [mkdir, /letters/first]
    volumes: ["letters:/letters"]
  reset:
    image: base:1
    profiles: [tools]
    command: [rm, -r, /letters/first]
    volumes: ["letters:/letters"]
volumes:
  letters:
""",
}


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = stacks.cluster(module_servers, package, "docker")
    stacks.write(lab, FILES)
    compose(lab, "node1", f"{LIVE} up --detach")
    Farm(lab).wait("it takes orders", lambda: page(lab, "/cgi-bin/order?1", address="10.77.0.11") == "ordered\n")
    inside(lab, "node1", "echo 1 >/letters/one; echo 2 >/parcels/two; mkdir /notes; echo 3 >/notes/three")
    return lab


def inside(lab, node, script, container="live-archive-1"):
    return sh(lab, node, f"docker exec {container} sh -c '{script}'")


def kept_notes(lab, node):
    images = sh(lab, node, "docker images --quiet localhost/farm-live/kept").split()
    return [
        sh(lab, node, f"docker run --rm --entrypoint= {image} sh -c 'cat /notes/* /diary/* || :'") for image in images
    ]


def test_data_in_a_layer_and_an_edited_file_are_named_before_anything_changes(lab):
    before = containers(lab, "node1")
    stacks.write(lab, {".env": "GREETING=hello\n"})
    status, text = farmctl(lab, "node1", ADD)
    stacks.write(lab, {".env": stacks.FILES[".env"]})

    assert (status != 0, "--disposable archive:/notes" in text, "another GREETING" in text) == (True, True, True), text
    assert (containers(lab, "node1"), lab.api("node1").modules().data["modules"]) == (before, [])


def test_it_keeps_its_names_and_all_its_data_through_a_power_cut(lab):
    before = containers(lab, "node1")
    text = ctl(lab, "node1", f"{ADD} --disposable archive:/notes")
    print(text)
    assert all(place in text for place in ("the volume letters", "/usr/local/parcels", "archive:/notes"))
    stacks.healthy(lab)
    assert (containers(lab, "node1"), "3\n" in kept_notes(lab, "node1")) == (before, True)
    sh(lab, "node1", "docker run --rm live-web sleep 2")
    assert "live_default" in sh(lab, "node1", "docker network ls").split()
    inside(lab, "node1", "echo 4 >/state/four; touch /state/slow; sync", "shop-database")

    with Shoppers(lab) as shoppers:
        lose_power(lab, "node1")
        Farm(lab).wait("it is told", lambda: "stack-recovers" in stacks.problems(lab, "node2"), seconds=90)
        started = sh(lab, "node2", "docker inspect --format '{{.State.StartedAt}}' shop-database")
        wait_state(lab, "node2", "ALONE (Ready)", 240, "live")
        shoppers.wait_served()
    get_power(lab, "node1")

    assert sh(lab, "node2", "docker inspect --format '{{.State.StartedAt}}' shop-database") == started
    assert page(lab, "/cgi-bin/about").splitlines()[1] == "buy more"
    assert sh(lab, "node2", "cat /srv/farm-compose/live/release/project/.env") == stacks.FILES[".env"]
    assert {1, *shoppers.acknowledged} <= orders(lab)
    assert inside(lab, "node2", "cat /letters/one /parcels/two /seen/db/four; ls -d /letters/first").split() == [
        *"124",
        "/letters/first",
    ]
    stacks.healthy(lab, "node2")


def test_data_in_a_layer_are_reported_and_outlast_the_container(lab):
    inside(lab, "node2", "mkdir /diary /notes; echo 5 >/diary/five")
    ctl(lab, "node2", "switchover live")
    assert kept_notes(lab, "node2") == ["5\n"]

    inside(lab, "node1", "mkdir /diary; echo 6 >/diary/six")
    sh(lab, "node1", "systemctl restart farmd")  # It looks at its start, and then every five minutes.
    Farm(lab).wait("it is told", lambda: "container-data-not-mirrored" in stacks.problems(lab, "node1"), seconds=90)
    inside(lab, "node1", "rm -r /diary")


def test_compose_by_hand_on_the_primary_never_serves_the_stale_volumes(lab):
    before = orders(lab)
    by_hand = ["bash", "-c", f"cd {FOLDER}; docker compose {LIVE} up --detach"]
    assert (lab.server("node1").run(by_hand).returncode != 0, orders(lab)) == (True, before)

    # Compose 5.4 and later go on where this one refuses. Without the network, this one does too.
    alone = "services: {archive: {image: 'base:1', command: [sleep, 1d], network_mode: none}}\n"
    stacks.write(lab, {"compose.yaml": alone}, "/srv/by-hand")
    lab.server("node1").run(["bash", "-c", "cd /srv/by-hand; docker compose -p live up --detach"])

    def is_back():
        count = "for label in farmd.stack com.docker.compose.project; do docker ps -qf label=$label=live | wc -l; done"
        return [sh(lab, node, count).split() for node in ("node1", "node2")] in (
            [["4"] * 2, ["0"] * 2],
            [["0"] * 2, ["4"] * 2],
        )

    Farm(lab).wait("only farmd's containers run", is_back, seconds=120)
    stacks.healthy(lab)
    assert orders(lab) == before


def test_a_deployment_and_the_removal_go_by_the_same_files(lab):
    stacks.write(lab, {"www/index.html": "2\n"})
    ctl(lab, "node1", f"deploy {FOLDER} --yes")
    stacks.healthy(lab)
    if lab.api("node1").module("live").data["state"] != "PRIM":
        ctl(lab, "node1", "switchover live")
    before = orders(lab), containers(lab, "node1")
    assert (page(lab), len(before[1])) == ("2\n", 4)

    ctl(lab, "node1", "module remove live --yes")

    Farm(lab).wait("the plain stack serves", lambda: page(lab, address="10.77.0.11") == "2\n")
    assert (orders(lab, address="10.77.0.11"), containers(lab, "node1")) == before
    assert inside(lab, "node1", "cat /letters/one /parcels/two /seen/db/four").split() == [*"124"]
