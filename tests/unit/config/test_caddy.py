# SPDX-License-Identifier: Apache-2.0
"""The sites of a Caddyfile. The JSON files in `caddy/` are what `caddy adapt` of these versions makes of it."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.config.module.extend import extended
from farmd.config.module.reader import parse_module
from farmd.config.webserver.caddy import read_caddy
from farmd.config.webserver.outline import SiteListener, SiteLog
from farmd.modules.memory import load
from farmd.modules.untried import UntriedChecks


@pytest.fixture(params=["2.6", "2.11"])
def config(request):
    return json.loads((Path(__file__).parent / f"caddy/{request.param}.json").read_text())


def alone(config):
    return [site.name for site in read_caddy(config).sites if site.validates_alone]


def test_a_site_has_its_names_root_log_and_backends(config):
    outline = read_caddy(config)
    sites = {site.name: site for site in outline.sites}

    shop = sites["www.shop.test"]
    assert (shop.names, shop.listeners) == (["www.shop.test", "shop.test"], [SiteListener("", 443)])
    assert (shop.root, shop.passed, shop.logs) == (
        "/var/www/shop",
        ["/api/", "/"],
        [SiteLog("/var/log/caddy/access.log")],
    )
    assert sites["auto.test"].logs == []
    assert sorted(outline.sockets) == ["/run/php/php-fpm.sock", "3000", "4000", "5000"]
    assert outline.certificates == ["/etc/ssl/shop.crt"]
    assert not any(site.part_roots for site in outline.sites)


def test_only_a_site_that_asks_an_authority_from_its_own_storage_validates_alone(config):
    assert alone(config) == ["auto.test"]
    assert alone(config | {"storage": {"module": "redis"}}) == []
    config["apps"]["tls"]["automation"] = {"policies": [{"issuers": [{"module": "acme", "challenges": {"dns": {}}}]}]}
    assert alone(config) == []


def test_an_empty_configuration_has_no_sites():
    assert read_caddy({}).sites == []


def test_a_check_of_the_certificate_does_not_stand_for_one_of_the_site():
    head = 'services = ["caddy"]\n[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 443\n'
    check = '\n[[check]]\nhttp = "https://192.0.2.100/"\nhost = "shop.test"\n'
    watching = f'{head}{check}name = "tls"\ncertificate = "7d"\n'
    file = Path("caddy/module.toml")

    assert extended(watching, watching, file) == watching
    assert extended(watching, head + check, file) == watching + check


def test_in_a_new_module_only_the_check_of_a_certificate_must_pass_once_before_it_counts(tmp_path):
    check = '[[check]]\nhttp = "https://192.0.2.100/"\nname = "{}"\n'
    text = f'services = ["caddy"]\n{check.format("site")}{check.format("tls")}certificate = "7d"\n'
    untried = UntriedChecks(parse_module(text, tmp_path / "module.toml"), Mock(now=load(tmp_path)))

    untried.begin()

    assert untried.resources == {"http.tls"}
