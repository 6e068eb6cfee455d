# SPDX-License-Identifier: Apache-2.0
"""Own certificates and plain HTTP, on three servers without certbot. The tests build on each other."""

import json
import threading
from collections import Counter
from contextlib import contextmanager

import pytest

from farmd.base.findings.catalogue.own_certificates import OWN_CERTIFICATE_EXPIRES
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.documents import recipe
from tests.servers.terminal import HERE, type_in
from tests.support.apps.cluster import AS_INSTALLED, PACKAGES
from tests.support.authority import authority
from tests.support.host_certificates import buy

pytestmark = pytest.mark.lab

GUIDE = "how-to/proxy.md"
NODES = ("node1", "node2", "node3")
SHOP, WIKI = "shop.example.com", "wiki.example.com"
FIRST, RENEWED = buy("*.example.com", days=20), buy(SHOP)
_SITES = {
    "shop": f'services = ["shop"]\nsite = {{ hosts = ["{SHOP}"], port = 8000 }}',
    "wiki": f'services = ["wiki"]\nsite = {{ hosts = ["{WIKI}"], port = 8100, https = false }}',
}
_UNITS = """
systemctl disable --now postgresql
for site in shop:8000 wiki:8100; do
    name=${site%:*}; mkdir /srv/$name; echo $name >/srv/$name/index.html
    printf '%s\\n' [Service] "ExecStart=/usr/bin/python3 -m http.server --directory /srv/$name ${site#*:}" \\
        >/etc/systemd/system/$name.service
done
systemctl daemon-reload
"""
_CERTBOT_INTO_REPOSITORY = """
mkdir -p /srv/repository/tree/DEBIAN; cd /srv/repository
for file in $(dpkg -L certbot); do [ ! -f $file ] || cp -P --parents $file tree; done
dpkg -s certbot | sed '/^Status:/d; /^Conffiles:/,/^Description:/{/^Description:/!d}' >tree/DEBIAN/control
cp /var/lib/dpkg/info/certbot.postinst tree/DEBIAN/postinst
dpkg-deb --build tree certbot.deb
{ sed '/^$/d' tree/DEBIAN/control; echo Filename: ./certbot.deb; echo Size: $(stat -c %s certbot.deb)
  echo SHA256: $(sha256sum <certbot.deb | cut -c -64); } >Packages
rm -rf /etc/apt/sources.list.d/*; echo "deb [trusted=yes] file:$PWD ./" >/etc/apt/sources.list
dpkg --purge certbot
"""
"""The servers reach no mirror of Debian."""


@pytest.fixture(scope="module")
def lab(module_servers, package, tmp_path_factory):
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)
    with authority(lab, tmp_path_factory.mktemp("pebble"), NODES) as lab.acme:
        install_on_all(lab, package)
        for node in NODES:
            sh(lab, node, AS_INSTALLED + _UNITS + _CERTBOT_INTO_REPOSITORY)
        sh(lab, "node1", f"farmctl init --vip {VIP} --timing slow")
        join(lab, "node2")
        yield lab


def join(lab, node):
    type_in(lab, node, f"farmctl join {lab.plan.host('node1').addresses[0].ip} TOKEN")


def give(lab, node, bought):
    sh(lab, node, f"mkdir -p {HERE}")
    for name, text in (("fullchain.pem", bought.chain), ("privkey.pem", bought.key)):
        lab.server(node).path(f"{HERE}/{name}").write_text("\ufeff" + text, newline="\r\n")
    type_in(lab, node, recipe(GUIDE, "privkey.pem") + "\nrm privkey.pem", answers="")


def get(lab, url):
    curl = ["curl", "-sk", "-m", "20", "-w", "\n%{http_code}", "--connect-to", f"::{VIP}:", url]
    text, _, status = lab.exec("client1", curl).stdout.rpartition("\n")
    return int(status), text.strip()


def shown(lab, node):
    """Return the serial number and the issuer of the shop's certificate in the proxy of `node`."""
    show = f"openssl s_client -connect {VIP}:443 -servername {SHOP} </dev/null | openssl x509 -noout -serial -issuer"
    return lab.server(node).run(["sh", "-c", show]).stdout


def wait_shown(lab, nodes, words):
    Farm(lab).wait(f"{nodes} show {words}", lambda: all(words in shown(lab, node) for node in nodes), seconds=120)


