# SPDX-License-Identifier: Apache-2.0
"""An upload folder on three servers with Debian 12's and 13's Syncthing, through mistakes, a new node and the proxy."""

import json
import re
import subprocess
import time
from contextlib import suppress

import pytest

from farmd.base.errors import FarmError
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from farmd.status.metrics.catalogue import CATALOGUE
from tests.servers import uploading
from tests.servers.installing import must
from tests.servers.uploading import AS_OWNER, FOLDER, NODES, folder_status, listing, wait_equal

pytestmark = pytest.mark.lab

MODULE = "/etc/farmd/modules/nginx/module.toml"


def as_owner(lab, node, script):
    done = lab.server(node).run([*AS_OWNER.split(), "sh", "-ec", f"cd {FOLDER}; {script}"])
    assert done.returncode == 0, done.stderr
    return done.stdout


def refused(lab, node, command):
    done = lab.server(node).run(["sh", "-c", command])
    assert done.returncode, done.stdout
    return " ".join(done.stderr.split())


def wait_problem(lab, node, code, seconds=60):
    Farm(lab).wait(f"{node} reports {code}", lambda: code in Farm(lab).problems(node), seconds=seconds)
    return Farm(lab).problems(node)[code]


def wait_healthy(lab):
    must(lab, "node1", "farmctl status --wait 120")


def has_clients(lab, node, asked="node1"):
    return Farm(lab).buckets(asked, group="nginx").get(node, 0) > 0


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = module_servers(4, clients=1, packages=uploading.PACKAGES, debian=(12, 13, 12, 12))
    uploading.prepare(lab, package)
    must(lab, "node2", f"install -d -o www-data -g www-data {FOLDER}")
    for node in ("node1", "node2"):
        as_owner(lab, node, f"mkdir -m 751 old; for n in $(seq 30); do echo $n >old/$n; done; echo {node} >from-{node}")

    assert "no such folder" in refused(lab, "node1", f"farmctl module add nginx --uploads {FOLDER}s --yes")
    must(lab, "node3", "mv /usr/bin/syncthing /usr/bin/away")
    refusal = refused(lab, "node1", f"farmctl module add nginx --uploads {FOLDER} --yes")
    assert "node3 lacks" in refusal
    assert "apt-get install syncthing" in refusal
    must(lab, "node3", "mv /usr/bin/away /usr/bin/syncthing")
    as_owner(lab, "node2", "python3 -c \"import sqlite3; sqlite3.connect('a.db').execute('create table a (b)')\"")
    assert "a.db on node2 belongs to a database" in refused(
        lab, "node1", f"farmctl module add nginx --uploads {FOLDER} --yes"
    )
    as_owner(lab, "node2", "rm a.db")

    uploading.add_module(lab, "--affinity client-ip-port")
    wait_equal(lab)
    return lab


@pytest.fixture(autouse=True)
def logs(lab):
    yield
    for node in NODES:
        with suppress(FarmError):  # pytest shows this after a failure.
            look = "farmctl status nginx; journalctl -n 40 -u farmd -u 'farm-uploads@*' -o short | cut -c8-220"
            print(node, lab.server(node).run(["sh", "-c", look]).stdout)


def test_the_files_of_all_nodes_are_merged_and_no_shared_path_has_them(lab):
    assert {"from-node1", "from-node2", "old/30"} <= listing(lab, "node3").keys()
    assert must(lab, "node3", f"stat -c %U {FOLDER} {FOLDER}/old/1").split() == ["www-data"] * 2
    wait_healthy(lab)
    assert [folder_status(lab, node)["conflicts"] for node in NODES] == [0, 0, 0]
    assert "media" not in must(lab, "node1", "farmctl sync --dry-run")


