# SPDX-License-Identifier: Apache-2.0
"""What `init` and `join` say and do before farmd first touches the network."""

from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.founding import SERVER_CANNOT_SERVE
from farmd.control.joining import founding
from farmd.interfaces.cli.cluster import init
from farmd.interfaces.cli.cluster.init import announce_changes
from farmd.model.network.interfaces import InterfaceFacts
from tests.raising import raises_kind
from tests.unit import farms
from tests.unit.interfaces.cli.first_commands import Commands


@pytest.mark.parametrize(("driver", "is_reset"), [("ixgbe", True), ("virtio_net", False), ("iavf", False)])
def test_a_card_that_the_first_attach_resets_is_announced(driver, is_reset, monkeypatch, capsys) -> None:
    card = InterfaceFacts("eth0", 2, bytes(6), "", driver, 1500)
    monkeypatch.setattr("farmd.host.net.interfaces.every", lambda: (card,))

    announce_changes(replace(farms.config(), interfaces=("eth0",)))

    said = " ".join(capsys.readouterr().err.split())
    assert "attaches its filter to eth0" in said
    assert f"puts {farms.VIP4} on lo" in said
    assert (f"{driver} may restart eth0" in said) == is_reset


def test_farmd_cannot_start_on_files_that_are_still_checked_and_runs_again_after_a_refusal(tmp_path, monkeypatch):
    commands = Commands(tmp_path, monkeypatch)
    seen = []
    monkeypatch.setattr(init, "_systemctl", lambda *words: seen.append((*words, (tmp_path / "farm.toml").exists())))

    def refuse():
        founding.remove(tmp_path)
        raise SERVER_CANNOT_SERVE.error(check="link", cause="it is down", remedy="Plug it in")

    monkeypatch.setattr(init, "_check_new_node", refuse)

    with raises_kind(SERVER_CANNOT_SERVE):
        commands.init()

    assert seen == [("stop", "farmd", False), ("start", "farmd", False)]
