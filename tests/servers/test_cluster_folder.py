# SPDX-License-Identifier: Apache-2.0
"""A cluster's folder, on the reference site with PostgreSQL. Each test builds on the one before."""

import json
import shutil

import pytest

from farmd.lab.plan import VIP
from tests.servers import database
from tests.support.reference_site import cloned_site_with_database, failed, site_servers

pytestmark = pytest.mark.lab

FOLDER = "/srv/cluster"
WEBHOOK = "https://chat.example.com/hooks/a-secret-token"


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    """The folder of a cluster that was set up by the README's commands."""
    with cloned_site_with_database() as site:
        site.run("node1", f"""printf '[notify]\\nwebhooks = ["{WEBHOOK}"]\\n' >>/etc/farmd/farm.toml; farmctl apply""")
        site.run("node3", f"farmctl status --wait; farmctl cluster export {FOLDER}")
        assert not apply(site, node="node3")["changed"]
        return shutil.copytree(site.lab.server("node3").path(FOLDER), tmp_path_factory.mktemp("git") / "cluster")


@pytest.fixture(scope="module")
def site(exported):
    """Fresh servers with the applications, which have only joined."""
    with site_servers(database.PACKAGES) as site:
        site.run("node3", "systemctl disable --now postgresql")
        site.run("node1", f"{database.PREPARE}systemctl restart postgresql@15-main")
        database.sql(site.lab, "CREATE TABLE t AS SELECT 7", "10.77.0.11")
        site.run("node1", "farmctl init --yes")
        for node in site.nodes[1:]:
            invitation = json.loads(site.run("node1", "farmctl --json invite"))["data"]
            site.run(node, f"farmctl join --yes {invitation['address']} {invitation['token']}")
        shutil.copytree(exported, site.lab.server("node3").path(FOLDER))
        yield site


def apply(site, *options, node="node3"):
    return json.loads(site.run(node, f"farmctl --json apply {FOLDER} {' '.join(options)}"))["data"]


def contents(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_the_folder_has_no_secret(exported):
    files = contents(exported)
    assert files.keys() == {"farm.toml", "modules/db/module.toml", "modules/nginx/module.toml"}
    assert "a-secret-token" not in str(files)


def test_a_dry_run_says_who_is_disconnected_and_changes_nothing(site):
    history = site.run("node1", "farmctl history")

    difference = apply(site, "--dry-run")["difference"]

    assert "+++ modules/db/module.toml" in difference
    assert "disconnects its clients" in difference
    assert "node1 becomes the first primary of db" in difference
    assert site.run("node1", "farmctl history") == history


def test_a_first_primary_without_the_data_is_refused(site):
    file = site.lab.server("node3").path(f"{FOLDER}/modules/db/module.toml")
    text = file.read_text()
    file.write_text(text.replace('["node1", "node2"]', '["node2", "node1"]'))
    refused = site.lab.server("node3").run(["farmctl", "apply", FOLDER])
    file.write_text(text)

    assert (refused.returncode, "node2, the first of" in refused.stderr) == (8, True), refused.stderr
    assert database.sql(site.lab, "TABLE t", "10.77.0.11") == "7\n"


def test_it_builds_an_equal_cluster_on_fresh_servers_and_a_second_run_changes_nothing(site, exported):
    assert apply(site)["changed"]

    assert database.sql(site.lab, "TABLE t") == "7\n"
    site.wait_healthy()
    database.in_order(site.lab, "node1")
    with site.crowd() as crowd:
        assert failed(crowd.next_views(100)) == []
    assert {path["version"] for node in site.nodes for path in site.lab.api(node).sync().data["paths"]} == {1}
    site.run("node2", "farmctl cluster export /srv/again")
    assert contents(site.lab.server("node2").path("/srv/again")) == contents(exported)
    history = site.run("node1", "farmctl history")
    assert not apply(site)["changed"]
    assert site.run("node1", "farmctl history") == history


def test_a_folder_that_nobody_confirms_is_undone_and_an_export_takes_it_back_too(site, exported):
    folder = site.lab.server("node3").path(FOLDER)
    site.run("node3", f"echo '# Risky.' | tee -a {FOLDER}/farm.toml {FOLDER}/modules/nginx/module.toml")
    (folder / "modules/README").write_text("Ours.")

    def is_in_force():
        return "Risky" in site.run("node1", "cat /etc/farmd/farm.toml /etc/farmd/modules/nginx/module.toml")

    assert "farmctl cluster confirm" in apply(site, "--confirm 30")["text"]
    assert is_in_force()
    site.farm.wait("it is undone", lambda: not is_in_force(), seconds=90)
    site.wait_healthy()

    site.run("node3", f"farmctl cluster export --force {FOLDER}")
    (replaced,) = folder.glob(".replaced-*")
    assert "Risky" in (replaced / "modules/nginx/module.toml").read_text()
    shutil.rmtree(replaced)
    assert contents(folder) == contents(exported) | {"modules/README": "Ours."}


def test_a_module_that_it_lacks_goes_only_on_request_and_leaves_its_data(site):
    site.run("node3", f"rm -r {FOLDER}/modules/db")
    assert (apply(site)["kept"], database.sql(site.lab, "TABLE t")) == (["db"], "7\n")
    assert "5432" in apply(site, "--prune", "--dry-run")["difference"].rpartition("\n\n")[2]
    not_undone = site.lab.server("node3").run(["farmctl", "apply", FOLDER, "--prune", "--confirm", "30"])
    assert "--confirm undoes one revision" in not_undone.stderr

    assert apply(site, "--prune", "--yes")["changed"]

    assert [module["name"] for module in site.lab.api("node1").modules().data["modules"]] == ["nginx"]
    site.farm.wait("the data are there", lambda: database.sql(site.lab, "TABLE t", "10.77.0.11") == "7\n")


def test_templates_become_modules_once(site):
    site.run("node1", "mkdir /srv/orders")
    unit = "[Service]\nExecStart=/usr/bin/python3 -m http.server 9000 -d /srv/orders\n"
    for node in site.nodes:
        site.write(node, {"/etc/systemd/system/orders.service": unit})
    site.run("node1", "systemctl daemon-reload; systemctl start orders")
    site.run("node3", f"rm {FOLDER}/modules/nginx/module.toml")
    orders = 'template = "mirror"\nservice = "orders"\nports = [9000]\nnodes = ["node1", "node2"]\n'
    site.write(
        "node3",
        {
            f"{FOLDER}/modules/nginx/template.toml": f'vip = "{VIP}"\n',
            f"{FOLDER}/modules/orders/template.toml": f'{orders}vip = "{VIP}"\ndirectories = ["/srv/orders"]\n',
        },
    )

    assert apply(site)["changed"]

    database.wait_state(site.lab, "node1", "PRIM (Ready)", name="orders")
    assert not apply(site)["changed"]
