# SPDX-License-Identifier: Apache-2.0
"""Servers with three databases and an NFS server, and clients of Redis and NFS that write."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.servers.database import NODES, PAIR, add_module, must
from tests.servers.documents import recipe

PACKAGES = ("postgresql", "mariadb-server", "redis-server", "nfs-ganesha", "nfs-ganesha-vfs", "libnfs-utils")
REDIS = f"timeout 3 redis-cli -h {VIP} --no-auth-warning -a SECRET"
ASK_REDIS = f"""{REDIS} incr n | {{ read -r n && [ "$n" -gt 0 ] && printf '%x %x\\n' $n $((n-1)); }}"""
EXPORT = f"nfs://{VIP}/nfs"
# Each file has the next number as its name and as its content.
ASK_NFS = f"""{{ names=$(timeout 3 nfs-ls '{EXPORT}?version=4') && cd "$folder" &&
found=$(grep -oP ' n-\\K[0-9]+' <<< "$names" | sort -n | tail -n 1) && n=$((found+1)) && echo $n >next &&
timeout 3 nfs-cp next "{EXPORT}/n-$n?version=4" >&2 && printf '%x %x\\n' $n $found; }}"""


def open_redis(lab: Lab, name: str = "redis") -> None:
    with lab.server("node1").path(f"/etc/{name}/{name}.conf").open("a") as file:
        file.write("bind * -::*\n" + recipe("reference/databases.md", "requirepass"))
    must(lab, "node1", "systemctl", "restart", f"{name}-server")


def add_nfs(lab: Lab) -> None:
    """As the manual says."""
    settings = recipe("reference/file-servers.md", "EXPORT").replace("192.0.2", str(VIP).rpartition(".")[0])
    lab.server("node1").path("/etc/ganesha/ganesha.conf").write_text(settings)
    must(lab, "node1", "sh", "-ec", "mkdir -m 777 /srv/nfs; echo 0 >/srv/nfs/n-0; systemctl restart nfs-ganesha")
    add_module(lab, "nfs", "nfs", "--directory /srv/nfs --image 400M")


def on_each(nodes: Sequence[str], work: Callable[[str], object]) -> None:
    """At the same time."""
    with ThreadPoolExecutor(len(nodes)) as workers:
        list(workers.map(work, nodes))


def servers_with(make: MakeServers, package: Path, *units: str) -> Lab:
    """Servers with farmd. Of the disk's applications only `units` run, and only on the two nodes."""
    lab = make(len(NODES), clients=1, packages=PACKAGES)

    def prepare(node: str) -> None:
        others = {"postgresql", "mariadb", "redis-server", "nfs-ganesha"} - set(units if node in PAIR else ())
        must(lab, node, "systemctl", "disable", "--now", *others)
        install(lab, node, package)

    on_each(NODES, prepare)
    return lab
