# SPDX-License-Identifier: Apache-2.0
"""The guide to a website with HTTPS on bare servers, with Debian's certbot and pebble; then power cuts."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from farmd.base.errors import FarmError
from farmd.base.files.durable import exchange
from farmd.lab import load
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.released import recordings
from tests.servers.bytecode import install
from tests.servers.documents import ROOT, blocks
from tests.servers.installing import NODES, must
from tests.servers.terminal import type_in

pytestmark = pytest.mark.lab
mishap = pytest.mark.rotates(1, group="mishap")

NAME = "www.example.com"
_BARE = f"""
mkdir /var/tmp/example
ip route add default via {GATEWAY} || true
rm /etc/nginx/conf.d/farm.conf /var/www/stream.txt
ln -s ../sites-available/default /etc/nginx/sites-enabled/
systemctl restart nginx
update-ca-certificates
"""
_PAGES = ("a/page", "b/page")
_LINES = 20000
# One connection for each thread. Each answer must be one version, and not older than the last that was published.
# On one node it must also not be older than the previous answer, which came from the other directory.
_CHECK = """
local threads, turn, last, floor = {}, 0, 0, 0
wrong, nodes = "", ""
function setup(thread) table.insert(threads, thread) end
function init(args) floors, is_one_node = args[1], args[2] == "node" end
function request()
  local file = io.open(floors); floor = tonumber(file:read("*l")); file:close()
  turn = turn + 1
  local headers = {Host = "NAME", Connection = (not is_one_node) and "close" or nil}
  return wrk.format("GET", turn % 2 == 0 and "/p/a/page" or "/p/b/page", headers)
end
function response(status, headers, body)
  local first = body:sub(1, 3)
  local version = tonumber(first) or -1
  if body ~= first:rep(LINES) or version < floor or (is_one_node and version < last) then
    wrong = wrong .. string.format(" %d:%d<%d,%d", status, version, floor, last)
  end
  last = version
  if not nodes:find(headers["Node"] or "?", 1, true) then nodes = nodes .. " " .. (headers["Node"] or "?") end
end
function done()
  for _, one in ipairs(threads) do
    print("wrong:" .. one:get("wrong"):sub(1, 200) .. "\\nnodes:" .. one:get("nodes"))
  end
