# SPDX-License-Identifier: Apache-2.0
"""What `uploads` does to a module, to its shared paths and to an application."""

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.app.reader import parse_app
from farmd.config.farm.reader import parse
from farmd.config.module.proxying import upstreams
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.config.upload_folders import UPLOAD_PORTS, UploadFolder, with_ports
from farmd.model.network.rules import Affinity
from farmd.modules.apps.translation import module_changes
from farmd.modules.apps.upload_links import link_uploads

FARM = """
[farm]
name = "web"
[[member]]
number = 1
name = "node1"
addresses = ["192.0.2.1"]
"""
RULE = '[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 80\n'


def cluster(**texts):
    modules = [parse_module(text, Path("/etc/farmd/modules", name, "module.toml")) for name, text in texts.items()]
    return parse(FARM, Path("/etc/farmd/farm.toml"), host_name="node1", modules=modules)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('uploads = ["media"]', "not an absolute path"),
        ('uploads = ["/"]', "not a folder"),
        ('uploads = ["/srv/../etc"]', "not a folder"),
        ('uploads = ["/etc/nginx"]', "may not write in /etc"),
        ('uploads = ["/var/lib/"]', "other programs' files"),
        ('uploads = ["/var/lib/farmd/x"]', "farmd's own"),
        ('uploads = ["/srv/a", "/srv/a/b"]', "overlaps /srv/a"),
        ('uploads = ["/srv/a"]\n[[shared]]\npath = "/srv/a/code"', "which is shared"),
        ('mode = "light"\nuploads = ["/srv/a"]', "means nothing"),
    ],
)
def test_an_unfit_folder_is_refused(text, cause):
    with pytest.raises(ConfigError, match=cause):
        cluster(site=text)


def test_a_shared_path_spares_the_folder_of_any_module():
    config = cluster(php='uploads = ["/var/www/a[1]/media/"]', nginx='[[shared]]\npath = "/var/www"')
    assert config.shared[0].exclude == (r"/a\[1]/media",)
    assert 'uploads = ["/var/www/a[1]/media"]' in render_module(config.modules[0])


@pytest.mark.parametrize(
    ("stated", "in_force"), [("client-ip-port", "client-ip"), ("client-network", "client-network")]
)
def test_each_client_stays_on_a_node_also_behind_a_proxy_with_a_cookie(stated, in_force):
    site = f'uploads = ["/srv/a"]\n{RULE}affinity = "{stated}"\n'
    assert cluster(site=site).rules[0].affinity is Affinity(in_force)
    config = cluster(proxy=f'[proxy]\nto = "site:8000"\ncookie = "node"\n{RULE}', site=site)
    assert upstreams(config.modules[0], config.modules)[0].affinity is Affinity(in_force)


def test_each_folder_has_a_port_of_its_own():
    folders = [UploadFolder("site", "", Path(f"/srv/{number}")) for number in UPLOAD_PORTS]
    assert {folder.port for folder in with_ports(folders)} == set(UPLOAD_PORTS)


def test_an_application_keeps_its_folder_through_a_rollback():
    text = 'name = "shop"\nhosts = ["example.com"]\nweb.command = "serve"\nstatic = { "/media/" = "media/public" }\n'
    modules = module_changes(parse_app(f'{text}uploads = ["media"]'), {})
    assert module_changes(parse_app(text), modules) == {}
    config = cluster(**modules)
    assert config.modules[0].site.static == {"/media/": "/srv/farm/shop/uploads/media/public"}
    assert config.modules[0].unit_settings["farm-static@shop"]["User"] == "app-shop"
    assert (config.uploads[0].path, config.shared[0].exclude) == (Path("/srv/farm/shop/uploads/media"), ("/media",))


def test_the_files_in_a_release_move_to_the_upload_folder_and_replace_none(tmp_path):
    link, folder = tmp_path / "release/media", tmp_path / "uploads"
    for top in (link, folder):
        (top / "a").mkdir(parents=True)
        (top / "a/same").write_text("same")
        (top / "a/differs.txt").write_text(top.name)
    (link / "only").write_text("only")

    link_uploads(link, folder)

    assert (link.readlink(), (link / "only").read_text(), (link / "a/differs.txt").read_text()) == (
        folder,
        "only",
        "uploads",
    )
    assert sorted(path.read_text() for path in (folder / "a").iterdir()) == ["media", "same", "uploads"]
