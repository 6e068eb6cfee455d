# SPDX-License-Identifier: Apache-2.0
"""A restarted voter waits out the long promises of the timing `slow`, and only those."""

from dataclasses import replace
from pathlib import Path

from farmd.cluster.engine.promise_file import PromiseFile
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.protocol.core import Node
from farmd.config.farm.values import TIMINGS
from farmd.model.cluster.nodes import BootId
from tests.unit import farms

S = 1_000_000_000
NOW = 1000 * S
SLOW, USUAL = TIMINGS["slow"], TIMINGS["default"]


def silent_ns(run_dir: Path, now_ns: int, timing=USUAL) -> int:
    """How long an engine that starts at `now_ns` does not vote."""
    settings = EngineConfig.of(replace(farms.config(), timing=timing), bytes(16)).settings
    node = Node(settings, BootId(1), now_ns, promised_until_ns=PromiseFile(run_dir).read(now_ns))
    at_ns = now_ns
    while not node._state.voting:
        node.tick(at_ns := max(at_ns + 1, node.next_wakeup_ns()))
    return at_ns - now_ns


def test_the_default_timing_writes_nothing_and_waits_for_its_own_promise(tmp_path: Path) -> None:
    PromiseFile(tmp_path).record_promises(NOW, USUAL.lease_ns)
    assert list(tmp_path.iterdir()) == []
    assert silent_ns(tmp_path, NOW) == USUAL.promise_ns + 50_000_000
    assert silent_ns(tmp_path, NOW, SLOW) == SLOW.promise_ns + 50_000_000


def test_a_voter_waits_out_a_long_promise_although_its_own_file_says_default(tmp_path: Path) -> None:
    PromiseFile(tmp_path).record_promises(NOW, SLOW.lease_ns)
    assert silent_ns(tmp_path, NOW + S) > SLOW.promise_ns - S
    assert silent_ns(tmp_path, NOW + 10 * S) < S


def test_the_step_that_adopts_a_shorter_lease_is_noted_too(tmp_path: Path) -> None:
    file = PromiseFile(tmp_path)
    file.record_promises(NOW, SLOW.lease_ns)
    file.record_promises(NOW + 2 * S, USUAL.lease_ns)
    file.record_promises(NOW + 9 * S, USUAL.lease_ns)
    assert NOW + 2 * S + SLOW.promise_ns <= file.read(NOW + 9 * S) < NOW + 9 * S


def test_a_boot_that_is_quicker_than_a_long_promise_waits_for_the_rest(tmp_path: Path) -> None:
    assert silent_ns(tmp_path, 2 * S) > SLOW.promise_ns - 2 * S
