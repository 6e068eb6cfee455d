# SPDX-License-Identifier: Apache-2.0
"""What a ready module proposes to share, which jobs need consent, and what the console gets of certbot's directory."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.migrations import DATA_ONLY_FROM_OPERATION
from farmd.config.farm.keyring import KeyRing
from farmd.config.module.values import ModuleConfig
from farmd.config.shared_paths import SharedPath
from farmd.config.toml_text import tables
from farmd.control.joining import certificates
from farmd.daemon.modules.add_and_remove import plan
from farmd.daemon.modules.file_agents import shared_paths
from farmd.model.plans import Consent
from tests.raising import raises_kind
from tests.unit import farms


@pytest.fixture
def propose(tmp_path):
    """Of three candidates, `/usr` and `/etc` exist."""
    proposed = [SharedPath(one) for one in ("/usr", "/etc", "/nothing")]

    def run(**config):
        data = {"text": 'services = ["nginx"]\n', "notes": []}
        asyncio.run(plan._propose_shared(data, proposed, (), "nginx", replace(farms.config(tmp_path), **config)))
        return tables(data["text"]).get("shared", [])

    return run


def test_directories_that_exist_and_are_free_are_proposed(propose):
    assert propose() == [{"path": "/usr"}, {"path": "/etc"}]
    assert propose(shared=(SharedPath("/usr/share"),)) == [{"path": "/etc"}]


def test_a_module_that_is_added_again_shares_no_other_path(propose):
    web = ModuleConfig("web", Path(), services=("nginx",), shared=(SharedPath("/usr"),))

    assert propose(modules=(web,)) == [{"path": "/usr"}]


@pytest.fixture
def risks(tmp_path):
    """Return the codes of the risks of a job that `operation` asks for. Only the operation 7 runs."""
    config = replace(farms.config(tmp_path), shared=(SharedPath("/srv/www"),), shared_paths=("/srv/www",))
    daemon = Mock(running_operations=lambda: ["7"])
    paths = shared_paths.SharedPaths(config, KeyRing.new(), Mock(), Mock(), daemon)
    [route] = [route for route in paths.routes if (route.method, route.path) == ("POST", "/v1/sync")]

    def plan(operation, **fields):
        request = SimpleNamespace(headers={"farmd-operation": operation})
        return [risk.code for risk in asyncio.run(route.answer(request, Consent(), **fields)).plan.risks]

    return plan


@pytest.mark.parametrize("fields", [{}, {"roll": "any"}])
def test_only_a_running_operation_rolls_back_without_being_asked(risks, fields):
    found = {operation: risks(operation, action="rollback", **fields) for operation in ("", "6", "7")}
    assert found == {"": ["rolled-back"], "6": ["rolled-back"], "7": []}


def test_a_build_needs_no_consent_and_is_no_way_to_publish(risks):
    assert risks("", action="rollback", only_builds=True) == []
    with pytest.raises(FarmError, match="'publish' with a build"):
        risks("", only_builds=True)


def test_only_a_running_operation_may_call_a_migration_empty(risks):
    assert risks("7", action="deploy", is_migration_empty=True) == []
    with raises_kind(DATA_ONLY_FROM_OPERATION):
        risks("", action="deploy", is_migration_empty=True)


def test_the_console_gets_a_certificate_only_with_its_key(tmp_path):
    (chain, key), (_, other) = certificates.make_authority("a"), certificates.make_authority("b")
    (lineage := tmp_path / "live").mkdir()
    (link := tmp_path / "console").symlink_to(lineage)
    (lineage / "fullchain.pem").write_text(chain)
    shown = []
    for text in (other, key):
        (lineage / "privkey.pem").write_text(text)
        findings = shared_paths._install_console_certificate([link], tmp_path / "farm.toml")
        shown.append(([one.kind.code for one in findings], (tmp_path / "console.key").exists()))

    assert shown == [(["sync-console-certificate"], False), ([], True)]
