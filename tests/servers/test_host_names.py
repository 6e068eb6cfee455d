# SPDX-License-Identifier: Apache-2.0
"""Hand-written modules share a proxy by host name, on two servers with pebble. The tests build on each other."""

import json
import re
import threading
from collections import Counter
from contextlib import contextmanager

import pytest

from farmd.base.findings.catalogue.proxy import ACME_ACCOUNT_MISSING, HOST_NOT_IN_DNS
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.documents import recipe
from tests.servers.terminal import type_in
from tests.support.authority import authority

pytestmark = pytest.mark.lab

PACKAGES = (
    *("certbot", "git", "haproxy", "postgresql", "nodejs", "npm"),
    *("gunicorn", "python3-django", "python3-psycopg2", "python3-venv"),
)
GUIDE = "how-to/proxy.md"
NODES = ("node1", "node2")
SHOP, LATE, BLOG = "shop.example.com", "late.example.com", "blog.example.com"
MANY = [f"name{number:02}.example.org" for number in range(100)]
_AS_INSTALLED = f"""
ip route replace default via {GATEWAY}
echo nameserver 127.0.0.1 >/etc/resolv.conf
update-ca-certificates
rm /etc/nginx/conf.d/farm.conf /var/www/stream.txt
ln -s ../sites-available/default /etc/nginx/sites-enabled/
systemctl restart nginx
systemctl disable --now postgresql
useradd --system shop
mkdir -p /srv/shop/files /srv/pages
echo shop >/srv/pages/index.html
echo styles >/srv/shop/files/site.css
chown -R shop /srv/shop; chmod 700 /srv/shop
cat >/etc/systemd/system/shop.service <<END
[Service]
ExecStart=/usr/bin/python3 -m http.server --directory /srv/pages 8000
END
systemctl daemon-reload
"""
_SHOP_MODULE = f"""
services = ["shop"]
site = {{ hosts = ["{LATE}", "{SHOP}"], port = 8000, static = {{ "/static/" = "/srv/shop/files" }} }}
shared = [{{ path = "/srv/shop" }}]
release = [{{ path = "/srv/shop", user = "shop", prepare_command = "true" }}]
"""
_BLOG_SITE = """
sed -i 's/80 default_server/8080 default_server/' /etc/nginx/sites-available/default
echo blog >/var/www/html/index.html
systemctl enable --now nginx
"""


@pytest.fixture(scope="module")
def lab(module_servers, package, tmp_path_factory):
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)
    with authority(lab, tmp_path_factory.mktemp("pebble"), NODES) as lab.acme:
        install_on_all(lab, package)
        for node in NODES:
            sh(lab, node, _AS_INSTALLED)
        sh(lab, "node1", f"farmctl init --vip {VIP} --timing slow")
        type_in(lab, "node2", f"farmctl join {lab.plan.host('node1').addresses[0].ip} TOKEN")
        yield lab


def get(lab, url):
    """Return the status and the text of a page."""
    curl = ["curl", "-sk", "-m", "20", "-w", "\n%{http_code}", "--connect-to", f"::{VIP}:", url]
    text, _, status = lab.exec("client1", curl).stdout.rpartition("\n")
    return int(status), text.strip()


def wait_page(lab, url, status, text=""):
    def all_get_it():
        return all(get(lab, url) == (status, text) for _ in range(10))

    Farm(lab).wait(f"{url} answers {status} {text}", all_get_it, seconds=180)


def problems(lab, kind):
    return [problem for node in NODES for problem in Farm(lab).status(node)["problems"] if kind.matches(problem)]


def orders(lab):
    events = ((node, event) for node in NODES for event in Farm(lab).events(node))
    return Counter((node, event["data"]["host"]) for node, event in events if "certificate-ordered" in event["type"])


def tell_dns(lab, order, **values):
    """Change what the authority's resolver answers."""
    assert lab.exec("client1", ["curl", "-sf", "-d", json.dumps(values), f"127.0.0.1:8055/{order}"]).returncode == 0


@contextmanager
def shop_is_untouched(lab):
    answers, is_over = Counter(), threading.Event()

    def visit():
        while not is_over.wait(0.05):
            answers.update(get(lab, f"https://{SHOP}{path}") for path in ("/", "/static/site.css"))

    visitor = threading.Thread(target=visit)
    visitor.start()
    try:
        yield
    finally:
        is_over.set()
        visitor.join()
    assert answers.keys() == {(200, "shop"), (200, "styles")}, answers


def test_a_site_is_served_in_plain_http_in_place_of_the_packages_nginx(lab):
    sh(lab, "node1", f"mkdir /var/tmp/shop; cat >/var/tmp/shop/module.toml <<'END'{_SHOP_MODULE}END")
    sh(lab, "node2", "mv /usr/sbin/nginx /usr/sbin/away")
    refused = lab.server("node1").run(["farmctl", "module", "add", "/var/tmp/shop"], timeout=120)
    sh(lab, "node2", "mv /usr/sbin/away /usr/sbin/nginx")
    assert "nginx, which is not installed on node2" in " ".join(refused.stderr.split())

    type_in(lab, "node1", "farmctl module add /var/tmp/shop\nfarmctl module add proxy")
    wait_page(lab, f"http://{SHOP}/", 200, "shop")
    wait_page(lab, f"http://{SHOP}/static/site.css", 200, "styles")
    assert get(lab, f"http://{BLOG}/")[0] == 404
    for node in NODES:
        assert sh(lab, node, "systemctl is-enabled nginx || true").strip() == "disabled"
        assert set(sh(lab, node, "ps -C nginx -o user=").split()) == {"shop"}
    Farm(lab).wait("the missing account is named", lambda: problems(lab, ACME_ACCOUNT_MISSING), seconds=60)


