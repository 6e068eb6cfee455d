# SPDX-License-Identifier: Apache-2.0
"""The standby of a stack proves that it can run it, unnoticed by clients, by its node and by a takeover."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers import stacks
from tests.servers.database import lose_power, wait_state
from tests.servers.stacks import FILES, FOLDER, ctl, farmctl, orders, page, sh

pytestmark = pytest.mark.lab

SCRIPTS = "/etc/shop"
"""Each node has its own scripts for the containers here. A change in /etc calls for a drill."""
PROBE = f"""\
  probe:
    image: base:1
    init: true
    volumes: ["{SCRIPTS}:/scripts:ro", "marks:/marks"]
    networks: {{default: {{ipv4_address: 172.27.0.77}}}}
    command: ["sh", "/scripts/probe"]
    healthcheck: {{test: ["CMD", "test", "-e", "/dev/shm/up"], interval: 1s, retries: 200}}
networks:
  default:
    ipam: {{config: [{{subnet: 172.27.0.0/16}}]}}
volumes:
  marks:
"""
JOB = f"""\
services:
  job:
    image: base:1
    init: true
    command: ["sh", "/scripts/SCRIPT"]
    volumes: ["data:/data", "{SCRIPTS}:/scripts:ro"]
    MORE
volumes:
  data:
"""
WORKS = "touch /dev/shm/up; exec sleep 9999\n"
FAILS = "echo starting; echo 'fatal: no licence'; exit 3\n"
OUTSIDE = f"10.77.0.12:8099 10.77.0.13:8099 {VIP}:{stacks.PORT}"
LOOKS_AROUND = f"""\
until timeout 5 wget -qO- http://web/cgi-bin/orders | grep -x 1; do sleep 1; done
psql -h shop-database -U postgres -c 'insert into orders values (666)' && touch /marks/drill || exit 2
for target in $(ip route | awk '/default/ {{print $3}}'):8099 {OUTSIDE}; do
    timeout 3 wget -qO- http://$target/index.html && {{ echo "error: reached $target"; exit 1; }}
