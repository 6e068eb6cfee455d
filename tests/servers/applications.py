# SPDX-License-Identifier: Apache-2.0
"""Debian's own applications on two whole servers with farmd, each with a page that says which server answers."""

from __future__ import annotations

import re
from pathlib import Path

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.support.servers.cluster import ctl

NODES = ["node1", "node2"]
APACHE, HAPROXY, PAGES, BOX, JOB = 8091, 8092, 8093, 8094, 8095
"""Where they listen; nginx has port 80."""
_PACKAGES = ("apache2", "haproxy", "podman", "runc", "busybox-static", "bind9", "postgresql")
# A server of the lab may set no limits and keep no keys.
_PREPARE = f"""
set -e
ip route add default via {GATEWAY} || true
printf 'a page\\r\\nFarm-Connection: %s/\\r\\n' "$(hostname)" > /var/www/html/index.html
sed -i 's/^Listen 80$/Listen {APACHE}/' /etc/apache2/ports.conf
printf 'listen farm\\n bind :{HAPROXY}\\n server a 127.0.0.1:80\\n' >> /etc/haproxy/haproxy.cfg
cat > /etc/systemd/system/pages.service <<end
[Service]
EnvironmentFile=/etc/pages
ExecStart=python3 -m http.server --directory /var/www/html \\$PORT
end
echo PORT={PAGES} > /etc/pages
sed 's/\\$PORT/{JOB}/' /etc/systemd/system/pages.service > /etc/systemd/system/job.service
cat > /etc/containers/containers.conf <<end
[containers]
keyring = false
pids_limit = 0
default_ulimits = ["nofile=1024:1024", "nproc=1000:1000"]
[engine]
runtime = "runc"
end
mkdir -p /tmp/image/bin /tmp/image/www
cp /bin/busybox /tmp/image/bin/
cp /var/www/html/index.html /tmp/image/www/
tar -C /tmp/image -c . | podman import - pages
podman create --name box --network host pages busybox httpd -f -p {BOX} -h /www
podman generate systemd --new --name box > /etc/systemd/system/box.service
podman rm box
systemctl daemon-reload
systemctl restart nginx apache2 haproxy pages box
"""


def two_servers(make_servers: MakeServers, package: Path) -> Lab:
    """They are a farm, and all applications run there on their own."""
    lab = make_servers(len(NODES), clients=1, packages=_PACKAGES)
    for node in NODES:
        sh(lab, node, _PREPARE)
        install(lab, node, package)
    said = ctl(lab, "node1", "init", "--vip", str(VIP), "--port", "80")
    ctl(lab, "node2", "join", *said.partition("farmctl join")[2].split()[:2])
    Farm(lab).wait_serving(NODES, seconds=60)
    return lab


def sh(lab: Lab, node: str, script: str) -> str:
    """What a shell script writes that has to succeed on a server."""
    done = lab.server(node).run(["sh", "-ec", script])
    assert done.returncode == 0, done.stderr
    return done.stdout


def serving(lab: Lab, name: str) -> set[str]:
    """The nodes that have clients of a module."""
    return {node for node in NODES if lab.api(node).module(name).data["serving"]}


def wait_serving(lab: Lab, name: str, *nodes: str, seconds: float = 60) -> None:
    """Until exactly these nodes have clients of a module."""
    Farm(lab).wait(f"{name} is served by {nodes}", lambda: serving(lab, name) == set(nodes), seconds=seconds)


def listening(lab: Lab, node: str, port: int) -> set[str]:
    """The processes that listen on a port."""
    return set(re.findall(r"pid=(\d+)", sh(lab, node, f"ss -Hltnp sport = :{port}")))


def signal_server(lab: Lab, node: str, port: int, signal: str) -> None:
    """To all of them; one may end by itself meanwhile."""
    sh(lab, node, f"kill -{signal} {' '.join(listening(lab, node, port))} || true")
