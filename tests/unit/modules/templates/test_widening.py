# SPDX-License-Identifier: Apache-2.0
"""The plan of a database's module lets in those who reached it before, and those whom the operator names."""

import asyncio
import socket
from contextlib import ExitStack
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.reach import ALLOW_FROM_UNFIT, BAD_CLIENT
from farmd.config.module.extend import extended
from farmd.config.module.reach import refuse_unfit_clients
from farmd.config.module.reader import parse_module
from farmd.config.module.template import load_template
from farmd.config.module.writer import render_module
from farmd.host import datafolders, systemd
from farmd.model.module_options import ReadyOptions
from farmd.modules.templates import catalogue, widening
from tests.raising import raises_kind
from tests.unit.namespaces import Namespace

FILE = Path("db/module.toml")
WEB = 'services = ["web"]\nvip = [{ address = "192.0.2.100" }]\nrule = [{ port = 80 }]\n'


class AnyGroup:
    def __contains__(self, _):
        return True


@pytest.mark.root
@pytest.mark.parametrize(
    ("listening", "options", "allowed"),
    [
        (["127.0.0.1", "::1"], {}, ()),
        (["127.0.0.1"], {"ports": ("5432/tcp",)}, ()),
        ([], {}, ()),
        (["127.0.0.1", "10.0.0.2"], {}, ("10.0.0.0/24",)),
        (["192.0.2.11"], {}, None),
        (["0.0.0.0"], {}, None),
        (["127.0.0.1"], {"allow_from": ("192.0.2.7", "2001:DB8::/32")}, ("192.0.2.7", "2001:db8::/32")),
        (["127.0.0.1"], {"allow_from": ("everybody",)}, None),
        (["0.0.0.0"], {"allow_from": ("nodes",)}, ()),
    ],
)
def test_a_plan_keeps_the_reach_of_its_database(monkeypatch, listening, options, allowed):
    state = systemd.UnitState("loaded", "active", "running", 0, "success", 0, 0)
    monkeypatch.setattr(systemd, "show", AsyncMock(return_value=state))
    monkeypatch.setattr(systemd, "properties", AsyncMock(return_value=""))
    monkeypatch.setattr(datafolders, "ask", AsyncMock(return_value=["/srv/data"]))
    monkeypatch.setattr(catalogue, "paths_by_id", lambda _: AnyGroup())
    options = {"vip": "192.0.2.100", "service": "postgresql@15-main", "other": "node2", **options}
    wanted = ReadyOptions(directories=("/srv/data",), **options)
    with Namespace() as node, Namespace() as switch, ExitStack() as sockets:
        for card, address in (("eth0", "192.0.2.11/24"), ("eth1", "10.0.0.2/24")):
            node.wire(card, switch, card)
            node.ip(f"address add {address} dev {card}")
        node.ip("route add default via 192.0.2.1")
        for address in listening:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            sockets.enter_context(node.run(socket.create_server, (address, 5432), family=family))
        text = node.run(asyncio.run, catalogue.plan("postgresql", wanted, "node1", {})).text
    plan = widening.with_reach({"text": text, "notes": []}, wanted)
    module = parse_module(plan["text"], FILE)
    assert module.allow_from == allowed
    assert parse_module(render_module(module), FILE).allow_from == allowed
    assert "--allow-from" in plan["notes"][0]


@pytest.mark.parametrize("words", [("office",), ("0.0.0.0/0",), ("everybody", "192.0.2.7"), ("192.0.2.7 }",)])
def test_a_bad_client_is_refused(words):
    with raises_kind(BAD_CLIENT):
        refuse_unfit_clients(ReadyOptions(allow_from=words))


def test_the_option_is_refused_where_it_would_keep_nobody_out():
    with raises_kind(ALLOW_FROM_UNFIT):
        refuse_unfit_clients(ReadyOptions(hosts=("shop.example.com",), allow_from=("192.0.2.7",)))
    floating = 'mode = "light"\nfloating = true\nvip = [{ address = "192.0.2.100" }]\n'
    with raises_kind(ALLOW_FROM_UNFIT):
        widening.with_reach({"text": floating, "notes": []}, ReadyOptions(allow_from=("nodes",)))
    with pytest.raises(ConfigError):
        parse_module(f"allow_from = []\n{floating}", FILE)


def test_a_template_adds_clients_to_a_module_and_never_opens_it():
    narrow = f'allow_from = ["192.0.2.7"]\n{WEB}'
    assert extended(narrow, WEB, FILE) == narrow
    wider = extended(narrow, f'allow_from = ["192.0.2.8"]\n{WEB}', FILE)
    assert parse_module(wider, FILE).allow_from == ("192.0.2.7", "192.0.2.8")


@pytest.mark.parametrize(
    ("value", "words"), [("[]", ("nodes",)), ('["everybody"]', ("everybody",)), ('["::1"]', ("::1",))]
)
def test_a_template_file_has_the_option(tmp_path, value, words):
    (tmp_path / "template.toml").write_text(f'vip = "192.0.2.100"\nallow_from = {value}\n')
    assert load_template(tmp_path / "template.toml").options.allow_from == words


def test_redis_gets_no_option_that_would_open_it_after_a_config_rewrite():
    shown = "{ path=/usr/bin/redis-server ; argv[]=/usr/bin/redis-server /etc/redis/redis.conf ; ignore_errors=no }"
    command = widening.redis_command(shown, ip_address("192.0.2.100"), has_password=True)
    assert command == "/usr/bin/redis-server /etc/redis/redis.conf --bind 127.0.0.1 -::1 -192.0.2.100"
    assert not widening.redis_command(shown.replace("redis-server", "wrapper"), ip_address("::2"), has_password=True)


@pytest.mark.parametrize("clients", ['allow_from = ["203.0.113.7"]', ""])
def test_an_edit_lets_no_further_client_reach_a_redis_without_a_password(clients):
    exec_start = "{ path=/usr/bin/redis-server ; argv[]=/usr/bin/redis-server /etc/redis/redis.conf ; }"

    def module(clients, has_password):
        command = widening.redis_command(exec_start, ip_address("192.0.2.100"), has_password=has_password)
        text = f'services = ["redis"]\n{clients}\n[settings.redis]\nExecStart = "{command}"\n'
        return parse_module(text, Path("redis/module.toml"))

    assert module("allow_from = []", has_password=False).allow_from == ()
    assert module(clients, has_password=True).allow_from != ()
    with pytest.raises(ConfigError) as refusal:
        module(clients, has_password=False)
    assert len(refusal.value.problems) == 1
