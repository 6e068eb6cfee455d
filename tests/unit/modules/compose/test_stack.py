# SPDX-License-Identifier: Apache-2.0
"""From a Compose configuration to the mirror's places, the module, the override file and the refusals."""

from dataclasses import replace
from pathlib import Path

import pytest

from farmd.config import stacks
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.config.stacks import ComposeSettings
from farmd.modules.compose import node_files, review, translation
from farmd.modules.compose.engine import split_image_name
from farmd.modules.compose.node_files import StackSettings
from farmd.modules.compose.override import config_text, override_text
from farmd.modules.compose.stack import StackImage
from tests.unit.modules.compose.shop import bind, port, shop, volume

VIP = "192.0.2.100"
DATA = "/srv/farm-compose/shop/data"


def places(stack):
    return {(data.service, data.target): data.place for data in stack.data_mounts()}


def override(stack, **settings):
    compose = ComposeSettings("shop", private_ports=settings.pop("private_ports", ()))
    return override_text("shop", stack, StackSettings(compose, [VIP], **settings))


def test_each_kind_of_mount_has_its_place_in_the_mirror():
    web = [
        bind("/srv/shop/media", "/media"),
        bind("/srv/shop/media/thumbs", "/thumbs", read_only=True),
        bind("/srv/shop/conf", "/conf", read_only=True),
        bind("/opt/files", "/files"),
        bind("/run/docker.sock", "/sock"),
        {"type": "volume", "target": "/var/cache/app/"},
        {"type": "tmpfs", "target": "/tmp"},
        volume("nas", "/nas"),
    ]
    declared = {"volumes": {"nas": {"name": "shop_nas", "driver_opts": {"type": "nfs"}}}}
    stack = shop(
        web={"volumes": web}, db={"volumes": []}, data_binds=["/srv/shop/media", "/opt/files"], declared=declared
    )

    assert places(stack) == {
        ("web", "/media"): "project/media",
        ("web", "/thumbs"): "project/media/thumbs",
        ("web", "/files"): "host/opt/files",
        ("web", "/var/cache/app"): "anonymous/web/var-cache-app",
        ("db", "/var/lib/postgresql/data"): "anonymous/db/var-lib-postgresql-data",
    }
    assert list(stack.given_paths()) == ["/srv/shop/conf", "/run/docker.sock"]
    assert places(replace(stack, is_mirrored=False)) == {}


def test_the_override_pins_images_forbids_restarts_and_moves_mounts():
    web = {"volumes": [bind("/srv/shop/conf", "/conf", read_only=True)], "deploy": {"restart_policy": {}}}
    text = override(shop(web=web))

    assert text.count('"restart": "no"') == text.count('"cgroup_parent": "farm_compose_shop.slice"') == 3
    assert '"condition": "none"' in text
    assert '"image": "localhost/farm-shop:cc"' in text
    assert f'"source": "{DATA}/volumes/data"' in text
    assert '"source": "/srv/farm-compose/shop/release/project/conf"' in text
    assert "ports" not in text


def test_compose_finds_no_variable_and_no_escape_in_a_value():
    text = config_text(shop(web={"environment": {"PASSWORD": "a$b \N{KEY}"}}))
    assert '"a$$b \N{KEY}"' in text


def test_a_private_port_is_published_only_once_it_is_guarded():
    assert "5432" not in override(shop("db"))
    assert f'"host_ip": "{VIP}", "published": "5432"' in override(shop("db"), private_ports=(5432,))
    assert shop().private_ports() == shop("web", "worker", is_mirrored=False).private_ports() == []


def test_another_modules_service_is_reached_by_all_its_names():
    db = {"container_name": "shop-db", "networks": {"default": {"aliases": ["sql"]}}}
    text = override(shop("web", is_mirrored=False, db=db, web={"links": ["db:base"]}), hosts={"db": "192.0.2.7"})
    assert '["db:192.0.2.7", "shop-db:192.0.2.7", "base:192.0.2.7", "sql:192.0.2.7"]' in text
    assert '"depends_on": !override {}' in text


def test_behind_the_proxy_port_80_moves():
    text = override(shop(is_mirrored=False, web={"ports": [port(80, 80)]}), site_port=20000)
    assert '"published": "20000"' in text


def test_the_digest_ignores_the_folder_and_other_modules_services():
    def database(folder="/srv/shop", **changes):
        return shop("db", folder=folder, db={"volumes": [bind(f"{folder}/init", "/init", read_only=True)]}, **changes)

    assert database().digest == database("/opt/clone").digest == database(web={"command": ["new"]}).digest
    assert database().digest != replace(database(), images={"db": StackImage("postgres:16", "sha256:dd")}).digest
    assert database().digest != replace(database(), files_digest="other").digest


