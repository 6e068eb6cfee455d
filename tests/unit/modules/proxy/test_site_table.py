# SPDX-License-Identifier: Apache-2.0
"""The `[site]` table of a module, and the proxy without `to`."""

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.proxy_keys import LIMITS_OF_SITE_IDLE
from farmd.config.farm import reader
from farmd.config.module.proxy_keys import idle_keys
from farmd.config.module.proxy_text import proxy_module_text
from farmd.config.module.proxying import upstreams
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module

FARM = 'farm = { name = "shop" }\nmember = [{ number = 0, name = "node1", addresses = ["192.0.2.11"] }]\n'
PROXY = proxy_module_text("192.0.2.100")
RELEASE = '[[shared]]\npath = "/srv/a"\n[[release]]\npath = "/srv/a"\nprepare_command = "true"\nuser = "{}"\n'


def site(hosts='"shop.example"', port=8000, more=""):
    return f"[site]\nhosts = [{hosts}]\nport = {port}\n{more}\n"


def module(text, name="shop"):
    return parse_module(text, Path(name, "module.toml"))


def cluster(**texts):
    modules = [module(text, name) for name, text in texts.items()]
    return reader.parse(FARM, Path("farm.toml"), host_name="node1", modules=modules)


def test_sites_need_no_vip_and_each_has_a_group_behind_the_proxy():
    blog = site('"Blog.Example.", "bücher.example"', 8002, 'static = { "/css" = "/srv/blog//css/" }')
    config = cluster(proxy=PROXY, shop=site(), blog=blog)
    assert {config.groups[group].name: ports for group, ports in config.proxied.items()} == {
        "shop": (8000,),
        "blog": (8002, 8003),
    }
    assert [(app.hosts, app.static) for app in upstreams(config.modules[0], config.modules)] == [
        (("shop.example",), {}),
        (("blog.example", "xn--bcher-kva.example"), {"/css/": "/srv/blog/css"}),
    ]


@pytest.mark.parametrize(
    "text", [PROXY, site(), site(more='static = { "/" = "/srv/a" }'), site(more='static."/a/" = "/a"\nstatic_port = 9')]
)
def test_a_module_is_written_as_it_was_read(text):
    assert module(render_module(module(text))) == module(text)


@pytest.mark.parametrize(("owner", "user"), [("shop:www", "shop"), ("root", None), ("0", None)])
def test_static_files_are_served_as_the_user_of_their_release_but_never_as_root(owner, user):
    shop = module(site(more='static."/" = "/srv/a/public"') + RELEASE.format(owner))
    assert shop.services == ("farm-static@shop",)
    assert shop.unit_settings.get("farm-static@shop", {}).get("User") == user


@pytest.mark.parametrize(
    ("blog", "cause"),
    [
        (site('"SHOP.example."', 8002), "both shop and blog have the host name shop.example"),
        (site('"blog.example"'), "both shop and blog have port 8000"),
        (site('"blog.example"', 7999, 'static = { "/" = "/srv/a" }'), "both shop and blog have port 8000"),
    ],
)
def test_two_sites_share_no_name_and_no_port(blog, cause):
    with pytest.raises(ConfigError, match=cause):
        cluster(proxy=PROXY, shop=site(), blog=blog)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        *((site(f'"{name}"'), "not a host name") for name in ("", "*.a.b", "a.b:80", "http://a.b", "a b", "-d")),
        *((site(more=f'static."{url}" = "/a"'), "folder in a URL") for url in ("", "a/", "/a b/", "/../", "/;/", "//")),
        *(
            (site(more=f"static.'/a/' = '{folder}'"), "absolute path of a folder")
            for folder in ("a", "/", "/.", "/srv/../etc", "/srv/$host", '/a"; root "/', "/a\\")
        ),
        (site(more='static."/a/" = "/a"\nstatic_port = 8000'), "a port of its own"),
        ('mode = "light"\n' + site(), "means nothing in mode"),
        (PROXY + site(), "a proxy cannot be a site"),
    ],
)
def test_a_bad_site_is_refused(text, cause):
    with pytest.raises(ConfigError, match=cause):
        module(text)


def test_a_site_cannot_limit_the_clients_of_the_ports_that_all_sites_share():
    config = cluster(proxy=PROXY, shop="client_limits = { connections = 5 }\n" + site())
    assert [finding.kind for finding in idle_keys(config.modules)] == [LIMITS_OF_SITE_IDLE]
