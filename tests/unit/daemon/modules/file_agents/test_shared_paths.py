# SPDX-License-Identifier: Apache-2.0
"""What a ready module proposes to share, and what the console gets of certbot's directory."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.errors import NotFound
from farmd.config.module.values import ModuleConfig
from farmd.config.shared_paths import SharedPath
from farmd.config.toml_text import tables
from farmd.control.joining import certificates
from farmd.daemon.modules.add_and_remove import plan
from farmd.daemon.modules.file_agents import shared_paths
from tests.unit import farms


@pytest.fixture
def propose(tmp_path):
    """Of three candidates, `/usr` and `/etc` exist."""
    proposed = [SharedPath(one) for one in ("/usr", "/etc", "/nothing")]

    def run(answer=None, **config):
        async def call_all(*_):
            return {"node1": None, "node2": answer}

        data = {"text": 'services = ["nginx"]\n', "notes": []}
        nodes = SimpleNamespace(call_all=call_all)
        asyncio.run(plan._propose_shared(data, proposed, (), "nginx", replace(farms.config(tmp_path), **config), nodes))
        return tables(data["text"]).get("shared", [])

    return run


def test_directories_that_exist_and_are_free_are_proposed(propose):
    assert propose() == [{"path": "/usr"}, {"path": "/etc"}]
    assert propose(shared=(SharedPath("/usr/share"),)) == [{"path": "/etc"}]


def test_nothing_is_proposed_while_a_node_has_the_previous_release(propose):
    assert propose(NotFound("/v1/sync", "there is no such path", "")) == []


def test_a_module_that_is_added_again_shares_no_other_path(propose):
    web = ModuleConfig("web", Path(), services=("nginx",), shared=(SharedPath("/usr"),))

    assert propose(modules=(web,)) == [{"path": "/usr"}]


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
