# SPDX-License-Identifier: Apache-2.0
"""The work of a change and of a failover grows no faster than the number of VIPs. It is counted, not timed."""

import cProfile
import pstats
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.cluster.filter import tables
from farmd.config.farm import reader
from farmd.config.farm.values import dropped_services
from farmd.config.module.reader import parse_module
from farmd.daemon.changes.host_rules import host_faults
from farmd.host.firewall import needs
from farmd.host.net import interfaces
from farmd.host.vips import local_routes, setup
from farmd.host.vips.answering import AnswerWatch
from tests.support.config.farm_file_problems import GOOD
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root
WAY = local_routes.WayOut(["eth0"], (), bytes.fromhex("02fa00000001"))
FLOATING = 'mode = "light"\nfloating = true\n'


def configured(head, count, folder):
    text = head + "".join(f'[[vip]]\naddress = "10.77.1.{number + 1}"\n' for number in range(count))
    module = parse_module(text, Path("many/module.toml"))
    config = reader.parse(GOOD, folder / "farm.toml", host_name="node1", modules=[module])
    return replace(config, interfaces=("eth0",), engine_socket=folder / "engine.sock", state_dir=folder)


def work_of(head, count, folder):
    """By step, the calls of functions and the programs started."""
    folder.mkdir()
    work = {}

    def counted(step, function, *arguments):
        profile = cProfile.Profile()
        result = host.run(profile.runcall, function, *arguments)
        stats = pstats.Stats(profile)
        work[step] = stats.total_calls, sum(row[0] for key, row in stats.stats.items() if key[2] == "_execute_child")
        return result

    with Namespace() as host, Namespace() as switch:
        host.wire("eth0", switch, "port")
        config = counted("parse", configured, head, count, folder)
        host.ip(f"addr add {config.me.addresses[0]}/16 dev eth0")
        links = host.run(interfaces.facts, ["eth0"])
        counted("first add", setup.apply, config, links)
        assert counted("rules", lambda: [*host_faults(config, config), *dropped_services(config, config)]) == []
        counted("filter", tables.encode, config, bytes(16), links)
        counted("firewall", needs.of_config, config)
        counted("at rest", AnswerWatch(folder, print).poll, config, 0)
        counted("standby", local_routes.follow, config.rules, WAY)
        counted("failover", local_routes.follow, (), WAY)
    return work


@pytest.mark.parametrize("head", [FLOATING, "[[rule]]\nport = 80\n"], ids=["floating", "shared"])
def test_eight_times_the_vips_are_at_most_ten_times_the_work(head, tmp_path):
    _with_imports, few, many = (work_of(head, count, tmp_path / str(count)) for count in (1, 32, 255))
    for step, (calls, programs) in few.items():
        assert many[step][0] <= 10 * calls, step
        assert many[step][1] == programs, step


def test_a_failover_of_all_vips_resets_the_local_clients_of_each(tmp_path):
    config = configured(FLOATING, 255, tmp_path)
    with Namespace() as host:
        host.ip("addr add 10.77.0.1/16 dev lo")
        with host.run(socket.create_server, ("", 80)):
            clients = [host.run(socket.create_connection, (f"10.77.1.{last}", 80), 10) for last in (1, 128, 255)]
            host.run(local_routes.follow, config.rules, WAY)
            host.run(local_routes.follow, (), WAY)
            for client in clients:
                with client, pytest.raises(ConnectionError):
                    client.recv(1)