end
""".replace("NAME", NAME).replace("LINES", str(_LINES))


@contextmanager
def running(lab, argv, log):
    with log.open("w") as file, subprocess.Popen(lab.command("client1", argv), stdout=file, stderr=file) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("pebble")


@pytest.fixture(scope="module")
def lab(module_servers, package, folder):
    lab = module_servers(len(NODES), clients=1, packages=("certbot",))
    address = lab.plan.client_hosts[0].addresses[0].ip
    key, certificate = folder / "key.pem", folder / "pebble.crt"
    make = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:{address}"
    subprocess.run([*make.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    (folder / "pebble.json").write_text(
        f'{{"pebble": {{"listenAddress": "{address}:14000", "managementListenAddress": "{address}:15000",'
        f'"certificate": "{certificate}", "privateKey": "{key}", "httpPort": 80, "tlsPort": 443}}}}'
    )
    lab.acme = f"--server https://{address}:14000/dir"

    def prepare(node):
        shutil.copy(certificate, lab.server(node).path("/usr/local/share/ca-certificates"))
        must(lab, node, _BARE)
        renew = (
            f"[Service]\\nExecStart=\\nExecStart=certbot -q renew --no-random-sleep-on-renew --force-renewal {lab.acme}"
        )
        unit = "/etc/systemd/system/certbot.service.d"
        must(lab, node, f"mkdir {unit}; printf '{renew}\\n' > {unit}/lab.conf; systemctl daemon-reload")
        install(lab, node, package)
        must(lab, node, "sync --file-system /")

    with ThreadPoolExecutor() as pool:
        list(pool.map(prepare, NODES))
    dns = ["pebble-challtestsrv", f"-defaultIPv4={VIP}", "-defaultIPv6=", "-dns01=127.0.0.1:8053"]
    dns += ["-management=127.0.0.1:8055", "-http01=", "-https01=", "-tlsalpn01="]
    pebble = ["env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0", "pebble"]
    pebble += ["-config", str(folder / "pebble.json"), "-dnsserver", "127.0.0.1:8053"]
    with running(lab, dns, folder / "dns.log"), running(lab, pebble, folder / "pebble.log"):
        yield lab


@pytest.fixture
def logs(lab, folder):
    yield
    print((folder / "pebble.log").read_text()[-1500:])  # pytest shows this after a failure.
    for node in NODES:
        with suppress(FarmError):
            look = "farmctl status --verbose; journalctl -n 60 -o cat -u farmd -u farm-sync -u certbot"
            print(node, lab.server(node).run(["sh", "-c", look]).stdout)


def address_of(lab, node):
    return lab.plan.host(node).addresses[0].ip


def serial(lab, address, port=443):
    """Of the certificate that is shown there."""
    ask = f"openssl s_client -connect {address}:{port} -servername {NAME} </dev/null | openssl x509 -noout -serial"
    return lab.exec("client1", ["timeout", "5", "sh", "-c", ask]).stdout.strip()


def wait_shown(lab, nodes, *, but=""):
    """Until nginx and the console of these nodes show one certificate; returns its serial number."""

    def shown():
        return {serial(lab, address_of(lab, node), port) for node in nodes for port in (443, 4807)}

    Farm(lab).wait(
        "all show one certificate", lambda: len(found := shown()) == 1 and not found & {"", but}, seconds=120
    )
    return serial(lab, VIP)


def wait_healthy(lab):
    Farm(lab).wait(
        "both are healthy",
        lambda: all(not lab.server(n).run(["farmctl", "status", "--check"]).returncode for n in NODES),
        seconds=90,
    )


def renewer(lab, nodes=NODES):
    look = ["systemctl", "is-active", "certbot.timer"]
    found = []

    def has_one():
        found[:] = [node for node in nodes if not lab.server(node).run(look).returncode]
        return len(found) == 1

    Farm(lab).wait("one node has certbot's timer", has_one, seconds=120)
    return found[0]


def follow_guide(lab, steps):
    init, join, add, publish, _, _, *https = blocks(ROOT / "docs/start/website.md", "sh")
    commands = [init, join, add + publish, *https, "farmctl status --wait\n"]
    nodes = ("node1", "node2", "node1", "node1", "node1", "node1", "node2")
    unattended = f"--console {lab.acme} -n --agree-tos --register-unsafely-without-email"
    for block, node in list(zip(commands, nodes, strict=True))[steps]:
        print(type_in(lab, node, block.replace("--console", unattended)))


def spread_connections(lab):
    """Each connection goes to any node, as those of a validator with several vantage points do."""
    must(lab, "node1", """sed -i 's/"client-ip"/"client-ip-port"/' /etc/farmd/modules/nginx/module.toml""")
    lab.server("node1").run(["farmctl", "apply"])
    wait_healthy(lab)
    assert {one["affinity"] for one in Farm(lab).status("node2")["rules"]} == {"client-ip-port"}


@pytest.fixture(scope="module")
def site(lab):
    """The guide up to the certificate."""
    follow_guide(lab, slice(4))


@pytest.mark.usefixtures("logs", "site")
def test_the_guide_ends_with_https_on_both_servers(lab, folder):
    follow_guide(lab, slice(4, None))

    root = folder / "root.pem"
    lab.exec("client1", ["curl", "-sko", str(root), f"https://{address_of(lab, 'client1')}:15000/roots/0"])
    for address in (VIP, *(address_of(lab, node) for node in NODES)):
        ask = f"curl -fsS --cacert {root} --resolve {NAME}:443:{address} https://{NAME}/"
        assert lab.exec("client1", ["bash", "-c", ask]).stdout == "<h1>Shop</h1>\n"
    assert wait_shown(lab, NODES)
    broken = lab.server("node2").run(["sh", "-c", "echo nonsense > /etc/nginx/conf.d/x.conf; farmctl sync"])
    assert "rejects the new version on node2" in " ".join(broken.stderr.split())
    must(lab, "node2", "farmctl sync discard; test ! -e /etc/nginx/conf.d/x.conf")


@pytest.mark.usefixtures("logs")
@mishap
def test_a_certificate_of_release_7227c079_is_renewed_after_the_upgrade(lab, package):
    def hooks(node):
        return set(must(lab, node, "grep -ho 'farmctl.*--hook' /etc/letsencrypt/renewal/*.conf").splitlines())

    # The changelog asks for this before a downgrade.
    must(lab, "node1", "sed -i '/^packages = /d' /etc/farmd/modules/*/module.toml; farmctl apply")
    wait_healthy(lab)
    shutil.copy(recordings.package(recordings.FORMAT_6), lab.server("node1").path("/var/tmp/old.deb"))
    must(lab, "node1", "farmctl upgrade /var/tmp/old.deb")
    wait_healthy(lab)
    first = wait_shown(lab, NODES)
    must(lab, "node1", f"farmctl cluster certbot -d {NAME} -n --force-renewal {lab.acme}")
    second = wait_shown(lab, NODES, but=first)
    assert [hooks(node) for node in NODES] == [{"farmctl certbot --hook"}] * 2

    lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())
    must(lab, "node1", "farmctl upgrade /var/tmp/new.deb")
    migrated = {"farmctl cluster certbot --hook"}
    Farm(lab).wait("all hooks are migrated", lambda: all(hooks(node) == migrated for node in NODES), seconds=60)
    wait_healthy(lab)
    must(lab, renewer(lab), "systemctl start certbot.service")

    assert wait_shown(lab, NODES, but=second)


@pytest.mark.usefixtures("logs")
@mishap
def test_the_other_node_renews_with_the_same_account_after_a_power_cut_in_mid_renewal(lab):
    spread_connections(lab)
    first, dying = wait_shown(lab, NODES), renewer(lab)
    (living,) = set(NODES) - {dying}
    must(lab, dying, "systemctl start certbot.service")
    second = wait_shown(lab, NODES, but=first)
    tokens = lab.server(living).path("/etc/letsencrypt/challenges")
    must(lab, dying, "systemctl start --no-block certbot.service")
    Farm(lab).wait("the token is published", lambda: any(tokens.iterdir()), seconds=60)
    lab.power(dying, Power.CUT)

    assert renewer(lab, [living]) == living
    Farm(lab).wait("the VIP shows the last certificate", lambda: serial(lab, VIP) == second)
    must(lab, living, "systemctl start certbot.service")
    third = wait_shown(lab, [living], but=second)
    lab.power(dying, Power.ON)
    wait_healthy(lab)

    assert wait_shown(lab, NODES) == third
    assert must(lab, living, "find /etc/letsencrypt/accounts -name private_key.json").count("\n") == 1


@pytest.mark.usefixtures("logs", "site")
@mishap
def test_twenty_publications_and_a_power_cut_under_wrk_give_no_failure_and_no_mixed_page(lab, folder):
    floor, script = folder / "floor", folder / "check.lua"
    script.write_text(_CHECK)
    spread_connections(lab)
    must(lab, "node1", "echo 'add_header Node $hostname;' > /etc/nginx/conf.d/node.conf; mkdir /var/www/shop/p")

    def deploy(version, node):
        """On the node where a person works, it is up to him that clients see whole files."""
        new = lab.server(node).path(f"/var/tmp/{version}")
        for page in _PAGES:
            (new / page).parent.mkdir(parents=True)
            (new / page).write_text(f"{version:02}\n" * _LINES)
        exchange(new, lab.server(node).path("/var/www/shop/p"))

    def publish(versions, node):
        for version in versions:
            deploy(version, node)
            must(lab, node, "farmctl sync")
            floor.with_suffix(".new").write_text(f"{version}\n")
            floor.with_suffix(".new").replace(floor)

    @contextmanager
    def under_wrk(address, *nodes):
        kind, log = "vip" if address == VIP else "node", folder / f"wrk-{address}.log"
        argv = ["nice", "wrk", "-t2", "-c2", "-d600", "--timeout", "20s", "-s", str(script), f"http://{address}/"]
        with running(lab, [*argv, "--", str(floor), kind], log) as process:
            yield
            process.send_signal(signal.SIGINT)
            process.wait(30)
        print(said := log.read_text())
        assert (load.parse(said).failed, load.parse(said).succeeded > 100) == (0, True)
        assert re.findall(r"wrong:(.+)", said) == []
        assert set(" ".join(re.findall(r"nodes:(.+)", said)).split()) == set(nodes)

    publish([0], "node1")
    with under_wrk(address_of(lab, "node1"), "node1"):
        with under_wrk(address_of(lab, "node2"), "node2"), under_wrk(VIP, *NODES):
            publish(range(1, 8), "node1")
        (stored,) = lab.server("node2").path("/var/lib/farmd/sync").glob("versions-*/*www")
        with ThreadPoolExecutor() as pool:
            publication = pool.submit(publish, [8], "node1")
            while not (publication.done() or (stored / "new").exists()):
                time.sleep(0.001)
            lab.power("node2", Power.CUT)
            publication.result()
        Farm(lab).wait_serving(["node1"], seconds=60)
        with under_wrk(VIP, *NODES):  # node2 returns with an old version.
            publish(range(9, 13), "node1")
            lab.power("node2", Power.ON)
            wait_healthy(lab)
            with under_wrk(address_of(lab, "node2"), "node2"):
                publish(range(13, 21), "node2")

    assert "not published" not in must(lab, "node1", "farmctl status --verbose")


@pytest.mark.usefixtures("logs", "site")
@mishap
def test_a_node_that_loses_power_with_an_unflushed_release_returns_with_the_published_page(lab):
    must(lab, "node1", "echo old > /var/www/shop/release; farmctl sync")
    # The directory's fsync puts the new name on the disk, but not the file's contents.
    must(lab, "node1", "cd /var/www/shop; rm release; echo unflushed > release; sync .")
    lab.power("node1", Power.CUT)
    lab.power("node1", Power.ON)
    wait_healthy(lab)

    page = lab.exec("client1", ["curl", "-fsSH", f"Host: {NAME}", f"http://{address_of(lab, 'node1')}/release"])
    assert page.stdout in ("old\n", "unflushed\n")  # The agent's own flush may have come just in time.
