# SPDX-License-Identifier: Apache-2.0
"""`farmctl node bgp`. tests/lab/test_bgp.py gives its output to FRR and BIRD."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from farmd.base.findings.catalogue.usage import BAD_ROUTER
from farmd.interfaces.cli.cluster.bgp import Peering, bird_text, frr_text
from tests.servers.documents import ROOT, blocks
from tests.unit.interfaces.cli.failing import fails


def test_the_guide_shows_what_the_command_prints() -> None:
    peering = Peering(65001, 65000, [ip_address("192.0.2.1")], ip_address("192.0.2.11"))
    assert blocks(ROOT / "docs/how-to/bgp.md", "text") == [f"{frr_text(peering)}\n", f"{bird_text(peering)}\n"]


@pytest.mark.parametrize("router", ["router1", "fe80::1", "224.0.0.1"])
def test_an_unfit_router_prints_no_configuration(router, capsys) -> None:
    error = fails(["node", "bgp", "frr", "--as", "65001", "--router-as", "65000", "--router", router], 2, BAD_ROUTER)
    assert (error.subject, capsys.readouterr().out) == ("--router", "")
