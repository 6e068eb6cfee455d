# SPDX-License-Identifier: Apache-2.0
"""Servers that have only what Debian and farmd's package need, and a package source on their own disks."""

import fcntl
import hashlib
from unittest.mock import patch

from farmd.lab import serverdisk
from farmd.lab.plan import GATEWAY
from tests.servers.applications import sh

IN_STOCK = (
    *("haproxy", "nginx", "syncthing", "certbot", "restic", "git", "openssh-server", "python3-venv", "gunicorn"),
    *("postgresql", "postgresql-client", "mariadb-server", "mariadb-client", "redis-server", "redis-tools"),
    *("python3-django", "python3-dj-database-url", "python3-psycopg2", "python3-mysqldb", "python3-redis"),
)
_STOCK = """
cp /etc/resolv.conf "$root/etc/resolv.conf"
chroot "$root" apt-get -qy purge 'nginx*'
chroot "$root" apt-get -q update
chroot "$root" apt-get -qy install --download-only --no-install-recommends "$@"
mkdir "$root/srv/packages"
mv "$root"/var/cache/apt/archives/*.deb "$root/srv/packages"
cd "$root/srv/packages"
for file in *%3a*; do mv "$file" "$(echo "$file" | sed s/%3a/-/)"; done
apt-ftparchive packages . >Packages
cd /
rm -rf "$root"/var/lib/apt/lists/* "$root"/etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/srv/packages ./' >"$root/etc/apt/sources.list"
"""


def bare_servers(make_servers, count):
    """Return a lab of `count` such servers, with a client. They can install `IN_STOCK`."""
    with patch.object(serverdisk, "disk", return_value=_stocked_disk()):
        lab = make_servers(count, clients=1)
    for host in lab.plan.members:
        sh(lab, host.name, f"ip route replace default via {GATEWAY}; rm -r /etc/nginx /var/www")
    return lab


def _stocked_disk():
    base = serverdisk.disk((), print)
    digest = hashlib.sha256(f"{IN_STOCK}{_STOCK}".encode()).hexdigest()[:12]
    image = base.with_stem(f"{base.stem}-stocked-{digest}")
    with image.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not image.exists():
            serverdisk.copy(base, part := image.with_suffix(".part"))
            serverdisk.change(part, _STOCK, IN_STOCK)
            part.rename(image)
    return image
