# SPDX-License-Identifier: Apache-2.0
"""Each key of a module has its effect behind a proxy and in a proxy's own module, or it is refused."""

from collections import Counter
from enum import Enum
from pathlib import Path
from typing import get_args

import pytest
from pydantic import BaseModel

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue import proxy_keys
from farmd.config.farm import reader
from farmd.config.module.proxy_keys import idle_keys
from farmd.config.module.proxying import upstreams
from farmd.config.module.reader import parse_module
from farmd.config.module.schema import ModuleFile
from farmd.daemon.changes import rules
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.model.network.rules import Affinity
from farmd.model.refusals import ConnectionLimits
from tests.raising import raises_kind
from tests.unit.modules.proxy.rig import NODES, proxy_rig


class Effect(Enum):
    """What becomes of a key in the application's module. In the proxy's module it acts on HAProxy and its ports."""

    SAME = "It concerns processes or files, and not the way of a request"
    BY_WEIGHT = "It changes the weights of the module's group, which all proxies follow"
    BY_PROXY = "The proxy does the same by its own means, or takes the value over"
    IDLE_IS_REFUSED = "Some values cannot act behind a proxy. `idle_keys` finds them"
    REFUSED = "It belongs to another mode than `farm`, which neither of the two modules can have"
    ONLY_PROXY = "It makes a module a proxy, and no proxy stands behind another"


CHECK_KEYS = (
    "process service ping interface address script module dns command name when action interval timeout rise fall "
    "text slower_than at_least at_most arguments user nodes"
)
DECISIONS = {
    Effect.SAME: (
        "services boot boot_delay max_loop loop_interval script_timeout failover default_rules environment settings",
        "check: " + CHECK_KEYS,
        "ocf: agent name parameters secret_files start_timeout stop_timeout monitor_timeout interval action fall",
        "shared: path exclude validate_command reload_command auto keep certbot",
        "allow_from",  # It concerns the ports of the module that has it.
        "disposable replicated packages",
        "database: product module names extensions",
        "application: name data start_timeout",
        "compose: project engine services private_ports files env_files profiles",
        "release: path user prepare_command migrate_command timeout",
    ),
    Effect.BY_WEIGHT: ("weights when_all_fail slow_start", "check: sets_weight"),
    Effect.BY_PROXY: (
        "access_log",  # The proxy sees the status of each request itself.
        "site: hosts port static static_port https",
        "uploads",
        "rule: port protocol affinity vip",
        "check: tcp http host status speaks certificate",
        "client_limits: connections connections_per_second exempt dry_run",
    ),
    Effect.IDLE_IS_REFUSED: ("balance move_connections", "vip: address"),
    Effect.REFUSED: (
        "mode nodes directories exclude image user_ids group_ids works_in local mirror_port takeover default_primary",
        "ack standby_timeout disk_timeout trial trial_at floating priorities failback failback_delay",
        "backup: command every at timeout restore restore_in shared",
        "libvirt: domain",
        "timer: name service schedule timeout",
        "hook: command on user instance group nodes",
        "route: ip nodes",
        "routing_rule: ip nodes",
        "check: weight elects",
        "ocf: routes_vip",
    ),
    Effect.ONLY_PROXY: ("proxy: to certificates trusted_proxies cookie timeout no_retry lines",),
}
OTHER_MODES = {
    "mode": 'mode = "light"',
    "nodes": 'nodes = ["node1", "node2"]',
    "directories": 'directories = ["/srv/db"]',
    "exclude": 'exclude = ["*.tmp"]',
    "image": 'image = "20G"',
    "user_ids": "user_ids = { a = [5, 6] }",
    "group_ids": "group_ids = { a = [5, 6] }",
    "works_in": 'works_in = "/srv/db"',
    "local": 'local = ["*.tmp"]',
    "mirror_port": "mirror_port = 7801",
    "takeover": 'takeover = "manual"',
    "default_primary": 'default_primary = "node1"',
    "ack": 'ack = "barrier"',
    "standby_timeout": 'standby_timeout = "5s"',
    "disk_timeout": 'disk_timeout = "60s"',
    "trial": 'trial = "auto"',
    "trial_at": 'trial_at = "03:30"',
    "floating": "floating = true",
    "priorities": "priorities = { node1 = 150 }",
    "failback": "failback = true",
    "failback_delay": 'failback_delay = "5s"',
    "backup": 'backup = { command = "true" }',
    "libvirt": 'libvirt = { domain = "win" }',
    "timer": 'timer = [{ name = "a", service = "a", schedule = "daily" }]',
    "hook": 'hook = [{ command = "true" }]',
    "route": 'route = [{ ip = "10.0.0.0/8 via 192.0.2.1" }]',
    "routing_rule": 'routing_rule = [{ ip = "from 192.0.2.100 table 5" }]',
    "check.weight": 'check = [{ command = "true", weight = 5 }]',
    "check.elects": 'check = [{ command = "true", elects = true }]',
    "ocf.routes_vip": 'ocf = [{ agent = "a:b", routes_vip = true }]',
}
FARM = """
farm = { name = "shop" }
member = [{ number = 0, name = "node1", addresses = ["192.0.2.11"] }]
"""
VIP = 'vip = [{ address = "192.0.2.100" }]\n'
SHOP = f'services = ["shop"]\n{VIP}rule = [{{ port = 8000 }}]\n'
FRONT = f'{VIP}rule = [{{ port = 80 }}, {{ port = 443 }}]\nproxy = {{ to = "shop:8000" }}\n'
LIMITS = 'client_limits = { connections = 5, exempt = ["192.0.2.7"] }\n'


