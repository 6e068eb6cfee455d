# SPDX-License-Identifier: Apache-2.0
"""Debian's WordPress on bare servers, and a browser that installs it and uploads to it."""

import json

from farmd.lab.plan import VIP
from tests.acceptance.visitors import AS_INSTALLED
from tests.servers.bytecode import install_on_all
from tests.servers.database import NODES
from tests.servers.documents import ROOT
from tests.servers.installing import must
from tests.servers.terminal import HERE, in_lab

GUIDE = "how-to/wordpress.md"
PACKAGES = ("php-fpm", "mariadb-server", "wordpress", "wordpress-theme-twentytwentyone", "git", "rsync", "syncthing")
SITE = "http://www.example.com"
PLUGIN = "wp-content/mu-plugins/lab.php"
_OFFLINE = 'add_filter("pre_http_request", fn() => new WP_Error("lab", "no network"));'


def plugin(release):
    """Return commands for a release's directory. They make it name itself, and keep it from calling the internet."""
    return f"""mkdir -p $(dirname {PLUGIN}); echo '<?php header("Release: {release}"); {_OFFLINE}' >{PLUGIN}"""


def curl(lab, *words, node=""):
    """Return what a browser with cookies gets from the VIP, or from `node`."""
    address = lab.plan.host(node).addresses[0].ip if node else VIP
    jar = str(lab.plan.directory / "cookies")
    options = ["-sS", "--fail-with-body", "-m", "90", "--connect-to", f"::{address}:", "-b", jar, "-c", jar]
    done = lab.exec("client1", ["curl", *options, *words])
    return done.stderr + done.stdout


def prepare(lab, package, example=ROOT / "examples/wordpress"):
    must(lab, "node3", "systemctl disable --now mariadb")
    for node in NODES:
        must(lab, node, f"{AS_INSTALLED}mkdir -p {HERE}/db; cd /usr/share/wordpress; {plugin(0)}")
        for file in (one for one in example.rglob("*") if one.is_file()):
            (lab.server(node).path(HERE) / file.relative_to(example)).write_text(in_lab(file.read_text()))
    install_on_all(lab, package)


def install_wordpress(lab):
    """Do what the guide leaves to a browser, and log in."""
    form = "weblog_title=Lab&user_name=ann&admin_password=pw&admin_password2=pw&admin_email=ann@example.com"
    assert "Success!" in curl(lab, f"{SITE}/wp-admin/install.php?step=2", "-d", form)
    curl(lab, f"{SITE}/wp-login.php", "-d", "log=ann&pwd=pw")


def upload(lab, name, node):
    """Upload a file that holds its name, with the first login. Returns its URL."""
    nonce = curl(lab, f"{SITE}/wp-admin/admin-ajax.php?action=rest-nonce", node=node)
    assert nonce.isalnum(), nonce
    headers = (f"X-WP-Nonce: {nonce}", f"Content-Disposition: attachment; filename={name}", "Content-Type: text/plain")
    answer = curl(lab, f"{SITE}/?rest_route=/wp/v2/media", "-d", name, *(f"-H{one}" for one in headers), node=node)
    assert "source_url" in answer, answer
    url = json.loads(answer)["source_url"]
    assert curl(lab, url, node=node) == name
    return url


def assert_kept(lab, urls, nodes):
    for node in nodes:
        assert "Howdy" in curl(lab, SITE, node=node)
        media = json.loads(curl(lab, f"{SITE}/?rest_route=/wp/v2/media", node=node))
        assert set(urls) <= {one["source_url"] for one in media}
        assert [curl(lab, url, node=node) for url in urls] == [url.rpartition("/")[2] for url in urls]
