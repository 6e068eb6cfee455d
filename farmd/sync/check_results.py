# SPDX-License-Identifier: Apache-2.0
"""What the modules' checks say about a publication. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from farmd.model.rolling import CheckOutcome

ResultsByNode = Mapping[str, Sequence[CheckOutcome]]


def fails_only_on(node: str, results: ResultsByNode) -> CheckOutcome | None:
    """Return a check that fails on `node`, and passes elsewhere. What fails everywhere, a publication may mend."""
    return next(_failing(results.get(node, ()), [one for each in results.values() for one in each]), None)


def newly_failing(before: ResultsByNode, after: ResultsByNode) -> tuple[str, CheckOutcome] | None:
    """Return a node, and a check that has passed there before and fails now."""
    return next(((node, one) for node in sorted(after) for one in _failing(after[node], before.get(node, ()))), None)


def _failing(results: Sequence[CheckOutcome], others: Sequence[CheckOutcome]) -> Iterator[CheckOutcome]:
    passing = {(one["module"], one["check"]) for one in others if one["passes"]}
    return (one for one in results if not one["passes"] and (one["module"], one["check"]) in passing)
