# SPDX-License-Identifier: Apache-2.0
"""`farmctl counters`: what the filter did with packets, and why."""

from __future__ import annotations

from farmd.cli.output import table
from farmd.cli.session import Session, verb


@verb(any_node=True)
def counters(session: Session) -> None:
    """Show how many packets were accepted and dropped, and why.

    The numbers are for this node, by rule, verdict and reason. They count from the first load of the filter.
    """
    answer = session.client().counters()
    ordered = sorted(answer.data["counters"], key=lambda one: (one["rule"] or "", one["verdict"], one["reason"]))
    rows = [(one["rule"] or "", one["verdict"], one["reason"], str(one["packets"])) for one in ordered]
    session.show(answer, table(("RULE", "VERDICT", "REASON", "PACKETS"), rows, right=("PACKETS",)))
