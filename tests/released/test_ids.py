# SPDX-License-Identifier: Apache-2.0
"""What engines of two releases must compute alike, or a rolling upgrade stops. `messages/ids.jsonl` is of f4aa1ade."""

import json
from pathlib import Path

from farmd.cluster.engine.settings.fingerprint import fingerprint
from farmd.cluster.protocol.core import Node
from farmd.config.farm.config_id import agreed_text, config_id, placement, with_agreed
from farmd.config.farm.reader import parse
from tests.sim.calm import formed
from tests.sim.world import Farm

GOLDEN = Path(__file__).with_name("messages")
KEY = bytes(range(16))
FARM = """
farm = {name = "shop"}
member = [{name = "node1", number = 0, addresses = ["192.0.2.11"]}]
"""


def ids_of(config):
    ways = [one.way for one in placement(config, KEY)]
    return {"id": config_id(config, KEY), "fingerprint": fingerprint(config), "ways": ways, "kept": agreed_text(config)}


def test_a_configuration_keeps_its_id_and_its_stored_form():
    own = parse(FARM, Path("farm.toml"), host_name="node1")
    recorded = [json.loads(line) for line in (GOLDEN / "ids.jsonl").read_text().splitlines()]

    assert len(recorded) > 4
    assert [ids_of(with_agreed(own, one["kept"])) for one in recorded] == recorded


def test_an_engine_passes_on_the_handover_of_a_release_byte_for_byte():
    text = (GOLDEN / "handover.json").read_text().strip()
    settings = formed(Farm(3)).hosts[1].node._state.settings

    assert json.dumps(Node(settings, 2, 0, handover=json.loads(text)).export_state()) == text
