# SPDX-License-Identifier: Apache-2.0
"""Ends a drain or a leave, and waits until the node is back: a script reboots the next one then."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from farmd.base.errors import FarmError, Refused
from farmd.base.findings.catalogue.member_commands import COMMAND_OVERTAKEN
from farmd.base.findings.catalogue.operations import LEAVES_ANYWAY, NOT_AGREED, UNDRAIN_TIMED_OUT
from farmd.base.phrases import duration
from farmd.client import Answer, Client
from farmd.control.operations.clients import Clients
from farmd.control.operations.nodes.drain import AWAY
from farmd.control.operations.progress import Polls, Steps, answered, ignoring_errors, wait_until
from farmd.model.cluster.nodes import MemberState

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, Operation

SERVES_S = 90
"""How long a node that runs may need to serve. After repeated failures, the farm keeps it out for up to a minute."""
_JOIN_S = 20.0
_SHUTDOWN_S = 5.0
"""A server that shuts down leaves again within this time (`farmd/control/install/scripts/drain-before-shutdown`)."""


def undrain_node(cluster: Clients, node: str, *, alone: bool = False) -> Steps[None]:
    """End the drain or leave of `node`, so that it gets new clients again; with `alone`, even without a quorum.

    Without `alone`, waits for a node that had left to come back. Raises FarmError if the nodes do not agree to it.
    """
    client = cluster.client()
    answer = client.ready(node, alone=True) if alone else _undrain_and_wait(client, node)
    yield from answered("undrain", answer)
    if not answer.data["accepted"]:
        raise NOT_AGREED.error(command=f"undrain of {node}")


def _undrain_and_wait(client: Client, node: str) -> Answer[Operation]:
    """Ask farmd to undrain `node`, wait for the node's return if it had left, and return farmd's answer.

    Raises TimedOut if `node` does not come back, and Refused if it leaves again.
    """
    has_left = is_leaving = is_joining = False
    with suppress(FarmError):
        before = client.status().data
        has_left, is_leaving = _has_left(before, node), _is_leaving(before, node)
        is_joining = not is_leaving and _member_state(before, node) == MemberState.JOINING
    try:
        answer = client.ready(node)
    except Refused as error:
        # A node that shuts down can leave again before farmd has seen that the undrain was carried out.
        if is_leaving and COMMAND_OVERTAKEN.matches(error) and _is_leaving(client.status().data, node):
            raise LEAVES_ANYWAY.error(node=node) from error
        raise
    if has_left or (is_joining and answer.data["accepted"]):
        # A server outside of the farm cannot end its own drain.
        return client.ready(node) if _comes_back_drained(client, node) else answer
    is_called_back = is_leaving and answer.data["accepted"]
    if is_called_back and wait_until(lambda: _is_leaving(client.status().data, node), _SHUTDOWN_S):
        raise LEAVES_ANYWAY.error(node=node)
    return answer


def _member_state(status: FarmStatus, node: str) -> str:
    return next((member["state"] for member in status["members"] if member["name"] == node), "")


def _has_left(status: FarmStatus, node: str) -> bool:
    """Return whether `node` has left the cluster, according to `status`.

    A node that has left accepts an undrain only for itself, so the phase `left` in its status is that of `node`.
    """
    return status["phase"] == "left" or _member_state(status, node) == MemberState.LEFT


def _is_leaving(status: FarmStatus, node: str) -> bool:
    departures = [problem["values"] for problem in status.get("problems", ()) if problem.get("is_departure")]
    leaving = [values.get("node") or values["me"] for values in departures]
    return _has_left(status, node) or node in leaving


def _comes_back_drained(client: Client, node: str) -> bool:
    """Wait until `node` is in the farm again, and return whether it is drained there. Raises TimedOut."""
    for _ in Polls(_JOIN_S):
        with ignoring_errors():
            if (state := _member_state(client.status().data, node)) and state not in AWAY:
                return state in (MemberState.DRAINING, MemberState.DRAINED)
    raise UNDRAIN_TIMED_OUT.error(node=node, waited=duration(_JOIN_S))
