# SPDX-License-Identifier: Apache-2.0
"""Servers whose nginx stores uploads by PUT, in a folder inside the shared /var/www."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from farmd.model.upload_folders import UploadFolderData
from tests.servers.bytecode import install_on_all
from tests.servers.installing import must

PACKAGES = ("syncthing", "haproxy")
NODES = ("node1", "node2", "node3")
FOLDER = "/var/www/site/media"
AS_OWNER = "setpriv --reuid www-data --regid www-data --clear-groups"
_SITE = r"""
rm /etc/nginx/conf.d/farm.conf /var/www/stream.txt
mkdir -p /var/www/site; echo page >/var/www/site/index.html
cat >/etc/nginx/conf.d/site.conf <<'END'
server {
    listen 80;
    root /var/www/site;
    add_header Node $hostname always;
    location /media/ { dav_methods PUT DELETE; dav_access all:r; create_full_put_path on; }
}
END
systemctl restart nginx
"""


def prepare(lab: Lab, package: Path, nodes: Sequence[str] = NODES) -> None:
    """Give all servers farmd and the site, and make `nodes` a cluster. Only node1 has the upload folder."""
    install_on_all(lab, package)
    for host in lab.plan.members:
        must(lab, host.name, _SITE)
    must(lab, "node1", f"install -d -o www-data -g www-data {FOLDER}; farmctl init --vip {VIP}")
    for node in nodes[1:]:
        join(lab, node)


def join(lab: Lab, node: str) -> str:
    """Have `node` join the cluster, and return what the command has printed."""
    return must(lab, node, re.findall(r"farmctl join [\w.:-]+ [\w.:=+/-]+", must(lab, "node1", "farmctl invite"))[-1])


def add_module(lab: Lab, options: str = "") -> str:
    """Add nginx with its upload folder, and publish node1's site."""
    output = must(lab, "node1", f"farmctl module add nginx --uploads {FOLDER} --yes {options}")
    return output + must(lab, "node1", "farmctl sync --accept overwrite")


def folder_status(lab: Lab, node: str) -> UploadFolderData:
    """Return what `node` says of its only upload folder."""
    return Farm(lab).status(node)["uploads"][0]


def listing(lab: Lab, node: str, folder: str = FOLDER) -> dict[str, str]:
    """Return the checksum of each upload on `node`, by name."""
    uploads = "-name .farm-kept -prune -o -type f ! -name .stignore ! -name '.syncthing.*'"
    find = f"cd {folder} && find . {uploads} -exec md5sum {{}} +"
    lines = lab.server(node).run(["sh", "-c", find]).stdout.splitlines()
    return {line[36:]: line[:32] for line in lines}


def wait_equal(lab: Lab, nodes: Sequence[str] = NODES, folder: str = FOLDER, seconds: float = 90) -> dict[str, str]:
    """Wait until `nodes` are current and have the same uploads, and return those."""
    listings: list[dict[str, str]] = []

    def are_equal() -> bool:
        states = [Farm(lab).status(node).get("uploads", ()) for node in nodes]
        if not all(state and state[0]["state"] == "current" for state in states):
            return False
        listings[:] = [listing(lab, node, folder) for node in nodes]
        return all(files == listings[0] for files in listings)

    Farm(lab).wait(f"{', '.join(nodes)} have the same uploads", are_equal, seconds=seconds)
    return listings[0]
