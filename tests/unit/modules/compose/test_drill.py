# SPDX-License-Identifier: Apache-2.0
"""What a stack's standby drill gives its containers, judged on what a real Compose prints."""

import json
import socket
import subprocess
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from farmd.base.drill_program import NodeDrill
from farmd.config import stacks
from farmd.modules.compose import drill, drill_config
from farmd.modules.compose.drill_config import DrillNetwork
from farmd.modules.compose.engine import ContainerEngine
from farmd.modules.compose.node_files import StackSettings
from tests.unit.modules.compose.shop import bind, shop, volume

DATA = str(stacks.data_folder("shop"))
SETTINGS = StackSettings(stacks.ComposeSettings("shop"), ["192.0.2.100"])


@pytest.fixture
def node_drill(tmp_path, monkeypatch, compose_program):
    monkeypatch.setattr(NodeDrill, "scratch", tmp_path)
    monkeypatch.setattr(ContainerEngine, "compose_argv", [str(compose_program)])
    return NodeDrill("shop", 300.0, {DATA: str(tmp_path / "clone")})


def as_compose_reads(node_drill, stack):
    real = drill.real_config(node_drill, stack, SETTINGS)
    assert drill.hindrance(real, node_drill) == ""
    networks = {key: DrillNetwork(f"drill_{key}", "198.18.0.1") for key in drill_config.networks_of(real)}
    text = json.dumps(drill_config.isolated(real, node_drill, networks)).replace("$", "$$")
    argv = [*ContainerEngine.compose_argv, "--file=-", "config", "--format=json"]
    done = subprocess.run(argv, input=text, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.replace("$$", "$"))


def test_a_drill_shares_no_name_port_address_or_data_with_the_real_stack(node_drill):
    declared = {"networks": {"default": {"name": "shop_default", "ipam": {"config": [{"subnet": "172.18.0.0/16"}]}}}}
    stack = shop(
        declared=declared,
        db={"container_name": "database", "networks": {"default": {"ipv4_address": "172.18.0.5", "aliases": ["pg"]}}},
        web={"labels": {"traefik.enable": "true"}, "logging": {"driver": "gelf"}, "environment": {"PRICE": "$5"}},
        worker={"profiles": ["jobs"], "volumes": [bind("/etc/localtime", "/etc/localtime")], "dns": ["192.0.2.53"]},
    )

    config = as_compose_reads(node_drill, stack)

    db, web, worker = (config["services"][name] for name in ("db", "web", "worker"))
    assert config["name"] not in (stack.project("shop"), "shop")
    for service in (db, web, worker):
        assert not service.keys() & {"ports", "container_name", "labels"}
        assert service["cgroup_parent"] != stacks.control_group("shop")
        assert (service["dns"], service["logging"]["driver"]) == (["198.18.0.1"], "json-file")
    assert [(network["external"], network["name"][:6]) for network in config["networks"].values()] == [(True, "drill_")]
    assert list(db["networks"].values()) == [{"aliases": ["database", "pg"]}]
    assert [(mount["source"], mount.get("read_only")) for mount in (*db["volumes"], *worker["volumes"])] == [
        (f"{node_drill.clones[DATA]}/volumes/data", None),
        ("/etc/localtime", True),
    ]
    assert web["environment"] == {"PRICE": "$5"}
    assert drill_config.fixed_subnets(stack.config) == [IPv4Network("172.18.0.0/16")]


@pytest.mark.parametrize(
    ("mode", "has_network"), [("bridge", True), ("none", False), ("service:db", False)], ids=lambda value: str(value)
)
def test_no_container_of_a_drill_is_on_the_engines_own_bridge(node_drill, mode, has_network):
    worker = as_compose_reads(node_drill, shop(worker={"network_mode": mode, "networks": {}}))["services"]["worker"]
    assert (bool(worker.get("networks")), worker.get("network_mode")) == (has_network, None if has_network else mode)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"network_mode": "host", "networks": {}}, "network_mode: host"),
        ({"privileged": True}, "privileged"),
        ({"devices": ["/dev/ttyUSB0:/dev/ttyUSB0"]}, "devices"),
        ({"deploy": {"resources": {"reservations": {"devices": [{"capabilities": ["gpu"]}]}}}}, "device"),
        ({"pid": "host"}, "pid: host"),
        ({"ipc": "host"}, "ipc: host"),
        ({"cap_add": ["NET_ADMIN", "SYS_TIME"]}, "cap_add: SYS_TIME"),
        ({"volumes_from": ["container:other"]}, "container:other"),
        ({"volumes": [bind("/mnt/share", "/share")]}, "/mnt/share"),
        ({"volumes": [volume("files", "/files", read_only=True)]}, "files"),
        ({"privileged": False, "cap_add": ["ipc_lock"], "sysctls": {"net.core.somaxconn": "9"}}, ""),
        ({"volumes": [bind("/usr/share/fonts", "/fonts", read_only=True), volume("memory", "/cache")]}, ""),
    ],
)
def test_what_would_reach_beyond_a_drill_is_named(node_drill, settings, named):
    volumes = {
        "data": {"name": "shop_data"},
        "files": {"name": "shop_files", "driver_opts": {"type": "nfs", "device": ":/files"}},
        "memory": {"name": "shop_memory", "driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
    }
    stack = shop(declared={"volumes": volumes}, worker=settings)
    if named:
        assert named in drill.hindrance(drill.real_config(node_drill, stack, SETTINGS), node_drill)
    else:
        names = [declared["name"] for declared in as_compose_reads(node_drill, stack).get("volumes", {}).values()]
        assert all(name.startswith(drill_config.project("shop")) for name in names)


@pytest.mark.parametrize("mounted", ["run", "run/engine.sock"])
def test_a_read_only_mount_does_not_cut_off_a_socket(node_drill, tmp_path, mounted):
    (tmp_path / "run").mkdir()
    stack = shop(worker={"volumes": [bind(str(tmp_path / mounted), "/outside", read_only=True)]})
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "run/engine.sock"))
        assert "engine.sock" in drill.hindrance(drill.real_config(node_drill, stack, SETTINGS), node_drill)


def test_no_drill_follows_a_link_out_of_its_clone(node_drill, tmp_path):
    volumes = Path(node_drill.clones[DATA], "volumes")
    volumes.mkdir(parents=True)
    (volumes / "data").symlink_to(tmp_path)
    assert f"{DATA}/volumes/data" in drill.hindrance(drill.real_config(node_drill, shop(), SETTINGS), node_drill)
