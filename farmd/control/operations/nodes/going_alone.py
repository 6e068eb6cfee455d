# SPDX-License-Identifier: Apache-2.0
"""What `--alone` does after a change of members: this node goes on without the voters that are lost."""

from __future__ import annotations

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.members import QUORUM_IS_THERE
from farmd.control.operations.clients import Clients
from farmd.control.operations.nodes.undrain import SERVES_S
from farmd.control.operations.progress import Steps, wait
from farmd.model.answers import FarmStatus
from farmd.model.cluster.nodes import SILENT
from farmd.model.plans import Risk
from farmd.status.diagnosis.alone import risks_of_serving_alone


def give_up_lost(cluster: Clients) -> Steps[None]:
    """Have the local node serve alone if half or more of the voters are silent, and wait for its lease.

    This is for `--alone`: otherwise the node would wait for the lost servers after its next reboot. The caller's plan
    has the `risks_of_giving_up`.
    """
    client = cluster.client()
    answer = client.status()
    if _has_majority(answer.data):
        return
    try:
        client.ready(answer.node, alone=True)
    except Refused as error:
        if not QUORUM_IS_THERE.matches(error):
            raise
        return
    yield from wait(lambda: client.status().data["lease"]["valid"], SERVES_S)


def risks_of_giving_up(cluster: Clients) -> tuple[Risk, ...]:
    """Return the risks of `give_up_lost`, if it ran now."""
    answer = cluster.client().status()
    return () if _has_majority(answer.data) else risks_of_serving_alone(answer.data, answer.node)


def _has_majority(status: FarmStatus) -> bool:
    """Return whether most voters are heard, even if the node has no lease at the moment."""
    is_silent = [member["state"] in SILENT for member in status["members"] if member["voter"]]
    return 2 * sum(is_silent) < len(is_silent)
