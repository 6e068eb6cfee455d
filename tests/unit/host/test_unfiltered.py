# SPDX-License-Identifier: Apache-2.0
"""A filter on another card than the one with the VIP's network."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from farmd.base.findings.catalogue.changes import INTERFACE_UNUSABLE
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.control.revisions import folder
from farmd.daemon.changes.files import parse_for_this_node
from farmd.daemon.changes.host_rules import check_node_table
from farmd.daemon.changes.startup import load_at_start
from farmd.host.vips.answering import AnswerWatch
from farmd.host.vips.unfiltered import unfiltered
from farmd.interfaces.doctor import examine
from tests.raising import raises_kind
from tests.support.joining.frames import TEXT
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

BOTH = "node1 has this VIP's network on eth0, but the filter is on eth1"


@pytest.fixture
def server() -> Iterator[Namespace]:
    with Namespace() as here, Namespace() as switch:
        for name, address in (("eth0", "10.1.0.1"), ("eth1", "192.168.9.2")):
            here.wire(name, switch, name)
            here.ip(f"address add {address}/24 dev {name}")
        yield here


@pytest.fixture
def edited(tmp_path: Path) -> FarmConfig:
    """farmd came up with eth0, and farm.toml now names eth1."""
    path, key = tmp_path / "farm.toml", tmp_path / "farm.key"
    key.touch(0o600)
    key.write_text(KeyRing.new().render())
    path.write_text(f'{TEXT}\n[node]\nname = "node1"\nstate_dir = "state"\ninterfaces = ["eth0"]\n')
    folder.note_used(reader.load(path))
    path.write_text(path.read_text().replace("eth0", "eth1"))
    return reader.load(path)


def test_no_command_revision_or_restart_takes_the_wrong_card(server: Namespace, edited: FarmConfig) -> None:
    with raises_kind(INTERFACE_UNUSABLE) as caught:
        server.run(check_node_table, edited, replace(edited, interfaces=()))
    assert BOTH in caught.value.values["cause"]
    assert server.run(parse_for_this_node, folder.read(edited), edited.path).interfaces == ("eth0",)
    newest, _, told = server.run(partial(load_at_start, as_ordered=False), edited.path)
    assert (newest.config.interfaces, BOTH in told) == (("eth0",), True)


def test_a_server_with_the_wrong_card_says_so_and_takes_changes(server: Namespace, edited: FarmConfig) -> None:
    watch = AnswerWatch(edited.path.parent, pytest.fail)
    for now_s in (0, 6):
        server.run(watch.poll, edited, now_s)
    assert [(BOTH in one.text, one.is_sure) for one in watch.faults] == [(True, False)]
    assert BOTH in server.run(lambda: next(examine._data_path(edited))).text
    server.run(check_node_table, edited, edited)
    assert server.run(unfiltered, replace(edited, delivery=Delivery.EXTERNAL)) == {}


@pytest.mark.parametrize(
    "commands",
    [
        "address flush dev eth1",
        "address add 10.1.0.2/24 dev eth1",
        "address flush dev eth0; address add 10.1.0.1/24 dev lo",
        "link set eth0 down",
        "link add top up type bridge; link set eth1 master top; address add 10.1.0.2/24 dev top",
        "link add top up link eth1 type macvlan; address add 10.1.0.2/24 dev top",
    ],
)
def test_a_card_by_which_clients_may_come_is_not_wrong(server: Namespace, edited: FarmConfig, commands: str) -> None:
    assert tuple(server.run(unfiltered, edited)) == edited.vips
    for command in commands.split(";"):
        server.ip(command)
    assert server.run(unfiltered, edited) == {}
