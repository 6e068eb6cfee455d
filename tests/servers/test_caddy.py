# SPDX-License-Identifier: Apache-2.0
"""Debian's Caddy on two servers: with its automatic HTTPS, and then by the guide. The tests build on each other."""

import json
import tomllib
from concurrent.futures import ThreadPoolExecutor

import pytest

from farmd.base.findings.catalogue.modules import CHECK_NEVER_PASSED
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.servers.bytecode import install
from tests.servers.documents import ROOT, blocks
from tests.servers.installing import NODES, must
from tests.servers.terminal import type_in
from tests.support.authority import authority

pytestmark = pytest.mark.lab

NAME = "www.example.com"
_BARE = f"""
ip route add default via {GATEWAY} || true
echo nameserver 127.0.0.1 > /etc/resolv.conf
systemctl disable --now nginx
systemctl reset-failed
systemctl restart caddy
rm /var/www/stream.txt
update-ca-certificates
"""


@pytest.fixture(scope="module")
def lab(module_servers, package, tmp_path_factory):
    lab = module_servers(len(NODES), clients=1, packages=("caddy", "certbot"))

    def prepare(node):
        must(lab, node, _BARE)
        install(lab, node, package)

    with authority(lab, tmp_path_factory.mktemp("pebble"), NODES) as lab.acme:
        with ThreadPoolExecutor() as pool:
            list(pool.map(prepare, NODES))
        must(lab, "node1", f"farmctl init --vip {VIP} --port 80 --timing slow")
        token = json.loads(must(lab, "node1", "farmctl --json invite"))["data"]["token"]
        must(lab, "node2", f"farmctl join {address_of(lab, 'node1')} {token}")
        yield lab


def address_of(lab, node):
    return lab.plan.host(node).addresses[0].ip


def serial(lab, address):
    """Of the certificate that is shown there; "" if the handshake fails."""
    ask = f"openssl s_client -connect {address}:443 -servername {NAME} </dev/null | openssl x509 -noout -serial"
    return lab.exec("client1", ["timeout", "5", "sh", "-c", ask]).stdout.strip()


def wait_for_one_certificate(lab, nodes, *, but=""):
    def is_one():
        found = {serial(lab, address_of(lab, node)) for node in nodes}
        return len(found) == 1 and not found & {"", but}

    Farm(lab).wait("all show one certificate", is_one, seconds=90)
    return serial(lab, address_of(lab, nodes[0]))


def pages(lab):
    """What 30 visitors get. They trust only the authority."""
    root = f"curl -sk https://{address_of(lab, 'client1')}:15000/roots/0"
    ask = f'curl -sSL -m 5 --cacert <(echo "$root") --resolve {NAME}:443:{VIP} https://{NAME}/ 2>&1'
    return set(
        lab.exec("client1", ["bash", "-c", f"root=$({root}); for _ in {{1..30}}; do {ask}; done"]).stdout.split()
    )


def renew(lab, node):
    must(lab, node, f"certbot -q renew --no-random-sleep-on-renew --force-renewal --server {lab.acme}")


def test_with_automatic_https_a_node_without_the_certificate_is_an_error(lab):
    nowhere = lab.acme.replace(":14000", ":14001")  # So that no node gets one by luck.
    caddyfile = f'{{\n cert_issuer acme {nowhere}\n}}\n{NAME} {{\n respond "a page"\n}}'
    for node in NODES:
        must(lab, node, f"echo '{caddyfile}' > /etc/caddy/Caddyfile; systemctl reload caddy")

    said = must(lab, "node1", f"farmctl module add farm --name caddy --service caddy --vip {VIP} --yes 2>&1")

    assert "farmctl help web-servers" in " ".join(said.split())
    for node in NODES:
        Farm(lab).wait(
            f"{node} reports it",
            lambda node=node: any(map(CHECK_NEVER_PASSED.matches, Farm(lab).status(node)["problems"])),
            seconds=120,  # A new application has a minute for its first good answer.
        )
    assert lab.server("node1").run(["farmctl", "status", "--check"]).returncode == 3


def test_the_guide_gives_every_node_the_certificate(lab):
    log, *steps = blocks(ROOT / "docs/reference/web-servers.md", "sh")
    unattended = f"certbot --server {lab.acme} -n --agree-tos --register-unsafely-without-email -d"
    for node in NODES:
        type_in(lab, node, log)
    for step in steps:
        # Each connection goes to any node, as those of a validator with several vantage points do.
        step = step.replace("add caddy", "add caddy --affinity client-ip-port")
        print(type_in(lab, "node1", step.replace("certbot -d", unattended)))

    assert wait_for_one_certificate(lab, NODES)
    assert pages(lab) == {"<h1>Shop</h1>"}
    module = tomllib.loads(must(lab, "node2", "cat /etc/farmd/modules/caddy/module.toml"))
    assert module["access_log"] == ["/var/log/caddy/shop.log"]
    assert f"{NAME}-443" in [check.get("name") for check in module["check"]]


def test_no_node_takes_settings_whose_key_caddy_cannot_read(lab):
    must(lab, "node2", f"install -m 600 /etc/letsencrypt/live/{NAME}/privkey.pem /etc/caddy/key.pem")
    must(lab, "node2", "sed -i 's|/etc/[^ ]*/privkey.pem|/etc/caddy/key.pem|' /etc/caddy/Caddyfile")

    refused = lab.server("node2").run(["farmctl", "sync"])

    must(lab, "node2", "farmctl sync discard")
    assert "permission denied" in " ".join(refused.stderr.split())


def test_every_node_has_a_renewed_certificate_also_one_that_was_dead(lab):
    first = wait_for_one_certificate(lab, NODES)
    renew(lab, "node1")
    second = wait_for_one_certificate(lab, NODES, but=first)
    assert pages(lab) == {"<h1>Shop</h1>"}

    lab.power("node1", Power.CUT)
    Farm(lab).wait("the other one serves", lambda: pages(lab) == {"<h1>Shop</h1>"}, seconds=60)
    renew(lab, "node2")
    third = wait_for_one_certificate(lab, NODES[1:], but=second)
    assert pages(lab) == {"<h1>Shop</h1>"}

    lab.power("node1", Power.ON)
    assert wait_for_one_certificate(lab, NODES) == third
    must(lab, "node2", "farmctl status --wait")
    assert pages(lab) == {"<h1>Shop</h1>"}