def test_each_node_has_the_folders_metrics(lab):
    targets = json.loads(must(lab, "node1", "farmctl --json cluster metrics on 2>/dev/null"))["data"]["targets"]
    wanted = {name for name in CATALOGUE if name.startswith("farm_uploads_")}

    def exported(target):
        scraped = lab.exec("client1", ["curl", "-s", f"http://{target}/metrics"]).stdout
        return set(re.findall(rf'^(farm_uploads_\w+){{.*path="{FOLDER}"', scraped, re.MULTILINE))

    Farm(lab).wait("all have them", lambda: [exported(targets[node]) for node in NODES] == [wanted] * len(NODES))
    wait_healthy(lab)


def test_syncthing_is_the_owners_and_reaches_only_the_nodes(lab):
    for node in ("node1", "node2"):
        pid = must(lab, node, "pgrep -x syncthing").strip()
        status = must(lab, node, f"cat /proc/{pid}/status")
        assert re.search(r"Uid:\t33\t33\t33\t33\n.*CapPrm:\t0+\n", status, re.DOTALL)
        sockets = [line.split() for line in must(lab, node, "ss -Htuanp | grep syncthing").splitlines()]
        own = str(lab.plan.host(node).addresses[0].ip)
        others = {str(lab.plan.host(other).addresses[0].ip) for other in NODES}
        assert {(words[0], words[4].rpartition(":")[0]) for words in sockets} == {("tcp", own)}
        assert {words[5].rpartition(":")[0] for words in sockets if words[1] == "ESTAB"} == others - {own}


def put_and_get(lab, prefix, count=40):
    """Upload files, and read each at once by another connection. Return the status codes of the reads."""
    put = f"curl -sf -T /etc/passwd http://{VIP}/media/{prefix}/$n"
    get = f"curl -s -o /dev/null -w '%{{http_code}} ' http://{VIP}/media/{prefix}/$n"
    return lab.exec("client1", ["sh", "-c", f"for n in $(seq {count}); do {put} && {get}; done"]).stdout.split()


def test_the_uploader_sees_a_file_at_once_whatever_the_affinity(lab):
    assert 'affinity = "client-ip-port"' in must(lab, "node1", f"cat {MODULE}")
    assert put_and_get(lab, "direct") == ["200"] * 40
    assert "direct/40" in wait_equal(lab)


def test_nobody_gets_a_file_before_it_is_closed(lab):
    slow = (
        "mkdir -p new/deep; exec 3>'new/deep/a [1].bin'; echo half >&3; echo other >new/other; read go; echo rest >&3"
    )
    argv = lab.server("node1").command([*AS_OWNER.split(), "sh", "-ec", f"cd {FOLDER}; {slow}"])
    with subprocess.Popen(argv, stdin=subprocess.PIPE) as writer:
        Farm(lab).wait("its neighbour is there", lambda: all("new/other" in listing(lab, node) for node in NODES))
        must(lab, "node1", "systemctl restart 'farm-uploads@*'")  # That scans the whole folder.
        as_owner(lab, "node1", "echo later >new/later")
        Farm(lab).wait("a later file is there", lambda: all("new/later" in listing(lab, node) for node in NODES))
        assert ["new/deep/a [1].bin" in listing(lab, node) for node in NODES] == [True, False, False]
        writer.communicate(b"go\n")
    wait_equal(lab)
    assert as_owner(lab, "node2", "cat 'new/deep/a [1].bin'") == "half\nrest\n"


def test_deployments_and_rollbacks_leave_the_uploads(lab):
    before = wait_equal(lab)
    inodes = [must(lab, node, f"stat -c %i {FOLDER}") for node in NODES]
    must(lab, "node1", "mkdir -p /srv/next/media; echo next | tee /srv/next/index.html /srv/next/media/stray")
    must(lab, "node1", "farmctl deploy /srv/next --to /var/www/site; farmctl rollback release --yes; farmctl sync")
    as_owner(lab, "node2", "echo after >after-deployment")
    assert wait_equal(lab).keys() == {*before, "after-deployment"}
    assert [must(lab, node, f"stat -c %i {FOLDER}") for node in NODES] == inodes


