# SPDX-License-Identifier: Apache-2.0
"""Three servers write and delete uploads through 20 partitions, reboots and power cuts, or 6 with `--rotate`."""

import hashlib
import random
import time

import pytest

from farmd.lab.farm import Farm
from farmd.model.cluster.nodes import Power
from tests.servers import uploading
from tests.servers.installing import must
from tests.servers.uploading import FOLDER, NODES, folder_status, wait_equal

pytestmark = [pytest.mark.lab, pytest.mark.timeout(2400)]

LOG = "/var/lib/writer/log"
# It writes each file in place and in two halves. It deletes the files of all nodes.
_WRITER = f"""
import hashlib, os, random, socket, time
os.chdir("{FOLDER}")
log = os.open("{LOG}", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_DSYNC)

def sync(path):
    os.fsync(fd := os.open(path, os.O_RDONLY))
    os.close(fd)

while not os.path.exists("{LOG}.end"):
    folder = str(int(time.time()) // 20)
    name = f"{{folder}}/{{socket.gethostname()}}-{{time.time_ns()}}"
    os.makedirs(folder, exist_ok=True)
    with open(name, "wb", buffering=0) as file:
        for half in range(2):
            file.write(hashlib.sha256(name.encode()).digest() * 500)
            time.sleep(0.05)
    for path in (name, folder, "."):
        sync(path)
    os.write(log, f"written {{name}}\\n".encode())
    victim = f"{{folder}}/{{random.choice(os.listdir(folder))}}"
    if random.random() < 0.2 and "/node" in victim:
        os.write(log, f"doomed {{victim}}\\n".encode())
        try:
            os.unlink(victim)
        except FileNotFoundError:
            continue
        sync(folder)
        os.write(log, f"deleted {{victim}}\\n".encode())
    time.sleep(0.15)
"""
_UNIT = """
[Service]
User=www-data
StateDirectory=writer
ExecStart=python3 /opt/writer.py
[Install]
WantedBy=multi-user.target
"""


def pull_cable(lab, node, chance):
    lab.link_down(node)
    time.sleep(chance.uniform(2, 15))
    lab.link_up(node)


def split(lab, node, chance):
    lab.split([[other for other in NODES if other != node], [node]])
    time.sleep(chance.uniform(2, 15))
    lab.heal()


def reboot(lab, node, _):
    lab.server(node).reboot()


def cut_power(lab, node, chance):
    lab.power(node, Power.CUT)
    time.sleep(chance.uniform(0, 5))
    lab.power(node, Power.ON)


def logged(lab, verb):
    lines = [line for node in NODES for line in lab.server(node).path(LOG).read_text().splitlines()]
    return {line.split()[1] for line in lines if line.startswith(verb)}


def test_all_folders_end_equal_with_every_synced_upload_and_no_deleted_one(make_servers, package, request):
    lab = make_servers(len(NODES), packages=uploading.PACKAGES, debian=(12, 13, 12))
    uploading.prepare(lab, package)
    uploading.add_module(lab)
    wait_equal(lab)
    for node in NODES:
        lab.server(node).path("/opt/writer.py").write_text(_WRITER)
        lab.server(node).path("/etc/systemd/system/writer.service").write_text(_UNIT)
        must(lab, node, f"systemctl enable --now writer; until test -s {LOG}; do sleep 0.1; done; sync -f /")

    chance = random.Random(seed := random.randrange(1 << 32))
    print("seed", seed)
    count = 20 if request.config.getoption("--rotate") is None else 6
    for fault in ([cut_power, pull_cable, cut_power, reboot, split] * 4)[:count]:
        node = chance.choice(NODES)
        earlier = logged(lab, "written")
        began_s = time.time()
        fault(lab, node, chance)
        # What the others had before the return must be there when the node counts as current again.
        took_s = Farm(lab).wait(
            f"{node} is current", lambda node=node: folder_status(lab, node)["state"] == "current", seconds=120
        )
        lacking = earlier - uploading.listing(lab, node).keys() - logged(lab, "doomed")
        print(fault.__name__, node, f"at {began_s:.1f}, current after {took_s:.0f} s")
        assert not lacking
        time.sleep(chance.uniform(0, 3))

    for node in NODES:
        must(lab, node, f"systemctl is-active writer; touch {LOG}.end")
        must(lab, node, "while systemctl -q is-active writer; do sleep 0.2; done")
    files = wait_equal(lab)
    kept = logged(lab, "written") - logged(lab, "doomed")
    print(len(kept), "uploads are kept,", len(logged(lab, "deleted")), "were deleted")
    assert len(kept) > 30 * count
    whole = {name: hashlib.md5(hashlib.sha256(name.encode()).digest() * 1000).hexdigest() for name in kept}
    assert {name: files.get(name) for name in kept} == whole
    assert sorted(logged(lab, "deleted") & files.keys()) == []
    must(lab, "node1", "farmctl status --wait 120")