done
{WORKS}"""
HANGS_IN_A_DRILL = "ip address | grep 172.27.0.77/ && touch /dev/shm/up; exec sleep 9999\n"


def trial(lab, module):
    return lab.api("node2").module(module).data["trial"]


def give_scripts(lab, node, **scripts):
    stacks.write(lab, scripts, SCRIPTS, node)


def left_over(lab):
    """Return what node2 has of drills."""
    engine = lab.plan.containers
    script = f"""
        {engine} ps --all --format '{{{{.Names}}}}'; {engine} network ls --format '{{{{.Name}}}}'; nft list tables
        {engine} volume ls --quiet | sed s/^/drill-volume-/; systemctl list-units --plain --no-legend 'farm_drill*'
        find /run/farm-trial /run/systemd/system.control /srv/farm-compose -mindepth 1 -maxdepth 2 || true
    """
    return [word for word in sh(lab, "node2", script).split() if "drill" in word or "-trial" in word]


def containers(lab):
    return sh(lab, "node2", f"{lab.plan.containers} ps --all --format '{{{{.Names}}}}'").split()


def wait(lab, what, condition):
    try:
        Farm(lab).wait(what, condition, seconds=150)
    except BaseException:
        print(farmctl(lab, "node2", "status"), left_over(lab))
        print(sh(lab, "node2", "tail /var/lib/farmd/mirrors/*/trial*; journalctl -n 40 -u 'farm-trial@*' || true"))
        raise


def begin_hanging_drill(lab):
    give_scripts(lab, "node2", probe=HANGS_IN_A_DRILL)
    wait(lab, "a drill runs", lambda: "farm_drill_shop-web-1" in containers(lab))


def write_job(lab, name, script, more=""):
    stacks.write(lab, {"compose.yaml": JOB.replace("SCRIPT", script).replace("MORE", more)}, f"/srv/{name}")


def name_a_failure_until_a_release_mends_it(lab):
    write_job(lab, "billing", "fails")
    text = ctl(lab, "node1", f"module add compose /srv/billing --vip {VIP + 1} --with node2 --yes")
    assert "fatal: no licence" in trial(lab, "billing")["failure"], text
    assert "fatal: no licence" in text
    assert stacks.problems(lab, "node2")["standby-test-failed"]["severity"] == "error"

    write_job(lab, "billing", "works")
    ctl(lab, "node1", "deploy /srv/billing --yes")
    wait(lab, "the new release passes", lambda: trial(lab, "billing")["passed_at"])


def doubt_a_failure_without_the_network(lab):
    write_job(lab, "caller", "calls")
    text = ctl(lab, "node1", f"module add compose /srv/caller --vip {VIP + 2} --with node2 --yes")
    last = trial(lab, "caller")
    assert (last["good"], last["failure"], "no network" in last["text"]) == (False, "", True), text


def say_never_tried_until_a_switchover(lab):
    write_job(lab, "agent", "works", "network_mode: host")
    text = ctl(lab, "node1", f"module add compose /srv/agent --vip {VIP + 3} --with node2 --yes")
    assert "farmctl module drill agent" in text
    assert "never tried" in farmctl(lab, "node1", "status agent")[1]
    assert not trial(lab, "agent")["has_served"]
    ctl(lab, "node1", "module drill agent --yes")
    assert "never tried" not in farmctl(lab, "node1", "status agent")[1]


def pass_and_give_way(lab):
    stacks.write(lab, {"compose.yaml": FILES["compose.yaml"].replace("\nvolumes:\n", f"\n{PROBE}")})
    stacks.compose(lab, "node1", "up --detach --wait")
    assert page(lab, "/cgi-bin/order?1", address="10.77.0.11") == "ordered\n"
    assert stacks.compose(lab, "node1", "exec -T probe wget -qO- http://10.77.0.13:8099/index.html") == "a node\n"

    ctl(lab, "node1", f"module add compose {FOLDER} --vip {VIP} --with node2 --yes")
    wait(lab, "the drill has ended", lambda: trial(lab, "shop")["at"])
    assert trial(lab, "shop")["good"], trial(lab, "shop")["text"]
    wait(lab, "nothing is left", lambda: not left_over(lab))
    assert orders(lab) == {1}
    assert sh(lab, "node1", "ls /srv/farm-compose/shop/data/volumes/marks") == ""
    assert sh(lab, "node2", "find /srv/farm-compose /var/lib/farmd -name drill") == ""

    begin_hanging_drill(lab)
    assert "->" not in sh(lab, "node2", f"{lab.plan.containers} ps --format '{{{{.Ports}}}}'")
    assert "stray-containers" not in stacks.problems(lab, "node2")
    sh(lab, "node2", "systemctl stop farmd; systemctl kill --signal=KILL farm-trial@shop")
    wait(lab, "the containers are gone without farmd", lambda: containers(lab) == [])
    sh(lab, "node2", "systemctl start farmd")

    begin_hanging_drill(lab)
    lose_power(lab, "node1")
    wait_state(lab, "node2", "ALONE (Ready)", 240, "shop")
    wait(lab, "clients are served", lambda: page(lab, "/cgi-bin/orders") == "1\n")
    wait(lab, "nothing is left", lambda: not left_over(lab))
    assert sh(lab, "node2", "journalctl -u farm-compose@shop | grep -c 'Starting farm-compose'") == "1\n"


def cluster(make_servers, package, engine):
    lab = stacks.cluster(make_servers, package, engine)
    give_scripts(lab, "node1", probe=WORKS, works=WORKS, fails=WORKS, calls=WORKS)
    give_scripts(
        lab, "node2", probe=LOOKS_AROUND, works=WORKS, fails=FAILS, calls="timeout 3 nslookup licence.example; exit 1\n"
    )
    for node in ("node2", "node3"):
        stacks.write(lab, {"index.html": "a node\n"}, "/srv/page", node)
        sh(lab, node, "systemd-run busybox httpd -f -p 8099 -h /srv/page")
    return lab


def test_a_standby_with_docker_proves_a_stack_or_says_that_it_has_not(make_servers, package):
    lab = cluster(make_servers, package, "docker")
    # First: beside a stack with a fixed subnet, any failure might come from the drill's other addresses.
    name_a_failure_until_a_release_mends_it(lab)
    doubt_a_failure_without_the_network(lab)
    say_never_tried_until_a_switchover(lab)
    pass_and_give_way(lab)


def test_a_drill_with_podman_is_cut_off_and_gives_way(make_servers, package):
    lab = cluster(make_servers, package, "podman")
    doubt_a_failure_without_the_network(lab)
    pass_and_give_way(lab)
