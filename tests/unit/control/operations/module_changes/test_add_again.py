# SPDX-License-Identifier: Apache-2.0
"""A ready module that is added again keeps all that a person has made of it."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from farmd.base.findings.catalogue.operations import MODULE_EXISTS
from farmd.config.module.extend import extended
from farmd.config.module.reader import parse_module
from farmd.control.operations.module_changes import module_add
from farmd.model.module_options import ReadyOptions
from tests.raising import raises_kind
from tests.unit.config.samples import FARM

FILE = Path("nginx/module.toml")
VIP = '\n[[vip]]\naddress = "192.0.2.77"\n'
HTTP = '\n[[rule]]\nport = 80\n\n[[check]]\nhttp = "http://192.0.2.77/"\n'
HTTPS = '\n[[rule]]\nport = 443\n\n[[check]]\nhttp = "https://192.0.2.77/"\nname = "https"\n'
NEW_HTTPS = HTTPS.replace("443\n", '443\naffinity = "client-ip-port"\n')
"""A new port gets the affinity of the module's others."""
NGINX = f'services = ["nginx"]\n{VIP}'
PLAN = NGINX + HTTP + HTTPS
OURS = f"""\
services = ["php8.2-fpm", "nginx.service"]  # PHP first
{VIP}
[[rule]]
port = "80-89"
affinity = "client-ip-port"

[[check]]
name = "shop"
command = "true"
"""


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(module_add, "put_in_force", MagicMock())
    (tmp_path / "farm.toml").write_text(FARM)
    folder = tmp_path / "modules/nginx"
    (folder / "bin").mkdir(parents=True)
    (folder / "module.toml").write_text(OURS)
    (folder / "bin/start_both").write_text("#!/bin/sh\n")
    (folder / "bin/start_both").chmod(0o755)
    return folder


def add(folder, agree=None, plan=PLAN, **options):
    """Add nginx, and return the lines that are shown."""
    cluster = MagicMock(is_dry_run=False, agree=agree or MagicMock())
    client = cluster.patient().client()
    client.modules().data = {"modules": [{"name": "nginx", "mode": "farm", "vips": ["192.0.2.77"]}]}
    client.plan_module().data = {"text": plan, "notes": []}
    new = module_add.NewModule(Path("nginx"), wanted=ReadyOptions("192.0.2.77"), **options)
    steps = module_add.add_module(cluster, folder.parents[1] / "farm.toml", new, MagicMock())
    return [line for step in steps for line in step.text.splitlines()]


def test_settings_and_scripts_stay_and_the_new_port_is_shown(folder):
    shown = add(folder)

    assert (folder / "module.toml").read_text() == OURS + NEW_HTTPS
    assert (folder / "bin/start_both").stat().st_mode & 0o777 == 0o755
    assert [line[1:] for line in shown[2:] if line.startswith(("+", "-"))] == NEW_HTTPS.splitlines()


def test_the_balance_stays_and_found_and_named_access_logs_are_added(folder):
    (folder / "module.toml").write_text(f'access_log = "/ours"\n{OURS}')
    shown = add(folder, plan=f'balance = "load"\naccess_log = "/found"\n{PLAN}', access_logs=("/named", "/ours"))

    assert (folder / "module.toml").read_text() == f'access_log = ["/ours", "/found", "/named"]\n{OURS}{NEW_HTTPS}'
    assert 'only with balance = "load"' in shown[-1]


def test_with_nothing_to_add_the_version_for_undo_stays(folder):
    add(folder)

    assert "nothing to add" in add(folder)[0]
    assert [one.read_text() for one in folder.parent.glob(".earlier/nginx/*/module.toml")] == [OURS]


def test_an_edit_during_the_question_stays(folder):
    add(folder, lambda *_, **__: (folder / "module.toml").write_text(f"# new\n{OURS}"))

    assert (folder / "module.toml").read_text() == f"# new\n{OURS}{NEW_HTTPS}"


def test_a_new_port_is_only_for_the_named_vip_and_its_check_gets_a_free_name():
    text = extended(NGINX + VIP.replace("77", "78") + HTTP, NGINX + HTTPS.replace('name = "https"\n', ""), FILE)
    module = parse_module(text, FILE)

    assert [str(rule.vip) for rule in module.rules if 443 in rule.ports] == ["192.0.2.77"]
    assert module.checks[-1].name == "port-443"


def test_a_planned_path_is_shared_unless_a_part_of_it_is_already():
    planned = f'{PLAN}\n[[shared]]\npath = "/var/www"\n'
    ours = planned.replace("/var/www", "/var/www/shop")
    new_root = '\n[[shared]]\npath = "/srv/blog"\n'

    assert extended(PLAN, planned, FILE) == planned
    assert extended(ours, planned + new_root, FILE) == ours + new_root


SITE = '\n[[check]]\nhttp = "http://192.0.2.77/"\nhost = "shop.example"\nname = "shop"\n'
SHARED = '\n[[shared]]\npath = "/var/www"\n'
WITH_PHP = (
    PLAN.replace('["nginx"]', '["php", "nginx"]') + SITE + SHARED + 'exclude = [".git"]\nreload_command = "a && b"\n'
)


@pytest.mark.parametrize(("ours", "reload"), [("", "a && b"), ("b", "a && b"), ("b && ours", "b && ours")])
def test_a_new_site_brings_its_check_service_and_reload_once(ours, reload):
    text = extended(f'{PLAN}{SHARED}exclude = ["/cache"]\nreload_command = "{ours}"\n', WITH_PHP, FILE)
    module = parse_module(text, FILE)

    assert (module.services, module.checks[-1].host) == (("nginx", "php"), "shop.example")
    assert (module.shared[0].exclude, module.shared[0].reload) == (("/cache", ".git"), reload)
    assert extended(text, WITH_PHP, FILE) == text
    assert extended(text, PLAN + SHARED, FILE) == text


def test_a_plain_connection_to_a_tls_port_becomes_a_handshake():
    ours = f'{NGINX}\n[[rule]]\nport = 443\n\n[[check]]\ntcp = "192.0.2.77:443"\n'
    planned = f'{ours}speaks = "tls"\n'

    assert extended(ours, planned, FILE) == extended(planned, ours, FILE) == planned


def test_a_site_whose_check_was_changed_gets_no_second_one():
    ours = PLAN + SITE.replace('77/"', '77/health"')

    assert extended(ours, PLAN + SITE, FILE) == ours


@pytest.mark.parametrize(
    "plan",
    [
        PLAN.replace("nginx", "apache2"),
        f'mode = "light"\nfloating = true\n{VIP}',
        f'mode = "mirror"\ndirectories = ["/srv/db"]\n{PLAN}',
    ],
)
def test_another_application_does_not_take_the_name(plan):
    with raises_kind(MODULE_EXISTS, module="nginx"):
        extended(OURS, plan, FILE)