def keys_with(effect):
    for line in DECISIONS[effect]:
        table, _, names = line.rpartition(": ")
        yield from (f"{table}.{name}" if table else name for name in names.split())


def table_in(annotation):
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next(filter(None, map(table_in, get_args(annotation))), None)


def cluster(shop=SHOP, front=FRONT, farm=FARM):
    texts = {"shop": shop, "front": front}
    modules = [parse_module(text, Path(name, "module.toml")) for name, text in texts.items() if text]
    return reader.parse(farm, Path("farm.toml"), host_name="node1", modules=modules)


def limits_by_port(config):
    ports = {rule.index: rule.port for rule in config.rules}
    return {ports[rule]: limited.limits for limited in config.limited_rules for rule in limited.rules}


def test_somebody_has_decided_for_every_key_what_it_does_behind_the_proxy():
    """For a new key: make it act through `proxy_keys`, or refuse it there. Then add it to `DECISIONS`, with a test."""
    in_schema = []
    for name, field in ModuleFile.model_fields.items():
        table = table_in(field.annotation)
        in_schema += [f"{name}.{key}" for key in table.model_fields] if table else [name]
    assert sorted(key for effect in Effect for key in keys_with(effect)) == sorted(in_schema)


@pytest.mark.parametrize("key", sorted(keys_with(Effect.REFUSED)))
def test_a_key_of_another_mode_is_refused_in_both_modules(key):
    line = OTHER_MODES.get(key) or OTHER_MODES[key.partition(".")[0]]
    cause = r'mode "farm"|on all nodes'
    with pytest.raises(ConfigError, match=cause):
        cluster(shop=SHOP + line)
    with pytest.raises(ConfigError, match=cause):
        cluster(front=FRONT + line)


def test_the_applications_limits_hold_at_the_proxys_ports_but_not_for_its_cdn():
    config = cluster(SHOP + LIMITS, FRONT.replace('8000"', '8000", trusted_proxies = ["198.51.100.0/24"]'))
    limits = ConnectionLimits(connections=5, exempt=("192.0.2.7", "198.51.100.0/24"))
    assert (limits_by_port(config), list(idle_keys(config.modules))) == ({80: limits, 443: limits}, [])


def test_an_application_with_a_port_of_its_own_keeps_its_keys_for_that():
    shop = SHOP.replace("8000 }", "8000 }, { port = 25 }") + LIMITS + 'move_connections = "none"\nbalance = "fixed"'
    config = cluster(shop, FRONT + "client_limits = { connections = 9 }")
    assert {port: limits.connections for port, limits in limits_by_port(config).items()} == {25: 5, 80: 9, 443: 9}
    assert list(idle_keys(config.modules)) == []


@pytest.mark.parametrize(
    ("kind", "texts"),
    [
        (proxy_keys.KEPT_CONNECTIONS_IDLE, {"shop": SHOP + 'move_connections = "none"'}),
        (proxy_keys.FIXED_BALANCE_IDLE, {"shop": SHOP + 'balance = "fixed"'}),
        (proxy_keys.LIMITS_OVERRULED, {"shop": SHOP + LIMITS, "front": FRONT + LIMITS.replace("5", "9")}),
        (proxy_keys.VIP_WITHOUT_PROXY, {"shop": SHOP.replace('100" }', '100" }, { address = "192.0.2.101" }')}),
        (proxy_keys.LIMITS_WITHOUT_FILTER, {"shop": SHOP + LIMITS}),
    ],
)
def test_a_key_without_effect_is_refused_when_it_is_new_and_reported_when_it_is_stored(kind, texts):
    farm = FARM.replace('"shop"', '"shop", delivery = "external"') if kind is proxy_keys.LIMITS_WITHOUT_FILTER else FARM
    plain, idle = cluster(farm=farm), cluster(**texts, farm=farm)
    assert [finding.kind for finding in idle_keys(idle.modules)] == [kind]
    for before in (plain, cluster(front="", farm=farm)):
        for via in (Via.APPLY, Via.COMMAND, Via.RELOAD):
            with raises_kind(kind):
                rules.check(Proposal(via, before, idle))
    rules.check(Proposal(Via.APPLY, idle, idle))
    rules.check(Proposal(Via.INSTALL, plain, idle))


