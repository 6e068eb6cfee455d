# SPDX-License-Identifier: Apache-2.0
"""Runs in a guest, on the package's Python: one node serves a client, and prints what that client gets.

The guest's root is a Debian with the package installed. It has no systemd running, so `setpriv` takes the rights away.
"""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

NODE = "10.77.0.11"
VIP = "10.77.0.100"
PATIENCE_S = 900
"""This only tells a hang from a slow start: under emulation on a busy machine, farmd needs minutes."""
PREPARE = f"""
ip link set lo up
touch /run/client
unshare --net=/run/client true
ip link add eth0 type veth peer name wire netns /run/client
ip address add {NODE}/24 dev eth0
ip link set eth0 up
nsenter --net=/run/client sh -ec 'ip address add 10.77.0.201/24 dev wire; ip link set wire up'
mkdir /sys/fs/cgroup/application
echo $$ >/sys/fs/cgroup/application/cgroup.procs
echo 'server {{ listen 80; return 200 page; }}' >/etc/nginx/conf.d/site.conf
nginx
mkdir -p /etc/farmd /run/farmd
farmctl cluster keygen /etc/farmd/farm.key
"""
FARM_TOML = f"""
[farm]
name = "guest"
key_file = "farm.key"
timing = "slow"
[node]
name = "node1"
interfaces = ["eth0"]
[[member]]
name = "node1"
number = 0
addresses = ["{NODE}"]
[[vip]]
address = "{VIP}"
[[rule]]
name = "web"
vip = "{VIP}"
protocol = "tcp"
port = 80
"""
METER = """
import pathlib
from farmd.cluster.filter.meter import TrafficMeter
total = TrafficMeter(pathlib.Path("/sys/fs/bpf/farmd")).totals([1])[1]
print("client, in the meter:", "answered" if total.connections and any(total.answers) else total)
"""
# The fence alone, as with `delivery = "external"`. It has no lease, so the application must fall silent.
FENCE = """
import os, pathlib, socket
from farmd.cluster.filter import fence, lone_fence, waiting
pins = pathlib.Path("/sys/fs/bpf/alone")
alone = lone_fence.LoneFence(pins, [socket.if_nametoindex("eth0")])
alone.fence_applications(fence.LocalPrograms(frozenset([os.stat("/sys/fs/cgroup/application").st_ino])))
waiting.put_in_place(pins, waiting.bitmaps_map_id(waiting.newest_pin_dir(pins)))
"""


def as_unit(*command):
    unit = Path("/usr/lib/systemd/system/farmd.service").read_text()
    names = re.search(r"(?m)^CapabilityBoundingSet=(.*)", unit)[1].lower().replace("cap_", "+").split()
    return ["setpriv", f"--bounding-set=-all,{','.join(names)}", "--inh-caps=-all", "--no-new-privs", *command]


def page(address):
    curl = ["nsenter", "--net=/run/client", "curl", "-s", "--max-time", "3", f"http://{address}/"]
    return subprocess.run(curl, capture_output=True, text=True, check=False).stdout or "nothing"


def report(step, address, expected, daemon):
    """Print what the client gets, as soon as that is `expected` or waiting is of no use."""
    deadline = time.monotonic() + PATIENCE_S
    while (found := page(address)) != expected and time.monotonic() < deadline and daemon.poll() is None:
        time.sleep(2)
    print(f"client, {step}: {found}", flush=True)
    if found != expected:
        sys.exit(1)


def main():
    subprocess.run(["sh", "-ec", PREPARE], check=True)
    Path("/etc/farmd/farm.toml").write_text(FARM_TOML)
    group = Path("/sys/fs/cgroup/farmd")
    group.mkdir()
    daemon = subprocess.Popen(["sh", "-c", f'echo $$ >{group}/cgroup.procs; exec "$@"', "sh", *as_unit("farmd")])
    report("with a lease", VIP, "page", daemon)
    subprocess.run(as_unit(sys.executable, "-c", METER), check=True)

    for pid in (group / "cgroup.procs").read_text().split():
        os.kill(int(pid), signal.SIGSTOP)
    report("after the lease", VIP, "nothing", daemon)

    report("before the fence", NODE, "page", daemon)
    subprocess.run(as_unit(sys.executable, "-c", FENCE), check=True)
    report("behind the fence", NODE, "nothing", daemon)


if __name__ == "__main__":
    main()
