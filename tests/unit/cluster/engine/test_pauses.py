# SPDX-License-Identifier: Apache-2.0
"""The time-stamp counter shows the pauses that `kvm-clock` hides."""

import pytest

from farmd.cluster.engine.pauses import PauseWatch

MS = 1_000_000


class Guest:
    """Its engine has looked for a second already."""

    def __init__(self) -> None:
        self.now_ns, self.cycles, self.cycles_per_ns, self.interruption_ns = 0, 10**12, 2.5, 0
        self.watch = PauseWatch(self.read_cycles, lambda: self.now_ns)
        assert not any(self.look_after(100 * MS) for _ in range(10))

    def read_cycles(self) -> int:
        self.run(self.interruption_ns)
        cycles = self.cycles
        self.run(self.interruption_ns)
        return cycles

    def run(self, for_ns: int) -> None:
        self.now_ns += for_ns
        self.pause(for_ns)

    def pause(self, for_ns: int) -> None:
        self.cycles += round(for_ns * self.cycles_per_ns)

    def look_after(self, for_ns: int) -> int:
        self.run(for_ns)
        return self.watch.missed_ns()


@pytest.mark.parametrize("pause_ms", [30, 500, 86_400_000])
@pytest.mark.parametrize("later_ms", [0, 100])
def test_each_pause_is_told_once_with_its_length(pause_ms: int, later_ms: int) -> None:
    guest = Guest()
    for _ in range(5):
        guest.pause(pause_ms * MS)

        assert guest.look_after(later_ms * MS) == pause_ms * MS
        assert [guest.look_after(100 * MS) for _ in range(3)] == [0, 0, 0]


def test_an_engine_that_is_late_or_interrupted_finds_no_pause() -> None:
    guest = Guest()
    assert guest.look_after(60_000 * MS) == 0

    for interruption_ms in (300, 0, 0, 300, 0, 0):
        guest.interruption_ns = interruption_ms * MS
        assert guest.look_after(100 * MS) == 0


def test_a_processor_whose_counter_is_behind_is_ignored() -> None:
    guest = Guest()
    for offset in (-(10**11), 10**11) * 3:
        guest.cycles += offset
        assert guest.look_after(100 * MS) == 0


def test_the_rate_of_another_host_is_learned_within_half_a_second() -> None:
    guest = Guest()
    guest.cycles_per_ns = 4.0

    assert [guest.look_after(100 * MS) for _ in range(20)][5:] == [0] * 15
