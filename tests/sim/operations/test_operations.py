# SPDX-License-Identifier: Apache-2.0
"""Planned operations keep their promises in seeded histories, and do not once a safeguard is taken away."""

import pytest

from tests.sim.batches import batches
from tests.sim.operations.history import OPERATIONS, History
from tests.sim.operations.mutants import MUTANTS
from tests.sim.patching import patched

_BATCH = 40
_MUTANT_SEEDS = 300


@pytest.fixture(scope="module")
def top(tmp_path_factory):
    """One folder for all histories, which share the parsed revisions."""
    return tmp_path_factory.mktemp("operations")


@pytest.mark.parametrize("batch", batches(2000 // _BATCH))
def test_the_promises_hold_whatever_happens_at_any_step(top, batch):
    for seed in range(batch * _BATCH, (batch + 1) * _BATCH):
        print(f"seed {seed}")
        History(top, seed).run()


@pytest.mark.parametrize("operation", OPERATIONS)
def test_without_faults_each_operation_does_its_work(top, operation):
    """Operations that never did anything would keep every promise."""

    def has_worked(history):
        cluster = history.cluster
        effects = {
            "deploy": cluster.releases.published == "good",
            "rollback": cluster.releases.published == "earlier",
            "patch": all(server.maintenance.jobs for server in cluster.members) and not cluster.drained,
            "upgrade": all(server.maintenance.upgrade["version"] == "2" for server in cluster.members),
            "apply": [module.name for module in cluster.settings.config.modules] == ["blog", "site"],
        }
        is_done = [last.outcome for last in history.judge.outcomes[:1]] == ["done"]  # A plan may refuse it.
        return is_done and effects.get(operation, len(history.judge.disturbed) == len(cluster.members))

    assert any(has_worked(History(top, seed, operation, faults=()).run()) for seed in range(10))


@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_caught(top, name):
    mutant = MUTANTS[name]

    with patched(mutant.patches), pytest.raises(AssertionError, match=f"^.*{mutant.promise}"):  # noqa: PT012 - any seed will do
        for seed in range(_MUTANT_SEEDS):
            History(top, seed, mutant.operation, mutant.faults).run()

    History(top, seed, mutant.operation, mutant.faults).run()  # The shipped code survives the same seed.
