# SPDX-License-Identifier: Apache-2.0
"""A change must not give a module a service that systemd does not know."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.changes import DELIVERY_NEEDS_BALANCER, NO_SUCH_SERVICE, SERVICE_DROPPED
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.config.module.values import ModuleConfig
from farmd.daemon.changes import host_rules
from farmd.daemon.changes.startup import examine
from farmd.daemon.changes.warnings import delivery_warnings, paragraphs, services_warnings
from farmd.host import systemd
from farmd.model.cluster.nodes import Role
from tests.unit import farms


@pytest.fixture(autouse=True)
def typo_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    show = AsyncMock(side_effect=lambda unit: Mock(load="not-found" if unit == "ngnix" else "loaded"))
    monkeypatch.setattr(systemd, "show", show)
    monkeypatch.setattr(systemd, "present", lambda: True)


def web(unit: str, *pair: str) -> FarmConfig:
    module = ModuleConfig("web", Path("/nowhere"), services=(unit,), pair=Mock(nodes=pair) if pair else None)
    return replace(farms.config(), modules=(module,))


def refuses(config: FarmConfig, now: FarmConfig, *, is_agreed: bool = False) -> bool:
    return any(NO_SUCH_SERVICE.matches(one) for one in examine(config, is_agreed, now))


def test_only_an_unknown_new_service_of_an_existing_module_is_refused() -> None:
    assert refuses(web("ngnix"), web("nginx"))
    assert not refuses(web("apache2"), web("nginx"))
    assert not refuses(web("ngnix"), web("ngnix"))
    assert not refuses(web("ngnix"), farms.config())


def test_a_server_that_catches_up_does_not_refuse() -> None:
    assert not refuses(web("ngnix"), web("nginx"), is_agreed=True)


def test_only_a_server_that_would_run_the_module_needs_the_unit() -> None:
    typo, now = web("ngnix"), web("nginx")
    witness = replace(typo.me, role=Role.WITNESS)
    assert not refuses(replace(typo, me=witness, members=(witness, *typo.members[1:])), now)
    assert not refuses(web("ngnix", "node2", "node3"), now)
    assert refuses(web("ngnix", "node1", "node2"), now)


def test_a_server_without_systemd_does_not_refuse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd, "present", lambda: False)
    assert not refuses(web("ngnix"), web("nginx"))


def test_a_server_whose_systemd_fails_or_is_silent_does_not_refuse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_rules, "_SYSTEMD_S", 0.01)
    for show in (AsyncMock(side_effect=KernelError("systemctl", "no bus", "Wait")), lambda _: asyncio.Event().wait()):
        monkeypatch.setattr(systemd, "show", show)
        assert not refuses(web("ngnix"), web("nginx"))


def test_diff_names_the_service_that_a_module_loses() -> None:
    assert [*services_warnings(web("nginx"), web("cron"))] == [SERVICE_DROPPED(unit="nginx", module="web")]
    assert paragraphs(services_warnings(web("nginx"), web("nginx"))) == ""


def test_diff_says_that_delivery_external_needs_a_load_balancer() -> None:
    external = replace(web("nginx"), delivery=Delivery.EXTERNAL)
    assert [*delivery_warnings(web("nginx"), external)] == [DELIVERY_NEEDS_BALANCER()]
    assert paragraphs(delivery_warnings(external, external)) == ""
