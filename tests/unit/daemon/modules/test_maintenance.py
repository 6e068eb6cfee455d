# SPDX-License-Identifier: Apache-2.0
"""A node starts no application before it has the lists of the others, and the newest release."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.findings.catalogue.api import NO_SUCH_PATH, PEER_TIMED_OUT
from farmd.config.module.reader import parse_module
from farmd.config.module.values import ApplicationMark
from farmd.daemon.modules.maintenance import ApplicationMaintenance
from farmd.model.maintenance import MaintenancePhase
from farmd.model.runtime.events import EventType
from farmd.modules.maintenance import Maintenance, render
from tests.unit import farms

SHOP = 'services = ["web"]\n[site]\nhosts = ["shop.example"]\nport = 20000'
SILENT, OLD = PEER_TIMED_OUT.error(node="node2", within_s=2), NO_SUCH_PATH.error(method="GET", path="/v1/maintenance")
SUSPENDED = Maintenance("shop", by_operation=True).changed(MaintenancePhase.SUSPENDED, 1000)


class Node:
    """node1, whose peers answer with the entries or the error in `answers`."""

    def __init__(self, folder, **answers):
        self.answers, self.has_release = answers, True
        shop = parse_module(SHOP, Path("/modules/shop/module.toml"))
        shop = replace(shop, application=ApplicationMark("shop"))
        self._supervisor = Mock(config=shop, is_rolled=False)
        modules = SimpleNamespace(
            supervisors={"shop": self._supervisor},
            prerequisites=SimpleNamespace(has_newest_release=lambda _: self.has_release),
        )
        engine = Mock(report=AsyncMock(return_value=farms.report(farms.view(frozenset(farms.NODES)))))
        config = replace(farms.config(folder), modules=(shop,), state_dir=folder)
        self.controller = ApplicationMaintenance(config, engine, self, modules, Mock(), Mock())

    async def call(self, node, *_, **__):
        if isinstance(answer := self.answers.get(node, SILENT), Exception):
            raise answer
        return SimpleNamespace(data={"text": render({entry.key: entry for entry in answer})})

    @property
    def may_start(self):
        told = self._supervisor.restrict.call_args.kwargs
        return not (told["doubt"] or told["is_suspended"])


@pytest.mark.parametrize(
    ("answers", "may_start"),
    [({}, False), ({"node2": []}, True), ({"node2": OLD, "node3": OLD}, True), ({"node3": [SUSPENDED]}, False)],
)
async def test_an_application_starts_only_when_a_majority_knows_of_no_suspension(tmp_path, answers, may_start):
    node = Node(tmp_path, **answers)
    assert not node.may_start
    await node.controller.poll()
    assert node.may_start is may_start


async def test_after_a_lost_lease_it_needs_the_lists_and_the_release_again(tmp_path):
    node = Node(tmp_path, node2=[])
    await node.controller.poll()
    node.controller.on_event(EventType.LEASE_LOST, {})
    assert not node.may_start
    node.has_release = False
    await node.controller.poll()
    assert not node.may_start
    node.has_release = True
    await node.controller.poll()
    assert node.may_start


async def test_a_suspension_outlasts_a_restart_although_the_others_have_none(tmp_path):
    await Node(tmp_path, node2=[SUSPENDED]).controller.poll()
    node = Node(tmp_path, node2=[], node3=[])
    await node.controller.poll()
    assert not node.may_start