@pytest.mark.parametrize(
    ("rule", "setting", "affinity"),
    [
        ("{ port = 8000 }", "", Affinity.CLIENT_IP),
        ('{ port = 80 }, { port = 443, affinity = "client-network" }', "", Affinity.CLIENT_NETWORK),
        ('{ port = 443, affinity = "client-ip-port" }, { port = 25 }', "", Affinity.CLIENT_IP_PORT),
        ("{ port = 25, affinity = 'client-ip-port' }", "", Affinity.CLIENT_IP),
        ("{ port = 8000 }", ', cookie = "node"', Affinity.CLIENT_IP_PORT),
    ],
)
def test_requests_get_the_affinity_of_the_replaced_rules_unless_a_cookie_keeps_sessions(rule, setting, affinity):
    config = cluster(SHOP.replace("{ port = 8000 }", rule), FRONT.replace('8000"', f'8000"{setting}'))
    assert [upstream.affinity for upstream in upstreams(config.modules[1], config.modules)] == [affinity]


@pytest.mark.parametrize(
    ("more", "affinity"),
    [
        ("", Affinity.CLIENT_IP),
        (f'{VIP}rule = [{{ port = 8000, affinity = "client-ip-port" }}]', Affinity.CLIENT_IP_PORT),
    ],
)
def test_a_site_keeps_its_visitors_unless_a_rule_for_its_port_says_otherwise(more, affinity):
    site = f'services = ["shop"]\nsite = {{ hosts = ["shop.example"], port = 8000 }}\n{more}'
    config = cluster(site, FRONT.replace('to = "shop:8000"', ""))
    assert [upstream.affinity for upstream in upstreams(config.modules[1], config.modules)] == [affinity]
    assert ({rule.port for rule in config.rules}, list(idle_keys(config.modules))) == ({80, 443}, [])


async def nodes_by_visitor(rig, visitors):
    return {visitor: (await rig.ask("GET", "/page", f"X-Forwarded-For: {visitor}")).node for visitor in visitors}


async def test_with_sessions_an_address_keeps_its_node_and_only_a_lost_nodes_visitors_move():
    visitors = [f"203.0.113.{number}" for number in range(1, 151)] + [f"2001:db8::{n}" for n in range(1, 151)]
    async with proxy_rig() as rig, rig.farmd('trusted_proxies = ["127.0.0.1"]', affinity=Affinity.CLIENT_IP):
        await rig.give((100, 100, 100))
        homes = await nodes_by_visitor(rig, visitors)
        assert min(Counter(homes.values())[node] for node in NODES) > 70
        assert await nodes_by_visitor(rig, visitors) == homes

        await rig.give((100, 0, 100))
        moved = {
            homes[visitor]
            for visitor, node in (await nodes_by_visitor(rig, visitors)).items()
            if node != homes[visitor]
        }
        assert moved == {"node2"}

        await rig.give((100, 100, 100))
        rig.applications["node3"].status = 500
        on_node3 = next(visitor for visitor in visitors if homes[visitor] == "node3")
        assert (await rig.ask("GET", "/page", f"X-Forwarded-For: {on_node3}")).status == 200


async def test_with_sessions_a_canary_gets_its_share_of_the_addresses():
    async with proxy_rig() as rig, rig.farmd('trusted_proxies = ["127.0.0.1"]', affinity=Affinity.CLIENT_IP):
        rig.proxies.measure([0])
        await rig.give((22, 100, 100))
        homes = await nodes_by_visitor(rig, [f"203.0.{third}.{n}" for third in (1, 2) for n in range(200)])
        assert 20 < Counter(homes.values())["node1"] < 60


async def test_with_the_affinity_client_network_neighbours_share_a_node():
    async with proxy_rig() as rig, rig.farmd('trusted_proxies = ["127.0.0.1"]', affinity=Affinity.CLIENT_NETWORK):
        for pattern, node_count in (
            ("203.0.113.{}", 1),
            ("2001:db8::{}", 1),
            ("203.0.{}.1", 3),
            ("2001:db8:0:{}::", 3),
        ):
            homes = await nodes_by_visitor(rig, map(pattern.format, range(1, 40)))
            assert len(set(homes.values())) == node_count, pattern