def test_a_release_is_read_as_it_was_saved(tmp_path):
    node_files.save(shop(), file := tmp_path / "stack.json")
    assert (node_files.parse_stack(file.read_text()), file.stat().st_mode & 0o077) == (shop(), 0)


@pytest.mark.parametrize(
    ("stack", "words"),
    [
        (shop(declared={"volumes": {"data": {"name": "old", "external": True}}}), "write `name: old`"),
        (shop(declared={"volumes": {"data": {"name": "d", "driver": "rclone"}}}), "the driver rclone"),
        (shop(declared={"networks": {"default": {"external": True}}}), "network default is external"),
        (shop(declared={"networks": {"default": {"driver": "macvlan"}}}), "the driver macvlan"),
        (shop(web={"ports": [port(80, 80, host_ip="192.0.2.11")]}), "at 192.0.2.11, which is not the VIP"),
        (shop(web={"network_mode": "container:vpn"}), "not in the file"),
        (shop("web"), "web depends on db, which no module runs"),
        (shop("worker", worker={"network_mode": "service:db"}), "cannot run apart from db"),
        (shop("db", web={"volumes": [volume("data", "/data", read_only=True)]}), "db and web share data"),
    ],
)
def test_what_cannot_work_is_named(stack, words):
    assert [words in obstacle for obstacle in review.obstacles(stack, [VIP], ())] == [True]


def test_an_ordinary_stack_has_no_obstacle_whole_or_in_two_modules():
    ports = {"ports": [port(80, 80, host_ip=VIP), port(81, 80, host_ip="127.0.0.1")]}
    assert review.obstacles(shop(web=ports), [VIP], ()) == review.obstacles(shop("db"), [VIP], ()) == []
    assert review.obstacles(shop("web", "worker", is_mirrored=False), [VIP], ["db"]) == []
    assert "another module runs db" in review.obstacles(shop(), [VIP], ["db"])[0]
    assert (review.unshared_data(shop()), review.unshared_data(shop(is_mirrored=False))) == ([], ["the volume data"])


def test_the_module_has_its_unit_checks_and_path_and_is_written_as_it_was_read():
    stack = shop("db")
    mirror = {"nodes": ["node1", "node2"], "mirror_port": 7801}
    text = translation.module_text("shop", ComposeSettings("shop", "podman", ("db",)), VIP, mirror=mirror, site={})
    text = translation.with_rules(
        translation.with_private_ports(text, stack), (), translation.served_ports(stack, text)
    )

    module = parse_module(text, file := Path("/etc/farmd/modules/shop/module.toml"))

    assert (module.services, module.compose) == (
        ("farm-compose@shop",),
        ComposeSettings("shop", "podman", ("db",), (5432,)),
    )
    assert ([rule.name for rule in module.rules], module.pair.directories) == (["5432-tcp"], (DATA,))
    assert [(path.application, path.engine) for path in module.shared] == [("shop", "podman")]
    assert parse_module(render_module(module), file) == module


def test_a_deployment_keeps_an_administrators_rules_and_affinity():
    text = '[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 80\naffinity = "client-ip-port"\n[[rule]]\nport = 22\n'
    text = translation.with_rules(text, {(80, "tcp")}, {(81, "tcp"), (53, "udp"), (22, "tcp")})
    rules = parse_module(text, Path("shop/module.toml")).rules
    assert [(rule.name, rule.affinity) for rule in rules] == [
        ("22-tcp", "client-ip"),
        ("53-udp", "client-ip"),
        ("81-tcp", "client-ip-port"),
    ]


def test_a_range_is_one_rule_and_is_split_when_a_port_goes():
    def ports(text):
        return [(rule.ports, rule.protocol) for rule in parse_module(text, Path("shop/module.toml")).rules]

    added = {(port, "udp") for port in range(20000, 21001)} | {(80, "tcp"), (81, "tcp")}
    text = translation.with_rules('[[vip]]\naddress = "192.0.2.100"\n', (), added)
    web = [(range(80, 81), "tcp"), (range(81, 82), "tcp")]
    assert ports(text) == [*web, (range(20000, 21001), "udp")]
    assert translation.with_rules(text, (), added) == text

    text = translation.with_rules(text, {(20500, "udp")}, ())
    assert ports(text) == [*web, (range(20000, 20500), "udp"), (range(20501, 21001), "udp")]


def test_names_of_two_stacks_do_not_nest_and_fit_the_kernel():
    assert "-" not in stacks.control_group("shop-db")
    assert len(stacks.bridge("a" * 24, "b" * 60)) <= 15
    assert not stacks.bridge("shop-db", "default").startswith(stacks.bridge("shop"))


@pytest.mark.parametrize(
    ("name", "parts"),
    [("db", ("db", "")), ("host:5000/db", ("host:5000/db", "")), ("host:5000/db:1@sha256:ab", ("host:5000/db", "1"))],
)
def test_an_images_name_is_split(name, parts):
    assert split_image_name(name) == parts
