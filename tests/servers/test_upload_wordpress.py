# SPDX-License-Identifier: Apache-2.0
"""A WordPress by the guide of release 43bfc5d9, with its uploads in the mirror, works and moves to an upload folder."""

import subprocess

import pytest

from tests.servers.database import NODES, PAIR
from tests.servers.documents import ROOT, blocks, recipe
from tests.servers.installing import must
from tests.servers.terminal import HERE, follow, in_lab, type_in
from tests.servers.uploading import wait_equal
from tests.servers.wordpress import GUIDE, PACKAGES, assert_kept, install_wordpress, prepare, upload

pytestmark = pytest.mark.lab

WITHOUT_SECOND_NGINX = r"""
perl -0pi -e 's/, "wordpress-primary"//; s/\[\[rule\]\]\nport = 8080\n//' /etc/farmd/modules/db/module.toml
farmctl apply; farmctl status --wait 120
"""


def test_the_uploads_leave_the_mirror_and_none_is_lost(make_servers, package, tmp_path):
    files = subprocess.check_output(["git", "archive", "43bfc5d9", "examples/wordpress", f"docs/{GUIDE}"], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=files, cwd=tmp_path, check=True)
    lab = make_servers(len(NODES), clients=1, packages=PACKAGES)
    prepare(lab, package, tmp_path / "examples/wordpress")
    must(lab, "node3", "systemctl disable --now nginx")
    follow(lab, blocks(tmp_path / "docs" / GUIDE, "sh")[:6], "node1 node2", "node1", "node2", "node3", "node1", "node1")
    install_wordpress(lab)
    urls = [upload(lab, "before.txt", "node2")]
    assert_kept(lab, urls, PAIR)

    site = in_lab((ROOT / "examples/wordpress/wordpress.conf").read_text())
    lab.server("node1").path(f"{HERE}/wordpress.conf").write_text(site)
    type_in(lab, "node1", recipe(GUIDE, "--drop-directory"))
    must(lab, "node1", WITHOUT_SECOND_NGINX)

    urls += [upload(lab, f"{node}.txt", node) for node in PAIR]
    assert len(wait_equal(lab, PAIR, "/srv/uploads")) == len(urls)
    assert_kept(lab, urls, PAIR)
    must(lab, "node1", "farmctl switchover db; farmctl status --wait 120")
    assert_kept(lab, urls, PAIR)