def problems(lab, nodes):
    return [problem for node in nodes for problem in Farm(lab).status(node)["problems"]]


@contextmanager
def no_request_fails(lab):
    answers, is_over = Counter(), threading.Event()

    def visit():
        while not is_over.wait(0.05):
            answers.update(get(lab, url) for url in (f"https://{SHOP}/", f"http://{WIKI}/"))

    visitor = threading.Thread(target=visit)
    visitor.start()
    try:
        yield
    finally:
        is_over.set()
        visitor.join()
    assert answers.keys() == {(200, "shop"), (200, "wiki")}, answers


def test_a_certificate_that_comes_before_its_site_is_served_and_nobody_hears_of_certbot(lab):
    give(lab, "node2", FIRST)
    for name, text in _SITES.items():
        sh(lab, "node1", f"mkdir /var/tmp/{name}; echo '{text}' >/var/tmp/{name}/module.toml")
    output = type_in(lab, "node1", "\n".join(f"farmctl module add {one}" for one in ("../shop", "../wiki", "proxy")))
    wait_shown(lab, NODES[:2], f"{FIRST.serial:X}")
    Farm(lab).wait("the shop is redirected", lambda: get(lab, f"http://{SHOP}/")[0] == 301, seconds=60)
    Farm(lab).wait("the wiki is served", lambda: get(lab, f"http://{WIKI}/") == (200, "wiki"), seconds=60)
    Farm(lab).wait("its end is near", lambda: any(map(OWN_CERTIFICATE_EXPIRES.matches, problems(lab, NODES[:2]))))
    assert "certbot" not in output + json.dumps(problems(lab, NODES[:2]))


def test_a_renewed_one_fails_no_request_reaches_a_node_that_joins_and_leaves_its_key_only_to_root(lab):
    with no_request_fails(lab):
        give(lab, "node1", RENEWED)
        wait_shown(lab, NODES[:2], f"{RENEWED.serial:X}")
    with no_request_fails(lab):
        join(lab, "node3")
        Farm(lab).wait("node3 serves", lambda: Farm(lab).has_full_share("node3", "proxy"), seconds=180)
        assert f"{RENEWED.serial:X}" in shown(lab, "node3")
    assert "certbot" not in json.dumps(problems(lab, NODES))
    for node in NODES:
        for bought, expected in ((FIRST, set()), (RENEWED, {"600:root"})):
            line = bought.key.splitlines()[5]
            find = f"grep -rlF -D skip -e '{line}' /etc /var/lib/farmd /var/log /run/farmd | xargs -r stat -c %a:%U"
            assert set(sh(lab, node, find).split()) == expected
            assert line not in sh(lab, node, "journalctl; farmctl --json events; farmctl --json history")


def test_one_command_installs_certbot_and_the_name_goes_back_to_it(lab):
    def ordered():
        events = [event for node in NODES for event in Farm(lab).events(node)]
        return {event["data"]["host"] for event in events if "certificate-ordered" in event["type"]}

    with no_request_fails(lab):
        register = recipe(GUIDE, "--agree-tos").replace("--agree-tos", f"--agree-tos --server {lab.acme}")
        assert "node3 installs certbot" in type_in(lab, "node2", register)

        def runs_one_timer():
            states = [sh(lab, node, "certbot --version; systemctl is-active certbot.timer || true") for node in NODES]
            return sorted(state.split()[-1] for state in states) == ["active", "inactive", "inactive"]

        Farm(lab).wait("one node runs certbot's timer", runs_one_timer, seconds=60)
    assert ordered() == set()
    type_in(lab, "node3", recipe(GUIDE, "--remove"))
    wait_shown(lab, NODES, "Pebble")
    assert ordered() == {SHOP}
    with no_request_fails(lab):
        give(lab, "node3", RENEWED)
        wait_shown(lab, NODES, f"{RENEWED.serial:X}")


def test_a_node_that_was_away_has_the_new_certificate_when_it_serves_again(lab):
    lab.power("node3", Power.CUT)
    give(lab, "node1", FIRST)
    wait_shown(lab, NODES[:2], f"{FIRST.serial:X}")
    lab.power("node3", Power.ON)
    Farm(lab).wait("node3 serves", lambda: Farm(lab).has_full_share("node3", "proxy"), seconds=180)
    assert f"{FIRST.serial:X}" in shown(lab, "node3")