def test_one_command_brings_deleted_and_overwritten_files_back(lab):
    before = wait_equal(lab)
    as_owner(lab, "node1", "rm -r old; echo wrong >from-node1")
    wait_equal(lab)
    as_owner(lab, "node2", "echo worse >from-node1")
    assert "old/1" not in wait_equal(lab)

    assert "old/7" in must(lab, "node1", "farmctl module undelete nginx --since 10m --dry-run")
    assert "brought back 30 files" in must(lab, "node1", "farmctl module undelete nginx --since 10m --yes")
    assert wait_equal(lab) | {"from-node1": before["from-node1"]} == before
    assert must(lab, "node1", f"stat -c %a {FOLDER}/old") == "751\n"
    assert "old/" not in must(lab, "node1", "farmctl module undelete nginx --since 10m --overwritten --dry-run")
    must(lab, "node3", f"farmctl module undelete {FOLDER}/from-node1 --since 10m --overwritten --yes")
    assert wait_equal(lab) == before


@pytest.mark.parametrize(
    "mistake",
    [
        f"rm -r {FOLDER}",
        f"cd {FOLDER}/..; cp -a media part; rm -r part/old; mv media /srv/whole; mv part media",
    ],
    ids=["removed", "half-copied"],
)
def test_a_folder_that_is_lost_on_one_node_is_filled_again(lab, mistake):
    before = wait_equal(lab)
    must(lab, "node3", mistake)
    Farm(lab).wait("node3 has its files again", lambda: listing(lab, "node3") == before, seconds=90)
    assert wait_equal(lab) == before


def wait_held(lab, node, missing):
    """Wait until `node` holds back the deletion of so many files, and has no clients. Return the problem."""
    Farm(lab).wait("it is held", lambda: folder_status(lab, node)["held_files"] == missing, seconds=90)
    Farm(lab).wait(f"{node} has no clients", lambda: not has_clients(lab, node))
    Farm(lab).wait(
        "it says so", lambda: wait_problem(lab, node, "uploads-deletion-held")["values"]["missing"] == missing
    )
    return Farm(lab).problems(node)["uploads-deletion-held"]


def codes_for_client(lab, names):
    gets = [f"http://{VIP}/media/{name}" for name in names]
    curl = ["curl", "-s", "-w", "\\ncode %{http_code}\\n", *gets]
    return re.findall(r"^code (\d+)$", lab.exec("client1", curl).stdout, re.MULTILINE)


def node_of_client(lab):
    headers = lab.exec("client1", ["curl", "-sI", f"http://{VIP}/"]).stdout
    return re.search(r"^Node: (\w+)", headers, re.MULTILINE)[1]


def test_a_deletion_of_most_files_reaches_no_client_until_it_is_confirmed(lab):
    as_owner(
        lab, "node1", "for d in 1 2 3; do mkdir -p many/$d; for n in $(seq 60); do echo $n >many/$d/$n; done; done"
    )
    many = [f"many/{folder}/{number}" for folder in (1, 2, 3) for number in range(1, 61)]
    Farm(lab).wait("all have them", lambda: all(set(many) <= listing(lab, node).keys() for node in NODES), seconds=90)
    before = wait_equal(lab)
    wait_healthy(lab)
    assert "no deletion is held" in refused(lab, "node1", "farmctl module confirm nginx --yes")
    loser = node_of_client(lab)
    keepers = [node for node in NODES if node != loser]

    must(lab, loser, f"rm -r {FOLDER}/many")
    problem = wait_held(lab, loser, len(many))
    assert (problem["severity"], problem["values"]["files"]) == ("error", len(before))
    assert f"{FOLDER}/many/1" in problem["values"]["cause"]
    assert "uploads-deletion-held" in must(lab, keepers[0], "farmctl status || true")
    assert codes_for_client(lab, many) == ["200"] * len(many)
    assert put_and_get(lab, "during", 3) == ["200"] * 3
    Farm(lab).wait("all have them", lambda: all("during/3" in listing(lab, node) for node in NODES))

    lab.server(loser).reboot()
    wait_held(lab, loser, len(many))
    refused(lab, keepers[0], "farmctl module confirm nginx </dev/null")
    assert codes_for_client(lab, many) == ["200"] * len(many)
    must(lab, keepers[0], "farmctl module undelete nginx --yes")
    before = wait_equal(lab)
    assert set(many) <= before.keys()
    wait_healthy(lab)

    must(lab, "node2", f"systemctl stop farmd 'farm-uploads@*'; rm -r {FOLDER}/many; systemctl start farmd")
    wait_held(lab, "node2", len(many))
    assert [listing(lab, node) for node in ("node1", "node3")] == [before] * 2
    must(lab, "node1", f"farmctl module confirm {FOLDER} --yes")
    assert wait_equal(lab).keys() == before.keys() - set(many)
    assert codes_for_client(lab, many[:3]) == ["404"] * 3
    wait_healthy(lab)


