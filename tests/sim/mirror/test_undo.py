# SPDX-License-Identifier: Apache-2.0
"""Some histories of `undo`, on an ext4: it gives a deleted inode's number to the next new one."""

from __future__ import annotations

import shutil
from collections import Counter

import pytest

from tests.mirror.support.scratch import scratch, tmp_path
from tests.sim.batches import batches
from tests.sim.mirror.ledger import Violation
from tests.sim.mirror.undo import MUTANTS, play
from tests.sim.patching import patched

__all__ = ["scratch", "tmp_path"]
pytestmark = [pytest.mark.root, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]
BATCH = 12


def play_all(folder, seeds):
    counts = Counter()
    for seed in seeds:
        print("seed", seed)
        counts += play(folder / "history", seed)
        shutil.rmtree(folder / "history")
    return counts


@pytest.mark.parametrize("batch", batches(4))
def test_the_old_state_comes_back_wherever_resyncs_and_rollbacks_are_cut(tmp_path, batch):
    counts = play_all(tmp_path, range(batch * BATCH, (batch + 1) * BATCH))
    assert len(counts) == 6, "each of the three works was both cut and finished"


@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_mutant_is_caught(tmp_path, mutant):
    with patched([MUTANTS[mutant]]), pytest.raises(Violation):
        play_all(tmp_path, range(4 * BATCH))
