# SPDX-License-Identifier: Apache-2.0
"""Apache behind the proxy sees its clients while nodes come and go, and is as before when the proxy has gone."""

import re

import pytest

from farmd.config.shared_paths import PROXY_SETTINGS_FILE
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, SITE_NAME, VIP
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import newest_package
from tests.servers.installing import must

pytestmark = pytest.mark.lab

SETTINGS_FILE = f"/etc/apache2/conf-enabled/{PROXY_SETTINGS_FILE}"
SITE = f"""\
<VirtualHost *:8080>
    ServerName {SITE_NAME}
    DocumentRoot /var/www/html
    CustomLog /var/log/apache2/access.log combined
    Header always set Seen "expr=%{{REMOTE_ADDR}} %{{reqenv:HTTPS}}"
    <Location /intern>
        Require ip 10.77.0.0/25
    </Location>
</VirtualHost>
"""
INSTALL = f"""
systemctl disable -q --now nginx haproxy
ip route replace default via {GATEWAY}
mkdir /var/www/html/intern; echo secret >/var/www/html/intern/index.html
mkdir /var/www/html/docs; echo docs >/var/www/html/docs/index.html
echo Listen 8080 >/etc/apache2/ports.conf
a2enmod -q headers
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={SITE_NAME} -keyout - >/etc/site.pem
systemctl restart apache2
"""
PROXY = f"""\
vip = [{{ address = "{VIP}" }}]
rule = [{{ port = 443, affinity = "client-ip-port" }}]
proxy = {{ to = "apache:8080", certificates = ["/etc/site.pem"] }}
"""
FORGED = "-H 'X-Real-IP: 10.77.0.5' -H 'X-Forwarded-For: 10.77.0.5' -H 'X-Forwarded-Proto: https'"
SHOWN = "curl -sk -m 30 -o /dev/null -w '%{http_code} %header{seen} %{redirect_url}'"


def join(lab, node):
    must(lab, node, re.search(r"farmctl join \S+ \S+", must(lab, "node1", "farmctl invite"))[0])


def test_apache_takes_a_clients_address_from_the_present_nodes_alone(make_servers):
    lab = make_servers(3, packages=("apache2", "haproxy"))
    farm = Farm(lab)
    install_on_all(lab, newest_package())
    addresses = {host.name: str(host.addresses[0].ip) for host in lab.plan.members}
    outsider = str(lab.plan.client_hosts[0].addresses[0].ip)
    for node in addresses:
        lab.server(node).path("/etc/apache2/sites-available/000-default.conf").write_text(SITE)
        must(lab, node, INSTALL)
    must(lab, "node1", f"farmctl init --vip {VIP} --port 8080 --timing slow")
    join(lab, "node2")
    must(lab, "node1", f"farmctl module add apache --vip {VIP} --port 8080 --yes; farmctl sync --accept overwrite")
    must(
        lab,
        "node1",
        f"mkdir /srv/proxy; echo '{PROXY}' >/srv/proxy/module.toml; farmctl module add /srv/proxy --yes",
    )

    def visit(url):
        curl = f"{SHOWN} {FORGED} --resolve {SITE_NAME}:443:{VIP} {url}"
        return lab.exec("client1", ["sh", "-c", curl]).stdout.split()

    def believes(server, sender):
        """Return whether the Apache of `server` takes the word of `sender` on a client's address."""
        return "10.77.0.5" in lab.server(sender).run(["sh", "-c", f"{SHOWN} {FORGED} {addresses[server]}:8080"]).stdout

    def wait_without_findings(*nodes):
        farm.wait("no node has a finding", lambda: not any(map(farm.problems, nodes)), seconds=180)

    farm.wait("the proxy serves", lambda: visit(f"https://{SITE_NAME}/")[:1] == ["200"], seconds=120)
    assert visit(f"https://{SITE_NAME}/intern/") == ["403", outsider, "on"]
    assert visit(f"https://{SITE_NAME}/docs") == ["301", outsider, "on", f"https://{SITE_NAME}/docs/"]
    assert visit(f"http://{addresses['node1']}:8080/intern/") == ["403", outsider]
    assert not believes("node1", "node3")

    join(lab, "node3")
    farm.wait(
        "all take each other's word", lambda: believes("node1", "node3") and believes("node3", "node2"), seconds=120
    )
    wait_without_findings(*addresses)

    # The file is no change to the shared settings, and outlives a version that replaces its folder.
    must(lab, "node1", "echo TraceEnable off >/etc/apache2/conf-enabled/more.conf; farmctl sync --together")
    assert PROXY_SETTINGS_FILE not in must(lab, "node1", "farmctl rollback release --yes")
    assert all(lab.server(node).path(SETTINGS_FILE).exists() for node in addresses)
    wait_without_findings(*addresses)

    must(lab, "node1", "farmctl node remove node3 --yes")
    farm.wait("a former node is a stranger", lambda: not believes("node1", "node3"), seconds=120)
    assert believes("node1", "node2")
    must(lab, "node3", "dpkg --remove farmd")

    must(lab, "node1", "farmctl module remove proxy --yes")
    farm.wait("it is undone", lambda: not (believes("node1", "node2") or believes("node2", "node1")), seconds=120)
    assert not any(lab.server(node).path(SETTINGS_FILE).exists() for node in addresses)