def test_an_unmounted_disk_deletes_nothing_and_a_full_one_is_reported(lab):
    before = wait_equal(lab)
    mount = f"mount -t tmpfs -o size=20m,uid=33,gid=33,mode=755 disk {FOLDER}"
    must(lab, "node3", f"mv {FOLDER} /srv/former; mkdir {FOLDER}; {mount}")
    Farm(lab).wait("the new disk is filled", lambda: listing(lab, "node3") == before, seconds=90)
    wait_equal(lab)
    as_owner(lab, "node1", "rm from-node2")
    wait_equal(lab)
    assert must(lab, "node3", f"find {FOLDER}/.farm-kept -name 'from-node2~*'")
    assert lab.server("node3").run([*AS_OWNER.split(), "ls", f"{FOLDER}/.farm-kept"]).returncode

    must(lab, "node3", f"cat /dev/zero >{FOLDER}/.farm-kept/filler || true")
    wait_problem(lab, "node3", "uploads-disk-full")
    before = listing(lab, "node1")
    must(lab, "node3", f"umount --lazy {FOLDER}")
    assert "nothing is mounted" in wait_problem(lab, "node3", "uploads-halted")["text"]
    Farm(lab).wait("node3 has no clients", lambda: not has_clients(lab, "node3"))
    assert (listing(lab, "node1"), listing(lab, "node3")) == (before, {})

    must(lab, "node3", f"chown www-data: {FOLDER}; mkdir -p {FOLDER}/.stfolder")
    assert wait_equal(lab) == before
    wait_healthy(lab)


def test_both_versions_of_a_conflict_survive_outside_the_folder(lab):
    as_owner(lab, "node1", "echo first >both.txt")
    wait_equal(lab)
    lab.link_down("node3")
    as_owner(lab, "node3", "echo three >both.txt")
    time.sleep(2)
    as_owner(lab, "node1", "echo one >both.txt")
    lab.link_up("node3")

    assert not any("conflict" in name for name in wait_equal(lab))
    assert as_owner(lab, "node3", "cat both.txt") == "one\n"
    assert "both.sync-conflict" in wait_problem(lab, "node3", "uploads-conflict")["text"]
    assert "uploads-conflict" in must(lab, "node1", "farmctl status || true")
    conflicts = f"{folder_status(lab, 'node3')['kept_in']}/conflicts"
    assert must(lab, "node3", f"cat {conflicts}/*; rm {conflicts}/*") == "three\n"
    Farm(lab).wait("the warning ends", lambda: "uploads-conflict" not in Farm(lab).problems("node3"))


