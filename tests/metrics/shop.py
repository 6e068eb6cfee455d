# SPDX-License-Identifier: Apache-2.0
"""Three whole servers under load: a website, an application with a pool of workers, and PostgreSQL."""

from contextlib import contextmanager

from farmd.config.module.values import MIRROR_PORT
from farmd.lab.crowd import Crowd, VisitPattern, add_addresses
from farmd.lab.plan import POOL_PORT, POOL_TLS_PORT, VIP
from farmd.lab.pool import CERTIFICATE, new_certificate
from tests.acceptance.visitors import AS_INSTALLED
from tests.metrics.monitored import dropping
from tests.servers import database
from tests.servers.installing import must

_UNIT = f"""
[Service]
ExecStart=/usr/lib/farmd/bin/python3 -I -m farmd.lab.pool %H /srv {POOL_PORT} {POOL_TLS_PORT}
"""
_MODULE = f"""
services = ["shop"]
balance = "load"

[[vip]]
address = "{VIP}"

[[rule]]
port = {POOL_PORT}
affinity = "client-ip-port"
"""


def open_shop(lab, package):
    """Install the modules `db`, `website` and `shop` on bare servers."""
    for node in database.NODES:
        lab.server(node).path(f"/srv/{CERTIFICATE}").write_text(new_certificate(str(VIP)))
        lab.server(node).path("/etc/systemd/system/shop.service").write_text(_UNIT)
        must(lab, node, f"{AS_INSTALLED}seq 3000 >/var/www/html/index.html; mkdir /srv/shop")
    database.protect(lab, package)
    lab.server("node1").path("/srv/shop/module.toml").write_text(_MODULE)
    must(lab, "node1", f"farmctl module add nginx --name website --vip {VIP} --yes; farmctl sync --accept overwrite")
    must(lab, "node1", "farmctl module add /srv/shop --yes; farmctl status --wait")


@contextmanager
def customers(lab, folder, rate):
    """Clients of all three. `rate` is the requests a second to each of the two sites."""
    add_addresses(lab.plan)
    namespace = lab.plan.host("client1").namespace
    browsing = VisitPattern(80, path="/", requests=4, pause_s=0.05)
    with database.committing_clients(lab, folder), Crowd(namespace, rate), Crowd(namespace, rate, browsing):
        yield


@contextmanager
def slow_shop(lab, node):
    must(lab, node, "systemctl kill --signal=USR1 shop")
    try:
        yield
    finally:
        must(lab, node, "systemctl kill --signal=HUP shop")


def standby_behind(lab):
    """Until the block ends, a firewall keeps the database's writes from its standby."""
    return dropping(lab, f"tcp dport {MIRROR_PORT}", *database.PAIR)
