# SPDX-License-Identifier: Apache-2.0
"""What `init` and `join` say before farmd first touches the network."""

from dataclasses import replace

import pytest

from farmd.cli.cluster.init import announce_changes
from farmd.model.interfaces import InterfaceFacts
from tests.unit import farms


@pytest.mark.parametrize(("driver", "is_reset"), [("ixgbe", True), ("virtio_net", False), ("iavf", False)])
def test_a_card_that_the_first_attach_resets_is_announced(driver, is_reset, monkeypatch, capsys) -> None:
    card = InterfaceFacts("eth0", 2, bytes(6), "", driver, 1500)
    monkeypatch.setattr("farmd.host.net.interfaces.every", lambda: (card,))

    announce_changes(replace(farms.config(), interfaces=("eth0",)))

    said = " ".join(capsys.readouterr().err.split())
    assert "attaches its filter to eth0" in said
    assert f"puts {farms.VIP4} on lo" in said
    assert (f"{driver} may restart eth0" in said) == is_reset