def test_a_node_gets_clients_only_when_it_has_caught_up_or_is_the_last(lab):
    wait_healthy(lab)
    closed = "nft add table inet t; nft add chain inet t c '{ type filter hook input priority 0; }'"
    closed += "; nft add rule inet t c tcp dport 4900-4999 drop; nft add rule inet t c tcp sport 4900-4999 drop"
    lab.link_down("node3")
    must(lab, "node3", closed)
    as_owner(lab, "node3", "echo last >last-of-node3")
    as_owner(lab, "node1", "echo new >meanwhile; rm old/5")
    Farm(lab).wait("node3 is out", lambda: not has_clients(lab, "node3"))
    lab.link_up("node3")

    wait_problem(lab, "node3", "uploads-peer-unreachable")
    assert "uploads-behind" in Farm(lab).problems("node3")
    assert [has_clients(lab, node) for node in NODES] == [True, True, False]
    assert folder_status(lab, "node3")["behind_seconds"] > 20
    must(lab, "node1", "farmctl --node node1 module stop nginx; farmctl --node node2 module stop nginx")
    Farm(lab).wait("node3 is the last resort", lambda: has_clients(lab, "node3"))
    assert re.search(r"nginx +at-risk", must(lab, "node3", "farmctl status || true"))
    must(lab, "node1", "farmctl --node node1 module start nginx; farmctl --node node2 module start nginx")

    must(lab, "node3", "nft delete table inet t")
    files = wait_equal(lab)
    assert ("last-of-node3" in files, "meanwhile" in files, "old/5" in files) == (True, True, False)
    Farm(lab).wait("all have clients", lambda: all(has_clients(lab, node) for node in NODES), seconds=120)


def test_a_file_that_was_not_synced_is_not_emptied_by_a_power_cut(lab):
    as_owner(lab, "node1", "head -c 200000 /dev/urandom >unsynced")
    as_owner(lab, "node2", "echo brief >brief")
    before = wait_equal(lab)
    time.sleep(2)
    lab.power("node1", Power.CUT)
    as_owner(lab, "node2", "rm brief")
    lab.power("node1", Power.ON)
    del before["brief"]
    assert wait_equal(lab) == before


def test_a_new_node_gets_the_files_and_a_removed_one_no_more(lab):
    before = wait_equal(lab)
    uploading.join(lab, "node4")
    assert wait_equal(lab, [*NODES, "node4"]) == before
    must(lab, "node1", "farmctl node leave node4; farmctl node remove node4 --yes")
    wait_equal(lab)
    address = lab.plan.host("node4").addresses[0].ip
    is_forgotten = f"! grep -q {address} /var/lib/farm-uploads/*/syncthing/config.xml"
    for node in NODES:
        Farm(lab).wait(
            "node4 is no peer", lambda node=node: not lab.server(node).run(["sh", "-c", is_forgotten]).returncode
        )
    as_owner(lab, "node1", "echo secret >after-removal")
    wait_equal(lab)
    assert listing(lab, "node4") == before


def test_behind_the_proxy_the_uploader_sees_a_file_at_once_and_nobody_a_file_of_syncthing(lab):
    wait_healthy(lab)
    must(lab, "node1", "sed -i 's/listen 80;/listen 8000;/' /etc/nginx/conf.d/site.conf")
    must(lab, "node1", "farmctl sync --together --accept unhealthy")
    must(lab, "node1", "farmctl module add proxy --to nginx:8000 --yes")
    wait_healthy(lab)

    assert put_and_get(lab, "proxied") == ["200"] * 40
    for node in NODES:
        as_owner(lab, node, "echo half >.syncthing.a.jpg.tmp")
    for name in (".syncthing.a.jpg.tmp", "%2esyncthing.a.jpg.tmp", ".stignore"):
        curl = ["curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", f"http://{VIP}/media/{name}"]
        assert lab.exec("client1", curl).stdout == "404"


def test_without_the_key_the_folder_is_a_plain_one_again(lab):
    before = wait_equal(lab)
    must(lab, "node1", f"sed -i /^uploads/d {MODULE}; farmctl apply")
    for node in NODES:
        Farm(lab).wait("all is removed", lambda node=node: not must(lab, node, "ls /var/lib/farmd/uploads"))
        assert not must(
            lab, node, f"pgrep -x syncthing || :; ls /var/lib/farm-uploads; ls -A {FOLDER} | grep '^[.]st' || :"
        )
        assert listing(lab, node) == before
