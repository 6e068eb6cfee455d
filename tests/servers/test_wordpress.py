# SPDX-License-Identifier: Apache-2.0
"""The guide to WordPress on bare servers: deployments under load, power cuts, and a second PHP site beside it.

There are 20 deployments, or 4 with `--rotate`.
"""

import re
import secrets
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle

import pytest

from farmd.base.errors import FarmError
from farmd.lab.crowd import CROWD_ADDRESSES, add_addresses
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers.database import NODES
from tests.servers.documents import ROOT, blocks, recipe
from tests.servers.installing import must
from tests.servers.terminal import follow, type_in
from tests.servers.wordpress import (
    GUIDE,
    PACKAGES,
    PLUGIN,
    SITE,
    assert_kept,
    curl,
    install_wordpress,
    plugin,
    prepare,
    upload,
)

pytestmark = pytest.mark.lab

SHOP = "http://shop.example.com"
MODULE = "/etc/farmd/modules/nginx/module.toml"
_FAULTS = (
    f"""echo 'add_action("wp_footer", fn() => exit);' >>{PLUGIN}""",  # Half a page, with status 200.
    f"echo 'no syntax' >>{PLUGIN}",
    "rm wp-includes/query.php",
    "sed -i /DB_USER/s/wordpress/nobody/ wp-config.php",
    "rm index.php",
)
_OUTCOME = r"\n@@ %{exitcode} %{response_code} %header{Node} %{errormsg}\n"
_SHOP = r"""
mkdir /var/www/shop
echo '<?php echo "shop";' >/var/www/shop/index.php
echo 'server { server_name shop.example.com; root /var/www/shop; index index.php;
    location ~ \.php$ { include snippets/fastcgi-php.conf; fastcgi_pass unix:/run/php/php-fpm.sock; }
}' >/etc/nginx/conf.d/shop.conf
"""


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)
    prepare(lab, package)
    steps = blocks(ROOT / "docs" / GUIDE, "sh")
    follow(lab, steps[:5], " ".join(NODES), "node1", "node2 node3", "node1", "node1")
    install_wordpress(lab)
    add_addresses(lab.plan)
    type_in(lab, "node1", steps[5])
    for node in NODES:
        type_in(lab, node, recipe(GUIDE, "make-release /srv") + "sync --file-system /")
    return lab


@pytest.fixture(autouse=True)
def logs(lab):
    yield
    for node in NODES:
        with suppress(FarmError):  # pytest shows this after a failure.
            look = "tail /var/log/nginx/error.log; journalctl -n 80 -u farmd -u farm-sync"
            print(node, lab.server(node).run(["sh", "-c", look]).stdout)


@contextmanager
def under_load(lab):
    """Kept connections ask for pages. Each request must get a whole one, and in the end all nodes serve.

    As browsers do, curl repeats a request that crosses the end of an idle connection. The servers' logs show that it
    has repeated none that a node had begun.
    """
    run = secrets.token_hex(4)
    logs = [lab.plan.directory / f"{run}-{number}" for number in range(8)]
    options = ["-sN", "-m", "10", "--rate", "2/s", "--connect-to", f"::{VIP}:", "-w", _OUTCOME]

    def outcomes():
        found = Counter()
        for log in logs:
            *parts, _ = re.split(r"\n@@ (.*)\n", log.read_text(errors="replace"))
            for page, outcome in zip(parts[::2], parts[1::2], strict=True):
                found[outcome.strip(), "</html>" in page] += 1
        return found

    whole_pages = {(f"0 200 {node}", True) for node in NODES}
    with ExitStack() as stack:
        for log, address in zip(logs, CROWD_ADDRESSES, strict=False):
            pages = f"{SITE}/?visit={log.name}-[1-99999]"
            argv = lab.command("client1", ["curl", *options, "--interface", str(address), pages])
            client = stack.enter_context(subprocess.Popen(argv, stdout=stack.enter_context(log.open("w"))))
            stack.callback(client.terminate)
        yield
        addresses, answering = cycle(CROWD_ADDRESSES), set()

        def do_all_serve():
            answering.update(re.findall(r"Node: (\w+)", curl(lab, "--interface", str(next(addresses)), "-I", SITE)))
            return answering == set(NODES)

        Farm(lab).wait("all nodes make pages", do_all_serve, seconds=60)
    print(seen := outcomes())
    assert seen
    assert set(seen) <= whole_pages
    begun = Counter()
    for node in NODES:
        begun.update(must(lab, node, f"grep -aho '{run}-[0-9-]*' /var/log/nginx/*access.log || :").split())
    assert set(begun.values()) == {1}


def deploy(lab, node, release, fault="true"):
    restore = "rsync -a /var/www/wordpress/ ."
    must(lab, node, f"cd /srv/release; {restore}; {plugin(release)}; {fault}")
    done = lab.server(node).run(["sh", "-c", recipe(GUIDE, "farmctl deploy")], timeout=300)
    print(release, done.stdout, done.stderr)
    return done


def releases(lab):
    return {int(re.search(r"Release: (\d+)", curl(lab, "-I", SITE, node=node))[1]) for node in NODES}