def test_one_node_gets_the_certificates_and_a_name_that_is_not_ready_holds_up_no_other(lab):
    tell_dns(lab, "set-servfail", host=LATE)
    register = recipe(GUIDE, "--agree-tos").replace("--agree-tos", f"--agree-tos --server {lab.acme}")
    type_in(lab, "node2", f"{register}\n{register}")
    wait_page(lab, f"http://{SHOP}/", 301)
    wait_page(lab, f"https://{SHOP}/", 200, "shop")
    Farm(lab).wait("the late name is named", lambda: problems(lab, HOST_NOT_IN_DNS), seconds=90)
    (problem,) = problems(lab, HOST_NOT_IN_DNS)
    assert problem["values"]["host"] == LATE
    assert get(lab, f"http://{LATE}/") == (200, "shop")

    with shop_is_untouched(lab):
        tell_dns(lab, "clear-servfail", host=LATE)
        for node in NODES:
            sh(lab, node, f"echo {VIP} {LATE} >>/etc/hosts")
        wait_page(lab, f"http://{LATE}/", 301)
    Farm(lab).wait("the finding is over", lambda: not problems(lab, HOST_NOT_IN_DNS), seconds=60)
    (orderer,) = {node for node, _ in orders(lab)}
    assert orders(lab)[orderer, SHOP] == 1

    def serial():
        ask = f"openssl s_client -connect {VIP}:443 -servername {SHOP} </dev/null | openssl x509 -noout -serial"
        return lab.exec("client1", ["sh", "-c", ask]).stdout

    old = serial()
    (other,) = set(NODES) - {orderer}
    sh(lab, other, f"certbot renew --force-renewal --no-random-sleep-on-renew --cert-name {SHOP}")
    Farm(lab).wait("it is renewed", lambda: not {serial() for _ in range(10)} & {old, ""}, seconds=60)


def test_a_hundred_names_of_a_domain_share_certificates_and_one_that_fails_costs_no_other(lab):
    def certified():
        names = "for file in /etc/letsencrypt/live/example.org_*/cert.pem; do openssl x509 -in $file -text; done"
        return set(re.findall(r"DNS:([\w.]+)", sh(lab, "node1", f"{names} || true")))

    def wait_all_but(*failing):
        def is_settled():
            named = {problem["values"]["host"] for problem in problems(lab, HOST_NOT_IN_DNS)}
            return named == set(failing) and certified() == set(MANY) - named

        Farm(lab).wait(f"only {failing} lack a certificate", is_settled, seconds=400)

    tell_dns(lab, "set-servfail", host=MANY[0])
    module = f'services = ["many"]\nsite = {{ hosts = {json.dumps(MANY)}, port = 8100 }}'
    for node in NODES:
        sh(lab, node, "cd /etc/systemd/system; sed s/8000/8100/ shop.service >many.service; systemctl daemon-reload")
    sh(lab, "node1", f"mkdir /var/tmp/many; echo '{module}' >/var/tmp/many/module.toml")
    type_in(lab, "node1", "farmctl module add /var/tmp/many")
    wait_all_but(MANY[0])
    wait_page(lab, f"http://{MANY[1]}/", 301)
    shared = sh(lab, "node1", "cd /etc/letsencrypt/live; ls -d *example.org*").split()
    assert len(shared) == 4

    tell_dns(lab, "set-servfail", host=MANY[1])
    name = sh(lab, "node1", f"cd /etc/letsencrypt/live; for name in {' '.join(shared)}; do "
              f"openssl x509 -in $name/cert.pem -text | grep -qF DNS:{MANY[1]} && echo $name; done; true")  # fmt: skip
    renew = f"certbot renew --force-renewal --no-random-sleep-on-renew --cert-name {name.strip()}"
    Farm(lab).wait(
        "it is renewed", lambda: lab.server("node1").run(renew.split(), timeout=300).returncode == 0, seconds=400
    )
    wait_all_but(*MANY[:2])
    type_in(lab, "node1", "farmctl module remove many")


def test_an_nginx_module_comes_fails_and_goes_beside_the_site(lab):
    with shop_is_untouched(lab):
        for node in NODES:
            sh(lab, node, _BLOG_SITE)
        type_in(lab, "node1", "farmctl module add nginx --port 8080 --affinity client-ip-port")
        taken = f"farmctl module add proxy --to nginx:8080 --host {SHOP} --yes"
        assert f"have the host name {SHOP}" in lab.server("node1").run(taken.split(), timeout=120).stderr
        type_in(lab, "node1", recipe(GUIDE, "--host blog"))
        wait_page(lab, f"https://{BLOG}/", 200, "blog")
        wait_page(lab, f"http://{BLOG}/", 301)

        for node in NODES:
            sh(lab, node, "farmctl module stop nginx")
        assert {get(lab, f"https://{BLOG}/")[0] for _ in range(100)} == {503}
        assert all(Farm(lab).has_full_share(node, "proxy") for node in NODES)

        type_in(lab, "node1", "farmctl module remove nginx")
        wait_page(lab, f"https://{BLOG}/", 404, "No site has this name.")
