# SPDX-License-Identifier: Apache-2.0
"""What the modules' checks say about a publication. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from farmd.model.rolling import CheckOutcome

ResultsByNode = Mapping[str, Sequence[CheckOutcome]]


def fails_only_on(node: str, results: ResultsByNode) -> CheckOutcome | None:
    """Return a check that fails on `node` and passes on another node, or None.

    A check that fails everywhere does not count, because a publication may mend it.
    """
    return next(
        _failing(results.get(node, ()), [outcome for outcomes in results.values() for outcome in outcomes]), None
    )


def newly_failing(before: ResultsByNode, after: ResultsByNode) -> tuple[str, CheckOutcome] | None:
    """Return a node and a check that passed there in `before` and fails in `after`; None if there is none."""
    return next(
        ((node, outcome) for node in sorted(after) for outcome in _failing(after[node], before.get(node, ()))), None
    )


def _failing(results: Sequence[CheckOutcome], others: Sequence[CheckOutcome]) -> Iterator[CheckOutcome]:
    """Yield the failed checks in `results` that have passed in `others`."""
    passing = {(outcome["module"], outcome["check"]) for outcome in others if outcome["passes"]}
    return (
        outcome for outcome in results if not outcome["passes"] and (outcome["module"], outcome["check"]) in passing
    )