def deploy_each(lab, numbers):
    """Deploy from each node in turn. One release in four is broken."""
    faults = cycle(_FAULTS)
    for number, node in zip(numbers, cycle(NODES)):
        if number % 4 == 3:
            done = deploy(lab, node, number, next(faults))
            assert (bool(done.returncode), "www.example.com/" in done.stderr) == (True, True)
            assert releases(lab) == {number - 1}
        else:
            assert deploy(lab, node, number).returncode == 0
            assert releases(lab) == {number}


def wait_healthy(lab):
    for node in NODES:
        must(lab, node, "farmctl status --wait 150")


def wait_database(lab, node):
    ask = ["mariadb-admin", "--connect-timeout=1", f"--host={VIP}", "ping"]
    Farm(lab).wait("the database answers", lambda: not lab.server(node).run(ask).returncode, seconds=120)


def wait_copied(lab, url, nodes):
    """The copy of an upload is asynchronous: other nodes have the file a moment after its answer."""
    name = url.rpartition("/")[2]
    Farm(lab).wait(f"{name} is copied", lambda: all(curl(lab, url, node=node) == name for node in nodes), seconds=5)


def test_deployments_fail_no_request_and_a_power_cut_loses_no_upload_and_no_login(lab, request):
    count = 20 if request.config.getoption("--rotate") is None else 4
    urls = [upload(lab, f"from-{node}.txt", node) for node in NODES]
    wait_copied(lab, urls[-1], NODES)
    assert_kept(lab, urls, NODES)
    assert "404" in curl(lab, f"{SITE}/wp-content/uploads/.stignore")
    switched = lab.server("node2").path(f"/var/www/wordpress/{PLUGIN}")

    with ThreadPoolExecutor() as pool:
        with under_load(lab):
            deploy_each(lab, range(1, count))
            # The worst moment: the primary has all clients, and the other node an unchecked release.
            last = pool.submit(deploy, lab, "node2", count)
            Farm(lab).wait("node2 has switched", lambda: f"Release: {count}" in switched.read_text(), seconds=90)
        lab.power("node1", Power.CUT)
        wait_database(lab, "node2")
        with under_load(lab):
            is_deployed = last.result().returncode == 0
            urls.append(upload(lab, "alone.txt", "node2"))
            wait_copied(lab, urls[-1], ["node3"])
            assert_kept(lab, urls, ["node2", "node3"])
            lab.power("node1", Power.ON)
            wait_healthy(lab)

    assert releases(lab) == {count if is_deployed else count - 2}
    assert_kept(lab, urls, NODES)
    must(lab, "node2", "farmctl switchover db")
    wait_healthy(lab)
    assert_kept(lab, urls, NODES)


@pytest.fixture(scope="module")
def shop(lab):
    must(lab, "node1", f"{_SHOP}farmctl sync")


@pytest.mark.usefixtures("shop")
def test_adding_again_checks_the_new_site_and_drops_nothing(lab):
    before = must(lab, "node2", f"cat {MODULE}")
    must(lab, "node1", "farmctl module add nginx --yes")
    wait_healthy(lab)

    after = must(lab, "node2", f"cat {MODULE}")
    assert after.startswith(before)
    assert re.findall(r'host = "(.*)"', after) == ["www.example.com", "shop.example.com"]


@pytest.mark.usefixtures("shop")
def test_after_a_publication_php_follows_a_moved_link_and_has_no_old_file(lab):
    for release in "12":
        page = f'<?php require "/var/www/shop/lib.php"; echo {release}, V;'
        files = f"echo '{page}' >{release}/index.php; echo '<?php const V = {release};' >lib.php"
        age = f"touch -d 2020-01-01 lib.php {release}/index.php"  # So the opcache takes them, and sees no change.
        must(
            lab, "node1", f"cd /var/www/shop; mkdir {release}; {files}; {age}; ln -sfn {release} current; farmctl sync"
        )

        assert {curl(lab, f"{SHOP}/current/", node=node) for node in NODES * 4} == {release * 2}


@pytest.mark.usefixtures("shop")
def test_the_reload_of_php_lets_a_request_end(lab):
    server = lab.server("node2")
    page = (
        '<?php touch("/run/lock/began"); sleep(60); usleep(500000); echo "whole";'  # The reload's signal ends a sleep.
    )
    as_shipped = "sed -i /^process_control_timeout/d /etc/php/*/fpm/php-fpm.conf"
    must(lab, "node2", f"{as_shipped}; echo '{page}' >/var/www/shop/slow.php; farmctl sync")
    with ThreadPoolExecutor() as pool:
        answer = pool.submit(curl, lab, f"{SHOP}/slow.php", node="node2")
        Farm(lab).wait("the request runs", server.path("/run/lock/began").exists)
        must(lab, "node2", "touch /var/www/shop/new; farmctl sync")

    assert answer.result() == "whole"


@pytest.mark.usefixtures("shop")
def test_git_on_another_node_blocks_no_publication(lab):
    must(lab, "node2", "cd /var/www/shop; git init -q; git add .; git status")
    must(lab, "node1", "echo news >/var/www/shop/news.txt; farmctl sync")

    assert curl(lab, f"{SHOP}/news.txt", node="node2") == "news\n"


def test_a_killed_php_is_started_again(lab):
    must(lab, "node2", "systemctl kill -s KILL 'php*-fpm.service'")

    Farm(lab).wait("node2 makes pages again", lambda: "Howdy" in curl(lab, SITE, node="node2"), seconds=60)
