# SPDX-License-Identifier: Apache-2.0
"""`docs/start/install.md` and `website.md` on Debian 13, with the commands taken from the pages.

The tests build on each other. Only placeholders are replaced. The lines for dnf are left to
`tests/servers/test_repositories.py`, as a Debian needs preparation for them.
"""

import os
import re
import shutil
import subprocess
import tomllib

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from tests.acceptance.visitors import AS_INSTALLED, Visitors
from tests.servers.database import lose_power
from tests.servers.documents import ROOT, blocks, recipe
from tests.servers.installing import NODES, download_for_pipx, must
from tests.servers.terminal import follow, type_in
from tests.support.authority import authority

pytestmark = [pytest.mark.lab, pytest.mark.timeout(900)]

INSTALL, OTHER_WAYS = "start/install.md", "reference/nodes.md"
REPOSITORY = "http://10.77.0.11:8099"


def bare_servers(make_servers, count, packages=()):
    lab = make_servers(count, clients=1, client_addresses=24, debian=(13,), packages=tuple(packages))
    for node in NODES[:count]:
        must(lab, node, f"{AS_INSTALLED}ip route replace default via {GATEWAY}")
        must(lab, node, "rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")  # They are out of reach.
        must(lab, node, "chmod 555 /sys/fs/cgroup")  # As on a real server. In a container it has 755.
        # apt discards an answer that was typed before its question.
        lab.server(node).path("/etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
    return lab


def with_repository(words):
    return recipe(OTHER_WAYS, words).replace("https://example.org/farmd", REPOSITORY)


def removal(way):
    """Return the commands in a row of the page's table "Uninstall"."""
    (row,) = (line for line in (ROOT / "docs" / INSTALL).read_text().splitlines() if line.startswith(f"| {way} |"))
    return re.findall(r"`(.*?)`", row)


class TestWebsite:
    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls, module_servers):
        lab = bare_servers(module_servers, 2, ["certbot"])
        yield lab
        lab.down()

    def test_node1_installs_from_a_package(self, lab, package):
        shutil.copy(package, lab.server("node1").path("/var/tmp"))

        type_in(lab, "node1", "cd /var/tmp\n" + recipe(INSTALL, "apt install ./").splitlines()[0])

        assert package.name.split("_")[1] in must(lab, "node1", "farmctl --version")

    def test_node2_installs_from_a_repository(self, lab, package, tmp_path_factory):
        folder = tmp_path_factory.mktemp("gpg")
        script = f"""
            trap 'gpgconf --kill gpg-agent' EXIT
            gpg --batch --passphrase= --quick-generate-key ops@example.org rsa3072 sign never
            {with_repository("packaging/repository").strip()} {folder}/site {package}
        """
        subprocess.run(["sh", "-ec", script], cwd=ROOT, env=os.environ | {"GNUPGHOME": str(folder)}, check=True)
        shutil.copytree(folder / "site", lab.server("node1").path("/srv/repository"))
        must(lab, "node1", "systemd-run python3 -m http.server --directory /srv/repository 8099")
        must(lab, "node2", f"curl -fsS --retry 30 --retry-connrefused --retry-delay 1 {REPOSITORY}")

        type_in(lab, "node2", with_repository("farmd.sources"))

        assert package.name.split("_")[1] in must(lab, "node2", "farmctl --version")

    def test_the_guide_ends_with_the_site_of_node1_on_both(self, lab):
        must(lab, "node1", "echo shop >/var/www/html/index.html")
        commands = blocks(ROOT / "docs/start/website.md", "sh")[:6]

        assert follow(lab, commands, "node1", "node2", "node1", "node1", "node1", "client1") == "shop\n"

        with Visitors(lab, VIP) as visitors:
            visitors.wait_served_by(NODES)
            assert visitors.pages() == {"shop"}

    def test_the_guide_goes_on_to_https(self, lab, tmp_path):
        steps = blocks(ROOT / "docs/start/website.md", "sh")[6:]

        with authority(lab, tmp_path, NODES[:2]) as acme_url:
            for node in NODES[:2]:
                must(lab, node, "update-ca-certificates")
            unattended = f"--console --server {acme_url} -n --agree-tos --register-unsafely-without-email"
            for step in steps:
                type_in(lab, "node1", step.replace("--console", unattended))
        type_in(lab, "node1", "farmctl status --wait")

        for address in (VIP, "192.0.2.11", "192.0.2.12"):
            ask = f"curl -fsSk --resolve www.example.com:443:{address} https://www.example.com/"
            assert type_in(lab, "client1", ask) == "<h1>Shop</h1>\n"

    def test_a_module_can_run_a_script_there(self, lab):
        must(lab, "node1", "mkdir /var/tmp/probe")
        lab.server("node1").path("/var/tmp/probe/module.toml").write_text('[[check]]\ncommand = "touch /run/probed"\n')

        must(lab, "node1", "farmctl module add /var/tmp/probe --yes")

        Farm(lab).wait("the check has run", lab.server("node2").path("/run/probed").exists, seconds=60)

    def test_the_site_outlives_a_power_cut(self, lab):
        lose_power(lab, "node1")

        with Visitors(lab, VIP) as visitors:
            visitors.wait_served_by(["node2"])
            assert visitors.pages() == {"shop"}

    def test_uninstalling_leaves_nginx_and_its_site(self, lab):
        type_in(lab, "node2", "\n".join(removal(".deb")))

        assert not lab.server("node2").path("/var/lib/farmd").exists()
        assert type_in(lab, "client1", "curl -fsS http://192.0.2.12/") == "shop\n"


def test_pipx_compiles_a_clone_into_a_node_that_serves(make_servers, tmp_path):
    """The server reaches no index, so the page's Debian packages are on its disk, and the wheels in a folder."""
    steps = recipe(OTHER_WAYS, "pipx install")
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    download_for_pipx(tmp_path / "wheels", *tools)
    subprocess.run(["git", "clone", "--quiet", "--depth=1", f"file://{ROOT}", tmp_path / "farmd"], check=True)
    lab = bare_servers(make_servers, 1, steps.splitlines()[0].split()[2:])
    shutil.copytree(tmp_path, lab.server("node1").path("/path/to"))

    type_in(lab, "node1", f"export PIP_NO_INDEX=1 PIP_FIND_LINKS=/path/to/wheels\n{steps}")

    with Visitors(lab, VIP) as visitors:
        visitors.wait_served_by(["node1"])
    type_in(lab, "node1", "\n".join(removal("pipx")[:2]))
    assert not lab.server("node1").path("/usr/lib/farmd").exists()
